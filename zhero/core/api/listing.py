"""Job listings, built in pages so that a long list does not block the application's event loop.

`list_pages` yields the pages of a listing, and does a limited amount of work for each page. `PagedAnswers` builds and
sends one page per iteration of the event loop. A listing is not a snapshot: if a job changes while the listing is
built, the listing may or may not show the change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import nsmallest

from ..jobs.shard import Shard
from ..jobs.store import has_text
from ..schema.effects import Caller
from ..schema.ids import JobId
from ..schema.requests import JobList, ListJobs, estimate_job_bytes
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import QUEUE_BY_STATE, JobInfo, JobState

SCAN_COUNT = 2_000
"""How many jobs are examined for one page of a job listing."""
QUICK_SCAN_COUNT = 8_000
"""The number of jobs to scan per page of a job listing, once the requested number of jobs has been found.

The scan continues in order to count all jobs and to find jobs that sort earlier. This needs little work per job, so the
number is higher than `SCAN_COUNT`.
"""

Pages = Iterator[tuple[JobList, bool]]
"""An iterator over the pages of a job listing. Each item is `(page, whether more pages follow)`."""
SendPage = Callable[[JobList, bool, int], None]
"""A callback that sends a page. Its arguments are the page, whether more pages follow, and the time in ms."""


class PagedAnswers:
    """Sends long job listings one page at a time, so that they do not block the event loop."""

    def __init__(self) -> None:
        self._unfinished: list[tuple[Pages, SendPage, Caller | None]] = []
        self._at_ms = 0

    def send(self, pages: Pages, send_page: SendPage, now_ms: int, receiver: Caller | None = None) -> None:
        """Send the first page of a job listing now, and the remaining pages in later calls of `tick`.

        `receiver` is the caller that gets the pages, if it is known.
        """
        page, more = next(pages)
        if more:
            self._unfinished.append((pages, send_page, receiver))
            self._at_ms = now_ms + 1
        send_page(page, more, now_ms)

    def tick(self, now_ms: int) -> None:
        """Send the next page of each unfinished job listing, if the page is due."""
        if now_ms < self._at_ms:
            return
        unfinished, self._unfinished = self._unfinished, []
        for pages, send_page, receiver in unfinished:
            self.send(pages, send_page, now_ms, receiver)

    def is_sending_to(self, caller: Caller) -> bool:
        """Return whether a job listing is still being sent to `caller`.

        If so, a second listing must not be started, because the pages of both would be mixed.
        """
        return any(receiver == caller for _, _, receiver in self._unfinished)

    def deadline_ms(self) -> int | None:
        """Return the time at which the next page of a job listing is due, or None if no listing is being sent."""
        return self._at_ms if self._unfinished else None


def list_pages(call: ListJobs, shards: Sequence[Shard], upcoming: list[JobInfo], page_bytes: int) -> Pages:
    """Yield the pages of a job listing. Only the last page contains the total number of matching jobs.

    Args:
        upcoming: The next scheduled run of each periodic task. These runs are listed as jobs too.
        page_bytes: The approximate maximum size of a page.
    """
    if call == ListJobs(SCHEDULE_TASK):
        yield from _list_schedules(shards, page_bytes)
    elif call.limit:
        yield from _list_first(call, shards, upcoming, page_bytes)
    else:
        yield from _list_all(call, shards, upcoming, page_bytes)


def paginate(jobs: Sequence[JobInfo], page_bytes: int) -> Iterator[tuple[list[JobInfo], bool]]:
    """Split `jobs` into pages of about `page_bytes` bytes, and yield `(page, has_more)` pairs."""
    page: list[JobInfo] = []
    size = 0
    for info in jobs:
        info_size = estimate_job_bytes(info)
        if page and size + info_size > page_bytes:
            yield page, True
            page, size = [], 0
        page.append(info)
        size += info_size
    yield page, False


def _list_schedules(shards: Sequence[Shard], page_bytes: int) -> Pages:
    """Yield pages with the rows of the runtime schedules that have neither ended nor been removed."""
    page: list[JobInfo] = []
    total = size = 0
    for shard in shards:
        # Iterate over names and not over job ids, because a schedule that advances between two pages gets a new row.
        for name in shard.runtime_schedules.names():
            rows = [info for row in shard.runtime_schedules.active_rows(name) if (info := shard.info(row)) is not None]
            page += rows
            total += len(rows)
            size += sum(map(estimate_job_bytes, rows))
            if size >= page_bytes:
                yield JobList(page, 0), True
                page, size = [], 0
    yield JobList(page, total), False


def _list_all(call: ListJobs, shards: Sequence[Shard], upcoming: list[JobInfo], page_bytes: int) -> Pages:
    """Yield pages with all jobs that match the filters in `call`, in no particular order."""
    page = [info for info in upcoming if _matches(info, call)]
    total, size, scanned_count = len(page), 0, 0
    for shard in shards:
        jobs = _candidate_jobs(call, shard)
        for begin in range(0, len(jobs), SCAN_COUNT):
            batch = jobs[begin : begin + SCAN_COUNT]
            if scanned_count and scanned_count + len(batch) > SCAN_COUNT:
                yield JobList(page, 0), True
                page, size, scanned_count = [], 0, 0
            scanned_count += len(batch)
            if call.text:
                batch = shard.search(batch, call.text)
            if call.task is not None:  # Filtering first takes a tenth of the time if most jobs belong to other tasks.
                batch = [job for _, job in shard.sort_keys(batch, call.task)[1]]
            for job in batch:
                info = shard.info(job)
                if info is not None and _matches(info, call):
                    page.append(info)
                    total += 1
                    size += estimate_job_bytes(info)
                if size >= page_bytes:
                    yield JobList(page, 0), True
                    page, size, scanned_count = [], 0, 0
    yield JobList(page, total), False


def _list_first(call: ListJobs, shards: Sequence[Shard], upcoming: list[JobInfo], page_bytes: int) -> Pages:
    """Yield pages with the first `call.limit` matching jobs, in sort order.

    While the shards are being scanned, empty pages are yielded so that the event loop can run.
    """
    after, limit = call.after, call.limit
    occurrences = {info.job: info for info in upcoming if _matches(info, call)}
    first = nsmallest(
        limit, [(*item.sort_key, -1) for item in occurrences.values() if after is None or item.sort_key > after]
    )
    total, scanned_count = len(occurrences), 0
    for number, shard in enumerate(shards):
        jobs, begin = _candidate_jobs(call, shard), 0
        while begin < len(jobs):
            step = SCAN_COUNT if call.text or len(first) < limit else QUICK_SCAN_COUNT
            batch = jobs[begin : begin + step]
            begin += step
            if scanned_count and scanned_count + len(batch) > SCAN_COUNT:
                yield JobList([], 0), True
                scanned_count = 0
            scanned_count += len(batch)
            if call.text:
                batch = shard.search(batch, call.text)
            moved = {item[1] for item in first}.intersection(batch)  # These jobs moved between shards during the scan.
            if moved:
                first = [item for item in first if item[1] not in moved]
            last = first[-1][:2] if len(first) == limit else None
            count, keys = shard.sort_keys(batch, call.task, last)
            total += count
            candidates = [(*item, number) for item in keys if after is None or item > after]
            if candidates:  # This is rare, because jobs are stored roughly in sort order.
                first = nsmallest(limit, [*first, *candidates])
    found: list[JobInfo] = []
    for _, job, number in sorted(first)[:limit]:
        info = occurrences[job] if number < 0 else shards[number].info(job)
        if info is not None and _matches(info, call):  # The job may have finished or moved since the scan.
            found.append(info)
    for page, more in paginate(found, page_bytes):
        yield JobList(page, 0 if more else total), more


def _matches(info: JobInfo, call: ListJobs) -> bool:
    # The job may have become a dead letter, or been retried, since its id was collected.
    dead = info.state is JobState.DEAD
    is_asked_for = dead is call.dead and info.state is not JobState.BROADCAST and call.task in (None, info.task)
    is_in_queue = not call.queue or info.state in _states_of(call.queue)
    return is_asked_for and is_in_queue and (not call.text or has_text(info, call.text))


def _states_of(queue: str) -> list[JobState]:
    return [state for state, state_queue in QUEUE_BY_STATE.items() if state_queue.value == queue]


def _candidate_jobs(call: ListJobs, shard: Shard) -> list[JobId]:
    has_queue_filter = call.queue and not call.dead
    jobs = shard.in_states(_states_of(call.queue)) if has_queue_filter else shard.all_jobs(dead=call.dead)
    if hidden := shard.hidden_rows():
        jobs = [job for job in jobs if job not in hidden]
    completed = shard.steps.completed  # Completed workflow steps are still stored, but count as finished.
    return [job for job in jobs if job not in completed] if completed else jobs
