"""Property: after any compaction, the journal reproduces the shard and holds little outdated data.

The state machine extends that of `test_jobs_model.py` with a journal that is compacted at random times.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis.stateful import rule

from zhero.core.jobs.shard import Shard
from zhero.core.jobs.snapshot import export_schedules
from zhero.core.journal import compaction
from zhero.core.journal.compaction import Compaction
from zhero.core.replication.log import ShardLog
from zhero.core.schema.entries import Entry
from zhero.core.schema.journal import JournalChunk, merge_chunks

from .searching import searched
from .test_jobs_model import LIMITS, Jobs, look

NAMED_MAX = 60
"""The maximum number of jobs that the chunks may mention, with at most 12 live jobs and 2 dead letters."""


@pytest.fixture(autouse=True, scope="module")
def _small() -> Iterator[None]:  # pyright: ignore[reportUnusedFunction]
    """Shrink the chunks to a few jobs, and a rewrite to its smallest step per compaction."""
    with patch.multiple(compaction, CHUNK_BYTES=100, SLACK_BYTES=0, BATCH_COUNT=2, REWRITE_FACTOR=0, RECORD_BYTES=20):
        yield


@dataclass
class Kept:
    """The journaled chunks of one shard."""

    log: ShardLog
    folding: Compaction = field(default_factory=Compaction)
    portions: dict[int, JournalChunk] = field(default_factory=dict[int, JournalChunk])

    def __post_init__(self) -> None:
        tap = self.log.on_append
        assert tap is not None

        def hear(number: int, entry: Entry) -> None:
            tap(number, entry)
            self.folding.track_entry(entry, self.log.shard)

        self.log.on_append = hear

    def fold(self) -> None:
        number = self.folding.next_chunk
        portions, _ = self.folding.compact(self.log.shard)
        self.portions.update(enumerate(portions, number))
        self.portions = {
            number: it for number, it in self.portions.items() if number >= self.folding.first_needed_chunk
        }

    def again(self) -> Shard:
        """Return the shard that a restart would rebuild from the chunks."""
        shard = self.log.shard
        again = Shard(shard.name, shard.primary, shard.epoch, LIMITS)
        chunk, plans = merge_chunks(reversed(self.portions.values()), shard.dead), export_schedules(shard)
        chunk.headers, chunk.schedules, chunk.occurrences = (
            shard.headers.from_number(0),
            plans.schedules,
            plans.occurrences,
        )
        again.import_chunk(chunk)
        return again

    @property
    def named_count(self) -> int:
        return sum(len(it.removed) + len(it.contents.jobs) + len(it.contents.dead) for it in self.portions.values())


class Folds(Jobs):
    def __init__(self) -> None:
        super().__init__()
        self.journal = [Kept(log) for log in self.node.engine.shards]

    @rule()
    def fold(self) -> None:
        for kept in self.journal:
            kept.fold()
            again = kept.again()
            again.check()
            assert in_order(again) == in_order(kept.log.shard)
            assert kept.named_count <= NAMED_MAX

    @rule()
    def start_again(self) -> None:
        """Simulate a restart, which continues with new compaction state."""
        for kept in self.journal:
            kept.fold()
            size = sum(20 * len(it.removed) + 60 * len(it.contents.jobs) for it in kept.portions.values())
            kept.folding = Compaction(kept.folding.next_chunk, size)


def in_order(shard: Shard) -> dict[str, Any]:
    """Return the shard's state with the records sorted by id, because a restart reorders them.

    Dead letters must keep their order, which decides the next eviction.
    """
    seen = look(shard)
    return seen | {"records": sorted(seen["records"], key=attrgetter("job"))}


TestFolds = Folds.TestCase
TestFolds.settings = searched(100, 50)
