"""The operations that the engine writes to a journal, and the contents that it reads back at startup.

A journal consists of segments. A segment stores one shard, for which this node is the primary or a backup. The segment
holds the state of the jobs at the last compaction, followed by the log entries since then. Compaction replaces the
entries with the current state, so only jobs that outlive a compaction are written a second time.

The state is stored in chunks, numbered from 1. For each job, the newest chunk that mentions it is authoritative (see
`merge_chunks`). `journal/writer.py` decides when to compact, and `journal/compaction.py` decides what the chunks
contain and when old ones can be deleted.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import field
from enum import Enum
from operator import attrgetter, itemgetter

from ..lazy_dataclass import dataclass
from .entries import Entry
from .ids import JobId, NodeId
from .members import Incarnation, ShardId
from .records import PREFIX_BYTES, Chunk
from .values import Header, JobState, Pause


class DiskFault(Enum):
    """The reason why a journal write failed."""

    FULL = "full"
    FAILED = "failed"


@dataclass(slots=True)
class JournalChunk:
    """The state of some of a shard's jobs at the time when the journal was compacted.

    Attributes:
        contents: The state of the jobs. A job that is stored as bytes refers to its header (task and options) by an
            index into the shard's table of headers.
        removed: The jobs that are no longer in the shard.
    """

    contents: Chunk
    removed: list[JobId]


@dataclass(slots=True)
class CreateSegment:
    """A journal operation: create an empty segment, which is the part of the journal that stores one shard.

    If the segment stores a replica, `behind_ms` is the local clock minus the primary's clock.
    """

    segment: int
    shard_id: ShardId
    is_replica: bool
    behind_ms: int


@dataclass(slots=True)
class RenameSegment:
    """A journal operation: change the id of a stored shard. `segment` identifies the shard's part of the journal."""

    segment: int
    shard_id: ShardId


@dataclass(slots=True)
class AppendToSegment:
    """A journal operation: append log entries to a stored shard.

    `segment` identifies the shard's part of the journal.
    """

    segment: int
    entries: list[Entry]


@dataclass(slots=True)
class CompactSegment:
    """A journal operation: replace the stored log entries of a shard with the current state of the affected jobs.

    Attributes:
        last_index: The index of the last entry; -1 for a replica that is not in sync yet.
        backup_counts: The distinct numbers of backups that the shard's jobs have requested.
        imported: The shards that were merged into this one.
        headers: The headers added since the last compaction, numbered from `first_header`.
        chunks: The new chunks, numbered from `first_chunk`.
        first_needed_chunk: Chunks with a lower number can be deleted.
        schedules: All schedules, their unfinished jobs, and the rate limiter states.
        dead: All dead letters, oldest first. The order matters because no entry records the eviction of the oldest.
        results: The results of the jobs that finished since the last compaction, or None if there are none.
        forget_at_ms: The time at which all results in `results` have expired.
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
    dead: list[JobId]
    results: Chunk | None
    forget_at_ms: int
    now_ms: int


@dataclass(slots=True)
class DeleteSegment:
    """A journal operation: delete a stored shard. `segment` identifies the shard's part of the journal."""

    segment: int


@dataclass(slots=True)
class ClusterMetadata:
    """The state of the cluster that a node needs after a restart.

    Attributes:
        nodes: The other members. After a restart, the node waits for these members to return.
        delayed: The shard id of the delayed queue, if known.
        pauses: The known pause rules.
    """

    nodes: list[NodeId]
    delayed: ShardId | None
    pauses: list[Pause] = field(default_factory=list[Pause])


JournalOp = CreateSegment | RenameSegment | AppendToSegment | CompactSegment | DeleteSegment | ClusterMetadata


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
    """Everything that was read from a journal at startup. It is empty for a new node."""

    segments: list[StoredSegment] = field(default_factory=list[StoredSegment])
    metadata: ClusterMetadata = field(default_factory=lambda: ClusterMetadata([], None))


def merge_chunks(stored_chunks: Iterable[JournalChunk], dead: Iterable[JobId]) -> Chunk:
    """Merge several journal chunks into one chunk that has the latest state of each job.

    `stored_chunks` must be ordered from newest to oldest.

    Ready jobs are sorted by enqueue time, and dead letters follow the order of `dead`. The merge is fastest if no job
    appears in more than one chunk, because no chunk has to be filtered.
    """
    seen: set[JobId] = set()
    chunks: list[Chunk] = []
    for stored in stored_chunks:
        chunk = stored.contents
        jobs = [*chunk.jobs, *[record.job for record in chunk.dead]]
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
    dead_letters = {record.job: record for chunk in chunks for record in chunk.dead}
    merged.dead = [dead_letters[job] for job in dead if job in dead_letters]
    return merged


def consistent_subset(chunk: Chunk) -> Chunk:
    """Return the part of a shard that can safely be restored from a damaged journal.

    The result omits all jobs that belong to broadcasts. It also omits the jobs whose header (task and options) was
    lost.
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
        schedules=chunk.schedules,
        limiter_states=chunk.limiter_states,
    )
    live = set(subset.jobs)
    tasks = {schedule.task for schedule in subset.schedules}
    subset.occurrences = [item for item in chunk.occurrences if item[0] in live and item[1] in tasks]
    occurrences = {item[0] for item in subset.occurrences}
    for schedule in subset.schedules:
        if schedule.running not in occurrences:
            schedule.running = JobId(0)
    return subset
