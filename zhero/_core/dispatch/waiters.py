"""The callers that are waiting for jobs to finish or to change, and the job counters of each task.

A caller receives its reply when the outcome of the job is committed. Callers wait here only for jobs in this node's
shards. When a shard moves to another primary, `Waiters.take_waiters` removes its callers so that they can be
redirected. `Limits.waiters_max_count` bounds the number of callers.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress

from zhero._model.schema.effects import Caller, PeerCaller
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.requests import ActionResult, ChildResult, JobResult, Refusal, Refused
from zhero._model.schema.stored_output import split_output
from zhero._model.schema.values import JobInfo, Outcome, Status
from zhero._system.errors import Bug

from ..effects.buffer import EffectBuffer
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog

COUNTERS = ("enqueued", "started", "succeeded", "retried", "dead", "cancelled", "expired")


class Waiters:
    """The callers that wait for job results or cancellations, and the per-task job counters."""

    def __init__(self, member_list: MemberList, shards: LocalShards, limits: Limits, effects: EffectBuffer) -> None:
        self._member_list = member_list
        self._shards = shards
        self._limits = limits
        self._effects = effects
        self.by_job: dict[JobId, list[tuple[Caller, bool]]] = {}  # job -> (caller, is a cancel request)
        self._job_by_caller: dict[Caller, JobId] = {}
        self.upcoming: dict[JobId, None] = {}  # the awaited runs of schedules, which were not stored at that time
        # task -> counter name -> count
        self.by_task = defaultdict[str, dict[str, int]](lambda: dict.fromkeys(COUNTERS, 0))

    def handle_await(self, caller: Caller, job: JobId, *, is_next_occurrence: bool) -> None:
        """Reply to `caller` with the result of `job`, now or when the job finishes.

        `is_next_occurrence` is true if the job does not exist yet because it is the next run of a schedule.
        """
        for log in self._shards:
            shard = log.shard
            dead = shard.dead.get(job)  # A failed job keeps its error even if the stored outcome was evicted.
            outcome = (shard.results.outcome(job) or shard.jobs.step_outcome(job)) if dead is None else dead.outcome
            if outcome is not None:
                self._effects.reply(caller, self._build_result(job, outcome, shard.results.child_outcomes(job)))
                return
        if not is_next_occurrence and self._shards.find_job(job) is None:
            self._effects.reply(caller, Refused(Refusal.UNKNOWN_JOB, f"{job:032x}"))
            return
        self.wait(caller, job, cancel=False)
        if is_next_occurrence:
            self.upcoming[job] = None

    def take_stranded(self, is_upcoming: Callable[[JobId], object]) -> list[tuple[Caller, JobId, bool]]:
        """Remove and return the callers that wait for a schedule's next run, if this node will not start that run.

        Another node has become the owner, or a merge has shown that it has started or skipped the run.
        """
        gone = [job for job in self.upcoming if job not in self.by_job or not is_upcoming(job)]
        for job in gone:
            del self.upcoming[job]
        return self.take_waiters_of([job for job in gone if self._shards.find_job(job) is None])

    def resume_await(self, caller: Caller, job: JobId, *, is_next_occurrence: bool) -> None:
        """Reply to a caller that has waited for the commit of a stored result, unless it no longer waits here."""
        if self._job_by_caller.get(caller) == job:
            self.remove(caller)
            self.handle_await(caller, job, is_next_occurrence=is_next_occurrence)

    def wait(self, caller: Caller, job: JobId, *, cancel: bool) -> None:
        """Register `caller` for a reply when `job` finishes.

        If `cancel` is true, the reply states whether the job was cancelled. Otherwise it contains the result. A
        repeated request from a client replaces the earlier request.
        """
        if caller in self._job_by_caller:
            self.remove(caller)
        if len(self._job_by_caller) >= self._limits.waiters_max_count:
            self._effects.reply(
                caller, Refused(Refusal.QUEUE_FULL, "too many callers are waiting for job results on this node")
            )
            return
        self.by_job.setdefault(job, []).append((caller, cancel))
        self._job_by_caller[caller] = job
        self._effects.pacing.record_wait()

    def remove(self, caller: Caller) -> None:
        """Unregister a caller that was waiting for a job, without sending it a reply."""
        job = self._job_by_caller.pop(caller, None)
        if job is not None:
            remaining = [waiter for waiter in self.by_job.pop(job) if waiter[0] != caller]
            if remaining:
                self.by_job[job] = remaining

    def filter_awaited(self, jobs: Sequence[JobId], outcomes: Sequence[Outcome]) -> list[tuple[JobId, Outcome]]:
        """Return the `(job, outcome)` pairs of those `jobs` for which a caller is waiting."""
        if not self.by_job:
            return []
        return [*compress(zip(jobs, outcomes, strict=True), map(self.by_job.__contains__, jobs))]

    def is_awaited(self, job: JobId) -> bool:
        return job in self.by_job

    def take_waiters(self, log: ShardLog) -> list[tuple[Caller, JobId, bool]]:
        """Remove and return all callers that are waiting for a job in this shard, because the shard has moved.

        Each item is `(caller, job, cancel)`. `cancel` is true if the caller waits for a cancellation and not for a
        result.
        """
        return self.take_waiters_of([job for job in self.by_job if job in log.shard or log.shard.results.outcome(job)])

    def take_waiters_of(self, jobs: Sequence[JobId]) -> list[tuple[Caller, JobId, bool]]:
        """Remove and return the callers that are waiting for `jobs`, in the same form as `take_waiters`."""
        taken = [(caller, job, cancel) for job in jobs for caller, cancel in self.by_job.get(job, ())]
        for caller, _, _ in taken:
            self.remove(caller)
        return taken

    def forget_member(self, member: Incarnation) -> None:
        """Unregister all callers whose requests were forwarded by `member`."""
        for caller in [
            waiter for waiter in self._job_by_caller if isinstance(waiter, PeerCaller) and waiter.incarnation == member
        ]:
            self.remove(caller)

    def handle_skipped(self, job: JobId) -> None:
        """Reply "cancelled" to the callers that wait for a scheduled run of a periodic task that has been skipped."""
        self.handle_job_finished(job, Outcome(Status.CANCELLED), None)

    def handle_moved(self, job: JobId) -> None:
        """Reply to the callers that are waiting for `job`, after the job has been removed from this shard.

        This node does not know the job's outcome, so a caller that waits for the result receives "unknown job".
        """
        for caller, cancel in self.by_job.pop(job, ()):
            del self._job_by_caller[caller]
            self._effects.reply(caller, ActionResult(True) if cancel else Refused(Refusal.UNKNOWN_JOB, f"{job:032x}"))

    def handle_job_finished(
        self, job: JobId, outcome: Outcome, child_outcomes: dict[Incarnation, Outcome] | None
    ) -> None:
        """Reply to the callers that wait for `job`. Call this once the outcome is committed."""
        for caller, cancel in self.by_job.pop(job, ()):
            del self._job_by_caller[caller]
            if cancel:
                self._effects.reply(caller, ActionResult(outcome.status is Status.CANCELLED))
            elif outcome.failure is not None and (successor := self._successor_of(job)) != job:
                self.handle_await(caller, successor, is_next_occurrence=False)
            else:
                self._effects.reply(caller, self._build_result(job, outcome, child_outcomes))

    def _successor_of(self, job: JobId) -> JobId:
        """Return the newer unique job into which a finished job was merged, or else `job` itself."""
        delayed = self._shards.delayed
        return job if delayed is None else delayed.shard.resolve(job)

    def handle_cannot_stop(self, job: JobId) -> None:
        """Reply to the callers that have cancelled `job` that it never starts again, but that its run continues.

        If `job` is part of a broadcast or a workflow, the callers that have cancelled its parent get this reply too.
        """
        for log in self._shards:
            if (record := log.shard.jobs.records.get(job)) is not None:
                for cancelled in filter(None, (record.parent, job)):
                    if any(cancel for _, cancel in self.by_job.get(cancelled, ())):
                        # Without a replica of the request, the next primary would start the job again.
                        log.when_durable(self._limits.backups, partial(self._confirm_cancel, cancelled))

    def _confirm_cancel(self, job: JobId) -> None:
        for caller, cancel in self.by_job.get(job, [])[:]:
            if cancel:
                self.remove(caller)
                self._effects.reply(caller, ActionResult(True, is_running=True))

    def _build_result(
        self, job: JobId, outcome: Outcome, child_outcomes: dict[Incarnation, Outcome] | None
    ) -> JobResult:
        if child_outcomes is None:
            plain, output = split_output(outcome)
            return JobResult(job, plain, None, output)
        return JobResult(
            job,
            outcome,
            [ChildResult(self._member(member), child_outcome) for member, child_outcome in child_outcomes.items()],
        )

    def _member(self, member: Incarnation) -> MemberInfo:
        """Return the `MemberInfo` of a member. If this node no longer has it, return a placeholder with only the id."""
        found = self._member_list.find_info(member)
        return MemberInfo(member, member.node.hex()[:8], "", 0, "") if found is None else found

    # --- counters -----------------------------------------------------------------------------------------------------

    def count_finished(self, task: str, outcome: Outcome, count: int) -> None:
        """Add `count` jobs of `task` that finished with the status of `outcome` to the counters."""
        counters, status = self.by_task[task], outcome.status
        if status is Status.SUCCEEDED:
            counters["succeeded"] += count
        elif status is Status.CANCELLED:
            counters["cancelled"] += count
        elif status is not Status.SKIPPED:
            counters["dead"] += count
        elif outcome.is_expired:
            counters["expired"] += count

    def check(self) -> None:
        """Check that the job-to-callers map and the caller-to-job map list the same waiting callers.

        Raises:
            Bug: The maps differ, or there are too many callers.
        """
        job_by_caller = {caller: job for job, waiters in self.by_job.items() for caller, _ in waiters}
        if job_by_caller != self._job_by_caller or len(job_by_caller) > self._limits.waiters_max_count:
            raise Bug(
                "the job-to-callers map and the caller-to-job map differ, or have more than `waiters_max_count` "
                f"callers: callers_by_job={len(job_by_caller)} job_by_caller={len(self._job_by_caller)}"
            )


# --- watches ----------------------------------------------------------------------------------------------------------
# The callers that wait for the next change of a job, such as the readers of its output or its progress.
#
# The reply only states that the job has changed, and the caller then looks it up. It therefore need not be committed.

_CHANGED = ActionResult(False)


class Watches:
    """Answers `AwaitResult.seen` for the unfinished jobs of this node's shards.

    Args:
        next_occurrence: Describes a job that is the next run of a schedule, and is not stored yet.
    """

    def __init__(
        self,
        shards: LocalShards,
        next_occurrence: Callable[[JobId], JobInfo | None],
        limits: Limits,
        effects: EffectBuffer,
    ) -> None:
        self._shards = shards
        self._jobs = shards.watched
        self._next_occurrence = next_occurrence
        self._limits = limits
        self._effects = effects
        self._callers: dict[JobId, dict[Caller, None]] = {}
        self._job_by_caller: dict[Caller, JobId] = {}

    def watch(self, caller: Caller, job: JobId, seen: int) -> None:
        """Reply to `caller` as soon as the job differs from the one whose `JobInfo.mark` it has seen."""
        self.remove(caller)  # A client may repeat a request.
        if (info := self._describe(job)) is None or info.mark != seen:
            self._effects.reply(caller, _CHANGED)
        elif len(self._job_by_caller) >= self._limits.waiters_max_count:
            self._effects.reply(caller, Refused(Refusal.QUEUE_FULL, "too many callers are following jobs on this node"))
        else:
            self._jobs.seen.setdefault(job, info)
            self._callers.setdefault(job, {})[caller] = None
            self._job_by_caller[caller] = job

    def _describe(self, job: JobId) -> JobInfo | None:
        log = self._shards.find_job(job)
        return self._next_occurrence(job) if log is None else log.shard.info(job)

    def process_pending(self) -> None:
        touched, self._jobs.touched = self._jobs.touched, {}
        for job in touched:
            if job in self._callers and self._describe(job) != self._jobs.seen[job]:
                self._wake(job)

    def handle_shard_moved(self) -> None:
        """Wake the callers whose jobs this node no longer has, so that they find the new primary."""
        self._jobs.touch(self._callers)

    def _wake(self, job: JobId) -> None:
        for caller in [*self._callers[job]]:
            self.remove(caller)
            self._effects.reply(caller, _CHANGED)

    def remove(self, caller: Caller) -> None:
        """Unregister a caller without a reply."""
        if (job := self._job_by_caller.pop(caller, None)) is not None:
            del self._callers[job][caller]
            if not self._callers[job]:
                del self._callers[job], self._jobs.seen[job]

    def forget_member(self, member: Incarnation) -> None:
        for caller in [it for it in self._job_by_caller if isinstance(it, PeerCaller) and it.incarnation == member]:
            self.remove(caller)
