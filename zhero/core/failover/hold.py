"""The hold rule: a job does not start from a copy that is known to be unreliable.

A held job has the state DOUBTFUL. The hold ends when a merge brings a reliable copy of the job, or shows that the job
has finished (see `shard_merge.py`). The hold of a restarted primary also ends when its former peers have answered that
they have nothing newer (see `gate.py`). An operator can also retry or discard the job.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from dataclasses import replace
from enum import Enum

from ..dispatch.failure_handlers import append_final
from ..dispatch.occurrences import drop_silently
from ..jobs.lineage import UNCLAIMED, end_mark, log_id_of
from ..jobs.shard import Shard
from ..jobs.snapshot import export_jobs
from ..lazy_dataclass import dataclass
from ..replication.log import ShardLog
from ..schema.entries import Adopted, Done, DoubtCleared, Moved, ScheduleSet
from ..schema.events import AtMostOnceJobsHeld, JobsHeld, JobsInDoubt
from ..schema.exports import RESTORE_TASK
from ..schema.ids import JobId, NodeId
from ..schema.members import NO_PRIMARY, Incarnation, ShardId
from ..schema.records import Chunk, JobRecord
from ..schema.schedule_records import INACTIVE_PREFIX
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import LOST, Header, JobState
from ..schema.versions import NO_VERSION

_NOT_RUNNING = (JobState.READY, JobState.DELAYED, JobState.ASSIGNED)
_STARTABLE = (*_NOT_RUNNING, JobState.RUNNING)


class Doubt(Enum):
    """The reason why a copy is unreliable. The last one concerns only at-most-once jobs."""

    DAMAGED = "the journal is damaged"
    OUTDATED = "another node had their newest state when this node stopped"
    INCOMPLETE = "the disk had no space for their last changes when this node stopped"
    UNCONFIRMED = "they were never confirmed to their callers, and the cluster no longer remembers their ids"
    FORGOTTEN = "the journal is older than the cluster's record of failovers"
    MAY_HAVE_STARTED = "another node may have started them"


@dataclass(frozen=True, slots=True)
class Hold:
    """The decision to hold the jobs of one copy.

    Attributes:
        awaited: The unreachable primary, whose shard will show whether it has started the jobs.
        awaited_log: The log of a copy that may be outdated. A copy that has never had this log is older still.
        awaited_nodes: The absent former peers of a restarted primary, any of which may have continued its shard.
        held_by: The node that takes a replica over, unless it has already continued the shard from another copy.
    """

    doubt: Doubt
    awaited: Incarnation = NO_PRIMARY
    awaited_log: int = 0
    awaited_nodes: tuple[NodeId, ...] = ()
    held_by: NodeId | None = None

    @property
    def _lacks_progress(self) -> bool:
        """Whether the shard is known to have been served after the last change that the copy has."""
        return self.doubt in (Doubt.OUTDATED, Doubt.INCOMPLETE)

    def apply(self, chunk: Chunk, source: Shard, now_ms: int) -> Chunk:
        """Return a chunk of the shard `source` in which the doubtful jobs are held."""
        if self._lacks_progress:
            chunk = _without_past_runs(chunk, source, now_ms)
        return self._with_held_jobs(chunk, source)

    def _with_held_jobs(self, chunk: Chunk, source: Shard) -> Chunk:
        def concerns(job: JobId, header: Header) -> bool:
            # A held run would block its schedule. The numbers of the runs show a merge which of them are outdated.
            return job not in source.occurrences and self._concerns(header)

        if any(map(self._concerns, chunk.headers)):
            chunk = chunk.with_records(concerns)
        return replace(
            chunk, records=[self._held(item) if concerns(item.job, item.header) else item for item in chunk.records]
        )

    def _concerns(self, header: Header) -> bool:
        if self.doubt is Doubt.MAY_HAVE_STARTED:
            return header.once and header.scope == "any"
        # Versions decide between two copies of a dynamic schedule, but the newer one is absent if this one is outdated.
        return header.task != RESTORE_TASK and (header.task != SCHEDULE_TASK or self._lacks_progress)

    def _held(self, record: JobRecord) -> JobRecord:
        # Another node may have finished the steps for which an at-most-once step waits.
        can_start = record.state in _STARTABLE or (record.state is JobState.WAITING and record.header.once)
        is_tombstone = record.header.task == SCHEDULE_TASK and record.params.startswith(INACTIVE_PREFIX)
        # The target of a broadcast's child is its member. That of an assigned job is the primary that a hold awaits.
        is_pinned = record.target is not None and record.header.scope == "all"
        held = replace(record, state=JobState.DOUBTFUL, worker=None, target=record.target or self.awaited)
        held.awaited_log, held.awaited_nodes, held.held_by = self.awaited_log, self.awaited_nodes, self.held_by
        held.is_outdated |= self.doubt is Doubt.OUTDATED
        if record.worker is not None:
            held.former_worker = record.worker
        if record.awaited_nodes:  # The answers of those nodes no longer suffice.
            nodes = tuple(dict.fromkeys((*record.awaited_nodes, *self.awaited_nodes))) if self.awaited_nodes else ()
            return replace(held, target=self.awaited, awaited_nodes=nodes)
        # A job for one member is lost with that member, and a cancelled job does not start again.
        if not can_start or is_tombstone or is_pinned or record.cancel_requested:
            return record
        if record.header.once and record.worker is not None and not self._lacks_progress:
            return replace(record, target=held.target)  # It is held only if its worker returns it unstarted.
        return held

    def apply_to_shard(self, log: ShardLog, now_ms: int) -> int:
        """Hold the doubtful jobs of a local shard, and return their number."""
        if self._lacks_progress:
            _skip_past_runs(log, now_ms)
        jobs = log.shard.jobs
        headers = [*jobs.headers.from_number(0), *[job.header for job in jobs.stored_records.values()]]
        return self.apply_to_jobs(log, list(jobs.live()) if any(map(self._concerns, headers)) else [])

    def apply_to_jobs(self, log: ShardLog, jobs: Sequence[JobId]) -> int:
        """Hold those of `jobs` that are doubtful, and return their number."""
        shard, count_before = log.shard, log.shard.jobs.count(JobState.DOUBTFUL)
        _store_held(log, [self._with_held_jobs(chunk, shard) for chunk in export_jobs(shard, jobs)])
        return shard.jobs.count(JobState.DOUBTFUL) - count_before

    def event(self, name: str, count: int) -> JobsHeld | JobsInDoubt | AtMostOnceJobsHeld:
        """Return the event that reports `count` held jobs of the member `name`."""
        if self.doubt is not Doubt.MAY_HAVE_STARTED:
            return JobsHeld(name, count, self.doubt.value)
        return AtMostOnceJobsHeld(count) if self.awaited == NO_PRIMARY else JobsInDoubt(name, count)


def _store_held(log: ShardLog, chunks: list[Chunk]) -> None:
    """Replace the jobs of a local shard with the held jobs in `chunks`."""
    for chunk in chunks:
        if held := {record.job for record in chunk.records if record.state is JobState.DOUBTFUL}:
            log.append(Moved(sorted(held)))
            log.amend(chunk.filtered(held.__contains__, ()))


def _update_held(log: ShardLog, records: list[JobRecord]) -> None:
    """Store changed copies of the records of held jobs."""
    changed = {record.job: record for record in records}
    chunks = list(export_jobs(log.shard, list(changed))) if changed else []
    _store_held(log, [replace(chunk, records=[changed[item.job] for item in chunk.records]) for chunk in chunks])


def held_records(shard: Shard) -> list[JobRecord]:
    records = shard.jobs.stored_records.values() if shard.jobs.count(JobState.DOUBTFUL) else ()
    return [record for record in records if record.state is JobState.DOUBTFUL]


def is_decided_elsewhere(shard: Shard, job: JobId) -> bool:
    """Return whether an absent node may run this job, or a step of its workflow, without asking anyone."""
    record = shard.jobs.peek_record(job)
    if record is None or record.header.step is None:
        return record is not None and record.is_outdated
    flows = {item.header.step.flow for item in held_records(shard) if item.is_outdated and item.header.step}
    return record.header.step.flow in flows


def awaited_nodes(shard: Shard) -> set[NodeId]:
    """Return the nodes for whose answers some held job waits."""
    return {node for nodes in {record.awaited_nodes for record in held_records(shard)} for node in nodes}


def release_answered(log: ShardLog, answered: Collection[NodeId], forgetful: Collection[NodeId] = ()) -> None:
    """Record that these nodes have nothing newer than a local shard, and release the jobs that await no other node."""
    # A node that may have forgotten the shard cannot give that answer, now or later.
    forgotten = [record.job for record in held_records(log.shard) if {*forgetful} & {*record.awaited_nodes}]
    Hold(Doubt.FORGOTTEN).apply_to_jobs(log, forgotten)
    remaining = [
        replace(record, awaited_nodes=tuple(node for node in record.awaited_nodes if node not in answered))
        for record in held_records(log.shard)
        if any(node in answered for node in record.awaited_nodes)
    ]
    _update_held(log, [record for record in remaining if record.awaited_nodes])
    _release(log, [record for record in remaining if not record.awaited_nodes])


def _release(log: ShardLog, records: list[JobRecord]) -> None:
    """End the holds of these jobs. A job that may have started is treated like any other job of its former worker."""
    unassigned = [record.job for record in records if record.former_worker is None]  # `Adopted` clears that field.
    for record in records:
        if record.former_worker is not None:
            log.append(Adopted([record.job], [record.attempt], record.former_worker))
    if unassigned:
        log.append(DoubtCleared(unassigned))


def _is_answered(record: JobRecord, *copies: Container[int]) -> bool:
    """Return whether a hold awaits only a log, and one of these copies includes the state of that log's primary."""
    return not record.awaited_nodes and any(end_mark(record.awaited_log) in logs for logs in copies)


def release_unjournaled(log: ShardLog, now_ms: int) -> None:
    """End the holds that the awaited primary has not decided, because it lacks the job. No newer state can arrive."""
    records = [record for record in held_records(log.shard) if _is_answered(record, log.shard.lineage.known)]
    # The primary cannot tell a kill from a power cut, after which a job may have started without a trace.
    lost = {record.job: LOST for record in records if record.header.once and _may_have_been_due(record)}
    _release(log, [record for record in records if record.job not in lost])
    if lost:
        append_final(log, Done([*lost], [*lost.values()], now_ms))


def _may_have_been_due(record: JobRecord) -> bool:
    # The due time in this copy proves nothing, because a wake or a replacement may have cleared it since.
    # Only the owner can have started a job that is being transferred, and it will recognize the transfer.
    return not record.is_transferring


def _combined(local: JobRecord, incoming: JobRecord, node: NodeId, *, is_newer: bool, is_older: bool) -> JobRecord:
    """Return a job that both copies hold, as the shard of `node` holds it after their merge.

    `incoming` is newer if it has a log that `local` lacks, and older in the opposite case. Diverged copies are both.
    """
    # Of two copies of one log, that of the restarted primary is reliable but for its absent peers.
    is_from_primary = not is_older and incoming.awaited_nodes and not local.awaited_nodes
    deciding = incoming if is_newer or is_from_primary else local
    nodes = deciding.awaited_nodes
    if nodes and is_newer is is_older:  # Neither copy follows the other, so the peers of both may have continued.
        nodes = (*local.awaited_nodes, *incoming.awaited_nodes)
    # The state of the peer that took the job over is now here, even if that peer has since been removed.
    nodes = tuple(dict.fromkeys(node if item in (local.held_by, incoming.held_by) else item for item in nodes))
    held = replace(local, target=deciding.target, awaited_log=deciding.awaited_log, awaited_nodes=nodes)
    # The latest assignment may be in progress, even if the copy that knows of it is the older one.
    latest = max((deciding, incoming, local), key=lambda item: (item.former_worker is not None, item.attempt))
    return replace(held, former_worker=latest.former_worker, attempt=max(local.attempt, incoming.attempt))


def merge_holds(log: ShardLog, chunk: Chunk, source: ShardId, source_logs: Container[int]) -> set[JobId]:
    """Decide which of the jobs that a local shard and a merged chunk both have are held. The newer copy decides.

    Returns:
        The jobs that stay held because the chunk, whose shard has the logs `source_logs`, is too old to decide.
    """
    shard, incoming = log.shard, {item.job: item for item in chunk.records if item.state is JobState.DOUBTFUL}
    # The merge has listed the source's log as unclaimed if the local shard has never had it.
    known = shard.lineage.known.items() if incoming else ()
    had = [key for key, index in known if index != UNCLAIMED or key != log_id_of(source)]
    local_logs = {0, log_id_of(log.id), *had}
    newer = {job: None for job, item in incoming.items() if item.awaited_log not in local_logs}
    # A run that is known to be in progress continues, so that its result counts.
    Hold(Doubt.OUTDATED).apply_to_jobs(log, [job for job in newer if shard.jobs.state(job) in _NOT_RUNNING])
    if not shard.jobs.count(JobState.DOUBTFUL):
        return set()
    held = [shard.jobs.record_of(job) for job in chunk.jobs if shard.jobs.state(job) is JobState.DOUBTFUL]
    undecided = {record.job for record in held if record.awaited_log and record.awaited_log not in source_logs}
    combined: list[JobRecord] = []
    for ours, theirs in [(item, incoming[item.job]) for item in held if item.job in incoming]:
        # A copy with the state of the awaited primary is the newer one, whichever logs the other copy has.
        is_newer = ours.job in newer or _is_answered(ours, source_logs)
        is_older = ours.job in undecided or _is_answered(theirs, local_logs)
        combined.append(_combined(ours, theirs, log.primary.node, is_newer=is_newer, is_older=is_older))
    _update_held(log, [item for item in combined if item != shard.jobs.record_of(item.job)])
    # An assigned at-most-once job goes straight to its worker, and is never ready in between.
    kept = {*incoming, *undecided, *[item.job for item in chunk.records if item.worker and item.header.once]}
    if cleared := [record.job for record in held if record.job not in kept]:
        log.append(DoubtCleared(cleared))
    return undecided


def _without_past_runs(chunk: Chunk, source: Shard, now_ms: int) -> Chunk:
    """Remove the scheduled runs that the primary may have finished. Their schedules continue from the present."""
    tasks = [item.task for item in chunk.schedules if item.due_at_ms > now_ms or item.stopped_version != NO_VERSION]
    return chunk.filtered(lambda job: job not in source.occurrences, tasks)


def _skip_past_runs(log: ShardLog, now_ms: int) -> None:
    """Do for a local shard what `_without_past_runs` does for a replica."""
    shard = log.shard
    drop_silently(log, [job for job in shard.occurrences if job not in shard.broadcasts])
    for item in [item for item in shard.schedules.values() if item.due_at_ms <= now_ms and not item.stopped]:
        number = max(item.number, now_ms if item.is_cron else now_ms // item.frequency_ms)
        due_at_ms = now_ms if item.is_cron else now_ms + item.frequency_ms  # The owner recomputes that of a cron task.
        log.append(ScheduleSet(item.task, item.frequency_ms, item.fixed_rate, number, due_at_ms, item.cron))
