"""A priority queue of delayed jobs, ordered by due time and then by id.

Each job is one integer *key* that combines its due time and its id. New keys go into a small heap. When that heap is
full, it becomes a *run* (a sorted tuple), and the runs form a second heap. The garbage collector does not scan tuples
of integers, so a million delayed jobs look like a few hundred objects and do not lengthen its pauses.

Removal is lazy. A key whose job is no longer delayed is *stale*, and stays until it reaches the front or `prune` is
called.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush, heapreplace

from ..schema.values import JobId

RUN_COUNT = 2_000
_JOB_BITS = 128
_JOB = (1 << _JOB_BITS) - 1

_Run = tuple[int, int, tuple[int, ...]]
"""A sorted run of keys: the smallest remaining key, its offset in the run, and all keys of the run."""


class DueQueue:
    """Delayed jobs ordered by due time, in milliseconds on the primary's clock.

    Args:
        is_delayed_until: Returns whether a job is still delayed until the given time. If not, its key is stale.
    """

    __slots__ = ("_latest", "_runs", "_waits")

    def __init__(self, waits: Callable[[int, JobId], bool]) -> None:
        self._waits = waits
        self._latest: list[int] = []  # a heap
        self._runs: list[_Run] = []  # a heap of non-empty runs

    def __len__(self) -> int:
        """Return the number of keys, including stale ones."""
        count = len(self._latest)
        for _, at, places in self._runs:
            count += len(places) - at
        return count

    def __iter__(self) -> Iterator[tuple[int, JobId]]:
        """Iterate over `(due_at_ms, job)` pairs in no particular order, including stale ones."""
        return ((place >> _JOB_BITS, JobId(place & _JOB)) for place in self._places())

    def _places(self) -> Iterator[int]:
        yield from self._latest
        for _, at, places in self._runs:
            yield from places[at:]

    def push(self, due_at_ms: int, job: JobId) -> None:
        heappush(self._latest, due_at_ms << _JOB_BITS | job)
        if len(self._latest) >= RUN_COUNT:
            self._begin_run()

    def push_all(self, places: Iterable[tuple[int, JobId]]) -> None:
        """Add many `(due_at_ms, job)` pairs at once."""
        self._latest += [due_at_ms << _JOB_BITS | job for due_at_ms, job in places]
        self._put_in_order()

    def _put_in_order(self) -> None:
        if len(self._latest) >= RUN_COUNT:
            self._begin_run()
        else:
            heapify(self._latest)

    def _begin_run(self) -> None:
        run, self._latest = tuple(sorted(self._latest)), []
        heappush(self._runs, (run[0], 0, run))

    def _first(self) -> int | None:
        """Return the smallest key, which may be stale, or None if the queue is empty."""
        if self._runs and not (self._latest and self._latest[0] < self._runs[0][0]):
            return self._runs[0][0]
        return self._latest[0] if self._latest else None

    def _pop(self) -> None:
        """Remove the smallest key."""
        if not self._runs or (self._latest and self._latest[0] < self._runs[0][0]):
            heappop(self._latest)
            return
        _, at, places = self._runs[0]
        if at + 1 < len(places):
            heapreplace(self._runs, (places[at + 1], at + 1, places))
        else:
            heappop(self._runs)

    def _is_fresh(self, place: int) -> bool:
        return self._waits(place >> _JOB_BITS, JobId(place & _JOB))

    def first_ms(self) -> int | None:
        """Return the earliest due time, or None if no job is delayed."""
        while (place := self._first()) is not None:
            if self._is_fresh(place):
                return place >> _JOB_BITS
            self._pop()
        return None

    def take(self, now_ms: int, most: int = 1 << 62) -> list[JobId]:
        """Remove and return up to `max_count` jobs that are due at `now_ms`, earliest first."""
        until = (now_ms + 1) << _JOB_BITS
        taken: dict[JobId, None] = {}  # an id that was cancelled and enqueued again can appear twice
        while len(taken) < most and (places := self._pop_some(until, most - len(taken))):
            for place in places:
                job = JobId(place & _JOB)
                if self._waits(place >> _JOB_BITS, job):
                    taken[job] = None
        return list(taken)

    def _pop_some(self, until: int, most: int) -> Sequence[int]:
        """Remove and return the smallest keys below `end_key`, as long as they come from one heap or run."""
        latest, runs = self._latest, self._runs
        if not runs or (latest and latest[0] < runs[0][0]):
            until, taken = min(until, runs[0][0]) if runs else until, list[int]()
            while latest and latest[0] < until and len(taken) < most:
                taken.append(heappop(latest))
            return taken
        _, at, places = heappop(runs)
        until = min([until, *[it + 1 for it in latest[:1]], *[it[0] + 1 for it in runs[:1]]])
        end = min(bisect_left(places, until, at), at + most)
        if end < len(places):
            heappush(runs, (places[end], end, places))
        return places[at:end]

    def take_all(self) -> Iterator[JobId]:
        """Yield all delayed jobs, earliest first, and remove each one as it is yielded."""
        before = -1
        while (place := self._first()) is not None:
            self._pop()
            # an id that was cancelled and enqueued again can appear twice
            if place != before and self._is_fresh(place):
                yield JobId(place & _JOB)
            before = place

    def prune(self) -> None:
        """Remove all stale keys."""
        self._latest = [place for place in dict.fromkeys(self._places()) if self._is_fresh(place)]
        self._runs = []
        self._put_in_order()
