"""Why a job has not started, and how much of each limit is in use.

Nothing is recorded for these answers. They are derived from the queues when someone asks, so they cost a job nothing.
"""

from __future__ import annotations

from ..jobs.shard import Shard
from ..jobs.steps import SCANNED_STEPS_MAX_COUNT
from ..membership.member_list import MemberList
from ..schema.constraints import TAKE_TASK_PREFIX
from ..schema.ids import NO_JOB, JobId, step_id
from ..schema.policies import work_of
from ..schema.values import Header, JobState, WorkKey
from ..schema.waits import LimitUsage, Wait

_NO_SLOT = Wait("no_slot")


def explain_wait(member_list: MemberList, shard: Shard, job: JobId) -> Wait | None:
    """Return why a job is waiting, or None if it is not, or if its state and due time show the reason."""
    state = shard.state(job)
    if state is JobState.WAITING:
        return Wait("step", job=_awaited_step(shard, job))
    found = shard.lookup(job) if state is JobState.READY else None
    if found is None:
        return None
    if shard.primary != member_list.local.incarnation:
        return Wait("takeover")
    header, params = found
    # The causes that only an operator can remove come first.
    return (
        _pause(member_list, header, params)
        or _missing_worker(member_list, header, work_of(header, shard.policies))
        or _earlier_duplicate(shard, job)
        or (None if shard.limiter is None else shard.limiter.wait_of(job))
        or _hold(shard, job)
        or _NO_SLOT
    )


def _awaited_step(shard: Shard, job: JobId) -> JobId:
    """Return the first dependency of a workflow step that has not succeeded, or `NO_JOB`."""
    step = shard.record_of(job).header.step
    needs = () if step is None else (step_id(step.flow, number) for number in step.needs[:SCANNED_STEPS_MAX_COUNT])
    return next((other for other in needs if other in shard and other not in shard.steps.completed), NO_JOB)


def _pause(member_list: MemberList, header: Header, params: bytes) -> Wait | None:
    pauses = member_list.pauses
    rules = pauses.rules_for(header.task, params)
    if not rules:
        return None
    ends_ms = [rule.until_ms for rule in rules]
    return Wait("paused", until_ms=max(ends_ms) - pauses.wall_clock_offset_ms if all(ends_ms) else 0)


def _missing_worker(member_list: MemberList, header: Header, work: WorkKey) -> Wait | None:
    if header.task.startswith(TAKE_TASK_PREFIX):
        return None  # A permit request needs no worker.
    if header.task not in member_list.specs:
        return Wait("no_task")
    member_list.match_workers({work})
    if any(work in member.eligible_work and member.has_workers for member in member_list):
        return None
    has_other_code = any(header.task in member.specs and member.has_workers for member in member_list)
    return Wait("no_version" if has_other_code else "no_workers")


def _earlier_duplicate(shard: Shard, job: JobId) -> Wait | None:
    record = shard.peek_record(job)
    if record is None or not shard.unique.is_blocked(record):
        return None
    if record.superseded_by:
        return Wait("superseded", job=record.superseded_by)
    return Wait("duplicate", job=next(shard.unique.jobs_with(shard.unique.keys[job].key), NO_JOB))


def _hold(shard: Shard, job: JobId) -> Wait | None:
    if job in shard.held:
        return Wait("crashed")
    return Wait("moving") if job in shard.misplaced or shard.is_transferring(job) else None


def limit_usage(shard: Shard, now_ms: int) -> list[LimitUsage]:
    """Return the use of every limit that a task has. `shard` must be the delayed shard, which enforces the limits."""
    usage: dict[str, LimitUsage] = {}
    for task, policy in shard.policies.items():
        for limit in policy.limits:
            usage.setdefault(limit.name, LimitUsage(limit, [])).tasks.append(task)
    if shard.limiter is not None:
        shard.limiter.measure(usage, now_ms)
    return list(usage.values())
