"""Groups of failed jobs that have the same task and a similar error."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from functools import lru_cache
from typing import Any

from zhero._model.codec.search import ParamsSearch
from zhero._model.codec.values import decode_dict
from zhero._model.rules.search import STATES_BY_STAGE
from zhero._model.schema.requests import JobList, ListJobs
from zhero._model.schema.values import JobInfo, Status
from zhero._model.views.models import JobView, to_job_view, to_json_value
from zhero._runtime.channel import Channel
from zhero._runtime.history import queries as history_queries
from zhero._runtime.history.records import Search
from zhero._system.diagnostics.logger import LOG
from zhero._system.diagnostics.spelling import did_you_mean
from zhero._system.lazy_dataclass import dataclass

from .bulk import CONCURRENT_COUNT

PATTERN_LENGTH = 200
"""The number of characters at the start of an error that determine its group."""
JOBS_PER_ITERATION = 500
"""The number of failed jobs that are grouped before other coroutines run."""
ATTEMPTS_MAX_COUNT = 10_000
"""The number of attempts from the history that are grouped. The newest ones are read first."""
MATCHED_MAX_COUNT = 1_000
"""The number of jobs in each stage, and in the history, whose arguments select their attempts."""
LOST = Status.LOST.value
"""The `FailureGroup.error` of all lost at-most-once jobs."""

_FAILED_STATUSES = ("failed", "timed_out", "crashed", "discarded")
_STATUS_CODE = r"(?i:^|\b(?:http|status|code|error|errno|signal)\b)[ :=('\"]{0,3}-?\d{1,3}\b(?![.:-]\d)"
_VARYING_WORD = r"(?<![\w.@/+:-])[\w.@/+:-]*?[\d@](?:[\w.@/+:-]*\w)?"
_PART = re.compile(f"({_STATUS_CODE})|{_VARYING_WORD}")


@dataclass(frozen=True, slots=True)
class FailureGroup:
    """The failed jobs, or the failed attempts, of one task that have a similar error.

    Attributes:
        name: The name of the task.
        error: The type and the message of the error, with `*` in place of numbers, ids and addresses. Pass it as
            `error=` to `failed_jobs`, `retry_failed` or `discard_failed`.
        count: The number of failed jobs.
        first_at: The time at which the oldest of them failed.
        last_at: The time at which the newest of them failed.
        example: The id of the newest failed job.
        example_error: The full error of that failed job.
    """

    name: str
    error: str
    count: int
    first_at: datetime | None
    last_at: datetime | None
    example: str
    example_error: str | None

    def to_dict(self) -> dict[str, Any]:
        """Return the group as a JSON-compatible dict."""
        return {name: to_json_value(value) for name, value in asdict(self).items()}


class FailureGroups(list[FailureGroup]):
    """A list of `FailureGroup` objects, largest first.

    Attributes:
        silent: The names of members that did not reply. Their failed jobs are not counted.
        kept_since: For groups of attempts, the time from which they are counted. Otherwise None.
    """

    def __init__(
        self, groups: Iterable[FailureGroup] = (), silent: Iterable[str] = (), kept_since: datetime | None = None
    ) -> None:
        super().__init__(groups)
        self.silent = tuple(silent)
        self.kept_since = kept_since


def error_pattern(job: JobView) -> str:
    """Return the `FailureGroup.error` of a failed job."""
    if job.status == LOST:
        return LOST
    return _pattern((job.error or job.status or "").partition("\n")[0][:PATTERN_LENGTH])


@lru_cache(maxsize=256)
def _pattern(error: str) -> str:
    kind, separator, message = error.partition(": ")
    # Status codes stay, because HTTP 404 and HTTP 503 call for different actions.
    return (kind + separator + _PART.sub(lambda found: found[1] or "*", message)).rstrip()


async def group_attempts(channel: Channel, jobs: Search) -> FailureGroups:
    """Group the newest failed attempts of the jobs that a search of the history selects, by task and error."""
    query = replace(history_queries.attempts_search(jobs, ATTEMPTS_MAX_COUNT), first=jobs.first)
    if query.text:
        query = replace(query, retried=await _jobs_with_argument(channel, query))
    page = await history_queries.search(channel.ask, query, None)
    failed = [attempt for attempt in page if attempt.status in _FAILED_STATUSES]
    return await group_failures(failed, page.silent, page.kept_since if page.more is None else page[-1].ended_at)


async def _jobs_with_argument(channel: Channel, query: Search) -> list[tuple[bytes, tuple[str, ...]]]:
    """Return `Search.retried` for the jobs that have the text in their arguments, which no attempt stores."""
    text, search = query.typed_text, ParamsSearch(query.typed_text)
    endings = await history_queries.endings_with_text(channel.ask, query)
    jobs = [(job, details.params, details.sensitive) for job, details in endings[:MATCHED_MAX_COUNT]]
    call = ListJobs(query.task or None, limit=MATCHED_MAX_COUNT, text=text, queue_name=query.queue, tags=query.tags)
    stages = [stage for stage in STATES_BY_STAGE if stage != "scheduled"]  # A scheduled job has had no attempt.
    for listing in (replace(call, dead=True), *[replace(call, stage=stage) for stage in stages]):
        listed = await channel.request(listing, JobList)
        jobs += [(info.job.to_bytes(16), info.params, info.sensitive) for info in listed.jobs if info.attempt]
    found: dict[bytes, tuple[str, ...]] = {}
    for count, (job, params, sensitive) in enumerate(jobs, 1):
        # A job that matches only by an error must not select its attempts with other errors.
        if search.matches(params, sensitive):
            # The names keep a search from revealing a value in an error. This match does not depend on any error.
            found[job] = (*sensitive, *map(str, decode_dict(params) or ()))
        if not count % JOBS_PER_ITERATION:
            await asyncio.sleep(0)
    return [*found.items()]


async def group_failures(
    failed: Iterable[JobView], silent: Iterable[str], kept_since: datetime | None = None
) -> FailureGroups:
    """Group failed jobs by task and error."""
    members: dict[tuple[str, str], list[JobView]] = {}
    for count, job in enumerate(failed, 1):
        members.setdefault((job.name, error_pattern(job)), []).append(job)
        if not count % JOBS_PER_ITERATION:
            await asyncio.sleep(0)
    groups: list[FailureGroup] = []
    for (name, error), jobs in members.items():
        times = [job.ended_at for job in jobs if job.ended_at is not None]
        first_at, last_at = min(times, default=None), max(times, default=None)
        newest = next(job for job in reversed(jobs) if job.ended_at == last_at)
        groups.append(FailureGroup(name, error, len(jobs), first_at, last_at, newest.id, newest.error))
        if not len(groups) % JOBS_PER_ITERATION:
            await asyncio.sleep(0)
    groups.sort(key=lambda group: (-group.count, group.name, group.error))
    return FailureGroups(groups, silent, kept_since)


def _has_error(job: JobInfo, error: str) -> bool:
    """Return whether a failed job has this `FailureGroup.error` or `JobView.error`."""
    view = to_job_view(job)
    return error.rstrip() in (error_pattern(view), (view.error or LOST).rstrip())


def _warn_about_error(jobs: Sequence[JobInfo], error: str) -> None:
    """Warn that none of the failed `jobs` has `error`, and suggest the error of a group."""
    groups = sorted({error_pattern(to_job_view(job)) for job in jobs[:JOBS_PER_ITERATION]})
    containing = [group for group in groups if error.casefold() in group.casefold()]
    hint = f"; did you mean {containing[0]!r}?" if containing else did_you_mean(_pattern(error), groups)
    LOG.warning("! nothing matches `error`: it needs a whole error, and `text` finds a part of one%s", hint)


async def with_error(jobs: Sequence[JobInfo], error: str, *, warns: bool = True) -> list[JobInfo]:
    """Return the failed jobs that have `error`. With `warns`, warn if there are only others."""
    selected: list[JobInfo] = []
    for begin in range(0, len(jobs), CONCURRENT_COUNT):
        selected += [info for info in jobs[begin : begin + CONCURRENT_COUNT] if _has_error(info, error)]
        await asyncio.sleep(0)
    if warns and jobs and not selected:
        _warn_about_error(jobs, error)
    return selected
