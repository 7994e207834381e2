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

import pytest
from hypothesis.stateful import rule

from tests.support.examples import search_settings
from tests.support.job_machine import LIMITS, JobMachine, comparable_state
from zhero._core.replication.log import ShardLog
from zhero._core.shard.apply.moves import import_chunk
from zhero._core.shard.copy_on_write import Snapshot
from zhero._core.shard.shard import Shard
from zhero._model.rules.validation import is_valid_chunk
from zhero._model.schema.entries import Entry
from zhero._model.schema.records import Chunk

pytestmark = pytest.mark.release

CHUNK_BYTES = 60
"""A chunk size that fits one or two jobs."""


@dataclass
class OpenSnapshot:
    """A snapshot in progress. `expected` is the state of the shard when the snapshot started."""

    log: ShardLog
    snapshot: Snapshot = field(init=False)
    chunks: Iterator[Chunk] = field(init=False)
    expected: dict[str, Any] = field(init=False)
    received: list[Chunk] = field(default_factory=list[Chunk])

    def __post_init__(self) -> None:
        self.expected = deepcopy(sorted_state(self.log.shard))
        self.snapshot = Snapshot(self.log.shard, CHUNK_BYTES, self.log.shard.results.jobs())
        self.chunks = self.snapshot.chunks()

    def read_chunk(self) -> bool:
        """Read the next chunk, and return whether there was one."""
        chunk = next(self.chunks, None)
        if chunk is not None:
            self.received.append(deepcopy(chunk))
        return chunk is not None

    def replica(self) -> Shard:
        """Return the replica that a backup would build from the chunks."""
        shard = self.log.shard
        replica = Shard(shard.name, shard.primary, shard.epoch, LIMITS, can_dispatch=False)
        for chunk in (*self.received, self.snapshot.schedules_chunk):
            assert is_valid_chunk(chunk)
            import_chunk(replica, chunk)
        return replica


class SnapshotMachine(JobMachine):
    def __init__(self) -> None:
        super().__init__()
        self.open_snapshots: list[OpenSnapshot] = []
        for log in self.node.engine.status.shards:
            log.shard.apply = partial(self.apply_entry, log, log.shard.apply)

    def apply_entry(self, log: ShardLog, apply: Callable[[Entry], None], entry: Entry) -> None:
        """Let the open snapshots preserve the old state, then apply the entry."""
        for pending in self.open_snapshots:
            if pending.log is log:
                pending.snapshot.preserve_before(entry)
        apply(entry)

    @rule()
    def begin(self) -> None:
        self.open_snapshots += [OpenSnapshot(log) for log in self.node.engine.status.shards]

    @rule()
    def read_chunk(self) -> None:
        for pending in list(self.open_snapshots):
            if not pending.read_chunk():
                self.open_snapshots.remove(pending)
                assert sorted_state(pending.replica()) == pending.expected

    def teardown(self) -> None:
        for pending in self.open_snapshots:
            while pending.read_chunk():
                pass
            assert sorted_state(pending.replica()) == pending.expected


def sorted_state(shard: Shard) -> dict[str, Any]:
    """Return the comparable state of a shard, with the records sorted by id because a replica may reorder them."""
    state = comparable_state(shard)
    queued = {
        queue: [(job, shard.jobs.headers.header_of(packed), packed[4:]) for job, packed in state.pop(queue).items()]
        for queue in ("ready", "delayed")
    }
    results = {job: (shard.results.outcome(job), shard.results.child_outcomes(job)) for job in shard.results.jobs()}
    return state | queued | {"records": sorted(state["records"], key=attrgetter("job")), "results": results}


TestSnapshots = SnapshotMachine.TestCase
TestSnapshots.settings = search_settings(150, 50)
