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

from tests.support.examples import search_settings
from tests.support.job_machine import LIMITS, JobMachine, comparable_state
from zhero._core.journal import compaction
from zhero._core.journal.compaction import Compaction
from zhero._core.replication.log import ShardLog
from zhero._core.shard.apply.moves import import_chunk
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_schedules
from zhero._model.schema.entries import Entry
from zhero._model.schema.journal import JournalChunk, merge_chunks

pytestmark = pytest.mark.release

MENTIONED_MAX_COUNT = 60
"""The maximum number of jobs that the chunks may mention, with at most 12 live jobs and 2 failed jobs."""


@pytest.fixture(autouse=True, scope="module")
def _small_chunks() -> Iterator[None]:  # pyright: ignore[reportUnusedFunction]
    """Shrink the chunks to a few jobs, and a rewrite to its smallest step per compaction."""
    with patch.multiple(compaction, CHUNK_BYTES=100, SLACK_BYTES=0, BATCH_COUNT=2, REWRITE_FACTOR=0, RECORD_BYTES=20):
        yield


@dataclass
class JournaledShard:
    """The journaled chunks of one shard."""

    log: ShardLog
    compaction: Compaction = field(default_factory=Compaction)
    chunks: dict[int, JournalChunk] = field(default_factory=dict[int, JournalChunk])

    def __post_init__(self) -> None:
        tap = self.log.on_append
        assert tap is not None

        def track(number: int, entry: Entry) -> None:
            tap(number, entry)
            self.compaction.track_entry(entry, self.log.shard)

        self.log.on_append = track

    def compact(self) -> None:
        number = self.compaction.next_chunk
        chunks, _ = self.compaction.compact(self.log.shard)
        self.chunks.update(enumerate(chunks, number))
        self.chunks = {
            number: stored for number, stored in self.chunks.items() if number >= self.compaction.first_needed_chunk
        }

    def rebuild(self) -> Shard:
        """Return the shard that a restart would rebuild from the chunks."""
        shard = self.log.shard
        rebuilt = Shard(shard.name, shard.primary, shard.epoch, LIMITS)
        chunk, schedules = merge_chunks(reversed(self.chunks.values()), shard.dead), export_schedules(shard)
        chunk.headers, chunk.schedules, chunk.occurrences = (
            shard.jobs.headers.from_number(0),
            schedules.schedules,
            schedules.occurrences,
        )
        import_chunk(rebuilt, chunk)
        return rebuilt

    @property
    def mentioned_count(self) -> int:
        return sum(
            len(stored.removed) + len(stored.contents.jobs) + len(stored.contents.dead)
            for stored in self.chunks.values()
        )


class CompactionMachine(JobMachine):
    def __init__(self) -> None:
        super().__init__()
        self.journal = [JournaledShard(log) for log in self.node.engine.status.shards]

    @rule()
    def compact(self) -> None:
        for journaled in self.journal:
            journaled.compact()
            rebuilt = journaled.rebuild()
            rebuilt.check()
            assert sorted_state(rebuilt) == sorted_state(journaled.log.shard)
            assert journaled.mentioned_count <= MENTIONED_MAX_COUNT

    @rule()
    def restart(self) -> None:
        """Simulate a restart, which continues with new compaction state."""
        for journaled in self.journal:
            journaled.compact()
            size = sum(
                20 * len(stored.removed) + 60 * len(stored.contents.jobs) for stored in journaled.chunks.values()
            )
            journaled.compaction = Compaction(journaled.compaction.next_chunk, size)


def sorted_state(shard: Shard) -> dict[str, Any]:
    """Return the shard's state with the records sorted by id, because a restart reorders them.

    Failed jobs must keep their order.
    """
    state = comparable_state(shard)
    return state | {"records": sorted(state["records"], key=attrgetter("job"))}


TestCompaction = CompactionMachine.TestCase
TestCompaction.settings = search_settings(100, 50)
