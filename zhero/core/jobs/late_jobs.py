"""The jobs that are enqueued in a shard just after its snapshot for an export.

The members take their snapshots at slightly different times. In between, a job can enqueue another job in a shard that
already has its snapshot, and then finish in a shard that has none yet. Both jobs would be missing from the export. So
each shard also collects its new jobs, until all members have their snapshots.
"""

from __future__ import annotations

from ..schema.entries import Entry, Put, Replaced
from ..schema.ids import JobId
from ..schema.records import Chunk
from .shard import Shard
from .snapshot import ChunkBuilder, add_job

CHUNKS_MAX_COUNT = 1_000
"""How many chunks of late jobs a shard collects for one export. If there are more, the export starts again."""


class LateJobs:
    """Collects each new job as it was when it was enqueued. Call `observe` before each entry is applied to the shard.

    Attributes:
        chunks: The collected jobs, in the order of the log. The list is complete after `close`.
        has_overflowed: Whether the collection has ended early, at `CHUNKS_MAX_COUNT`.
    """

    def __init__(self, shard: Shard, size_bytes: int) -> None:
        self._shard = shard
        self._builder = ChunkBuilder(shard, size_bytes)
        self._pending: list[JobId] = []
        self._is_in_batch = False
        self._is_closed = False
        self.chunks: list[Chunk] = []
        self.has_overflowed = False

    def observe(self, entry: Entry) -> None:
        """Collect the jobs of the previous entry, and note the jobs that `entry` is about to enqueue or replace."""
        if self._is_closed or self.has_overflowed:
            return
        if not self._is_in_batch:  # The jobs of a batch enter the shard with its last entry.
            self._collect()
        if isinstance(entry, Replaced) and entry.header is not None and entry.header.step is None:  # a unique job
            self._pending.append(entry.job)
        elif isinstance(entry, Put):
            self._is_in_batch = entry.more
            # The exported workflow is older than these elements, and creates them again.
            if entry.header.step is None or not entry.header.step.is_element:
                self._pending += [job for job, _ in entry.jobs]

    def close(self) -> None:
        """Stop collecting. Further calls have no effect."""
        if not self._is_closed:
            self._is_closed = True
            self._collect()
            if self._builder.size:
                self.chunks.append(self._builder.take())

    def _collect(self) -> None:
        jobs, self._pending = self._pending, []
        for job in filter(self._shard.__contains__, jobs):  # A handoff can empty the shard without an entry.
            add_job(self._shard, self._builder, job)
            if self._builder.is_full:
                self.chunks.append(self._builder.take())
        self.has_overflowed = len(self.chunks) > CHUNKS_MAX_COUNT
