"""The ids of the jobs that were merged into a shard from other shards.

The other primary might be alive but unreachable. If it comes back, it offers the same jobs again. By then, the jobs
might have finished here and their results might have expired. Only these ids then show that the jobs are not new.

A node that outlives recycled web workers imports nearly every job, and keeps its id for a day. The ids of one process
are consecutive, so they are stored as bitmaps, which take about two bytes for each id.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from operator import lt

from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import TOMBSTONE_MS
from zhero._system.lazy_dataclass import dataclass

_BLOCK_SHIFT = 6
_BLOCK_IDS_COUNT = 1 << _BLOCK_SHIFT
_POSITION_MASK = _BLOCK_IDS_COUNT - 1
_BITMAP_MASK = (1 << _BLOCK_IDS_COUNT) - 1


def _bitmaps(jobs: Sequence[JobId]) -> Iterator[tuple[int, int]]:
    """Yield `(block, bitmap)` pairs that cover `jobs`. Consecutive ids take one step for each block."""
    done = 0
    while done < len(jobs):
        job = jobs[done]
        position = job & _POSITION_MASK
        count = min(_BLOCK_IDS_COUNT - position, len(jobs) - done)
        last = done + count - 1
        if jobs[last] - job != count - 1 or not all(map(lt, jobs[done:last], jobs[done + 1 : last + 1], strict=False)):
            count = 1
        yield job >> _BLOCK_SHIFT, (1 << count) - 1 << position
        done += count


@dataclass(slots=True)
class _Batch:
    """The blocks that were changed between two calls of `expire`, which sets their expiry time."""

    number: int
    blocks: list[int]
    expires_at_ms: int | None = None


class ImportedIds:
    """A set of job ids, in blocks of consecutive ids. A block expires `TOMBSTONE_MS` after its latest addition.

    Args:
        blocks_max_count: The number of blocks above which the oldest are dropped early.
    """

    def __init__(self, blocks_max_count: int) -> None:
        self._blocks_max_count = blocks_max_count
        self._blocks: dict[int, int] = {}  # the bitmap, and above it the number of the block's latest batch
        self._batches: deque[_Batch] = deque()

    def __contains__(self, job: JobId) -> bool:
        return bool(self._blocks.get(job >> _BLOCK_SHIFT, 0) >> (job & _POSITION_MASK) & 1)

    def contains_none(self, jobs: Iterable[JobId]) -> bool:
        blocks = self._blocks
        return not (blocks and any(blocks.get(block, 0) & bitmap for block, bitmap in _bitmaps(list(jobs))))

    def add(self, jobs: Sequence[JobId]) -> None:
        """Remember the ids. Do not pass custom ids, because a caller can reuse one for a new job."""
        batches, blocks = self._batches, self._blocks
        if not batches or batches[-1].expires_at_ms is not None:
            batches.append(_Batch(batches[-1].number + 1 if batches else 1, []))
        batch = batches[-1]
        stamp = batch.number << _BLOCK_IDS_COUNT
        for block, bitmap in _bitmaps(jobs):
            value = blocks.get(block, 0)
            if value < stamp:
                value = stamp | value & _BITMAP_MASK
                batch.blocks.append(block)
            blocks[block] = value | bitmap
        while len(blocks) > self._blocks_max_count and len(batches) > 1:
            self._drop_oldest_batch()

    def expire(self, now_ms: int) -> None:
        batches = self._batches
        if batches and batches[-1].expires_at_ms is None:
            batches[-1].expires_at_ms = now_ms + TOMBSTONE_MS
        while batches and (batches[0].expires_at_ms or 0) <= now_ms:
            self._drop_oldest_batch()

    def _drop_oldest_batch(self) -> None:
        batch = self._batches.popleft()
        for block in batch.blocks:
            if self._blocks[block] >> _BLOCK_IDS_COUNT == batch.number:
                del self._blocks[block]
