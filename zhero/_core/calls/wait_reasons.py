"""Why a job has not started, and how much of each limit is in use.

Nothing is recorded for these answers. They are derived from the queues when someone asks, so they cost a job nothing.
"""

from collections.abc import Sequence

from zhero._model.rules.policies import limits_of, work_of
from zhero._model.schema.ids import NO_JOB, JobId, step_id
from zhero._model.schema.members import MemberState
from zhero._model.schema.queues import QUEUE_PAUSE_PREFIX
from zhero._model.schema.selectors import selector_of
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX
from zhero._model.schema.values import Header, JobState, Pause, WorkKey
from zhero._model.schema.waits import LimitUsage, Wait

from ..dispatch.primary.unique import newer_duplicate
from ..dispatch.primary.workers import HostLimits
from ..membership.member_list import Member, MemberList
from ..replication.log import LocalShards
from ..replication.readiness import Readiness
from ..shard.permits import StartForecast
from ..shard.shard import Shard
from ..shard.steps import SCANNED_STEPS_MAX_COUNT


class WaitExplainer:
    """Finds out why jobs are waiting. An instance caches what it learns about workers, so use it for one query."""

    def __init__(self, member_list: MemberList, shards: LocalShards, readiness: Readiness) -> None:
        self._member_list = member_list
        self._host_limits = HostLimits(member_list, shards)
        blocker = readiness.why_not_assign
        self._not_ready = None if blocker is None else Wait(blocker.name.lower())
        self._forecast = StartForecast()
        self._by_work: dict[WorkKey, tuple[Wait | None, Wait]] = {}

    def explain(self, shard: Shard, job: JobId) -> Wait | None:
        """Return why a job is waiting, or None if it is not, or if its state and due time show the reason."""
        state = shard.jobs.state(job)
        if state is JobState.WAITING:
            return Wait("step", job=_awaited_step(shard, job))
        if state is JobState.ASSIGNED and self._member_list.batch_tasks:
            return Wait("batch") if shard.jobs.header_of(job).task in self._member_list.batch_tasks else None
        found = shard.jobs.lookup(job) if state is JobState.READY else None
        if found is None:
            return None
        if shard.primary != self._member_list.local.incarnation:
            return Wait("takeover")
        work = work_of(found[0], shard.queue.policies)
        # The causes that only an operator can remove come first.
        if (pause := self._pause(shard, work, *found)) is not None:
            return pause
        if work not in self._by_work:
            self._by_work[work] = self._missing_worker(work), self._full_hosts(shard, work) or self._no_slot(work)
        missing_worker, no_slot = self._by_work[work]
        return (
            missing_worker
            or self._not_ready
            or _earlier_duplicate(shard, job)
            or (None if shard.queue.limiter is None else shard.queue.limiter.wait_of(job, self._forecast))
            or _hold(shard, job)
            or _older_jobs(shard, found[0])
            or no_slot
        )

    def count_by_limit(self, shard: Shard) -> dict[str, int]:
        """Count the blocked jobs for each limit name. The counts can include cancelled jobs."""
        counts = shard.queue.waiting_by_limit()
        # The jobs that a limit per host or per node blocks are in the ready queues.
        for work, count in shard.queue.waiting_work().items() if shard.queue.host_limits else ():
            wait = self._full_hosts(shard, work)
            if count and wait is not None and wait.limit is not None:
                counts[wait.limit.name] = counts.get(wait.limit.name, 0) + count
        return counts

    def _pause(self, shard: Shard, work: WorkKey, header: Header, params: bytes) -> Wait | None:
        pauses = self._member_list.pauses
        partial = [*pauses.partial_rules(header, params, shard.queue.policies)]
        rules_by_cause: dict[str, Sequence[Pause | None]] = {
            "paused": [pauses.whole_rule(work[0]), *[rule for rule in partial if not selector_of(rule).is_scoped]],
            "queue_paused": [pauses.whole_rule(QUEUE_PAUSE_PREFIX + work[2])],
            "filter_paused": partial,
        }
        for cause, rules in rules_by_cause.items():
            if ends_ms := [rule.until_ms for rule in rules if rule is not None]:
                return Wait(cause, until_ms=max(ends_ms) - self._member_list.time.wall_offset_ms if all(ends_ms) else 0)
        return None

    def _workers(self, work: WorkKey) -> list[Member]:
        self._member_list.match_workers({work})
        return [member for member in self._member_list if work in member.eligible_work and member.has_workers]

    def _missing_worker(self, work: WorkKey) -> Wait | None:
        task, _, queue, _ = work
        if task.startswith(TAKE_TASK_PREFIX) or self._workers(work):  # A permit request needs no worker.
            return None
        if not (members := self._member_list.members_for(work)):
            return Wait("no_task")
        workers = [member for member in members if member.has_workers]
        if not workers:
            return Wait("no_workers")
        return Wait("no_version" if any(member.serves(queue) for member in workers) else "no_queue")

    def _no_slot(self, work: WorkKey) -> Wait:
        """Return why no worker takes these jobs. One that does not respond takes none, even if its slots are free."""
        workers = self._workers(work)
        if workers and all(member.is_full_for(work) for member in workers):
            return Wait("waits_in_memory")
        frozen = [item for item in workers if item.state is MemberState.SUSPECT or item.is_lagging or item.is_silent]
        if not frozen:
            return Wait("no_slot")
        return Wait("unresponsive" if len(frozen) == len(workers) else "busy_or_unresponsive")

    def _full_hosts(self, shard: Shard, work: WorkKey) -> Wait | None:
        """Return the limit per host or per node that blocks these jobs, if such limits block them on all workers."""
        limits = shard.queue.host_limits.get(work[0], [])
        workers = self._workers(work) if limits else []
        names = {self._host_limits.blocked_tasks(member.incarnation).get(work[0]) for member in workers}
        limit = None if None in names else next((limit for limit in limits if limit.name in names), None)
        return None if limit is None else Wait("concurrency", limit)


def _awaited_step(shard: Shard, job: JobId) -> JobId:
    """Return the first dependency of a workflow step that has not succeeded, or `NO_JOB`."""
    step = shard.jobs.record_of(job).header.step
    needs = () if step is None else (step_id(step.flow, number) for number in step.needs[:SCANNED_STEPS_MAX_COUNT])
    return next((other for other in needs if other in shard and other not in shard.steps.completed), NO_JOB)


def _older_jobs(shard: Shard, header: Header) -> Wait | None:
    is_ordered = any(limit.in_order for limit in limits_of(header, shard.queue.policies))
    return Wait("older_jobs") if is_ordered and shard.queue.expects_older_jobs else None


def _earlier_duplicate(shard: Shard, job: JobId) -> Wait | None:
    record = shard.jobs.peek_record(job)
    if record is None or not shard.unique.is_blocked(record):
        return None
    if record.superseded_by or job in shard.unique.standby:
        # The job waits even for an expired job, until the primary has ended that job.
        return Wait("superseded", job=newer_duplicate(shard, record, now_ms=0) or NO_JOB)
    return Wait("duplicate", job=shard.unique.records_with(shard.unique.keys[job].key)[0].job)


def _hold(shard: Shard, job: JobId) -> Wait | None:
    if job in shard.queue.parked:
        return Wait("crashed")
    return Wait("moving") if job in shard.queue.misplaced or shard.jobs.is_transferring(job) else None


def limit_usage(shard: Shard, now_ms: int) -> list[LimitUsage]:
    """Return the use of every limit that a task has. `shard` must be the delayed shard, which enforces the limits."""
    usage: dict[str, LimitUsage] = {}
    for task, policy in shard.queue.policies.items():
        for limit in policy.limits:
            usage.setdefault(limit.name, LimitUsage(limit, [])).tasks.append(task)
    if shard.queue.limiter is not None:
        shard.queue.limiter.measure(usage, now_ms)
    return list(usage.values())
