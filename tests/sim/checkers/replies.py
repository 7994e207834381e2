"""Checks that the replies that callers receive are true (guarantee P7).

- A reported success or failure matches the executor's report of a real run. The same rule applies to each member's
  result in a broadcast.
- A job is reported as cancelled only if a caller asked to cancel it.
- A node does not report an accepted, unfinished job as unknown. There are three exceptions: a recent fault has
  affected that node or a node with the job, the reply says that some members did not answer, or the job's primary is
  not in the node's member list.
- A job is given up as poisoned only after three of its workers have died. A worker that ran the job also counts if
  it stopped with a failed journal and without a successor.
- If a member had already exited when a cluster-wide query was made, the reply says that this member did not answer.
"""

from collections import Counter
from collections.abc import Container

from zhero._core.calls.gather import CLUSTER_QUERIES
from zhero._model.schema.effects import Caller
from zhero._model.schema.ids import NO_JOB, JobId, child_job_id
from zhero._model.schema.requests import (
    AbandonRequest,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    ClusterStatus,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    JobCounts,
    JobList,
    JobResult,
    Leave,
    Refusal,
    Refused,
    RetryFailedJob,
    Stats,
    WakeJob,
)
from zhero._model.schema.values import Disposition, Failure, Outcome, Status, expired_retry

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..scenario import Scenario
from ..trace import InvariantViolation, format_value
from .copies import jobs_in_memory
from .fault_history import FaultHistory
from .job_history import JobHistories, JobHistory, PendingCallKey
from .losses import LossChecker

_SINGLE_JOB_CALLS = (AwaitResult, CancelJob, FindJob, RetryFailedJob, DiscardFailedJob, WakeJob)
_FAULT_WINDOW_US = 12_000_000
_POISON_COUNT = 3
"""The cluster stops retrying a job after this many processes have died while they were running that job."""


class ReplyChecker:
    """A checker that verifies that the replies to callers are correct and complete (P7)."""

    def __init__(
        self,
        histories: JobHistories,
        fault_history: FaultHistory,
        loss_checker: LossChecker,
        scenario: Scenario,
        coverage: Counter[str],
    ) -> None:
        self._loss_checker = loss_checker
        self._histories = histories
        self._fault_history = fault_history
        self._scenario = scenario
        self._coverage = coverage
        # Pending cluster-wide query -> members that had already exited.
        self._exited_members: dict[PendingCallKey, set[str]] = {}

    def on_call(self, node: SimNode, caller: Caller, call: Call | AbandonRequest) -> None:
        """If the call is a cluster-wide query, record which members on the node's member list have already exited."""
        if not isinstance(call, CLUSTER_QUERIES):
            return
        known = {status.member.incarnation for status in node.engine.status.members(node.clock.now_ms())}
        exited = {
            process.address
            for process in self._fault_history.processes
            if process.has_exited and process.incarnation in known
        }
        # A client may resend the query.
        self._exited_members[node, caller] = exited & self._exited_members.get((node, caller), exited)

    def on_answer(self, node: SimNode, caller: Caller, call: Call, since_us: int, answer: Answer) -> None:
        """Check that a node's reply to a call agrees with what really happened.

        Raises:
            InvariantViolation: The reply is wrong or incomplete.
        """
        if isinstance(call, CLUSTER_QUERIES):
            self._coverage["cluster-wide query answered"] += 1
            self._check_silent(node, caller, answer)
        if isinstance(call, Enqueue | ChangeSchedule) and isinstance(answer, Refused):
            self._on_refused(call, answer)
        elif isinstance(answer, JobResult):
            self._check_result(answer)
        elif (
            isinstance(call, _SINGLE_JOB_CALLS) and isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_JOB
        ):
            self._check_unknown(node, call.job, answer.detail, since_us)

    def _check_silent(self, node: SimNode, caller: Caller, answer: Answer) -> None:
        if isinstance(answer, (JobList, JobCounts, Stats, ClusterStatus)):
            named: Container[str] = answer.unreachable
            self._coverage["reply names unresponsive members"] += bool(answer.unreachable)
        elif isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_JOB:
            named = answer.detail
        else:
            return
        unnamed = sorted(name for name in self._exited_members.get((node, caller), ()) if name not in named)
        if unnamed:
            raise InvariantViolation(
                f"P7: {node.address} replied to a cluster-wide query without reporting that {unnamed[0]} did not answer"
            )

    def _on_refused(self, call: Enqueue | ChangeSchedule, answer: Refused) -> None:
        if answer.reason is not Refusal.NOT_ACCEPTED:
            self._coverage[f"refused: {answer.reason.value}"] += 1
            return
        self._coverage["not accepted"] += 1
        # Even a calm scenario kills nodes at its end, in a long absence or a blackout.
        if self._scenario.calm and not self._scenario.faults and not self._fault_history.find_any_fault(0):
            job = call.jobs[0][0] if isinstance(call, Enqueue) else call.row
            raise InvariantViolation("P7: a job was not accepted in time, but no fault was injected", job)

    def _check_unknown(self, node: SimNode, job: JobId, detail: str, since_us: int) -> None:
        history = self._histories.jobs.get(job)
        if "did not answer" in detail:
            return
        if history is None or not history.accepted_us or history.accepted_us >= since_us:
            return
        if history.is_finished or history.cancelled_us or not 0 <= node.joined_at_us <= since_us:
            return
        exemption = self._find_unknown_exemption(node, history, since_us)
        if not exemption:
            raise InvariantViolation(f"P7: {node.address} reported an accepted, unfinished job as unknown", job)
        count_exemption(self._coverage, "P7: an unfinished job was reported as unknown", exemption)

    def _find_unknown_exemption(self, node: SimNode, history: JobHistory, since_us: int) -> str:
        fault_history = self._fault_history
        if self._loss_checker.may_be_lost(history):
            return "every copy was destroyed"
        if not fault_history.knows_primary(node, history.job, since_us):
            return "its primary was not a member"
        fault_since_us, processes = since_us - _FAULT_WINDOW_US, fault_history.processes
        primaries = [process for process in processes if process.engine.status.shards.find_job(history.job)]
        involved = [node, *history.primaries, *primaries]
        if all(process.has_exited for process in primaries):  # Only then does the lookup depend on the backups.
            involved += [process for process in processes if history.job in jobs_in_memory(process)]
        return fault_history.find_fault(involved, fault_since_us)

    def find_unanswered(self, live_nodes: list[SimNode]) -> tuple[str, JobId] | None:
        """Find a call that should have a reply by now but has none. Calls from network clients are not considered.

        A call that waits for an unfinished job needs no reply yet.

        Returns:
            An error message and the id of the job, or None if there is no such call.
        """
        for (node, caller), (call, since_us) in self._histories.pending_calls.items():
            if node not in live_nodes or not isinstance(caller, int) or caller in node.abandoned_calls:
                continue
            if isinstance(call, (AwaitResult, CancelJob)):
                history = self._histories.jobs.get(call.job)
                if (
                    history is None
                    or history.number
                    or not history.is_finished
                    or self._loss_checker.is_stuck(live_nodes, call.job)
                ):
                    continue
                return f"P7: call {caller} on {node.address} got no reply although the job has finished", call.job
            if not isinstance(call, Leave):
                job = call.jobs[0][0] if isinstance(call, Enqueue) and call.jobs else NO_JOB
                return (
                    f"P7: {format_value(call)} (call {caller} on {node.address}) has had no reply since {since_us} us",
                    job,
                )
        return None

    # --- results ------------------------------------------------------------------------------------------------------

    def _check_result(self, answer: JobResult) -> None:
        history = self._histories.jobs.get(answer.job)
        if history is None:
            return  # a skipped occurrence, which never ran
        if answer.children is None:
            self._check_outcome(history, answer.outcome)
            return
        if not answer.children and not self._coverage["journal damaged"]:
            raise InvariantViolation("P5: the result of a broadcast lists no members", answer.job)
        for child in answer.children:
            child_history = self._histories.jobs.get(child_job_id(answer.job, child.member.incarnation.node))
            if child_history is not None:
                self._check_outcome(child_history, child.outcome)
            elif child.outcome.status in (Status.SUCCEEDED, Status.FAILED, Status.TIMED_OUT, Status.CRASHED):
                raise InvariantViolation(
                    f"P7: a broadcast reported {format_value(child)}, but that member never ran the job", answer.job
                )

    def _check_outcome(self, history: JobHistory, outcome: Outcome) -> None:
        status = outcome.status
        if history.steps and status in (Status.SUCCEEDED, Status.FAILED):
            steps = [self._histories.jobs[step] for step in history.steps]
            is_valid = status is Status.FAILED or all(step.has_succeeded or step.needs_failure for step in steps)
        elif status is Status.CANCELLED and history.flow:
            flow = self._histories.jobs[history.flow]  # a step is cancelled if its workflow is cancelled or fails
            is_valid = bool(history.cancel_requested_us or flow.cancel_requested_us or flow.is_finished)
        elif status is Status.CANCELLED:
            broadcast = self._histories.jobs.get(history.parent, history)
            was_requested = (
                history.cancel_requested_us or broadcast.cancel_requested_us or history.job in self._histories.cancelled
            )
            is_discarded = history.was_discard_requested and history.was_in_doubt
            is_valid = (
                bool(was_requested) or is_discarded or history.number > 0 or self._was_superseded(history, outcome)
            )
        elif status in (Status.SKIPPED, Status.LOST):
            # `ExpiryChecker` checks whether a job was allowed to expire.
            is_valid = status is Status.LOST or history.scope == "all" or history.is_cleanup or outcome.is_expired
        else:
            reports = [run_record.report for run_record in history.runs if run_record.report is not None]
            retried = [report.outcome for report in reports if report.disposition is Disposition.RETRY]
            is_valid = any(report.outcome == outcome for report in reports) or outcome in map(expired_retry, retried)
            is_valid = is_valid or (_is_poisoned(status, outcome.failure) and self._has_outlived_workers(history))
        if not is_valid:
            raise InvariantViolation(
                f"P7: a caller received {format_value(outcome)}, but no run had that outcome", history.job
            )

    def _was_superseded(self, history: JobHistory, outcome: Outcome) -> bool:
        """Return whether an outcome names another job of the same task that has started in this job's place."""
        if outcome.failure is None or outcome.failure.kind != "Superseded":
            return False
        return any(
            other is not history
            and other.task == history.task
            and other.runs
            and f"{job:032x}" in outcome.failure.message
            for job, other in self._histories.jobs.items()
        )

    def on_job_finished(self, history: JobHistory) -> None:
        """Check that a job finishes as poisoned only after enough of its workers have died.

        Raises:
            InvariantViolation: The job should have run again.
        """
        event = history.finishes[-1].event
        if _is_poisoned(event.status, event.failure) and not history.steps:  # A workflow has the error of its step.
            if not self._has_outlived_workers(history):
                raise InvariantViolation("P1: a job was poisoned, although too few of its workers died", history.job)
            count_exemption(self._coverage, "P1: a job failed without a failed run", "three of its workers died")

    def _has_outlived_workers(self, history: JobHistory) -> bool:
        """Return whether so many workers died with this job that the cluster may stop retrying the job."""
        # A primary cannot know whether a job had started, because a job can kill its worker before that is reported.
        dead = set(filter(self._fault_history.has_died, history.workers))
        # If neither the journal nor a peer can record a stop, the next process cannot distinguish it from a kill.
        unrecorded = {
            run.node.incarnation
            for run in history.runs
            if run.node.is_disk_failing and self._fault_history.had_no_successor(run.node)
        }
        return len(dead | (unrecorded & history.workers)) >= _POISON_COUNT


def _is_poisoned(status: Status, failure: Failure | None) -> bool:
    return status is Status.CRASHED and failure is not None and failure.kind == "Poisoned"
