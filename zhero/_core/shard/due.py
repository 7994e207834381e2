"""A priority queue of delayed jobs, ordered by due time and then by id.

Each job is one integer *key* that combines its due time and its id. New keys go into a small heap. When that heap is
full, it becomes a *run* (a sorted tuple), and the runs form a second heap. The garbage collector does not scan tuples
of integers, so a million delayed jobs look like a few hundred objects and do not slow down garbage collection.

Removal is lazy. A key whose job is no longer delayed is *stale*, and stays until it reaches the front or `prune` is
called.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from typing import cast

from zhero._model.schema.ids import JobId
from zhero._model.schema.records import PREFIX_BYTES

RUN_LENGTH = 2_000
MERGE_COUNT = 8_000
"""The approximate maximum number of keys that `take_all` sorts in one step."""
_JOB_BITS = 128
_JOB_MASK = (1 << _JOB_BITS) - 1

_SortedRun = tuple[int, int, tuple[int, ...]]
"""A sorted tuple of heap keys with a read position: (smallest unread key, index of that key, all keys)."""


class DueQueue:
    """Delayed jobs ordered by due time, in milliseconds on the primary's clock.

    Args:
        is_delayed_until: Returns whether a job is still delayed until the given time. The queue uses this function to
            skip outdated entries.
    """

    __slots__ = ("_is_delayed_until", "_recent", "_runs")

    def __init__(self, is_delayed_until: Callable[[int, JobId], bool]) -> None:
        self._is_delayed_until = is_delayed_until
        self._recent: list[int] = []  # a heap
        self._runs: list[_SortedRun] = []  # a heap of non-empty runs

    def __len__(self) -> int:
        """Return the number of entries, including outdated entries whose job is no longer delayed."""
        count = len(self._recent)
        for _, offset, keys in self._runs:
            count += len(keys) - offset
        return count

    def __iter__(self) -> Iterator[tuple[int, JobId]]:
        """Iterate over the `(due_at_ms, job)` pairs in no particular order. Some jobs may no longer be delayed."""
        return ((key >> _JOB_BITS, JobId(key & _JOB_MASK)) for key in self._keys())

    def _keys(self) -> Iterator[int]:
        yield from self._recent
        for _, offset, keys in self._runs:
            yield from keys[offset:]

    def push(self, due_at_ms: int, job: JobId) -> None:
        heappush(self._recent, due_at_ms << _JOB_BITS | job)
        if len(self._recent) >= RUN_LENGTH:
            self._freeze_run()

    def push_packed(self, jobs: list[tuple[JobId, bytes]]) -> None:
        """Add `(job, packed job)` pairs."""
        add, last_due, base = self._recent.append, b"", 0
        for job, packed in jobs:
            if (due := packed[10:PREFIX_BYTES]) != last_due:
                last_due, base = due, int.from_bytes(due) << _JOB_BITS
            add(base | job)
        if jobs:
            self._restore_order()

    def _restore_order(self) -> None:
        if len(self._recent) >= RUN_LENGTH:
            self._freeze_run()
        else:
            heapify(self._recent)

    def _freeze_run(self) -> None:
        run, self._recent = tuple(sorted(self._recent)), []
        heappush(self._runs, (run[0], 0, run))

    def _first_key(self) -> int | None:
        """Return the smallest key in the queue, or None if the queue is empty.

        The key can be outdated, which means that its job is no longer delayed.
        """
        if self._runs and not (self._recent and self._recent[0] < self._runs[0][0]):
            return self._runs[0][0]
        return self._recent[0] if self._recent else None

    def _pop(self) -> None:
        """Remove the smallest key."""
        if not self._runs or (self._recent and self._recent[0] < self._runs[0][0]):
            heappop(self._recent)
            return
        _, offset, keys = self._runs[0]
        if offset + 1 < len(keys):
            heapreplace(self._runs, (keys[offset + 1], offset + 1, keys))
        else:
            heappop(self._runs)

    def _is_current(self, key: int) -> bool:
        return self._is_delayed_until(key >> _JOB_BITS, JobId(key & _JOB_MASK))

    def first_due_at_ms(self) -> int | None:
        """Return the earliest due time, or None if no job is delayed."""
        while (key := self._first_key()) is not None:
            if self._is_current(key):
                return key >> _JOB_BITS
            self._pop()
        return None

    def take(self, now_ms: int, max_count: int = 1 << 62) -> list[JobId]:
        """Remove and return up to `max_count` jobs that are due at `now_ms`, earliest first."""
        end_key = (now_ms + 1) << _JOB_BITS
        taken: dict[JobId, None] = {}  # an id that was cancelled and enqueued again can appear twice
        while len(taken) < max_count and (keys := self._pop_before(end_key, max_count - len(taken))):
            for key in keys:
                job = JobId(key & _JOB_MASK)
                if self._is_delayed_until(key >> _JOB_BITS, job):
                    taken[job] = None
        return list(taken)

    def _pop_before(self, end_key: int, max_count: int) -> Sequence[int]:
        """Remove and return up to `max_count` keys that are less than `end_key`, smallest first.

        The keys are stored in a heap and in several sorted tuples. One call reads only one of these containers, so
        other keys below `end_key` can remain.
        """
        recent, runs = self._recent, self._runs
        if not runs or (recent and recent[0] < runs[0][0]):
            end_key, taken = min(end_key, runs[0][0]) if runs else end_key, list[int]()
            while recent and recent[0] < end_key and len(taken) < max_count:
                taken.append(heappop(recent))
            return taken
        _, offset, keys = heappop(runs)
        end_key = min([end_key, *[head + 1 for head in recent[:1]], *[head[0] + 1 for head in runs[:1]]])
        end = min(bisect_left(keys, end_key, offset), offset + max_count)
        if end < len(keys):
            heappush(runs, (keys[end], end, keys))
        return keys[offset:end]

    def take_all(self) -> Iterator[list[JobId]]:
        """Remove and yield all jobs in batches, earliest first. Some of the jobs may no longer be delayed."""
        if self._recent:
            self._freeze_run()
        runs = self._runs
        while runs:
            # No run contributes more than its share, even if the due times of all runs are interleaved.
            share, end_key, opened = max(1, MERGE_COUNT // len(runs)), runs[0][2][-1], list[_SortedRun]()
            while runs and runs[0][0] <= end_key:
                _, offset, keys = run = heappop(runs)
                opened.append(run)
                end_key = min(end_key, keys[min(offset + share, len(keys)) - 1])
            taken: list[int] = []
            for _, offset, keys in opened:
                end = bisect_right(keys, end_key, offset)
                taken += keys[offset:end]
                if end < len(keys):
                    heappush(runs, (keys[end], end, keys))
            taken.sort()
            # An id that was cancelled and enqueued again can appear twice.
            yield [*dict.fromkeys(cast("list[JobId]", [key & _JOB_MASK for key in taken]))]

    def prune(self) -> None:
        """Remove the entries of all jobs that are no longer delayed."""
        self._recent = [key for key in dict.fromkeys(self._keys()) if self._is_current(key)]
        self._runs = []
        self._restore_order()
