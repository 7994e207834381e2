"""Checks that the cluster gives a job up as lost, or leaves it to an operator, only where the manual says so."""

from __future__ import annotations

from collections.abc import Iterable

from ...core.jobs.shard import Shard
from ...core.schema.ids import JobId
from ...core.schema.journal import JournalContents
from ...core.schema.members import NO_PRIMARY
from ...core.schema.records import JobRecord
from ...core.schema.values import JobState, Status, TaskSpec
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .copies import jobs_in_segment
from .fault_history import FaultHistory
from .job_history import JobHistory


class HoldChecker:
    """A checker of the status LOST (P1) and of held jobs (P6)."""

    def __init__(self, specs: Iterable[TaskSpec], fault_history: FaultHistory) -> None:
        self._at_most_once_tasks = {spec.name for spec in specs if spec.once}
        self._fault_history = fault_history
        self._in_incomplete_journals: set[JobId] = set()

    def after_step(self, step: TraceStep) -> None:
        """Record the jobs of a journal that lacks its last changes. No other journal may be able to decide them."""
        if isinstance(step.argument, JournalContents):
            for segment in step.argument.segments:
                if segment.shard_id in step.argument.metadata.incomplete:
                    self._in_incomplete_journals |= jobs_in_segment(segment)

    def on_job_finished(self, history: JobHistory) -> None:
        """Check that only an at-most-once job, a broadcast or a scheduled run finishes as lost.

        Raises:
            InvariantViolation: The job should have run again instead.
        """
        may_be_lost = history.task in self._at_most_once_tasks or history.scope == "all" or history.number
        if history.finishes[-1].event.status is Status.LOST and not may_be_lost:
            raise InvariantViolation("P1: a job finished as lost, although it may run again", history.job)

    def find_held(self, live_nodes: list[SimNode]) -> InvariantViolation | None:
        """Return an error if a job is still held, although every journal has returned intact."""
        disk_history = self._fault_history.disk_history
        now_ms = max((node.clock.now_ms() for node in live_nodes), default=0)
        shards = [log.shard for node in live_nodes for log in node.engine.shards]
        disks = [node.disk for node in live_nodes]
        have_returned = all(process.disk in disks for process in self._fault_history.processes)
        are_intact = disk_history.all_have_journals and not disk_history.lost_since(0)
        if not (have_returned and are_intact) or any(shard.lineage.is_full for shard in shards):
            return None
        for shard in shards:
            for record in shard.jobs.stored_records.values():
                is_held = record.state is JobState.DOUBTFUL and record.job not in self._in_incomplete_journals
                if is_held and not _is_undecidable(record, shard, now_ms):
                    return InvariantViolation("P6: a job is held, although all journals have returned", record.job)
        return None


def _is_undecidable(record: JobRecord, shard: Shard, now_ms: int) -> bool:
    """Return whether no journal can show what became of a held job."""
    if record.target != NO_PRIMARY or record.awaited_log or record.awaited_nodes:
        return False
    return record.enqueued_at_ms < now_ms - shard.limits.id_ttl_ms  # It may have run under a forgotten id.
