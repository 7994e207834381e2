"""Checks that a broadcast job runs once on every member that has the job's task and a worker (guarantee P5).

A broadcast creates one *child job* per member. The checker cannot see exactly when that happens. It therefore checks
only the members that were healthy and able to run the task from before the enqueue call until the broadcast finished.
Each of these members must have run its child job, and must appear in the broadcast's result.
"""

from collections import Counter

from zhero._model.schema.ids import JobId, child_job_id
from zhero._model.schema.requests import Answer, JobResult
from zhero._model.schema.values import Status

from ..processes.node import SimNode
from ..trace import InvariantViolation
from .fault_history import FaultHistory
from .job_history import JobHistories, JobHistory

_PROPAGATION_US = 3_000_000
"""The maximum time until every node has received the news of a new member and of that member's tasks."""


class BroadcastChecker:
    """A checker that verifies that broadcasts reach every eligible member (P5)."""

    def __init__(self, histories: JobHistories, fault_history: FaultHistory, coverage: Counter[str]) -> None:
        self._histories = histories
        self._fault_history = fault_history
        self._coverage = coverage

    def on_job_finished(self, node: SimNode, history: JobHistory, at_us: int) -> None:
        """Check that a broadcast that has just finished was run by every member that was able to run it.

        Raises:
            InvariantViolation: Such a member did not run the broadcast.
        """
        since_us = history.stored_since_us
        if (
            history.cancel_requested_us
            or not since_us
            or self._fault_history.find_any_fault(since_us - _PROPAGATION_US)
        ):
            return
        members = self._required_members(node, history, since_us - _PROPAGATION_US)
        for member in members:
            child = self._histories.jobs.get(child_job_id(history.job, member.incarnation.node))
            if child is None or not child.runs:
                raise InvariantViolation(
                    f"P5: {member.address} did not run a broadcast that it was required to run", history.job
                )
        self._coverage["broadcast"] += 1
        self._coverage["broadcast to several members"] += len(members) > 1

    def on_answer(self, answer: Answer, at_us: int) -> None:
        """Check the per-member results that a caller receives for a finished broadcast.

        Raises:
            InvariantViolation: A member is missing from the reply, or is wrongly reported as skipped.
        """
        if not isinstance(answer, JobResult) or answer.children is None:
            return
        history = self._histories.jobs.get(answer.job)
        if history is None or not history.accepted_us or not history.finishes:
            return
        statuses = {child.member.incarnation.node: child.outcome.status for child in answer.children}
        for member in self._required_members(
            history.finishes[-1].node, history, history.stored_since_us - _PROPAGATION_US
        ):
            if member.incarnation.node not in statuses:
                raise InvariantViolation(f"P5: {member.address} is missing from the broadcast's results", answer.job)
            if (
                statuses[member.incarnation.node] is Status.SKIPPED
                and not history.number
                and self._has_run(history, member)
            ):
                raise InvariantViolation(f"P5: {member.address} is reported as skipped, but it ran the job", answer.job)

    def _has_run(self, history: JobHistory, member: SimNode) -> bool:
        child = self._histories.jobs.get(child_job_id(history.job, member.incarnation.node))
        return child is not None and bool(child.runs)

    def _required_members(self, primary: SimNode, history: JobHistory, since_us: int) -> list[SimNode]:
        """Return the members that were required to run this broadcast job.

        A member is included if it has been healthy and able to run the task ever since `since_us`. For all that time,
        it must also have been in the member list of the job's primary and of the node that accepted the job.
        """
        primaries = [primary] if history.acceptor is None else [primary, history.acceptor]
        return [
            member
            for member in self._fault_history.processes
            if 0 <= member.joined_at_us <= since_us
            and all(
                member is candidate or self._fault_history.met_at_us(candidate, member) <= since_us
                for candidate in primaries
            )
            and not (member.has_exited or member.observed.is_leaving or member.loop.appears_dead)
            and member.observed.changed_at_us <= since_us
            and history.task in member.observed.specs
            and member.observed.capacity > 0
            and child_job_id(history.job, member.incarnation.node) not in self._histories.cancelled
            and not self._ran_older_child(history.job, member)
            and not self._fault_history.find_fault([member], since_us)
        ]

    def _ran_older_child(self, job: JobId, member: SimNode) -> bool:
        """Return whether the member already ran an earlier broadcast job that had the same id as `job`."""
        child = self._histories.jobs.get(child_job_id(job, member.incarnation.node))
        # If the member's child job of the earlier broadcast was retried as a failed job, it may still be unfinished.
        return child is not None and len(child.runs) > 1 and child.revived_us > 0
