"""The order in which delayed jobs become ready: the one due first first, then by id.

A job's place is one number that has both. The latest stand in a small heap; when that is full it becomes a *run*, a
sorted tuple, and the runs stand in a heap by their first places. So a million places are some hundred objects to the
garbage collector, which looks at no number in a tuple, and holds up the program for no longer because of them.

Removal is lazy: a place whose job has moved on is stale, and stays until it is met or `prune`d. Whether a job waits for
that instant only the shard knows. Bounds: the delayed jobs of the shard, and the stale places that it suffers.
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
"""Its first place that has not been taken, where that stands, and all its places."""


class DueQueue:
    """Delayed jobs by the instant each waits for, in ms on the home's clock.

    Args:
        waits: whether a job is delayed until that instant.
    """

    __slots__ = ("_latest", "_runs", "_waits")

    def __init__(self, waits: Callable[[int, JobId], bool]) -> None:
        self._waits = waits
        self._latest: list[int] = []  # a heap
        self._runs: list[_Run] = []  # the same; none is empty

    def __len__(self) -> int:
        """Places, stale ones included."""
        count = len(self._latest)
        for _, at, places in self._runs:
            count += len(places) - at
        return count

    def __iter__(self) -> Iterator[tuple[int, JobId]]:
        """Due at ms, job."""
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
        """The same for many (due at ms, job)."""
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
        """The place that comes first."""
        if self._runs and not (self._latest and self._latest[0] < self._runs[0][0]):
            return self._runs[0][0]
        return self._latest[0] if self._latest else None

    def _pop(self) -> None:
        """Take out the place that comes first."""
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
        """When the first job is due."""
        while (place := self._first()) is not None:
            if self._is_fresh(place):
                return place >> _JOB_BITS
            self._pop()
        return None

    def take(self, now_ms: int, most: int = 1 << 62) -> list[JobId]:
        """Take out the jobs whose time has come, in order, but `most` of them."""
        until = (now_ms + 1) << _JOB_BITS
        taken: dict[JobId, None] = {}  # an id put, cancelled and put again may be here twice
        while len(taken) < most and (places := self._pop_some(until, most - len(taken))):
            for place in places:
                job = JobId(place & _JOB)
                if self._waits(place >> _JOB_BITS, job):
                    taken[job] = None
        return list(taken)

    def _pop_some(self, until: int, most: int) -> Sequence[int]:
        """Take out places before that one, in order, for as long as they come from the same heap or run."""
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
        """Take out all jobs, in order, as they are asked for."""
        before = -1
        while (place := self._first()) is not None:
            self._pop()
            if place != before and self._is_fresh(place):  # an id put, cancelled and put again may be here twice
                yield JobId(place & _JOB)
            before = place

    def prune(self) -> None:
        """Drop every stale place."""
        self._latest = [place for place in dict.fromkeys(self._places()) if self._is_fresh(place)]
        self._runs = []
        self._put_in_order()
