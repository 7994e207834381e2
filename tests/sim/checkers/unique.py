"""Checks the deduplication of unique jobs (guarantees P1, P2 and P7).

- A duplicate is answered with a job that has the same key.
- Unless the rule is "replace", two jobs with the same key do not run at the same time.
- With "replace" and "again", a job does not start with arguments that were replaced before it was assigned.
- With these two rules, the arguments of the last accepted enqueue call for a key are not lost: a job runs with
  them, or with those of a call that was not answered before.

`changes.py` checks that a merge does not undo a replacement.
"""

from collections import Counter
from collections.abc import Callable

from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Accepted, Answer, Call, Enqueue
from zhero._model.schema.values import Run

from ..coverage import count_exemption
from ..trace import InvariantViolation, format_value
from .fault_history import FaultHistory
from .job_history import JobHistories, JobHistory, UniqueGroup
from .staleness import Staleness

_REPLACING = ("replace", "again")


class UniqueChecker:
    """A checker that verifies that duplicates share one job, and that the newest arguments run."""

    def __init__(
        self,
        histories: JobHistories,
        fault_history: FaultHistory,
        staleness: Staleness,
        failover_us: int,
        coverage: Counter[str],
    ) -> None:
        self._histories = histories
        self._fault_history = fault_history
        self._staleness = staleness
        self._failover_us = failover_us
        self._coverage = coverage

    def on_answer(self, call: Call, answer: Answer) -> None:
        """Check that each duplicate in an enqueue call was answered with a job that has the same key.

        Raises:
            InvariantViolation: The answer names a job that is not a duplicate.
        """
        if not (isinstance(call, Enqueue) and isinstance(answer, Accepted)):
            return
        jobs = self._histories.jobs
        for (requested, _), existing in zip(call.jobs, answer.jobs, strict=False):
            group = jobs[requested].group if requested in jobs else None
            if group is None or requested == existing:
                continue
            self._coverage[f"duplicate: {group.rule.then}"] += 1
            if existing not in jobs or jobs[existing].group is not group:
                raise InvariantViolation("P7: a job was merged into a job with a different key", requested, existing)

    def on_run_start(self, history: JobHistory, run: Run, at_us: int) -> None:
        """Check that a unique job has its newest arguments, and that no other job with the same key is running.

        Raises:
            InvariantViolation: The arguments were replaced or a duplicate is running, and no fault explains this.
        """
        group = history.group
        if group is not None and group.rule.then in _REPLACING:
            self._check_arguments(history, group, run, at_us)
        if group is not None and group.rule.then != "replace":
            self._check_no_duplicate_runs(history, group, run)

    def _check_arguments(self, history: JobHistory, group: UniqueGroup, run: Run, at_us: int) -> None:
        sources = [enqueue for enqueue in group.enqueues if enqueue.params == run.params]
        if len(sources) != 1 or not sources[0].accepted_us or len(history.enqueues) > 1:
            return  # A call that was resent or never answered may have been handled at any time.
        source = sources[0]
        newer = [
            enqueue
            for enqueue in group.enqueues
            if enqueue.stored_as == run.job and source.accepted_us < enqueue.at_us
            if 0 < enqueue.accepted_us < history.assigned_us
        ]
        if not newer:
            return
        exemption = self._find_exemption(group, source.at_us, newer[-1].at_us, at_us)
        if not exemption:
            raise InvariantViolation(
                f"P9: a job started with arguments that were replaced at {newer[-1].at_us / 1000:.0f} ms", run.job
            )
        count_exemption(self._coverage, "P9: a job started with replaced arguments", exemption)

    def _find_exemption(self, group: UniqueGroup, older_us: int, newer_us: int, now_us: int) -> str:
        """Name a reason why the arguments from `older_us` may have won over those from `newer_us`, or return ""."""
        staleness, backups = self._staleness, self._histories.default_backups
        primaries = {node: None for history in group.jobs.values() for node in history.primaries}
        return staleness.find_separation_of(primaries, older_us) or staleness.find_loss(newer_us, backups, now_us)

    def _check_no_duplicate_runs(self, history: JobHistory, group: UniqueGroup, run: Run) -> None:
        for other in group.jobs.values():
            last = other.runs[-1] if other.runs and other is not history else None
            if last is None or last.ended_us or last.node.has_exited or last.node.observed.has_left:
                continue
            # A job that is being cancelled no longer blocks its duplicates, and a failed job can always be retried.
            if any(job.cancel_requested_us or job.revival_requested_us for job in (history, other)):
                continue
            since_us = min(job.enqueues[0].at_us for job in (history, other)) - self._failover_us
            fault_history = self._fault_history
            exemption = fault_history.find_partitioned_owners(since_us) or self._find_lost_record(other, since_us)
            exemption = exemption or fault_history.find_fault([last.node], since_us)
            if not exemption:
                raise InvariantViolation("P2: a unique job started while its duplicate was running", run.job, other.job)
            count_exemption(self._coverage, "P2: two duplicates ran at once", exemption)

    def _find_lost_record(self, running: JobHistory, since_us: int) -> str:
        fault_history = self._fault_history
        if fault_history.two_owners_at_us >= since_us and (
            fault := fault_history.find_fault(running.primaries, since_us)
        ):
            return fault
        return fault_history.find_lost_copies([running.job], self._histories.default_backups, since_us)

    def check_newest_ran(self, is_waiting: Callable[[JobId], bool], now_us: int) -> None:
        """Check that the newest arguments of each key have run. Call this after all jobs have finished.

        Args:
            is_waiting: Returns whether a job is still queued, because no live node can run it.

        Raises:
            InvariantViolation: An accepted replacement was lost.
        """
        for group in self._histories.unique_groups.values():
            if group.rule.then in _REPLACING and not any(map(is_waiting, group.jobs)):
                self._check_group(group, now_us)

    def _check_group(self, group: UniqueGroup, now_us: int) -> None:
        newest = next((enqueue for enqueue in reversed(group.enqueues) if enqueue.accepted_us), None)
        if newest is None:
            return
        # A call that was not answered before the newest call began may have reached the owner later.
        allowed = {item.params for item in group.enqueues if not 0 < item.accepted_us < newest.at_us}
        jobs = group.jobs.values()
        if any(run.run.params in allowed for job in jobs for run in job.runs):
            return
        if any(job.cancel_requested_us and job.job in self._answered_with(group, allowed) for job in jobs):
            return
        exemption = self._find_exemption(group, newest.at_us, newest.at_us, now_us)
        if not exemption:
            raise InvariantViolation(
                f"P1: the newest arguments of a unique job, {format_value(newest.params)}, never ran", newest.stored_as
            )
        count_exemption(self._coverage, "P1: the newest arguments of a unique job never ran", exemption)

    def _answered_with(self, group: UniqueGroup, params: set[bytes]) -> set[JobId]:
        return {enqueue.stored_as for enqueue in group.enqueues if enqueue.params in params}
