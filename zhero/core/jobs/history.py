"""What is remembered of jobs that have ended: outcomes for those who ask late, and ids of the callers' own.

An outcome is kept for the `result_ttl` of its job, an id of the caller's own for `id_ttl`, so that the same id twice is
one job. Neither is a job any more: forgetting is no entry, each copy of a shard does it by its own clock.

Jobs that ended together share one place in line: thousands of them may end in one turn. A place is what is kept for
each of its jobs, and of what each has returned only the bytes, so an end costs no object for the garbage collector.

A job can end twice: a dead letter that is tried again. Its name in the place of its first end is stale from then on,
and must not take the memory of the second with it: what leaves a line is forgotten only if it is what is kept.

What came from another home may come once more: that one was only away, and brings it, when it has ended here and
nothing above knows of it any more. So ids of jobs that were taken over are known for as long as a home may come back.
Whether they live is not known here. Ids of the callers' own are not among them: the same may be another job by then.

Bounds: `results_max_count` outcomes and `ids_max_count` ids; beyond, the one that ended first makes room. Of what was
taken over as many ids as there may be jobs, outcomes and ids; beyond, the older half is forgotten. Stale places are
taken out when there are more of them than of others.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Collection
from itertools import groupby, islice, repeat
from operator import is_

from ..limits import TOMBSTONE_MS, Limits
from ..schema.records import Chunk, Remembered, UniqueSpan
from ..schema.values import JobId, Life, Outcome, earliest

STALE_MAX = 1000
"""So many stale places are suffered however little is kept."""

TOMB_MS = 60_000
"""That a job has ended is known for at least so long, whatever its `result_ttl`: longer than a loop may be late."""


class _Place:
    """Jobs that ended at the same ms with the same outcome, but for what they have returned.

    Attributes:
        left: so many of them, the first ones, are forgotten.
        results: of each that is not forgotten; None: that of `outcome` for all.
    """

    __slots__ = ("forget_at_ms", "jobs", "left", "outcome", "results", "ttl_ms")

    def __init__(self, forget_at_ms: int, jobs: list[JobId], outcome: Outcome, ttl_ms: int) -> None:
        self.forget_at_ms = forget_at_ms
        self.jobs = jobs
        self.outcome = outcome
        self.ttl_ms = ttl_ms
        self.left = 0
        self.results: dict[JobId, bytes] | None = None

    def outcome_of(self, job: JobId) -> Outcome:
        return self.outcome if self.results is None else Outcome(self.outcome.status, self.results[job])


class History:
    """Outcomes and ids, in the order in which they are to be forgotten."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._outcomes: dict[JobId, _Place] = {}
        self._parts: dict[JobId, dict[Life, Outcome]] = {}  # of the "all" jobs in _outcomes
        self._spans: dict[JobId, UniqueSpan] = {}  # of some of the jobs in _outcomes
        self._same: dict[bytes, JobId] = {}  # key -> the last of these that has it
        self._lines: dict[int, deque[_Place]] = {}  # ttl -> places in the order of their ends; none empty
        self._ids: dict[JobId, int] = {}  # -> forget at ms
        self._id_line: deque[tuple[int, JobId]] = deque()
        self._tombs: dict[JobId, int] = {}  # -> forget at ms
        self._tomb_line: deque[tuple[int, JobId]] = deque()
        self._stale = 0
        self._taken_max_count = limits.jobs_max + limits.results_max_count + limits.ids_max_count
        self._taken: dict[JobId, int] = {}  # taken over -> the how-manieth time that something was, ascending
        self._takings: deque[tuple[int, int]] = deque()  # how-manieth, forget at ms (0: not known yet)

    def __contains__(self, job: JobId) -> bool:
        return job in self._outcomes or job in self._ids or job in self._tombs

    def has_none(self, jobs: Collection[JobId]) -> bool:
        """Whether none of these is remembered."""
        return not any(kept and not kept.keys().isdisjoint(jobs) for kept in (self._outcomes, self._ids, self._tombs))

    def __len__(self) -> int:
        """Outcomes that are kept."""
        return len(self._outcomes)

    def outcome(self, job: JobId) -> Outcome | None:
        place = self._outcomes.get(job)
        return None if place is None else place.outcome_of(job)

    def parts(self, job: JobId) -> dict[Life, Outcome] | None:
        """For an "all" job: member -> outcome there."""
        return self._parts.get(job)

    def keep(self, job: JobId, outcome: Outcome, parts: dict[Life, Outcome] | None, at_ms: int, ttl_ms: int) -> None:
        """Remember how a job ended at `at_ms`, for `ttl_ms`."""
        if parts is not None:
            self._parts[job] = parts
        self.keep_all([job], [outcome], at_ms, ttl_ms)

    def keep_all(self, jobs: list[JobId], ends: list[Outcome], at_ms: int, ttl_ms: int) -> None:
        """Remember how these jobs ended: each is named once, and all have one status. The list of them is kept.

        Cost: one entry of a dict a job, and another where their results differ.
        """
        place = _Place(at_ms + ttl_ms, jobs, ends[0], ttl_ms)
        if len(ends) > 1 and not all(map(is_, ends, repeat(ends[0]))):
            results = {job: it.result for job, it in zip(jobs, ends, strict=True) if it.failure is None}
            if len(results) < len(jobs):
                for job, it in zip(jobs, ends, strict=True):
                    self.keep_all([job], [it], at_ms, ttl_ms)
                return
            place.outcome, place.results = Outcome(ends[0].status), results
        outcomes = self._outcomes
        for job in jobs:
            outcomes[job] = place
        if ttl_ms not in self._lines:
            self._lines[ttl_ms] = deque()
        self._lines[ttl_ms].append(place)
        while (excess := len(self._outcomes) - self._limits.results_max_count) > 0:
            self._make_room(excess)

    def _remembered(self, job: JobId, place: _Place) -> Remembered:
        parts = self._parts.get(job)
        at_ms = place.forget_at_ms - place.ttl_ms
        told = None if parts is None else list(parts.items())
        return Remembered(job, place.outcome_of(job), at_ms, place.ttl_ms, told, self._spans.get(job))

    def keep_span(self, job: JobId, span: UniqueSpan) -> None:
        """Others are compared with that job, whose outcome is kept."""
        if job in self._outcomes:
            self._spans[job] = span
            self._same[span.key] = job

    def same(self, key: bytes, now_ms: int) -> JobId | None:
        """The job that has ended and still counts as the same as a new one with this key."""
        job = self._same.get(key)
        return job if job is not None and now_ms < self._spans[job].until_ms else None

    def _end_span(self, job: JobId) -> None:
        span = self._spans.pop(job, None)
        if span is not None and self._same.get(span.key) == job:
            del self._same[span.key]

    def tell(self, job: JobId, to: Chunk) -> int:
        """Put all that is remembered of one job there.

        Returns:
            About how many bytes that is.
        """
        size = 0
        place = self._outcomes.get(job)
        if place is not None:
            to.ended.append(self._remembered(job, place))
            size += 80 + len(to.ended[-1].outcome.result)
        if job in self._ids:
            to.ids.append((job, self._ids[job]))
            size += 40
        if job in self._tombs:
            to.tombs.append((job, self._tombs[job]))
            size += 40
        return size

    def tell_all(self, jobs: Collection[JobId], to: Chunk) -> None:
        """The same for many. Cost: one object for each that has ended, where `tell` takes five calls."""
        outcomes = self._outcomes
        for place, alike in groupby(jobs, outcomes.get):
            if place is None:
                continue
            if place.results is not None or self._parts or self._spans:
                to.ended += [self._remembered(job, place) for job in alike]
            else:
                outcome, at_ms, ttl_ms = place.outcome, place.forget_at_ms - place.ttl_ms, place.ttl_ms
                to.ended += [Remembered(job, outcome, at_ms, ttl_ms) for job in alike]
        for kept, told in ((self._ids, to.ids), (self._tombs, to.tombs)):
            if kept:
                told += [(job, kept[job]) for job in filter(kept.__contains__, jobs)]

    def jobs(self) -> list[JobId]:
        """All of which anything is remembered."""
        outcomes, ids = self._outcomes, self._ids
        others = [job for job in ids if job not in outcomes]
        return [*outcomes, *others, *[job for job in self._tombs if job not in outcomes and job not in ids]]

    def take_in(self, ended: list[Remembered], ids: list[tuple[JobId, int]], tombs: list[tuple[JobId, int]]) -> None:
        """They come from another shard; what is known here already stays as it is."""
        for job, forget_at_ms in tombs:
            if job not in self._tombs:
                self.entomb(job, forget_at_ms - TOMB_MS)
        for it in ended:
            if it.job not in self._outcomes:
                self.keep(it.job, it.outcome, None if it.parts is None else dict(it.parts), it.at_ms, it.ttl_ms)
                if it.span is not None:
                    self.keep_span(it.job, it.span)
            elif it.parts and self._parts.get(it.job) == {}:
                self._parts[it.job].update(it.parts)  # here it was only known that it has ended
        for job, forget_at_ms in ids:
            if job not in self._ids:
                self._ids[job] = forget_at_ms
                insort(self._id_line, (forget_at_ms, job))

    def keep_taken(self, jobs: list[JobId]) -> None:
        """They came from another home, which may bring them again."""
        number, forget_at_ms = self._takings[-1] if self._takings else (0, 1)
        if forget_at_ms:
            number += 1
            self._takings.append((number, 0))
        if not self._taken.keys().isdisjoint(jobs):
            for job in jobs:
                self._taken.pop(job, None)
        self._taken.update(dict.fromkeys(jobs, number))
        if len(self._taken) > self._taken_max_count:
            self._taken = dict(islice(self._taken.items(), len(self._taken) // 2, None))

    def was_taken(self, job: JobId) -> bool:
        """Whether it once came from another home."""
        return job in self._taken

    def took_none(self, jobs: Collection[JobId]) -> bool:
        """Whether none of these did."""
        return self._taken.keys().isdisjoint(jobs)

    def _forget_taken(self, now_ms: int) -> None:
        takings = self._takings
        if not takings[-1][1]:
            takings[-1] = (takings[-1][0], now_ms + TOMBSTONE_MS)
        over = 0
        while takings and takings[0][1] <= now_ms:
            over, _ = takings.popleft()
        if over:
            self._taken = {job: number for job, number in self._taken.items() if number > over}

    def revive(self, job: JobId) -> None:
        """A job is live again: forget that it ended, and how. Its places in line are stale."""
        self._ids.pop(job, None)
        self._tombs.pop(job, None)
        self.drop(job)

    def drop(self, job: JobId) -> None:
        """Forget how a job ended."""
        place = self._outcomes.pop(job, None)
        if place is None:
            return
        if place.results is not None:
            del place.results[job]
        self._parts.pop(job, None)
        self._end_span(job)
        self._stale += 1
        if self._stale > STALE_MAX + len(self._outcomes):
            self._stale = 0
            self._tidy()

    def _tidy(self) -> None:
        """Take the stale names out of all places."""
        outcomes = self._outcomes
        for ttl, line in list(self._lines.items()):
            for place in line:
                place.jobs = [it for it in place.jobs[place.left :] if outcomes.get(it) is place]
                place.left = 0
            self._lines[ttl] = deque(place for place in line if place.jobs)
            if not self._lines[ttl]:
                del self._lines[ttl]

    def entomb(self, job: JobId, at_ms: int) -> None:
        """A job whose outcome is not kept for long has ended: that it was is known for a while all the same.

        So a request that is repeated, or a home that was away, does not make it run again.
        """
        forget_at_ms = self._tombs[job] = at_ms + TOMB_MS
        self._tomb_line.append((forget_at_ms, job))
        while len(self._tomb_line) > self._limits.ids_max_count:
            self._leave_tombs()

    def _leave_tombs(self) -> None:
        forget_at_ms, job = self._tomb_line.popleft()
        if self._tombs.get(job) == forget_at_ms:
            del self._tombs[job]

    def keep_id(self, job: JobId, at_ms: int) -> None:
        """Remember that a job with an id of the caller's own has been; from its last end on."""
        forget_at_ms = self._ids[job] = at_ms + self._limits.id_ttl_ms
        self._id_line.append((forget_at_ms, job))
        while len(self._ids) > self._limits.ids_max_count or len(self._id_line) > 2 * self._limits.ids_max_count:
            self._leave_ids()

    def forget(self, now_ms: int) -> None:
        """Drop all whose time is over."""
        for ttl, line in list(self._lines.items()):
            while line and line[0].forget_at_ms <= now_ms:
                place = line.popleft()
                self._let_go(place.jobs[place.left :], place)
            if not line:
                del self._lines[ttl]
        while self._id_line and self._id_line[0][0] <= now_ms:
            self._leave_ids()
        while self._tomb_line and self._tomb_line[0][0] <= now_ms:
            self._leave_tombs()
        if self._takings:
            self._forget_taken(now_ms)

    def _make_room(self, count: int) -> None:
        """Up to so many of those that ended first, all at one time, are forgotten."""
        lines = self._lines
        ttl = min(lines, key=lambda it: lines[it][0].forget_at_ms - it) if len(lines) > 1 else next(iter(lines))
        line = lines[ttl]
        place = line[0]
        leaving = place.jobs[place.left : place.left + count]
        place.left += len(leaving)
        if place.left == len(place.jobs):
            line.popleft()
            if not line:
                del lines[ttl]
        self._let_go(leaving, place)

    def _let_go(self, jobs: list[JobId], place: _Place) -> None:
        outcomes, has_more = self._outcomes, self._parts or self._spans
        if place.results is not None:
            for job in jobs:
                place.results.pop(job, None)
        for job in jobs:
            if outcomes.get(job) is place:
                del outcomes[job]
                if has_more:
                    self._parts.pop(job, None)
                    self._end_span(job)

    def _leave_ids(self) -> None:
        forget_at_ms, job = self._id_line.popleft()
        if self._ids.get(job) == forget_at_ms:
            del self._ids[job]

    def deadline_ms(self) -> int | None:
        """When something is next to be forgotten."""
        return earliest(
            self._id_line[0][0] if self._id_line else None,
            self._tomb_line[0][0] if self._tomb_line else None,
            *[line[0].forget_at_ms for line in self._lines.values()],
        )
