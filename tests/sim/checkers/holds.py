"""Checks that the cluster gives a job up as lost, or leaves it to an operator, only where the manual says so.

A job may stay held only if the state that would decide it is gone. Each held job needs its own explanation, so a disk
that never had the job's shard explains nothing, and neither does a node that has passed its state on and retired.
"""

from collections import Counter
from collections.abc import Iterable

from zhero._core.replication.log import ShardLog
from zhero._core.shard.lineage import answer_mark
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Imported, Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import NO_PRIMARY
from zhero._model.schema.records import JobRecord
from zhero._model.schema.values import JobState, Status, TaskSpec

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .copies import logs_in_memory, logs_in_shards
from .fault_history import FaultHistory, has_ended_abruptly
from .job_history import JobHistories, JobHistory


class HoldChecker:
    """A checker of the status LOST (P1) and of held jobs (P6)."""

    def __init__(
        self, specs: Iterable[TaskSpec], histories: JobHistories, fault_history: FaultHistory, coverage: Counter[str]
    ) -> None:
        self._at_most_once_tasks = {spec.name for spec in specs if spec.once}
        self._histories = histories
        self._fault_history = fault_history
        self._coverage = coverage
        self._kept_logs: dict[SimNode, set[int]] = {}  # exited process -> the logs of which it may know the most
        self._known_logs: dict[ShardLog, set[int]] = {}
        self._evicted_logs: set[int] = set()
        self._exempt: set[JobId] = set()
        self._put_counts: Counter[JobId] = Counter()

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record new jobs, and the logs that a shard has evicted."""
        self._put_counts.update(job for _, entry in step.entries if isinstance(entry, Put) for job, _ in entry.jobs)
        for log in node.engine.status.shards:
            entries = [entry for name, entry in step.entries if name == log.name]
            if entries or log not in self._known_logs:
                merged = [key for entry in entries if isinstance(entry, Imported) for key, _ in entry.chunk.known_logs]
                before, self._known_logs[log] = self._known_logs.get(log, ()), set(log.shard.lineage.known)
                if log.shard.lineage.is_full:  # No other shard has a reason to forget a log.
                    self._evicted_logs |= {*before, *merged} - self._known_logs[log]

    def on_exit(self, node: SimNode) -> None:
        """Record the logs whose newest state an exiting process may take with it."""
        self._kept_logs[node] = logs = logs_in_memory(node)
        # A process whose node id another process has taken exits without leaving, and passes nothing on.
        if node.observed.has_left and not (has_ended_abruptly(node) or node.is_disk_failing):
            for other in self._fault_history.processes:
                if not other.has_exited:
                    logs -= logs_in_shards(other)

    def on_job_finished(self, history: JobHistory) -> None:
        """Check that only an at-most-once job, a broadcast or a scheduled run finishes as lost.

        Raises:
            InvariantViolation: The job should have run again instead.
        """
        may_be_lost = history.task in self._at_most_once_tasks or history.scope == "all" or history.number
        if history.finishes[-1].event.status is Status.LOST and not may_be_lost:
            raise InvariantViolation("P1: a job finished as lost, although it may run again", history.job)

    def find_held(self, live_nodes: list[SimNode]) -> InvariantViolation | None:
        """Return an error if a job is still held, although all the state that could decide it has returned."""
        now_ms = max((node.clock.now_ms() for node in live_nodes), default=0)
        exemptions: dict[JobId, str] = {}
        for shard in [log.shard for node in live_nodes for log in node.engine.status.shards]:
            for record in shard.jobs.stored_records.values():
                if record.state is JobState.HELD and record.job not in self._exempt:
                    exemptions[record.job] = self._find_exemption(record, shard, now_ms)
                    if not exemptions[record.job]:
                        return InvariantViolation("P6: a job is held, although its journals have returned", record.job)
        self._exempt.update(exemptions)
        for exemption in exemptions.values():
            count_exemption(self._coverage, "P6: a job stayed held", exemption)
        return None

    def explain_finished(self, job: JobId, shard: Shard, now_ms: int) -> str:
        """Name a reason why a job that has finished elsewhere waits for an operator in `shard`, or return ""."""
        record = shard.jobs.peek_record(job)
        if record is None:
            return ""
        if record.state in (JobState.WAITING, JobState.COMPLETED) and record.header.step is not None:
            # A waiting or completed part of a workflow cannot start by itself. It stays in the shard until the
            # workflow's held steps are decided.
            held = [it for it in shard.steps.jobs[record.header.step.flow] if shard.jobs.state(it) is JobState.HELD]
            if any(self._histories.logged(it).logs & self._evicted_logs for it in held):
                return "its workflow had a held step of an evicted log"
        # A call that a node has resent to the next primary creates a second copy, and only the id connects the two.
        elif record.state is JobState.HELD and self._put_counts[job] > 1 and _is_undecidable(record, shard, now_ms):
            return "it was the held copy of a resent call whose id had expired"
        return ""

    def _find_exemption(self, record: JobRecord, shard: Shard, now_ms: int) -> str:
        """Name a reason why nothing can decide a held job, or return ""."""
        logs = self._histories.logged(record.job).logs
        for process, kept_logs in self._kept_logs.items():
            if not logs.isdisjoint(kept_logs) and (fault := self._find_missing_journal(process)):
                return f"a node with a copy of its shard {fault}"
            # The primary cannot know that such a peer never received its replica, and the peer's id will not return.
            if process.incarnation.node in record.awaited_nodes and self._has_lost_id(process):
                fault = self._find_missing_journal(process)
                if fault == "lost data":
                    return "a former peer that it awaits lost its journal"
                if fault == "never returned" and has_ended_abruptly(process):
                    return "a former peer that it awaits was killed and never returned"
        # After a restart, a job is in a log without any entry that names it. Its hold can still await that log.
        if not logs.isdisjoint(self._evicted_logs) or record.awaited_log in self._evicted_logs:
            return "a shard had evicted its log"
        # The answer of a retired peer shares the bound of the logs, and that peer cannot give it again.
        retired = {it.incarnation.node for it in self._kept_logs if self._has_lost_id(it)} & {*record.awaited_nodes}
        if any(answer_mark(record.awaited_log, node) in self._evicted_logs for node in retired):
            return "a shard had evicted the answer of a retired peer"
        return "its id had expired while its node was away" if _is_undecidable(record, shard, now_ms) else ""

    def _has_lost_id(self, exited: SimNode) -> bool:
        processes = self._fault_history.processes
        return all(
            node.incarnation.node != exited.incarnation.node for node in processes[processes.index(exited) + 1 :]
        )

    def _find_missing_journal(self, exited: SimNode) -> str:
        """Name the fault if no later process has brought the state of an exited one back intact, or return ""."""
        if exited.disk is None:
            return "had no journal"
        processes = self._fault_history.processes
        later = [node for node in processes[processes.index(exited) + 1 :] if node.disk is exited.disk]
        successor = next((node for node in later if node.joined_at_us >= 0), None)
        if successor is None:
            return "never returned"
        losses = [loss for loss in self._fault_history.disk_history.losses if loss.address == exited.address]
        has_lost = any(exited.started_at_us < loss.at_us <= successor.started_at_us for loss in losses)
        return "lost data" if has_lost else ""


def _is_undecidable(record: JobRecord, shard: Shard, now_ms: int) -> bool:
    """Return whether no journal can show what became of a held job."""
    if record.target != NO_PRIMARY or record.awaited_log or record.awaited_nodes:
        return False
    return record.enqueued_at_ms < now_ms - shard.limits.id_ttl_ms  # It may have run under a forgotten id.
