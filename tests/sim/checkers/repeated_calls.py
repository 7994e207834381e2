"""Decides whether a repeated enqueue call was allowed to create a second job with the same id (guarantee P2).

A repeated call explains nothing by itself, because the cluster must recognize it. Each job that such a call has
rightly created explains one more run, with its retries, and one more completion.
"""

from dataclasses import dataclass

from zhero._core.shard.result_store import TOMBSTONE_MIN_MS
from zhero._model.schema.entries import Done, Imported, MarkedFailed, Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.values import Status

from ..processes.node import SimNode
from ..trace import TraceStep
from .copies import logs_in_memory
from .fault_history import FaultHistory, has_ended_abruptly
from .job_history import JobHistories, JobHistory, runs_again

_CLOCK_SLACK = 0.95
"""The fraction of an id's lifetime after which a primary with a fast or converted clock may forget the id."""


@dataclass(frozen=True, slots=True)
class _Creation:
    """A `Put` entry for a job.

    Attributes:
        log_id: The log to which the entry was appended.
        is_keyed: Whether the shard remembers the job's id like a custom id.
        reason: Why the id could be used again. It is empty for the first job, and if nothing explains the entry.
        is_concurrent: Whether the previous job with the id was still unfinished.
    """

    node: SimNode
    at_us: int
    log_id: int
    is_keyed: bool
    reason: str = ""
    is_concurrent: bool = False


class RepeatedCalls:
    """The jobs that repeated enqueue calls have created, and the repetitions that those jobs explain."""

    def __init__(self, histories: JobHistories, fault_history: FaultHistory, limits: Limits, failover_us: int) -> None:
        self._histories = histories
        self._fault_history = fault_history
        self._limits = limits
        self._failover_us = failover_us
        self._creations: dict[JobId, list[_Creation]] = {}
        self._ends: dict[JobId, tuple[int, int]] = {}  # job -> the time of its last end, and `_ids_count` before it
        self._ids_count = 0  # how many ids of finished jobs the shards have stored, including those from merges

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record the jobs that a primary has created or ended. Call this after the step's calls are recorded."""
        for _, entry in step.entries:
            if isinstance(entry, Done | MarkedFailed):
                jobs = entry.jobs if isinstance(entry, Done) else [entry.job]
                self._ends.update(dict.fromkeys(jobs, (step.at_us, self._ids_count)))
                self._ids_count += len(jobs)
            elif isinstance(entry, Imported):
                self._ids_count += len(entry.chunk.results) + len(entry.chunk.keyed_ids) + len(entry.chunk.tombstones)
            elif isinstance(entry, Put):
                for history in filter(None, [self._histories.jobs.get(job) for job, _ in entry.jobs]):
                    # A recovery appends a record of the intake again, but that is the same job.
                    if not (step.method == "recovered" and history.job in self._creations):
                        self._record_creation(history, entry, node, step.at_us)

    def _record_creation(self, history: JobHistory, entry: Put, node: SimNode, at_us: int) -> None:
        creations = self._creations.setdefault(history.job, [])
        if not creations:
            creations.append(_Creation(node, at_us, entry.log_id, entry.keyed))
            return
        is_concurrent = self._ends.get(history.job, (0, 0))[0] < creations[-1].at_us
        # The entry of a resent call is keyed too, which cannot extend the lifetime of the earlier job's id.
        is_custom = entry.keyed and creations[-1].is_keyed
        if len(history.enqueues) < 2:
            reason = ""
        elif not is_concurrent and self.is_id_forgotten(history.job, at_us, is_custom=is_custom):
            reason = "it was enqueued again after its id had expired"
        elif not entry.keyed and len(history.enqueue_nodes) > 1 and node is not creations[-1].node:
            reason = "its caller resent it to another node"
        else:
            reason = self._find_fault(history, creations[-1], node)
        creations.append(_Creation(node, at_us, entry.log_id, entry.keyed, reason, is_concurrent))

    def _find_fault(self, history: JobHistory, earlier: _Creation, node: SimNode) -> str:
        """Name a fault that has kept `node` from knowing the job that `earlier` has created, or return ""."""
        if node is earlier.node and history.primaries.keys() <= {node}:
            return ""
        fault_history, since_us = self._fault_history, earlier.at_us - self._failover_us
        fault = (
            fault_history.find_fault([node, *history.primaries], since_us)
            or fault_history.find_partitioned_owners(since_us)
            or ("the last process with its id had exited" if self._has_lost_id(history, node) else "")
            or ("every copy of its shard was destroyed" if self._has_lost_log(history, earlier) else "")
        )
        return fault and f"it was enqueued again after {fault}"

    def _has_lost_id(self, history: JobHistory, node: SimNode) -> bool:
        """Return whether a process that knew the id has exited without a successor that could inherit the id."""
        return any(
            self._fault_history.had_no_successor(process) and not history.logs.isdisjoint(logs_in_memory(process))
            for process in self._fault_history.processes
            if process.has_exited and (process.disk is None or process.disk is not node.disk)
        )

    def _has_lost_log(self, history: JobHistory, earlier: _Creation) -> bool:
        """Return whether faults that the backups could not make up for have left no copy of the earlier job's log."""
        fault_history = self._fault_history
        if any(earlier.log_id in logs_in_memory(it) for it in fault_history.processes if not it.has_exited):
            return False
        exits = fault_history.overlapping_exits(self._histories.backups(history), earlier.at_us)
        return any(
            has_ended_abruptly(process) and earlier.log_id in logs_in_memory(process)
            for process in [death.node for death in exits]
            if process.disk is None
        )

    def is_id_forgotten(self, job: JobId, at_us: int, *, is_custom: bool) -> bool:
        """Return whether the id of a finished job may have expired by `at_us`, or may have been evicted."""
        if job not in self._ends:
            return False
        ended_us, ids_count = self._ends[job]
        lifetime_ms = self._limits.id_ttl_ms if is_custom else TOMBSTONE_MIN_MS
        is_evicted = self._ids_count - ids_count > self._limits.ids_max_count
        # An ordinary id is remembered with its result, and a full store may evict any result.
        is_evicted = is_evicted or (not is_custom and self._ids_count > self._limits.results_max_count)
        return is_evicted or at_us - ended_us >= 1000 * lifetime_ms * _CLOCK_SLACK

    # --- exemptions ---------------------------------------------------------------------------------------------------

    def _further_jobs(self, history: JobHistory) -> list[_Creation]:
        """Return the jobs that were rightly created again with the id of `history`, or with that of its broadcast."""
        return [creation for creation in self._creations.get(history.parent or history.job, ()) if creation.reason]

    def explain_start(self, history: JobHistory) -> str:
        """Name a reason why the next run may belong to another job with the same id, or return ""."""
        further = self._further_jobs(history)
        explained_count = sum(runs_again(run.report) + bool(run.exemption) for run in history.runs)
        has_run_left = len(history.runs) <= len(further) + explained_count + len(history.revivals_us)
        return further[-1].reason if further and has_run_left else ""

    def explain_start_after_cancellation(self, history: JobHistory) -> str:
        """Name a reason why the confirmed cancellation may have ended another job with the same id, or return ""."""
        cancelled_us = max((end.at_us for end in history.finishes if end.event.status is Status.CANCELLED), default=0)
        spared = [item for item in self._further_jobs(history) if item.is_concurrent or item.at_us >= cancelled_us]
        return spared[-1].reason if spared else ""

    def explain_completion(self, history: JobHistory) -> str:
        """Name a reason why the last completion may belong to another job with the same id, or return ""."""
        further = self._further_jobs(history)
        explained_count = sum(bool(run.exemption) for run in history.runs) + len(history.revivals_us)
        return further[-1].reason if further and len(history.finishes) <= 1 + len(further) + explained_count else ""
