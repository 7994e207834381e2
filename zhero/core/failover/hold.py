"""The hold rule: a job does not start from a copy that is known to be unreliable.

A held job has the state DOUBTFUL. The hold ends when a merge brings a reliable copy of the job, or shows that the job
has finished (see `shard_merge.py`). An operator can also retry or discard the job.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import replace
from enum import Enum

from ..jobs.lineage import log_id_of
from ..jobs.shard import Shard
from ..jobs.snapshot import export_jobs
from ..lazy_dataclass import dataclass
from ..replication.log import ShardLog
from ..schema.entries import DoubtCleared, Moved
from ..schema.events import AtMostOnceJobsHeld, JobsHeld, JobsInDoubt
from ..schema.exports import RESTORE_TASK
from ..schema.ids import JobId
from ..schema.members import NO_PRIMARY, Incarnation
from ..schema.records import Chunk, JobRecord
from ..schema.schedule_records import INACTIVE_PREFIX
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import Header, JobState
from ..schema.versions import NO_VERSION

_NOT_RUNNING = (JobState.READY, JobState.DELAYED, JobState.ASSIGNED)
_STARTABLE = (*_NOT_RUNNING, JobState.RUNNING)


class Doubt(Enum):
    """The reason why a copy is unreliable. The first three concern all jobs, and the last only at-most-once jobs."""

    DAMAGED = "the journal is damaged"
    OUTDATED = "their primary kept running after this node had stopped"
    FORGOTTEN = "the journal is older than the cluster's record of failovers"
    MAY_HAVE_STARTED = "another node may have started them"


@dataclass(frozen=True, slots=True)
class Hold:
    """The decision to hold the jobs of one copy.

    Attributes:
        awaited: The unreachable primary, whose shard will show whether it has started the jobs.
        due_by_ms: If set, the jobs that are due later cannot have started.
        awaited_log: The log of an outdated replica. A copy that has never had this log is older still.
    """

    doubt: Doubt
    awaited: Incarnation = NO_PRIMARY
    due_by_ms: int | None = None
    awaited_log: int = 0

    def apply(self, chunk: Chunk, source: Shard, now_ms: int) -> Chunk:
        """Return a chunk of the shard `source` in which the doubtful jobs are held."""

        def concerns(job: JobId, header: Header) -> bool:
            # A held run would block its schedule. The numbers of the runs show a merge which of them are outdated.
            return job not in source.occurrences and self._concerns(header)

        if self.doubt is Doubt.OUTDATED:
            chunk = _without_past_runs(chunk, source, now_ms)
        if any(map(self._concerns, chunk.headers)):
            chunk = chunk.with_records(concerns)
        return replace(
            chunk, records=[self._held(item) if concerns(item.job, item.header) else item for item in chunk.records]
        )

    def _concerns(self, header: Header) -> bool:
        if self.doubt is Doubt.MAY_HAVE_STARTED:
            return header.once and header.scope == "any"
        # Versions decide between two copies of a dynamic schedule, but the newer one is absent if this one is outdated.
        return header.task != RESTORE_TASK and (header.task != SCHEDULE_TASK or self.doubt is Doubt.OUTDATED)

    def _held(self, record: JobRecord) -> JobRecord:
        # Another node may have finished the steps for which an at-most-once step waits.
        can_start = record.state in _STARTABLE or (record.state is JobState.WAITING and record.header.once)
        is_early = self.due_by_ms is not None and record.state is JobState.DELAYED and record.due_at_ms > self.due_by_ms
        is_tombstone = record.header.task == SCHEDULE_TASK and record.params.startswith(INACTIVE_PREFIX)
        # A job for one member is lost with that member, and a cancelled job does not start again.
        if not can_start or is_early or is_tombstone or record.target is not None or record.cancel_requested:
            return record
        if record.header.once and record.worker is not None and self.doubt is not Doubt.OUTDATED:
            return replace(record, target=self.awaited)  # It is held only if its worker returns it unstarted.
        return replace(record, state=JobState.DOUBTFUL, worker=None, target=self.awaited, awaited_log=self.awaited_log)

    def apply_in_place(self, log: ShardLog, now_ms: int, jobs: Sequence[JobId] | None = None) -> int:
        """Hold the doubtful jobs of a local shard, or only those among `jobs`, and return their number."""
        shard, count_before = log.shard, log.shard.jobs.count(JobState.DOUBTFUL)
        if jobs is None:
            headers = [*shard.jobs.headers.from_number(0), *[job.header for job in shard.jobs.stored_records.values()]]
            jobs = list(shard.jobs.live()) if any(map(self._concerns, headers)) else []
        for chunk in [self.apply(chunk, shard, now_ms) for chunk in export_jobs(shard, jobs)]:
            if held := {record.job for record in chunk.records if record.state is JobState.DOUBTFUL}:
                log.append(Moved(sorted(held)))
                log.amend(chunk.filtered(held.__contains__, ()))
        return shard.jobs.count(JobState.DOUBTFUL) - count_before

    def event(self, name: str, count: int) -> JobsHeld | JobsInDoubt | AtMostOnceJobsHeld:
        """Return the event that reports `count` held jobs of the member `name`."""
        if self.doubt is not Doubt.MAY_HAVE_STARTED:
            return JobsHeld(name, count, self.doubt.value)
        return AtMostOnceJobsHeld(count) if self.awaited == NO_PRIMARY else JobsInDoubt(name, count)


def merge_holds(log: ShardLog, chunk: Chunk, source_logs: Container[int], now_ms: int) -> set[JobId]:
    """Decide which of the jobs that a local shard and a merged chunk both have are held.

    Returns:
        The jobs that stay held because the chunk, whose shard has the logs `source_logs`, is too old to decide.
    """
    shard, outdated = log.shard, dict[int, list[JobId]]()
    for record in chunk.records:
        # A run that is known to be in progress continues, so that its result counts.
        can_hold = record.state is JobState.DOUBTFUL and shard.jobs.state(record.job) in _NOT_RUNNING
        if can_hold and record.awaited_log and record.awaited_log not in shard.lineage.known:
            outdated.setdefault(record.awaited_log, []).append(record.job)
    for log_id, jobs in outdated.items():
        if log_id != log_id_of(log.id):
            Hold(Doubt.OUTDATED, awaited_log=log_id).apply_in_place(log, now_ms, jobs)
    if not shard.jobs.count(JobState.DOUBTFUL):
        return set()
    held = [shard.jobs.record_of(job) for job in chunk.jobs if shard.jobs.state(job) is JobState.DOUBTFUL]
    undecided = {record.job for record in held if record.awaited_log and record.awaited_log not in source_logs}
    # An assigned at-most-once job goes straight to its worker, and is never ready in between.
    kept = {item.job for item in chunk.records if item.state is JobState.DOUBTFUL or (item.worker and item.header.once)}
    if cleared := [record.job for record in held if record.job not in kept and record.job not in undecided]:
        log.append(DoubtCleared(cleared))
    return undecided


def _without_past_runs(chunk: Chunk, source: Shard, now_ms: int) -> Chunk:
    """Remove the scheduled runs that the primary may have finished. Their schedules continue from the present."""
    tasks = [item.task for item in chunk.schedules if item.due_at_ms > now_ms or item.stopped_version != NO_VERSION]
    return chunk.filtered(lambda job: job not in source.occurrences, tasks)
