"""Job listings, built in pages so that a long list does not block the application's event loop.

`list_pages` yields the pages of a listing, and does a limited amount of work for each page. `PagedAnswers` builds and
sends one page per iteration of the event loop. A listing is not a snapshot: if a job changes while the listing is
built, the listing may or may not show the change.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import replace
from functools import partial
from heapq import merge
from itertools import batched, filterfalse, islice

from zhero._model.schema.effects import Caller
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.limits import INLINE_MAX_BYTES
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import PREFIX_BYTES
from zhero._model.schema.requests import JobList, ListJobs, estimate_job_bytes
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.tags import labels_of
from zhero._model.schema.values import Failure, JobInfo, JobState, Outcome, SortKey
from zhero._model.schema.waits import Wait

from ..shard.shard import Shard
from .selection import HeaderFilter, Selection

SCAN_COUNT = 2_000
"""How many jobs are examined for one page of a job listing."""
QUICK_SCAN_COUNT = 8_000
"""The number of jobs to scan per page of a job listing, once the requested number of jobs has been found.

The scan continues in order to count all jobs and to find jobs that sort earlier. This needs little work per job, so the
number is higher than `SCAN_COUNT`.
"""
PAGE_COUNT = 100
"""The maximum number of jobs on one page of a listing.

The objects of a larger page would start Python's garbage collector before they are freed. Repeated collections lead to
a full collection, which blocks the event loop for tens of milliseconds.
"""

Pages = Iterator[tuple[JobList, bool]]
"""An iterator over the pages of a job listing. Each item is `(page, whether more pages follow)`."""
SendPage = Callable[[JobList, bool, int], None]
"""A callback that sends a page. Its arguments are the page, whether more pages follow, and the time in ms."""
ExplainWait = Callable[[Shard, JobId], Wait | None]
"""A function that returns why a job of a shard is waiting."""
_NOT_DELAYED, _LATEST = bytes(6), b"\xff" * 6
"""The smallest and the largest timestamp, each encoded as six bytes, as in the stored form of a queued job."""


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


def list_pages(
    selection: Selection, shards: Sequence[Shard], upcoming: list[JobInfo], page_bytes: int, explain: ExplainWait
) -> Pages:
    """Return the pages of a job listing. Only the last page contains the total number of matching jobs.

    Args:
        upcoming: The next scheduled run of each periodic task. These runs are listed as jobs too.
        page_bytes: The approximate maximum size of a page.
    """
    call = selection.call
    if call == ListJobs(SCHEDULE_TASK):
        return _list_schedules(shards, page_bytes)
    if call.children:
        return _list_children(call.children, shards)
    if call.flow:
        return _list_workflow(call.flow, shards, page_bytes, explain)
    upcoming = [info for info in upcoming if selection.includes_upcoming(info)]
    return (_list_first if call.limit else _list_all)(selection, shards, upcoming, page_bytes, explain)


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
    """Yield pages with the rows of the dynamic schedules that have neither ended nor been removed."""
    page: list[JobInfo] = []
    total = size = 0
    for shard in shards:
        # Iterate over names and not over job ids, because a schedule that advances between two pages gets a new row.
        for name in shard.dynamic_schedules.names():
            rows = [info for row in shard.dynamic_schedules.active_rows(name) if (info := shard.info(row)) is not None]
            page += rows
            total += len(rows)
            size += sum(map(estimate_job_bytes, rows))
            if size >= page_bytes:
                yield JobList(page, 0), True
                page, size = [], 0
    yield JobList(page, total), False


def _list_workflow(flow: JobId, shards: Sequence[Shard], page_bytes: int, explain: ExplainWait) -> Pages:
    """Yield pages with all jobs of a workflow, whatever their state. Each job is brief, and has its `step`."""
    page: list[JobInfo] = []
    total = size = 0
    for shard in shards:
        for job in list(shard.steps.jobs.get(flow, ())):
            info = shard.info(job, explain(shard, job))
            if info is not None:
                step = (shard.dead.get(job) or shard.jobs.record_of(job)).header.step
                page.append(replace(info if job == flow else _brief(shard, info), step=step))
                total += 1
                size += estimate_job_bytes(page[-1])
            if size >= page_bytes or len(page) == PAGE_COUNT:
                yield JobList(page, 0), True
                page, size = [], 0
    yield JobList(page, total), False


def _list_children(children: Sequence[JobId], shards: Sequence[Shard]) -> Pages:
    """Yield pages with the state and the last status of those children that the shards know."""
    total = 0
    for jobs in batched(children, PAGE_COUNT, strict=False):
        found = {job: finished_info(job, "", "", shard) for shard in shards for job in jobs if job in shard.results}
        found |= {job: info for shard in shards for job in jobs if (info := shard.info(job)) is not None}
        total += len(found)
        yield JobList([*map(_without_data, found.values())], 0), True
    yield JobList([], total), False


def _without_data(info: JobInfo) -> JobInfo:
    if (outcome := info.outcome) is not None:
        outcome = Outcome(outcome.status, failure=outcome.failure and Failure(outcome.failure.kind, ""))
    return replace(info, params=NO_PARAMS, outcome=outcome, progress=None, carried=labels_of(info.carried))


def finished_info(job: JobId, task: str, key: str, shard: Shard) -> JobInfo:
    """Return a `JobInfo` for a finished job. Only the job's id and outcome are still known."""
    outcome = shard.results.outcome(job)
    return JobInfo(
        job=job,
        task=task,
        scope="any",
        state=JobState.ABSENT,
        priority=0,
        params=NO_PARAMS,
        attempt=0,
        tries=0,
        enqueued_at_ms=0,
        run_at_ms=0,
        started_at_ms=0,
        primary=shard.primary,
        node=None,
        parent=NO_JOB,
        number=0,
        outcome=None if outcome is None else Outcome(outcome.status, failure=outcome.failure),
        key=key,
    )


def _brief(shard: Shard, info: JobInfo) -> JobInfo:
    """Return a job without its arguments and its traceback."""
    outcome, record = info.outcome, shard.dead.get(info.job) or shard.jobs.peek_record(info.job)
    if outcome is None or outcome.failure is None:
        return replace(info, params=NO_PARAMS)
    # The caller needs the arguments to redact a value that was marked as sensitive after the error was reported.
    is_redacted = record is None or record.header.sensitive == info.sensitive
    outcome = replace(outcome, failure=Failure(outcome.failure.kind, outcome.failure.message))
    return replace(info, params=NO_PARAMS if is_redacted else info.params, outcome=outcome)


def _describe(selection: Selection, shard: Shard, job: JobId, explain: ExplainWait) -> JobInfo | None:
    """Return a job as the listing shows it, or None if it has finished or changed since it was selected."""
    info = shard.info(job, explain(shard, job))
    if info is None or not selection.includes(info):
        return None
    if selection.call.is_brief:
        return _brief(shard, info)
    # A listing of many jobs with large arguments would otherwise transfer and decode gigabytes.
    if len(info.params) > INLINE_MAX_BYTES and info.task != SCHEDULE_TASK:
        record = shard.dead.get(job) or shard.jobs.peek_record(job)
        if record is not None and record.header.sensitive == info.sensitive:  # see `_brief`
            return replace(info, params=NO_PARAMS, omitted_params_bytes=len(info.params))
    return info


def _candidates(
    selection: Selection, shard: Shard, headers: HeaderFilter
) -> Generator[tuple[JobList, bool], None, list[JobId]]:
    """Return the ids to pass to `_narrow`. Yield an empty page whenever the loop must run."""
    call, jobs = selection.call, selection.candidates(shard)
    # A page with a limit applies the task alone in `_sort_keys`, which spares it a second pass over a large queue.
    if not (call.tags or call.queue_name or (call.task is not None and (call.where != NO_PARAMS or not call.limit))):
        return jobs
    found: list[JobId] = []
    for _ in headers.narrow(jobs, found):
        yield JobList([], 0), True
    return found


def _narrow(
    selection: Selection, shard: Shard, jobs: Sequence[JobId]
) -> Generator[tuple[JobList, bool], None, list[JobId]]:
    """Return the `jobs` that pass the remaining filters. Yield an empty page whenever the loop must run."""
    found: list[JobId] = []
    for _ in selection.narrow(shard, jobs, found):
        yield JobList([], 0), True
    return found


def _list_all(
    selection: Selection, shards: Sequence[Shard], upcoming: list[JobInfo], page_bytes: int, explain: ExplainWait
) -> Pages:
    """Yield pages with all selected jobs, in no particular order."""
    page, total, size, scanned_count = upcoming, len(upcoming), 0, 0
    for shard in shards:
        jobs = yield from _candidates(selection, shard, selection.header_filter(shard))
        for begin in range(0, len(jobs), SCAN_COUNT):
            batch = jobs[begin : begin + SCAN_COUNT]
            if scanned_count and scanned_count + len(batch) > SCAN_COUNT:
                yield JobList(page, 0), True
                page, size, scanned_count = [], 0, 0
            scanned_count += len(batch)
            for job in (yield from _narrow(selection, shard, batch)):
                info = _describe(selection, shard, job, explain)
                if info is not None:
                    page.append(info)
                    total += 1
                    size += estimate_job_bytes(info)
                if size >= page_bytes or len(page) >= PAGE_COUNT:
                    yield JobList(page, 0), True
                    page, size, scanned_count = [], 0, 0
    yield JobList(page, total), False


def _list_first(
    selection: Selection, shards: Sequence[Shard], upcoming: list[JobInfo], page_bytes: int, explain: ExplainWait
) -> Pages:
    """Yield pages with the first `limit` selected jobs, in sort order.

    While the shards are being scanned, empty pages are yielded so that the event loop can run.
    """
    call = selection.call
    first = _FirstJobs(selection, upcoming, explain)
    has_slow_filter = bool(call.text or call.stage or call.queue_name or call.where != NO_PARAMS)
    scanned_count = 0
    for shard in shards:
        headers = selection.header_filter(shard)
        jobs, begin = (yield from _candidates(selection, shard, headers)), 0
        if call.dead:
            jobs.reverse()  # The newest failed jobs sort first.
        while begin < len(jobs):
            step = QUICK_SCAN_COUNT if first.is_full and not has_slow_filter else SCAN_COUNT
            batch = jobs[begin : begin + step]
            begin += step
            if scanned_count and scanned_count + len(batch) > SCAN_COUNT:
                yield JobList([], 0), True
                scanned_count = 0
            scanned_count += len(batch)
            batch = yield from _narrow(selection, shard, batch)
            first.add(shard, batch, headers)
    for page, more in paginate([*first.infos.values()], page_bytes):
        yield JobList(page, 0 if more else first.total), more


class _FirstJobs:
    """The jobs that sort first among those that a listing has scanned so far.

    A job is described when it is scanned, and stays if it changes later. The scan has passed the jobs that could take
    its place, and a short page would look like the last one.

    Attributes:
        infos: The first jobs by sort key, in that order.
        total: The number of all selected jobs, including those beyond the limit.
    """

    def __init__(self, selection: Selection, upcoming: list[JobInfo], explain: ExplainWait) -> None:
        self._selection = selection
        self._call = call = selection.call
        self._explain = explain
        self._counted: set[JobId] = set()  # the jobs of replicas, which a merge may move to a later shard meanwhile
        by_key = sorted((info.sort_key, info) for info in upcoming if call.after is None or info.sort_key > call.after)
        self.infos = dict(by_key[: call.limit])
        self.total = len(upcoming)

    @property
    def is_full(self) -> bool:
        return len(self.infos) >= self._call.limit

    def add(self, shard: Shard, jobs: list[JobId], headers: HeaderFilter) -> None:
        """Count some jobs of a shard, and keep those that sort first."""
        if self._counted:
            jobs = [*filterfalse(self._counted.__contains__, jobs)]
        if not shard.queue.can_dispatch:
            self._counted.update(filter(shard.__contains__, jobs))
        kept, after = self.infos, self._call.after
        last = next(reversed(kept)) if self.is_full else None
        count, keys = _sort_keys(shard, jobs, self._call.task, headers, last)
        self.total += count
        listed = {job for _, job in kept}  # A job can move between shards during the scan.
        if keys := sorted(key for key in keys if (after is None or key > after) and key[1] not in listed):
            describe = partial(_describe, self._selection, shard, explain=self._explain)
            found = ((key, info) for key in merge(kept, keys) if (info := kept.get(key) or describe(key[1])))
            self.infos = dict(islice(found, self._call.limit))


def _sort_keys(
    shard: Shard, jobs: Sequence[JobId], task: str | None, headers: HeaderFilter, last: SortKey | None
) -> tuple[int, list[SortKey]]:
    """Select the jobs to show in a job listing, and return their number and their sort keys.

    The parent job of a broadcast is not selected, because the listing shows the per-member jobs instead.

    Args:
        task: The name of the task whose jobs to select, or None for all tasks.
        last: The highest sort key that the caller needs. Jobs with higher keys are counted, but their keys may be
            missing from the result.
    """
    ready, delayed = shard.jobs.ready, shard.jobs.delayed
    until = _LATEST if last is None or last[0] < 0 else last[0].to_bytes(6)
    keys: list[SortKey] = []
    count = 0
    # Skipping a waiting job that sorts after `last` takes about 0.2 microseconds, so this can scan a million jobs.
    for job in jobs:
        packed = ready.get(job) or delayed.get(job)
        if packed is not None:
            if task is None or headers[packed[:4]]:
                count += 1
                time_bytes = packed[10:PREFIX_BYTES]
                if time_bytes == _NOT_DELAYED:
                    time_bytes = packed[4:10]
                if time_bytes <= until:  # big-endian bytes of equal length compare like their numbers
                    keys.append((int.from_bytes(time_bytes), job))
            continue
        info = shard.info(job)
        if info is not None and info.state is not JobState.BROADCAST and task in (None, info.task):
            count += 1
            keys.append(info.sort_key)
    return count, keys
