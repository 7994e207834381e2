"""One search over unfinished jobs, failed jobs and the history.

The three sources are read in that order. A cursor consists of the name of a source and that source's own cursor.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta

from zhero._model.schema.requests import ListJobs
from zhero._model.schema.selectors import Selector
from zhero._model.views.models import JobView, JobViews
from zhero._runtime.history.views import HistoryPage
from zhero._system.errors import NO_MEMBER_HAS_JOB, NotReached, ParamsInvalid

from .jobs import check_text

RESULTS_MAX_COUNT = 1_000
"""The maximum size of a page of search results."""

ListPage = Callable[[ListJobs, int | None, str | None], Awaitable[JobViews]]
"""A function that lists jobs, given the call, the page size and the cursor."""
ReadHistory = Callable[..., Awaitable[HistoryPage]]
"""The method `Hub.history`, with the filter of the search."""
FindJob = Callable[[str], Awaitable[JobView]]
"""The method `Hub.job`."""

_CLOCK_TOLERANCE = timedelta(seconds=1)
_SOURCES = ("unfinished", "failed", "finished")


async def search_jobs(
    list_page: ListPage,
    history: ReadHistory,
    find: FindJob,
    selector: Selector,
    text: str,
    limit: int,
    after: str | None,
) -> JobViews:
    """Return one page of the selected jobs that contain `text`; see `Hub.search`."""
    _check_arguments(text, limit)
    first, cursor = _parse_cursor(after)
    call = replace(ListJobs.of(selector, text=text), searches_names=True)
    jobs: list[JobView] = []
    silent: set[str] = set()
    more: str | None = None
    kept_since: datetime | None = None
    for source in _SOURCES[_SOURCES.index(first) :]:
        if len(jobs) == limit:
            more = f"{source}:"
            break
        if source == "finished":
            finished = await history(text=text, limit=limit - len(jobs), after=cursor)
            jobs += await _without_repeats(list_page, call, finished, jobs if after is None else None)
            page: JobViews | HistoryPage = finished
            kept_since = finished.kept_since
        else:
            page = await list_page(replace(call, dead=source == "failed"), limit - len(jobs), cursor)
            jobs += page.values()
        silent.update(page.silent)
        if page.more is not None:
            more = f"{source}:{page.more}"
            break
        cursor = None
    if not jobs and after is None and more is None and selector == Selector():
        # A job that the history has not recorded is still known by its id, for `result_ttl`. Nothing shows
        # whether such a job matches a filter.
        try:
            with suppress(*NO_MEMBER_HAS_JOB, ParamsInvalid):
                jobs.append(await find(text.strip()))
        except NotReached:
            if not silent:  # Otherwise the page shows that it is incomplete.
                raise
    return _as_page(jobs, silent, more, kept_since)


async def _without_repeats(
    list_page: ListPage, call: ListJobs, finished: list[JobView], listed: list[JobView] | None
) -> list[JobView]:
    """Return the records of `finished` that describe other jobs than `listed`, and only the newest one of each job.

    The history also contains failed jobs, and has one record for each time that a retried job has finished.

    Args:
        listed: All unfinished jobs and failed jobs that match, or None if some of them were on earlier pages.
    """
    if listed is None:
        call = replace(call, dead=True, is_brief=True)
        has_failures = any(job.status != "succeeded" for job in finished)
        listed = list((await list_page(call, None, None)).values()) if has_failures else []
    enqueued_at = {(job.id, job.name): job.enqueued_at for job in listed}
    others: list[JobView] = []
    for job in finished:
        later_at = enqueued_at.get((job.id, job.name))
        # A record that is older than the later job belongs to an earlier job with the same custom id.
        if later_at is None or job.ended_at is None or job.ended_at + _CLOCK_TOLERANCE < later_at:
            others.append(job)
            enqueued_at[job.id, job.name] = job.enqueued_at
    return others


def _as_page(jobs: list[JobView], silent: set[str], more: str | None, kept_since: datetime | None) -> JobViews:
    page = JobViews((), sorted(silent), len(jobs), more)
    page.kept_since = kept_since
    for position, job in enumerate(jobs):
        page[f"{job.id}#{position}" if job.id in page else job.id] = job  # Several jobs can have one custom id.
    return page


def _check_arguments(text: str, limit: object) -> None:
    check_text(text)
    if not text.strip():
        raise ParamsInvalid("the search text is empty: pass an id, a task name, an error or an argument value")
    if isinstance(limit, bool) or not isinstance(limit, int) or not 1 <= limit <= RESULTS_MAX_COUNT:
        raise ParamsInvalid(f"limit={limit!r}: expected an integer from 1 to {RESULTS_MAX_COUNT}")


def _parse_cursor(after: str | None) -> tuple[str, str | None]:
    if after is None:
        return _SOURCES[0], None
    source, _, cursor = str(after).partition(":")
    if source not in _SOURCES:
        raise ParamsInvalid(f"after={after!r}: not a valid cursor; pass the `more` attribute of the previous page")
    return source, cursor or None
