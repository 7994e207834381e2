"""Property: the chunks of a snapshot reproduce the shard as it was at the start, however it changes meanwhile.

The state machine extends that of `test_jobs_model.py` with snapshots that are read one chunk at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any

from hypothesis.stateful import rule

from zhero.core.jobs.copy_on_write import Snapshot
from zhero.core.jobs.shard import Shard
from zhero.core.replication.log import ShardLog
from zhero.core.schema.entries import Entry
from zhero.core.schema.records import Chunk
from zhero.core.schema.validation import is_valid_chunk

from .searching import searched
from .test_jobs_model import LIMITS, Jobs, look

PIECE_BYTES = 60
"""A chunk size that fits one or two jobs."""


@dataclass
class Telling:
    """A snapshot in progress. `expected` is the state of the shard when the snapshot started."""

    log: ShardLog
    snapshot: Snapshot = field(init=False)
    pieces: Iterator[Chunk] = field(init=False)
    seen: dict[str, Any] = field(init=False)
    told: list[Chunk] = field(default_factory=list[Chunk])

    def __post_init__(self) -> None:
        self.seen = deepcopy(in_order(self.log.shard))
        self.snapshot = Snapshot(self.log.shard, PIECE_BYTES, self.log.shard.results.jobs())
        self.pieces = self.snapshot.chunks()

    def tell(self) -> bool:
        """Read the next chunk, and return whether there was one."""
        piece = next(self.pieces, None)
        if piece is not None:
            self.told.append(deepcopy(piece))
        return piece is not None

    def copy(self) -> Shard:
        """Return the replica that a backup would build from the chunks."""
        shard = self.log.shard
        copy = Shard(shard.name, shard.primary, shard.epoch, LIMITS, can_dispatch=False)
        for piece in (*self.told, self.snapshot.schedules_chunk):
            assert is_valid_chunk(piece)
            copy.import_chunk(piece)
        return copy


class Snapshots(Jobs):
    def __init__(self) -> None:
        super().__init__()
        self.telling: list[Telling] = []
        for log in self.node.engine.shards:
            for name in ("apply", "extend_last_put"):
                setattr(log.shard, name, partial(self.take, log, getattr(log.shard, name)))

    def take(self, log: ShardLog, take: Callable[[Entry], None], entry: Entry) -> None:
        """Let the open snapshots preserve the old state, then apply the entry."""
        for it in self.telling:
            if it.log is log:
                it.snapshot.preserve_before(entry)
        take(entry)

    @rule()
    def begin(self) -> None:
        self.telling += [Telling(log) for log in self.node.engine.shards]

    @rule()
    def tell(self) -> None:
        for it in list(self.telling):
            if not it.tell():
                self.telling.remove(it)
                assert in_order(it.copy()) == it.seen

    def teardown(self) -> None:
        for it in self.telling:
            while it.tell():
                pass
            assert in_order(it.copy()) == it.seen


def in_order(shard: Shard) -> dict[str, Any]:
    """Return the comparable state of a shard, with the records sorted by id because a replica may reorder them."""
    seen = look(shard)
    queued = {
        queue: [(job, shard.headers.header_of(held), held[4:]) for job, held in seen.pop(queue).items()]
        for queue in ("ready", "delayed")
    }
    remembered = {job: (shard.results.outcome(job), shard.results.child_outcomes(job)) for job in shard.results.jobs()}
    return seen | queued | {"records": sorted(seen["records"], key=attrgetter("job")), "results": remembered}


TestSnapshots = Snapshots.TestCase
TestSnapshots.settings = searched(150, 50)
