"""Keeps this node up to date when task definitions or pause rules change anywhere in the cluster.

`MemberList.specs` holds the task definitions of all members. It is rebuilt when a member announces its tasks, changes
them or leaves. New jobs are then checked against the new definitions, and the owner updates the schedules. The jobs
that are already waiting follow the new priorities and limits (see `current_policies`).

A *pause rule* prevents matching jobs from starting. Members send their pause rules together with their task
definitions. A scheduled run is skipped if it becomes due while its task is paused.

This module emits an event for three problems:

- Members define the same task differently.
- A task has waiting jobs, but no member defines the task.
- This node has a renamed task, and a member runs a release that does not know renames.

Each problem is reported once. It is reported again only if it comes back, or if the definitions change.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from zhero._model.rules.codec import Codec
from zhero._model.rules.policies import Policies, TaskPolicy
from zhero._model.rules.releases import Feature
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.events import TaskMissing, TaskMixed, TaskPaused
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.queues import ANY_QUEUE
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK, TAKE_TASK_PREFIX
from zhero._model.schema.timestamps import deadline_after, earliest
from zhero._model.schema.values import Header, Pause, TaskSpec

from ..dispatch.primary.limit_pauses import redact_filter
from ..dispatch.schedules.scheduler import Scheduler
from ..effects.buffer import EffectBuffer
from ..failover.owner import Ownership
from ..membership.member_list import MemberList
from ..membership.membership import Membership
from ..replication.log import LocalShards
from .admission import Admission
from .inspection import Inspection
from .override_upkeep import OverrideUpkeep

REMIND_MS = 3600 * 1000
"""The interval between reminders that a task is still paused, in case an operator forgot to resume the task."""


@dataclass(eq=False, repr=False)
class TaskTables:
    """Keeps this node up to date when task definitions or pause rules change in the cluster.

    This class also reports tasks that no member defines, and tasks that members define differently.
    """

    _member_list: MemberList
    _membership: Membership
    _shards: LocalShards
    _scheduler: Scheduler
    _ownership: Ownership
    _codec: Codec
    _effects: EffectBuffer
    _admission: Admission
    _inspection: Inspection
    _overrides: OverrideUpkeep

    def __post_init__(self) -> None:
        self._mixed: set[str] = set()
        self._paused: dict[tuple[str, bytes], Pause] = {}  # The pauses that were reported.
        self._missing: set[str] = set()
        self._remind_at_ms: int | None = None  # None while nothing is paused.
        self._review_at_ms = 0  # When the next part of a review is due, if there is one; see `shard/paused.py`.
        self.may_have_missing_tasks = False  # Jobs may be waiting for a task that no member has.

    def set_local_tasks(self, specs: Iterable[TaskSpec], now_ms: int) -> None:
        """Set the tasks of this node, and send them to the other members."""
        old_specs = self._member_list.set_local_tasks(specs)
        self._update_policies(now_ms)
        self._apply_specs(old_specs, now_ms)
        self._report_mixed()
        if self._member_list.renames.current_names and self._member_list.pauses.has_changed:
            self._apply_pauses(now_ms)
        self._announce()

    def set_pauses(self, updates: list[Pause], now_ms: int) -> None:
        """Apply pause rules on this node, and send them to the other members."""
        self._member_list.pauses.merge(updates, now_ms)
        self.refresh(now_ms)
        self._announce()

    def _announce(self) -> None:
        for member in self._member_list.others:
            self._membership.send_task_table(member.incarnation)

    def refresh(self, now_ms: int) -> None:
        """Rebuild the cluster's list of tasks, and apply the pauses that users have set with `pause()`.

        Call this method after a member has sent its task definitions or has left the cluster.
        """
        old_job_specs = dict(self._member_list.job_specs)
        old_specs = self._member_list.merge_specs()
        self._update_policies(now_ms)
        if old_specs != self._member_list.specs or old_job_specs != self._member_list.job_specs:
            self._apply_specs(old_specs, now_ms)
        self._report_mixed()
        if self._member_list.pauses.has_changed:
            self._apply_pauses(now_ms)

    def _update_policies(self, now_ms: int) -> None:
        policies = current_policies(self._member_list, self._overrides.declared.policies, self._codec)
        self._overrides.set_declared(policies, now_ms)

    # --- pauses -------------------------------------------------------------------------------------------------------

    def _apply_pauses(self, now_ms: int) -> None:
        """Apply the current pause rules to the shards and schedules, and emit an event for each rule
        that has changed.
        """
        member_list, pauses = self._member_list, self._member_list.pauses
        pauses.has_changed = False
        member_list.update_tasks_hash()
        member_list.clear_matches()
        active = {(item.task, item.where): item for item in pauses.active}
        # The shards examine every ready job of these tasks again, which a pause of a whole task or queue does not need.
        if (new := _with_filters(active)) != (old := _with_filters(self._paused)):
            tasks = pauses.partly_paused
            rule = self._is_job_paused if tasks else None
            self._shards.set_paused(rule, tasks, pauses_more=bool(new - old), resumes=bool(old - new))
            self._review_at_ms = now_ms + 1
        lifted = [key for key in self._paused if key not in active]
        if self._ownership.is_local:
            self._scheduler.handle_resumed({task for task, where in lifted if where == NO_PARAMS}, now_ms)
        for key in lifted:
            self._emit_paused(self._paused.pop(key), now_ms, is_lifted=True)
        for key, pause in active.items():
            if self._paused.get(key) != pause:
                self._paused[key] = pause
                self._emit_paused(pause, now_ms)
        self._remind_at_ms = deadline_after(now_ms, REMIND_MS) if active else None

    def _is_job_paused(self, header: Header, params: bytes) -> bool:
        return any(self._member_list.pauses.partial_rules(header, params, self._shards.policies))

    def _emit_paused(self, pause: Pause, now_ms: int, *, is_lifted: bool = False) -> None:
        now = self._member_list.time.wall_ms(now_ms)
        ends_in_ms = max(1, pause.until_ms - now) if pause.until_ms else 0
        where = redact_filter(pause, self._shards.policies).where
        self._effects.emit(TaskPaused(pause.task, where, max(0, now - pause.at_ms), ends_in_ms, is_lifted))

    def tick(self, now_ms: int) -> None:
        """Remove the expired pause rules, and continue to apply changed rules to the ready jobs.

        On the owner, also emit a periodic reminder event for each task that is still paused.
        """
        self._member_list.pauses.tick(now_ms)
        if self._member_list.pauses.has_changed:
            self._apply_pauses(now_ms)
        if now_ms >= self._review_at_ms:
            self._review_at_ms = now_ms + 1
            for log in self._shards.logs:
                if log.shard.queue.paused.is_reviewing:
                    log.shard.queue.paused.review_part()
        if self._remind_at_ms is not None and now_ms >= self._remind_at_ms:
            self._remind_at_ms = deadline_after(now_ms, REMIND_MS)
            for pause in self._paused.values() if self._ownership.is_local else ():
                self._emit_paused(pause, now_ms)

    def deadline_ms(self) -> int | None:
        """Return the next time at which `tick` must expire or apply a pause, or emit a reminder, or None."""
        deadline_ms = earliest(self._remind_at_ms, self._member_list.pauses.deadline_ms())
        for log in self._shards.logs:
            if log.shard.queue.paused.is_reviewing:
                return earliest(deadline_ms, self._review_at_ms)
        return deadline_ms

    # --- missing and conflicting tasks --------------------------------------------------------------------------------

    def _apply_specs(self, old_specs: dict[str, TaskSpec], now_ms: int) -> None:
        self._admission.clear_header_cache()
        if self._member_list.renames.current_names:  # This copies the rules to the new names.
            self._member_list.pauses.merge(self._member_list.pauses.known, now_ms)
        if self._ownership.is_local:
            self._scheduler.handle_tasks_changed(old_specs, now_ms)
        self._missing.clear()
        self.may_have_missing_tasks = True

    def _report_mixed(self) -> None:
        """Emit `TaskMixed` for each task that members define differently, unless the task was already reported."""
        for task, others in self._member_list.mismatch_counts.items():
            if task not in self._mixed:
                functions = {member.specs[task].function for member in self._member_list if task in member.specs} - {""}
                self._effects.emit(TaskMixed(task, others, tuple(sorted(functions)) if len(functions) > 1 else ()))
        self._mixed = set(self._member_list.mismatch_counts)

    def report_missing(self) -> None:
        """Emit a `TaskMissing` event for each task that has waiting jobs but is not defined on any member.

        A task that was already reported is not reported again.
        """
        self.may_have_missing_tasks = False
        missing = self._inspection.missing()
        for task, count in missing.items():
            if task not in self._missing:
                self._effects.emit(TaskMissing(task, count))
        self._missing = set(missing)


def _with_filters(rules: dict[tuple[str, bytes], Pause]) -> set[tuple[str, bytes, tuple[str, ...]]]:
    return {(rule.task, rule.where, rule.defaults) for rule in rules.values() if rule.where != NO_PARAMS}


def current_policies(member_list: MemberList, previous: Policies, codec: Codec) -> dict[str, TaskPolicy]:
    """Return the policy of each task. A task that no member defines keeps its policy from `previous`."""
    tables = {member.tasks_hash: member.specs for member in member_list}.values()
    policies = dict(previous)
    shared: dict[str, LimitSpec] = {}
    has_equal_keys = not member_list.lacking(Feature.EQUAL_KEYS)
    for spec in sorted(member_list.job_specs.values(), key=lambda spec: spec.version):
        name = spec.name if spec.name in member_list.specs else spec.renamed_to
        others = [table[name] for table in tables if name in table]
        policy = _combine([spec, *[other for other in others if other.version == spec.version]])
        shape, other_names = spec.shape if has_equal_keys else None, member_list.renames.other_names(spec.name)
        limits = [replace(item, default=codec.convert_key(item.default, item.by, shape)) for item in policy.limits]
        policies[spec.name] = policy._replace(limits=tuple(limits), other_names=other_names, shape=shape)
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
