"""What a journal is given, and what it gives back: the steps by which a shard is kept on a disk.

A journal has *shelves*. Each holds one shard, of which this node is home or has a copy: its entries in order (`Added`)
on top of the latest state of its jobs (`Checkpoint`), which takes the place of all entries up to there. So what a job
went through costs one entry a turn, and only what outlives a fold is written once more.

The state of the jobs is in *portions*, numbered from 1 on: of each job the latest one that names it counts (`latest`).
`compaction.py` says what is in them, and when the first ones are not needed any more; `journal.py`, when to fold.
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
    """Why a journal could not write."""

    FULL = "full"
    FAILED = "failed"


@dataclass(slots=True)
class Portion:
    """The state of some jobs at a fold; and which were `gone`. Queued ones name headers of their shelf by number."""

    chunk: Chunk
    gone: list[JobId]


@dataclass(slots=True)
class Shelved:
    """A shelf is taken for a shard, empty at first. `behind_ms`: of a copy, how far the clock of its home is behind."""

    shelf: int
    shard_id: ShardId
    is_copy: bool
    behind_ms: int


@dataclass(slots=True)
class Renamed:
    """What is on the shelf goes on under another name."""

    shelf: int
    shard_id: ShardId


@dataclass(slots=True)
class Added:
    """The next entries of a shard."""

    shelf: int
    entries: list[Entry]


@dataclass(slots=True)
class Checkpoint:
    """The latest state of all that has changed since the last fold; no entry before this is needed any more.

    Attributes:
        number: of the last entry; -1: a copy that is not whole yet.
        copies: how many copies its jobs have asked for.
        taken: shards that are part of this one.
        headers: those that have come since the last fold, numbered from `first_header` on.
        portions: the next ones, numbered from `first_portion` on; those before `needed` are not needed any more.
        plans: schedules, rounds and paces, all of them.
        dead: all dead letters, the oldest first: it makes room for the next one, which no entry says.
        ended: how jobs have ended since the last fold, to be forgotten at `forget_at_ms`; None: none has.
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
    """What was on the shelf is not needed any more."""

    shelf: int


@dataclass(slots=True)
class Noted:
    """Who is here besides this node, and which is the delayed queue: who comes back later waits for them.

    `pauses`: what is not to be started.
    """

    nodes: list[NodeId]
    delayed: ShardId | None
    pauses: list[Pause] = field(default_factory=list[Pause])


Step = Shelved | Renamed | Added | Checkpoint | Cleared | Noted


@dataclass(slots=True)
class Shelf:
    """What a journal has found on a shelf: the state at the last fold, and the entries after it.

    `portion`: number of the next one; `portions_bytes`: about how large those before it are.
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
    is_damaged: bool = False  # only what could still be read
    portion: int = 1
    portions_bytes: int = 0
    chunk: Chunk = field(default_factory=Chunk)
    entries: list[Entry] = field(default_factory=list[Entry])


@dataclass(slots=True)
class Found:
    """All that a journal has found. An empty one is that of a node that has never been."""

    shelves: list[Shelf] = field(default_factory=list[Shelf])
    noted: Noted = field(default_factory=lambda: Noted([], None))


def latest(portions: Iterable[Portion], dead: Iterable[JobId]) -> Chunk:
    """What portions say that are given newest first: queued jobs in the order of their enqueues, `dead` in this one.

    Cost: but a few steps a portion, and none a job, where no other names the same jobs.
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
    whole.ready.sort(key=itemgetter(0))  # who puts many in one ms numbers them
    whole.ready.sort(key=lambda it: it[1][4:10])
    whole.records.sort(key=attrgetter("enqueued_at_ms"))
    letters = {record.job: record for chunk in chunks for record in chunk.dead}
    whole.dead = [letters[job] for job in dead if job in letters]
    return whole


def consistent(chunk: Chunk) -> Chunk:
    """What of a damaged shard makes sense by itself: no parts without their whole, no job without its header."""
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
