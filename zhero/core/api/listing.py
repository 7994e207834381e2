"""Job listings, built in pages so that a long list does not block the application's event loop.

`list_pages` yields the pages of an answer and takes a bounded time for each. `PagedAnswers` builds and sends one page
per tick. A listing is not a snapshot: changes to jobs while it is built may or may not appear in it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import nsmallest

from ..jobs.shard import Shard
from ..jobs.store import has_text
from ..schema.effects import Caller
from ..schema.requests import JobList, ListJobs, estimate_job_bytes
from ..schema.values import QUEUE_BY_STATE, JobId, JobInfo, JobState

STEP_COUNT = 2_000
"""How many jobs are examined for one page."""
QUICK_STEP_COUNT = 8_000
"""How many jobs are examined for one page once the limit is reached, when most jobs can be rejected cheaply."""

Parts = Iterator[tuple[JobList, bool]]
"""The pages of an answer, each with a flag that is true if more pages follow."""
Say = Callable[[JobList, bool, int], None]
"""A callback that sends a page. Its arguments are the page, whether more pages follow, and the time in ms."""


class PartByPart:
    """The answers that still have pages to send; at most one for each query."""

    def __init__(self) -> None:
        self._open: list[tuple[Parts, Say, Caller | None]] = []
        self._at_ms = 0

    def tell(self, parts: Parts, say: Say, now_ms: int, to: Caller | None = None) -> None:
        """Send the first page now, and the remaining pages on later ticks. `receiver` is the caller, if known."""
        part, more = next(parts)
        if more:
            self._open.append((parts, say, to))
            self._at_ms = now_ms + 1
        say(part, more, now_ms)

    def tick(self, now_ms: int) -> None:
        """Send the next page of each answer, if it is due."""
        if now_ms < self._at_ms:
            return
        told, self._open = self._open, []
        for parts, say, to in told:
            self.tell(parts, say, now_ms, to)

    def is_told(self, asker: Caller) -> bool:
        """Return whether pages are being sent to this caller. A second answer would be interleaved with them."""
        return any(to == asker for _, _, to in self._open)

    def deadline_ms(self) -> int | None:
        """Return when the next page is due, or None if there is none."""
        return self._at_ms if self._open else None


def listed(call: ListJobs, shards: Sequence[Shard], planned: list[JobInfo], part_bytes: int) -> Parts:
    """Yield the pages of a listing. Only the last page has the total.

    Args:
        upcoming: The next occurrence of each schedule.
        page_bytes: The approximate maximum size of a page.
    """
    if call.limit:
        yield from _first(call, shards, planned, part_bytes)
    else:
        yield from _all(call, shards, planned, part_bytes)


def in_parts(jobs: Sequence[JobInfo], part_bytes: int) -> Iterator[tuple[list[JobInfo], bool]]:
    """Split jobs into pages that fit into a frame. Yield each page with whether more pages follow."""
    part: list[JobInfo] = []
    size = 0
    for info in jobs:
        info_size = estimate_job_bytes(info)
        if part and size + info_size > part_bytes:
            yield part, True
            part, size = [], 0
        part.append(info)
        size += info_size
    yield part, False


def _all(call: ListJobs, shards: Sequence[Shard], planned: list[JobInfo], part_bytes: int) -> Parts:
    """Yield all matching jobs, in no particular order."""
    part = [info for info in planned if _counts(info, call)]
    total, size, looks = len(part), 0, 0
    for shard in shards:
        jobs = _looked_at(call, shard)
        for begin in range(0, len(jobs), STEP_COUNT):
            some = jobs[begin : begin + STEP_COUNT]
            if looks and looks + len(some) > STEP_COUNT:
                yield JobList(part, 0), True
                part, size, looks = [], 0, 0
            looks += len(some)
            if call.text:
                some = shard.having(some, call.text)
            if call.task is not None:  # Filtering first takes a tenth of the time if most jobs belong to other tasks.
                some = [job for _, job in shard.places(some, call.task)[1]]
            for job in some:
                info = shard.info(job)
                if info is not None and _counts(info, call):
                    part.append(info)
                    total += 1
                    size += estimate_job_bytes(info)
                if size >= part_bytes:
                    yield JobList(part, 0), True
                    part, size, looks = [], 0, 0
    yield JobList(part, total), False


def _first(call: ListJobs, shards: Sequence[Shard], planned: list[JobInfo], part_bytes: int) -> Parts:
    """Yield the first `call.limit` matching jobs in sort order. Empty pages are yielded during the scan."""
    after, limit = call.after, call.limit
    rounds = {info.job: info for info in planned if _counts(info, call)}
    first = nsmallest(limit, [(*it.sort_key, -1) for it in rounds.values() if after is None or it.sort_key > after])
    total, looks = len(rounds), 0
    for number, shard in enumerate(shards):
        jobs, begin = _looked_at(call, shard), 0
        while begin < len(jobs):
            step = STEP_COUNT if call.text or len(first) < limit else QUICK_STEP_COUNT
            some = jobs[begin : begin + step]
            begin += step
            if looks and looks + len(some) > STEP_COUNT:
                yield JobList([], 0), True
                looks = 0
            looks += len(some)
            if call.text:
                some = shard.having(some, call.text)
            again = {it[1] for it in first}.intersection(some)  # These jobs moved between shards during the scan.
            if again:
                first = [it for it in first if it[1] not in again]
            last = first[-1][:2] if len(first) == limit else None
            count, places = shard.places(some, call.task, last)
            total += count
            nearer = [(*it, number) for it in places if after is None or it > after]
            if nearer:  # This is rare, because jobs are stored roughly in sort order.
                first = nsmallest(limit, [*first, *nearer])
    found: list[JobInfo] = []
    for _, job, number in sorted(first)[:limit]:
        info = rounds[job] if number < 0 else shards[number].info(job)
        if info is not None and _counts(info, call):  # The job may have finished or moved since the scan.
            found.append(info)
    for part, more in in_parts(found, part_bytes):
        yield JobList(part, 0 if more else total), more


def _counts(info: JobInfo, call: ListJobs) -> bool:
    # The job may have become a dead letter, or been retried, since its id was collected.
    dead = info.state is JobState.DEAD
    is_asked_for = dead is call.dead and info.state is not JobState.BROADCAST and call.task in (None, info.task)
    return is_asked_for and is_wanted(info, call)


def is_wanted(info: JobInfo, call: ListJobs) -> bool:
    """Return whether the job matches the call's `queue` and `text` filters."""
    is_there = not call.queue or info.state in _states_of(call.queue)
    return is_there and (not call.text or has_text(info, call.text))


def _states_of(queue: str) -> list[JobState]:
    return [state for state, its in QUEUE_BY_STATE.items() if its.value == queue]


def _looked_at(call: ListJobs, shard: Shard) -> list[JobId]:
    asked = call.queue and not call.dead
    jobs = shard.in_states(_states_of(call.queue)) if asked else shard.every(dead=call.dead)
    kept = shard.steps.kept  # Completed workflow steps are still stored, but count as finished.
    return [job for job in jobs if job not in kept] if kept else jobs
