"""Checks that the jobs of a task with `in_order` first start in the order in which they were enqueued (guarantee P2).

A job is *earlier* than another if it was accepted before the other's call began, or precedes it in one batch. Calls
that overlap have no order. A job with a higher priority goes first, and a delayed job is not in line until it is due.

The order is checked when the owner first assigns a job, because the job has its turn from then on. `limits.py` checks
that such jobs run one at a time, and that a retry blocks the later jobs.
"""

from collections import Counter

from zhero._model.codec.matching import read_param
from zhero._model.schema.constraints import PoolKey
from zhero._model.schema.entries import Assigned
from zhero._model.schema.ids import JobId

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .copies import JobCopies
from .definitions import DefinitionHistory
from .fault_history import FaultHistory
from .job_history import JobHistories, JobHistory


class OrderChecker:
    """A checker that verifies that no job overtakes an earlier one under an `in_order` limit."""

    def __init__(
        self,
        definitions: DefinitionHistory,
        histories: JobHistories,
        fault_history: FaultHistory,
        copies: JobCopies,
        failover_us: int,
        coverage: Counter[str],
    ) -> None:
        self._definitions = definitions
        self._histories = histories
        self._fault_history = fault_history
        self._copies = copies
        self._failover_us = failover_us
        self._coverage = coverage
        self._assigned: set[JobId] = set()

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check the jobs that a primary has assigned for the first time in this step.

        Raises:
            InvariantViolation: An earlier job is still waiting for its first run, and no fault explains this.
        """
        for job in [job for _, entry in step.entries if isinstance(entry, Assigned) for job in entry.jobs]:
            history = self._histories.jobs.get(job)
            if history is not None and job not in self._assigned and (lines := self._lines_of(history)):
                self._assigned.add(job)
                for other in filter(self._is_waiting, self._histories.jobs.values()):
                    if not lines.isdisjoint(self._lines_of(other)):
                        self._coverage["limit: job started while others were in line"] += other is not history
                        self._check_pair(history, other, node)

    def _lines_of(self, history: JobHistory) -> set[PoolKey]:
        """Return the `in_order` limits that every version of a job's task has, each with the value of its argument."""
        versions = self._definitions.versions_since(history.task, 0) if history.enqueues else []
        return {
            (limit.name, (read_param(history.enqueues[0].params, limit.by) or b"") if limit.by else b"")
            for limit in (versions[0].limits if versions else ())
            if limit.in_order and all(limit in spec.limits for spec in versions)
        }

    def _is_waiting(self, history: JobHistory) -> bool:
        """Return whether a job has been due since its acceptance, and still awaits its first run."""
        if history.runs or history.finishes or history.cancel_requested_us or not history.accepted_us or history.flow:
            return False
        return bool(history.enqueues) and not any(enqueue.call.delay_ms for enqueue in history.enqueues)

    def _check_pair(self, history: JobHistory, other: JobHistory, primary: SimNode) -> None:
        if not (_is_earlier(other, history) and self._is_as_urgent(other, history)):
            return
        exemption = "" if primary.engine.status.shards.find_job(other.job) else self._find_absence(other, primary)
        if not exemption:
            raise InvariantViolation("P2: a job with `in_order` has overtaken an earlier job", history.job, other.job)
        count_exemption(self._coverage, "P2: a job with `in_order` overtook an earlier job", exemption)

    def _is_as_urgent(self, first: JobHistory, second: JobHistory) -> bool:
        """Return whether the priority of `first` is at least that of `second`, in every version of their tasks."""
        chosen = {enqueue.call.priority for enqueue in (*first.enqueues, *second.enqueues)}
        if first.task == second.task and chosen == {None}:
            return True
        return min(self._priorities(first)) >= max(self._priorities(second))

    def _priorities(self, history: JobHistory) -> set[int]:
        chosen = {enqueue.call.priority for enqueue in history.enqueues}
        versions = self._definitions.versions_since(history.task, 0) if None in chosen else []
        return {priority for priority in chosen if priority is not None} | {spec.priority for spec in versions}

    def _find_absence(self, history: JobHistory, primary: SimNode) -> str:
        """Name a reason why `primary` does not have an accepted job, or return ""."""
        if history.job in self._copies.destroyed:
            return "no running process had the earlier job"
        since_us = history.stored_since_us - self._failover_us
        fault_history = self._fault_history
        return fault_history.find_fault(history.primaries, since_us) or fault_history.find_partitioned_owners(since_us)


def _is_earlier(first: JobHistory, second: JobHistory) -> bool:
    call = second.enqueues[0].call
    if call == first.enqueues[0].call and not second.flow:
        batch = [job for job, _ in call.jobs]
        return batch.index(first.job) < batch.index(second.job)
    return first.accepted_us < second.enqueues[0].at_us
