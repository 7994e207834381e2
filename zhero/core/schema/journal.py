"""The operations that the engine writes to a journal, and the contents that it reads back at startup.

A journal consists of segments. A segment stores one shard, for which this node is the primary or a backup. It holds the
state of the jobs at the last compaction, followed by the entries since then. Compaction replaces the entries with the
current state, so only jobs that outlive a compaction are written a second time.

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
from .records import HEAD, Chunk
from .values import Header, JobId, Life, NodeId, Pause, ShardId, State


class DiskFault(Enum):
    """The reason why a journal write failed."""

    FULL = "full"
    FAILED = "failed"


@dataclass(slots=True)
class Portion:
    """The state of some jobs at a compaction.

    Attributes:
        contents: The jobs. Packed jobs refer to the headers of their segment by number.
        removed: The jobs that are no longer in the shard.
    """

    chunk: Chunk
    gone: list[JobId]


@dataclass(slots=True)
class Shelved:
    """Create an empty segment for a shard. For a replica, `behind_ms` is how far the primary's clock is behind."""

    shelf: int
    shard_id: ShardId
    is_copy: bool
    behind_ms: int


@dataclass(slots=True)
class Renamed:
    """Change the shard id under which a segment is stored."""

    shelf: int
    shard_id: ShardId


@dataclass(slots=True)
class Added:
    """Append the next entries of a shard to its segment."""

    shelf: int
    entries: list[Entry]


@dataclass(slots=True)
class Checkpoint:
    """Store the state of everything that changed since the last compaction, and delete all earlier entries.

    Attributes:
        last_index: The index of the last entry; -1 for a replica that is not in sync yet.
        backup_counts: The distinct numbers of backups that the shard's jobs have requested.
        imported: The shards that were merged into this one.
        headers: The headers added since the last compaction, numbered from `first_header`.
        chunks: The new chunks, numbered from `first_chunk`.
        first_needed_chunk: Chunks with a lower number can be deleted.
        schedules: All schedules, occurrences and rate limiter states.
        dead: All dead letters, oldest first. The order matters because no entry records the eviction of the oldest.
        results: The results of the jobs that finished since the last compaction, or None if there are none.
        forget_at_ms: When all of `results` has expired.
    """

    shelf: int
    home: Life
    epoch: int
    number: int
    copies: list[int]
    taken: list[ShardId]
    first_header: int
    headers: list[Header]
    first_portion: int
    portions: list[Portion]
    needed: int
    plans: Chunk
    dead: list[JobId]
    ended: Chunk | None
    forget_at_ms: int
    now_ms: int


@dataclass(slots=True)
class Cleared:
    """Delete a segment and its contents."""

    shelf: int


@dataclass(slots=True)
class Noted:
    """The state of the cluster that a node needs after a restart.

    Attributes:
        nodes: The other members. The restarted node waits for them.
        delayed: The id of the delayed shard, if known.
        pauses: The known pauses.
    """

    nodes: list[NodeId]
    delayed: ShardId | None
    pauses: list[Pause] = field(default_factory=list[Pause])


Step = Shelved | Renamed | Added | Checkpoint | Cleared | Noted


@dataclass(slots=True)
class Shelf:
    """A segment as read from the journal: the state at the last compaction, and the entries after it.

    Attributes:
        is_damaged: The journal was corrupt, and the segment has only the data that could still be read.
        next_chunk: The number of the next chunk to write.
        chunks_bytes: The approximate total size of the existing chunks.
    """

    shelf: int
    shard_id: ShardId
    is_copy: bool
    behind_ms: int
    home: Life
    epoch: int
    number: int
    copies: list[int] = field(default_factory=list[int])
    taken: list[ShardId] = field(default_factory=list[ShardId])
    is_damaged: bool = False
    portion: int = 1
    portions_bytes: int = 0
    chunk: Chunk = field(default_factory=Chunk)
    entries: list[Entry] = field(default_factory=list[Entry])


@dataclass(slots=True)
class Found:
    """Everything that was read from a journal at startup. It is empty for a new node."""

    shelves: list[Shelf] = field(default_factory=list[Shelf])
    noted: Noted = field(default_factory=lambda: Noted([], None))


def latest(portions: Iterable[Portion], dead: Iterable[JobId]) -> Chunk:
    """Merge journal chunks, given newest first, into one chunk with the latest state of each job.

    Ready jobs are sorted by enqueue time, and dead letters follow the order of `dead`. If no job appears in more than
    one chunk, the merge needs only a few steps per chunk and none per job.
    """
    told: set[JobId] = set()
    chunks: list[Chunk] = []
    for portion in portions:
        chunk = portion.chunk
        jobs = [*chunk.jobs, *[record.job for record in chunk.dead]]
        if not told.isdisjoint(jobs):
            chunk = chunk.only(lambda job: job not in told, ())
        chunks.append(chunk)
        told.update(jobs, portion.gone)
    whole = Chunk()
    for chunk in reversed(chunks):
        whole.ready += chunk.ready
        whole.delayed += chunk.delayed
        whole.records += chunk.records
        whole.parts += chunk.parts
        whole.keyed += chunk.keyed
    whole.ready.sort(key=itemgetter(0))  # Jobs enqueued within the same millisecond have increasing ids.
    whole.ready.sort(key=lambda it: it[1][4:10])
    whole.records.sort(key=attrgetter("enqueued_at_ms"))
    letters = {record.job: record for chunk in chunks for record in chunk.dead}
    whole.dead = [letters[job] for job in dead if job in letters]
    return whole


def consistent(chunk: Chunk) -> Chunk:
    """Return the self-consistent part of a damaged shard, without broadcasts and without jobs that lack a header."""
    known = len(chunk.headers)
    kept = Chunk(
        headers=chunk.headers,
        ready=[it for it in chunk.ready if int.from_bytes(it[1][:4]) < known and len(it[1]) >= HEAD],
        delayed=[it for it in chunk.delayed if int.from_bytes(it[1][:4]) < known and len(it[1]) >= HEAD],
        records=[it for it in chunk.records if not it.parent and it.state is not State.SPREAD],
        dead=chunk.dead,
        plans=chunk.plans,
        paces=chunk.paces,
    )
    live = set(kept.jobs)
    tasks = {plan.task for plan in kept.plans}
    kept.rounds = [it for it in chunk.rounds if it[0] in live and it[1] in tasks]
    rounds = {it[0] for it in kept.rounds}
    for plan in kept.plans:
        if plan.running not in rounds:
            plan.running = JobId(0)
    return kept
