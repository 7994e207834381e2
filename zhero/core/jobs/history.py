"""The result store: what a shard remembers about finished jobs.

It holds four kinds of data:

- The *outcome* of a job, for its `result_ttl`, so that a caller can ask for the result later.
- A *keyed id* (an id that the caller chose), for `id_ttl`, so that enqueueing the same id again creates no new job.
- A *tombstone* for a job with a short `result_ttl`, which records only that the job has finished.
- The ids of jobs that were *imported* from another primary, which may return and offer the same jobs again.

Expiry is not a log entry: each replica expires this data by its own clock. The store holds at most `results_max_count`
outcomes and `ids_max_count` ids, and evicts the oldest first.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Collection
from itertools import groupby, islice, repeat
from operator import is_

from ..limits import TOMBSTONE_MS, Limits
from ..schema.records import Chunk, StoredResult, UniqueWindow
from ..schema.values import Incarnation, JobId, Outcome, earliest

STALE_MAX = 1000
"""Number of stale ids that the expiry queues may hold, in addition to one for each stored outcome."""

TOMB_MS = 60_000
"""Minimum time for which a job is known to have finished, whatever its `result_ttl`.

It is longer than the time for which an event loop may be blocked.
"""


class _Place:
    """Jobs that finished in the same millisecond with the same outcome, apart from their return values.

    Thousands of jobs can finish in one loop iteration. Sharing a group avoids one garbage-collected object per job.

    Attributes:
        evicted_count: The number of jobs at the start of `jobs` that have been evicted.
        results: The encoded return value of each remaining job, or None if all jobs share the one in `outcome`.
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
    """The outcomes and ids of finished jobs, with queues that expire them in order."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._outcomes: dict[JobId, _Place] = {}
        self._parts: dict[JobId, dict[Incarnation, Outcome]] = {}  # only for broadcast jobs
        self._spans: dict[JobId, UniqueWindow] = {}  # only for unique jobs
        self._same: dict[bytes, JobId] = {}  # unique key -> the last finished job with that key
        self._lines: dict[int, deque[_Place]] = {}  # TTL -> groups in order of expiry; no queue is empty
        self._ids: dict[JobId, int] = {}  # job -> expiry time in ms
        self._id_line: deque[tuple[int, JobId]] = deque()
        self._tombs: dict[JobId, int] = {}  # job -> expiry time in ms
        self._tomb_line: deque[tuple[int, JobId]] = deque()
        self._stale = 0
        self._taken_max_count = limits.jobs_max + limits.results_max_count + limits.ids_max_count
        self._taken: dict[JobId, int] = {}  # job -> number of its import batch, ascending
        self._takings: deque[tuple[int, int]] = deque()  # (batch number, expiry time in ms or 0 if not set yet)

    def __contains__(self, job: JobId) -> bool:
        return job in self._outcomes or job in self._ids or job in self._tombs

    def has_none(self, jobs: Collection[JobId]) -> bool:
        """Return whether the store has no outcome, keyed id or tombstone for any of `jobs`."""
        return not any(kept and not kept.keys().isdisjoint(jobs) for kept in (self._outcomes, self._ids, self._tombs))

    def __len__(self) -> int:
        """Return the number of stored outcomes."""
        return len(self._outcomes)

    def outcome(self, job: JobId) -> Outcome | None:
        place = self._outcomes.get(job)
        return None if place is None else place.outcome_of(job)

    def parts(self, job: JobId) -> dict[Incarnation, Outcome] | None:
        """Return the outcome on each member if `job` is a finished broadcast, and None otherwise."""
        return self._parts.get(job)

    def keep(
        self, job: JobId, outcome: Outcome, parts: dict[Incarnation, Outcome] | None, at_ms: int, ttl_ms: int
    ) -> None:
        """Store the outcome of a job that finished at `at_ms`, and keep it for `ttl_ms`."""
        if parts is not None:
            self._parts[job] = parts
        self.keep_all([job], [outcome], at_ms, ttl_ms)

    def keep_all(self, jobs: list[JobId], ends: list[Outcome], at_ms: int, ttl_ms: int) -> None:
        """Store the outcomes of distinct jobs that finished at `at_ms` with the same status.

        The store keeps a reference to the list `jobs`. Each job costs one dict entry, or two if the results differ.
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

    def _remembered(self, job: JobId, place: _Place) -> StoredResult:
        parts = self._parts.get(job)
        at_ms = place.forget_at_ms - place.ttl_ms
        told = None if parts is None else list(parts.items())
        return StoredResult(job, place.outcome_of(job), at_ms, place.ttl_ms, told, self._spans.get(job))

    def keep_span(self, job: JobId, span: UniqueWindow) -> None:
        """Record the time window in which a finished unique job still prevents duplicates.

        The window is ignored if the outcome of the job is not stored.
        """
        if job in self._outcomes:
            self._spans[job] = span
            self._same[span.key] = job

    def same(self, key: bytes, now_ms: int) -> JobId | None:
        """Return the finished job with this unique key if its window is still open, and None otherwise."""
        job = self._same.get(key)
        return job if job is not None and now_ms < self._spans[job].until_ms else None

    def _end_span(self, job: JobId) -> None:
        span = self._spans.pop(job, None)
        if span is not None and self._same.get(span.key) == job:
            del self._same[span.key]

    def tell(self, job: JobId, to: Chunk) -> int:
        """Add everything that is stored about `job` to `chunk`, and return its approximate size in bytes."""
        size = 0
        place = self._outcomes.get(job)
        if place is not None:
            to.results.append(self._remembered(job, place))
            size += 80 + len(to.results[-1].outcome.result)
        if job in self._ids:
            to.keyed_ids.append((job, self._ids[job]))
            size += 40
        if job in self._tombs:
            to.tombstones.append((job, self._tombs[job]))
            size += 40
        return size

    def tell_all(self, jobs: Collection[JobId], to: Chunk) -> None:
        """Add everything that is stored about `jobs` to `chunk`. This is faster than calling `export` for each job."""
        outcomes = self._outcomes
        for place, alike in groupby(jobs, outcomes.get):
            if place is None:
                continue
            if place.results is not None or self._parts or self._spans:
                to.results += [self._remembered(job, place) for job in alike]
            else:
                outcome, at_ms, ttl_ms = place.outcome, place.forget_at_ms - place.ttl_ms, place.ttl_ms
                to.results += [StoredResult(job, outcome, at_ms, ttl_ms) for job in alike]
        for kept, told in ((self._ids, to.keyed_ids), (self._tombs, to.tombstones)):
            if kept:
                told += [(job, kept[job]) for job in filter(kept.__contains__, jobs)]

    def jobs(self) -> list[JobId]:
        """Return every job that has a stored outcome, keyed id or tombstone."""
        outcomes, ids = self._outcomes, self._ids
        others = [job for job in ids if job not in outcomes]
        return [*outcomes, *others, *[job for job in self._tombs if job not in outcomes and job not in ids]]

    def take_in(self, ended: list[StoredResult], ids: list[tuple[JobId, int]], tombs: list[tuple[JobId, int]]) -> None:
        """Add results, keyed ids and tombstones from another shard. Existing data takes precedence."""
        for job, forget_at_ms in tombs:
            if job not in self._tombs:
                self.entomb(job, forget_at_ms - TOMB_MS)
        for it in ended:
            if it.job not in self._outcomes:
                self.keep(
                    it.job,
                    it.outcome,
                    None if it.child_outcomes is None else dict(it.child_outcomes),
                    it.at_ms,
                    it.ttl_ms,
                )
                if it.unique_window is not None:
                    self.keep_span(it.job, it.unique_window)
            elif it.child_outcomes and self._parts.get(it.job) == {}:
                self._parts[it.job].update(it.child_outcomes)  # the local result lacked the child outcomes
        for job, forget_at_ms in ids:
            if job not in self._ids:
                self._ids[job] = forget_at_ms
                insort(self._id_line, (forget_at_ms, job))

    def keep_taken(self, jobs: list[JobId]) -> None:
        """Remember that `jobs` were imported from another primary.

        That primary may only be unreachable. If it returns after the jobs have finished here and their results have
        expired, these ids are the only way to recognize the jobs that it offers. Do not pass keyed ids, because such an
        id may belong to a new job by then. When the table is full, its older half is dropped.
        """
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
        """Return whether `job` was imported from another primary. The job may be live or finished."""
        return job in self._taken

    def took_none(self, jobs: Collection[JobId]) -> bool:
        """Return whether none of `jobs` was imported from another primary."""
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
        """Forget that `job` has finished, because it is live again. Its ids in the expiry queues become stale."""
        self._ids.pop(job, None)
        self._tombs.pop(job, None)
        self.drop(job)

    def drop(self, job: JobId) -> None:
        """Forget the outcome of `job`."""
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
        """Remove the stale ids from all result groups."""
        outcomes = self._outcomes
        for ttl, line in list(self._lines.items()):
            for place in line:
                place.jobs = [it for it in place.jobs[place.left :] if outcomes.get(it) is place]
                place.left = 0
            self._lines[ttl] = deque(place for place in line if place.jobs)
            if not self._lines[ttl]:
                del self._lines[ttl]

    def entomb(self, job: JobId, at_ms: int) -> None:
        """Record that `job` has finished, for longer than its outcome is kept.

        The tombstone prevents a repeated request, or a primary that returns, from running the job again.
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
        """Remember a caller-chosen id for `id_ttl`, counted from `at_ms`, when its job last finished."""
        forget_at_ms = self._ids[job] = at_ms + self._limits.id_ttl_ms
        self._id_line.append((forget_at_ms, job))
        while len(self._ids) > self._limits.ids_max_count or len(self._id_line) > 2 * self._limits.ids_max_count:
            self._leave_ids()

    def forget(self, now_ms: int) -> None:
        """Remove all data that has expired at `now_ms`."""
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
        """Evict up to `count` outcomes from the group that finished first."""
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
            # A retried dead letter finishes twice. Its first group must not remove the outcome of the second run.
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
        """Return the next expiry time, or None if nothing will expire."""
        return earliest(
            self._id_line[0][0] if self._id_line else None,
            self._tomb_line[0][0] if self._tomb_line else None,
            *[line[0].forget_at_ms for line in self._lines.values()],
        )
