"""The operations that the engine writes to its journal on disk, and the data that it reads back at startup.

A journal consists of segments. Each segment stores one shard (a set of jobs) for which this node is the primary or a
backup. A segment has two parts: a snapshot of the jobs, and the log entries that were written after the snapshot.
*Compaction* updates the snapshot and deletes these entries. A job that finishes before the next compaction is never
written to the snapshot.

The snapshot is stored in chunks, numbered from 1. If a job appears in several chunks, the newest chunk has its current
state (see `merge_chunks`). `journal/writer.py` decides when to compact. `journal/compaction.py` decides what the chunks
contain and when old chunks can be deleted.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import field
from enum import Enum
from operator import attrgetter, itemgetter

from zhero._system.lazy_dataclass import dataclass

from .entries import Entry, Put
from .health import MissingMember, ShardLoss
from .ids import JobId, NodeId
from .members import Incarnation, ShardId
from .overrides import LimitOverride
from .records import PREFIX_BYTES, Chunk
from .values import FinalReport, Header, JobState, Pause


class DiskFault(Enum):
    """The reason why a journal write failed. `EXHAUSTED` follows `FULL` if a write cannot be stored in any way."""

    FULL = "full"
    EXHAUSTED = "exhausted"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """The space on the journal's disk that the journal can still use, and the size of its contents."""

    free_bytes: int = 2**63
    used_bytes: int = 0


@dataclass(slots=True)
class JournalChunk:
    """One piece of a shard's snapshot in the journal. The piece stores the state of some of the shard's jobs.

    Attributes:
        contents: The state of these jobs at the time when the piece was written.
        removed: The ids of jobs that have left the shard. Older pieces can still contain these jobs.
    """

    # A job that is stored as bytes refers to its header (task and options) by an index into the shard's table of
    # headers.
    contents: Chunk
    removed: list[JobId]


@dataclass(slots=True)
class CreateSegment:
    """A journal operation: create an empty segment, which is the part of the journal that stores one shard."""

    segment: int
    shard_id: ShardId
    is_replica: bool
    # For a replica: the time on this node's clock minus the time on the primary's clock.
    behind_ms: int


@dataclass(slots=True)
class RenameSegment:
    """A journal operation: change the id of a stored shard. `segment` identifies the shard's part of the journal.

    Attributes:
        imported: The ids of the shards that are now part of this shard, including its own former ids.
    """

    segment: int
    shard_id: ShardId
    imported: list[ShardId] = field(default_factory=list[ShardId])


@dataclass(slots=True)
class AppendToSegment:
    """A journal operation: append log entries to a stored shard.

    `segment` identifies the shard's part of the journal.
    """

    segment: int
    entries: list[Entry]


@dataclass(slots=True)
class CompactSegment:
    """A journal operation: replace the stored log entries of a shard with a snapshot of the jobs that they changed.

    Attributes:
        last_index: The index of the shard's last log entry; -1 for a replica that is not in sync yet.
        backup_counts: The distinct values of the `backups` option among the shard's jobs.
        imported: The shards that were merged into this shard.
        headers: The job headers (task and options) that are new since the last compaction. They are numbered from
            `first_header`.
        chunks: The new pieces of the snapshot. They are numbered from `first_chunk`.
        first_needed_chunk: Pieces with a lower number can be deleted.
        schedules: The schedules of all periodic tasks, their unfinished jobs, and the rate limiter states.
        dead: The ids of all failed jobs, oldest first.
        results: The results of the jobs that finished since the last compaction, or None if there are none.
        forget_at_ms: The time at which all results in `results` have expired.
        begins_scrub: Whether the results of all earlier compactions are about to be written again.
        ends_scrub: Whether that is complete, so that the results from before `begins_scrub` must be deleted.
    """

    segment: int
    primary: Incarnation
    epoch: int
    last_index: int
    backup_counts: list[int]
    imported: list[ShardId]
    first_header: int
    headers: list[Header]
    first_chunk: int
    chunks: list[JournalChunk]
    first_needed_chunk: int
    schedules: Chunk
    # The chunks of earlier releases can contain failed jobs that were evicted without a log entry.
    dead: list[JobId]
    results: Chunk | None
    forget_at_ms: int
    now_ms: int
    begins_scrub: bool = False
    ends_scrub: bool = False


@dataclass(slots=True)
class DeleteSegment:
    """A journal operation: delete a stored shard. `segment` identifies the shard's part of the journal."""

    segment: int


@dataclass(slots=True)
class ClusterMetadata:
    """The information about the cluster that a node stores in its journal for use after a restart.

    Attributes:
        nodes: The ids of the other members. After a restart, the node waits for these members to return.
        delayed: The id of the shard that holds the cluster's delayed jobs, or None if the id is unknown.
        pauses: The rules that pause or resume jobs.
        outdated: The shards and replicas that another node has continued or kept when this node stopped gracefully.
        is_final: Whether this node stopped gracefully, and no member was left that could continue its other shards.
        final_reports: The reports of stopped workers, including this node, that their primaries may not have applied.
        handed_off: See `HandedOffLogs.pairs`.
        incomplete: Empty, except in a journal of zhero 0.5.0 or earlier; see `_runtime/storage/journal/incomplete.py`.
        losses: See `LossList.known`.
        forgotten_handoffs: See `HandedOffLogs.forgotten`.
        boots: For each of `nodes`, the boot time of its last known process. zhero 0.4.0 stores none.
        recovery_nodes: The recovery nodes among `nodes`, which had no vote. zhero 0.4.0 stores none.
        is_scrub_due: Whether the node's files may still contain erased data (see `journal/scrub.py`).
        missing: See `MissingMembers.known`.
    """

    nodes: list[NodeId]
    delayed: ShardId | None
    pauses: list[Pause] = field(default_factory=list[Pause])
    outdated: list[ShardId] = field(default_factory=list[ShardId])
    is_final: bool = False
    final_reports: list[FinalReport] = field(default_factory=list[FinalReport])
    handed_off: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    incomplete: list[ShardId] = field(default_factory=list[ShardId])
    losses: list[ShardLoss] = field(default_factory=list[ShardLoss])
    forgotten_handoffs: bytes | None = None
    boots: list[int] = field(default_factory=list[int])
    recovery_nodes: list[NodeId] = field(default_factory=list[NodeId])
    is_scrub_due: bool = False
    missing: list[MissingMember] = field(default_factory=list[MissingMember])

    @property
    def peers(self) -> dict[NodeId, int]:
        """The boot time of each of `nodes`, or 0 if it is unknown."""
        return dict.fromkeys(self.nodes, 0) | dict(zip(self.nodes, self.boots, strict=False))

    @property
    def voters(self) -> list[NodeId]:
        """The nodes that count towards the cluster size with `partition="majority"`."""
        return [node for node in self.nodes if node not in self.recovery_nodes]


@dataclass(slots=True)
class StoreOverrides:
    """A journal operation: store overrides of limits. Each replaces the stored record with its name and key.

    With `replaces_all`, all other stored records are deleted.
    """

    overrides: list[LimitOverride]
    replaces_all: bool = False


JournalOp = (
    CreateSegment | RenameSegment | AppendToSegment | CompactSegment | DeleteSegment | ClusterMetadata | StoreOverrides
)


@dataclass(slots=True)
class StoredSegment:
    """One shard as read from the journal.

    It consists of the shard's state at the last compaction and the log entries that were written later.

    Attributes:
        is_damaged: The journal was corrupt, and the segment has only the data that could still be read.
        next_chunk: The number of the next chunk to write.
        chunks_bytes: The approximate total size of the existing chunks.
    """

    segment: int
    shard_id: ShardId
    is_replica: bool
    behind_ms: int
    primary: Incarnation
    epoch: int
    last_index: int
    backup_counts: list[int] = field(default_factory=list[int])
    imported: list[ShardId] = field(default_factory=list[ShardId])
    is_damaged: bool = False
    next_chunk: int = 1
    chunks_bytes: int = 0
    contents: Chunk = field(default_factory=Chunk)
    entries: list[Entry] = field(default_factory=list[Entry])


@dataclass(slots=True)
class JournalContents:
    """Everything that was read from a journal at startup. It is empty for a new node.

    Attributes:
        is_damaged: Whether the journal was moved aside, so that jobs or whole segments may be missing.
        intakes: The readable records of each shard's intake, in the order of their positions.
        undone_restarts: How many restarts may have started jobs, although a power failure has undone their epochs.
        overrides: The overrides of limits, including the tombstones.
    """

    segments: list[StoredSegment] = field(default_factory=list[StoredSegment])
    metadata: ClusterMetadata = field(default_factory=lambda: ClusterMetadata([], None))
    is_damaged: bool = False
    intakes: dict[ShardId, list[Put]] = field(default_factory=dict[ShardId, list[Put]])
    undone_restarts: int = 0
    overrides: list[LimitOverride] = field(default_factory=list[LimitOverride])

    def count_undone_restarts(self, last_boot: int, earlier_count: int, *, may_be_torn: bool) -> None:
        """Set `undone_restarts` from the boot time and the count that the last process has synced at its start."""
        if any(not segment.is_replica and segment.shard_id.primary.boot != last_boot for segment in self.segments):
            self.undone_restarts = earlier_count + may_be_torn


def merge_chunks(stored_chunks: Iterable[JournalChunk], dead: Iterable[JobId]) -> Chunk:
    """Merge the pieces of a shard's stored snapshot into one `Chunk` that has the latest state of each job.

    Args:
        stored_chunks: The pieces, ordered from newest to oldest.
        dead: The ids of the failed jobs to keep, in the order that they must have in the result.

    Returns:
        The merged chunk. Its ready jobs are sorted by enqueue time.
    """
    seen: set[JobId] = set()
    chunks: list[Chunk] = []
    for stored in stored_chunks:
        chunk = stored.contents
        jobs = [*chunk.jobs, *[record.job for record in chunk.dead]]
        # Filtering is slow, so skip it if no newer chunk contains any of these jobs.
        if not seen.isdisjoint(jobs):
            chunk = chunk.filtered(lambda job: job not in seen, ())
        chunks.append(chunk)
        seen.update(jobs, stored.removed)
    merged = Chunk()
    for chunk in reversed(chunks):
        merged.ready += chunk.ready
        merged.delayed += chunk.delayed
        merged.records += chunk.records
        merged.broadcasts += chunk.broadcasts
        merged.keyed += chunk.keyed
        merged.origins += chunk.origins
    merged.ready.sort(key=itemgetter(0))  # Jobs enqueued within the same millisecond have increasing ids.
    merged.ready.sort(key=lambda item: item[1][4:10])
    merged.records.sort(key=attrgetter("enqueued_at_ms"))
    failed_jobs = {record.job: record for chunk in chunks for record in chunk.dead}
    merged.dead = [failed_jobs[job] for job in dead if job in failed_jobs]
    return merged


def consistent_subset(chunk: Chunk) -> Chunk:
    """Return the part of `chunk` that is safe to restore, for a chunk that was read from a damaged journal.

    The result omits broadcast jobs and their child jobs. It also omits each job whose task name and options were lost.
    """
    header_count = len(chunk.headers)
    subset = Chunk(
        headers=chunk.headers,
        ready=[
            item for item in chunk.ready if int.from_bytes(item[1][:4]) < header_count and len(item[1]) >= PREFIX_BYTES
        ],
        delayed=[
            item
            for item in chunk.delayed
            if int.from_bytes(item[1][:4]) < header_count and len(item[1]) >= PREFIX_BYTES
        ],
        records=[item for item in chunk.records if not item.parent and item.state is not JobState.BROADCAST],
        dead=chunk.dead,
        origins=chunk.origins,
        schedules=chunk.schedules,
        limiter_states=chunk.limiter_states,
        limit_histories=chunk.limit_histories,
        finished_calls=chunk.finished_calls,
        # A transferred job has a new origin, so only this record shows that another copy has finished the same job.
        transferred=chunk.transferred,
    )
    live = set(subset.jobs)
    tasks = {schedule.task for schedule in subset.schedules}
    subset.occurrences = [item for item in chunk.occurrences if item[0] in live and item[1] in tasks]
    occurrences = {item[0] for item in subset.occurrences}
    for schedule in subset.schedules:
        if schedule.running not in occurrences:
            schedule.running = JobId(0)
    return subset
