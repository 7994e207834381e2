"""The *scrub*, which removes from a node's files whatever is no longer in its shards and replicas.

A journal keeps the bytes of a removed job until they happen to be overwritten. An erasure cannot wait for that:

1. The writer rewrites one segment after another from memory, with its results. Each write copies a small part.
2. Once those writes are stored, the effect `Scrub` makes the runtime clean the files (see
`_runtime/driver/scrubber.py`).

A scrub that fails stays due, and is repeated after a pause.
"""

from collections.abc import Callable
from enum import Enum

from zhero._model.rules.erasures import Erasures
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import CompactSegment
from zhero._model.schema.records import Chunk

from ..replication.backup import Replica
from ..replication.log import ShardLog
from ..shard.shard import Shard
from .compaction import Compaction

PART_BYTES = 32 * 1024
"""The approximate size of the jobs or results that one write of a scrub copies.

A larger part would have enough objects to trigger the garbage collector, and in the end a full pass.
"""
RETRY_MIN_MS, RETRY_MAX_MS = 1_000, 60_000
"""The pause before a failed scrub is repeated. It doubles after each failure, because a scrub copies every job."""


class ScrubStage(Enum):
    IDLE = "no scrub is in progress"
    REWRITING = "the writer rewrites the segments"
    CLEANING = "the last write is being stored, or the runtime cleans the files"


class SegmentScrub:
    """The rewrite of one segment, in which `compaction` copies the jobs and this object the results."""

    def __init__(self, shard: Shard, compaction: Compaction) -> None:
        compaction.begin_rewrite(shard)
        self._shard = shard
        self._first_chunk = compaction.next_chunk
        self._has_begun = self._has_all_jobs = False
        self._finished_jobs: list[JobId] | None = None  # Listed once the jobs are copied, and taken from the end.

    @property
    def part_bytes(self) -> int:
        """The size of the next part. Each write also lists all failed jobs, which must not be most of the work."""
        return PART_BYTES + 20 * len(self._shard.dead)

    def add_results(self, chunk: Chunk) -> None:
        """Add the next part of the stored results to those of a compaction."""
        if not self._has_all_jobs:
            return
        if self._finished_jobs is None:
            self._finished_jobs = self._shard.results.jobs()
            self._finished_jobs.reverse()
        size, max_bytes, included = 0, self.part_bytes, {result.job for result in chunk.results}
        while self._finished_jobs and size < max_bytes:
            if (job := self._finished_jobs.pop()) not in included:
                size += max(self._shard.results.export(job, chunk), 10)  # It may have expired.

    def mark(self, step: CompactSegment) -> None:
        """Record in a compaction whether it is the first or the last one of the rewrite."""
        step.begins_scrub, self._has_begun = not self._has_begun, True
        self._has_all_jobs = step.first_needed_chunk >= self._first_chunk
        step.ends_scrub = self._finished_jobs == []


class Scrubs:
    """The scrub that is in progress, and the requests for the next one.

    Attributes:
        is_due: Whether a scrub was requested, perhaps before a restart, and has not completed.
        is_expected: Whether a request will follow. After a restart, the scrub is then due.
        erasures: Those of the latest request.
        start_at_ms: When the next scrub may start, or None if none is needed.
        logs: The shards and replicas whose segments have not been rewritten yet.
        ticket: The write with the latest part. The next part waits for it, so that other writes are not held up.
    """

    def __init__(self) -> None:
        self.stage = ScrubStage.IDLE
        self.is_due = self.is_expected = False
        self.erasures = Erasures()
        self.start_at_ms: int | None = None
        self.logs: list[ShardLog | Replica] = []
        self.ticket = 0
        self._retry_ms = RETRY_MIN_MS
        self._current: list[Callable[[bool], None]] = []
        self._next: list[Callable[[bool], None]] = []

    def request(self, erasures: Erasures, on_done: Callable[[bool], None]) -> None:
        self.erasures, self.is_due, self.start_at_ms = erasures, True, 0
        self.is_expected = False
        self._next.append(on_done)

    def deadline_ms(self) -> int | None:
        return self.start_at_ms if self.stage is ScrubStage.IDLE else None

    def end_pause(self) -> None:
        """Repeat a failed scrub now, because the disk works again."""
        if self.start_at_ms is not None:
            self.start_at_ms = 0

    def start(self, logs: list[ShardLog | Replica]) -> None:
        self.stage, self.start_at_ms, self.logs, self.ticket = ScrubStage.REWRITING, None, logs, 0
        self._current, self._next = self._next, []

    def finish(self, is_clean: bool, now_ms: int) -> None:
        """End the scrub that is in progress, and report its result to those who have requested it."""
        if not is_clean and self.start_at_ms is None:
            self.start_at_ms = now_ms + self._retry_ms
        self._retry_ms = RETRY_MIN_MS if is_clean else min(2 * self._retry_ms, RETRY_MAX_MS)
        self.stage, self.is_due, self.logs = ScrubStage.IDLE, self.start_at_ms is not None, []
        callbacks, self._current = self._current, []
        for on_done in callbacks:
            on_done(is_clean)
