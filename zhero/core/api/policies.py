"""The choice of one policy for each task, from the definitions that the members have announced."""

from __future__ import annotations

from dataclasses import replace

from ..membership.member_list import MemberList
from ..schema.constraints import TAKE_TASK_PREFIX, LimitSpec
from ..schema.policies import Policies, TaskPolicy
from ..schema.queues import ANY_QUEUE
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import TaskSpec


def current_policies(member_list: MemberList, previous: Policies) -> dict[str, TaskPolicy]:
    """Return the policy of each task. A task that no member defines keeps its policy from `previous`."""
    tables = {member.tasks_hash: member.specs for member in member_list}.values()
    policies = dict(previous)
    shared: dict[str, LimitSpec] = {}
    for spec in sorted(member_list.specs.values(), key=lambda spec: spec.version):
        others = [table[spec.name] for table in tables if spec.name in table]
        policy = policies[spec.name] = _combine([spec, *[other for other in others if other.version == spec.version]])
        shared.update({limit.name: limit for limit in policy.limits})
    for name in {policy.on_failure.task for policy in policies.values() if policy.on_failure}:
        if name in member_list.specs:
            policies[name] = policies[name]._replace(header=member_list.specs[name].header())
    # Tasks that share a limit can disagree about its values during a deploy. The highest version decides for all.
    return {task: _with_values(policy, shared) for task, policy in policies.items()}


def _combine(specs: list[TaskSpec]) -> TaskPolicy:
    """Combine the definitions of a task that have the same version. The first one decides where they conflict."""
    # Without a difference in version, nothing shows which definition is newer. The safe choice is to apply a limit, to
    # redact a value and to handle a failure as long as any member asks for it.
    limits: dict[str, LimitSpec] = {}
    for spec in specs:
        for limit in spec.limits:
            limits.setdefault(limit.name, limit)
    sensitive = dict.fromkeys(name for spec in specs for name in spec.sensitive)
    first, on_failure = specs[0], next((spec.on_failure for spec in specs if spec.on_failure), None)
    runs_anywhere = first.scope == "all" or first.name == SCHEDULE_TASK or first.name.startswith(TAKE_TASK_PREFIX)
    queue = ANY_QUEUE if runs_anywhere else first.queue
    return TaskPolicy(first.priority, tuple(limits.values()), first.unique, tuple(sensitive), queue, on_failure)


def _with_values(policy: TaskPolicy, shared: dict[str, LimitSpec]) -> TaskPolicy:
    limits = [replace(shared.get(limit.name, limit), by=limit.by, default=limit.default) for limit in policy.limits]
    return policy._replace(limits=tuple(limits))
