"""Cancellation of the waiting jobs that match a filter, in two steps, so that a user can confirm the selection."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from zhero._model.rules.search import is_waiting_job
from zhero._model.schema.ids import JobId, format_job_id
from zhero._model.schema.requests import ActionResult, CancelJob, JobList
from zhero._model.schema.selectors import Selector
from zhero._model.schema.stored_as_jobs import is_bookkeeping
from zhero._model.schema.timestamps import NO_VERSION, Version
from zhero._model.views.models import to_datetime
from zhero._runtime.channel import Channel
from zhero._system.errors import NotReached, ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from .bulk import apply_to_all, cut_off_ms, refuse_empty_filters, refuse_more_jobs, require_all_members
from .filters import listing_call, warn_if_unknown

JOBS_PER_ITERATION = 1_000
"""The number of listed jobs that are examined before other coroutines run."""
_TOKEN = re.compile(r"([0-9a-f]{32})(?:\.([0-9]{1,15})\.([0-9]{1,15}))?")


@dataclass(frozen=True, slots=True)
class Selection:
    """The jobs to cancel.

    Attributes:
        versions: The version of the selected arguments, for each job whose arguments had been replaced.
        silent: The names of the members that did not reply, and may have more such jobs.
        last_at: When the newest of the jobs was enqueued.
        step_count: The number of workflow steps that match too, and are left out.
    """

    jobs: Sequence[JobId]
    versions: Mapping[JobId, Version]
    silent: Sequence[str] = ()
    last_at: datetime | None = None
    step_count: int = 0

    def token(self, job: JobId) -> str:
        """Return a selected job as text, which `from_tokens` accepts in any process."""
        return ".".join([format_job_id(job), *map(str, self.versions.get(job, ()))])


def from_tokens(tokens: Iterable[str]) -> Selection:
    jobs: list[JobId] = []
    versions: dict[JobId, Version] = {}
    for token in tokens:
        if (found := _TOKEN.fullmatch(token)) is None or not (job := JobId(int(found[1], 16))):
            raise ParamsInvalid("`ids` must be values that `waiting-ids` has listed")
        jobs.append(job)
        if found[2]:
            versions[job] = Version(int(found[2]), int(found[3]))
    return Selection(jobs, versions)


async def select(
    channel: Channel,
    selector: Selector,
    stage: str | None,
    text: str | None,
    until: datetime | timedelta | str | None = None,
    max_count: int | None = None,
) -> Selection:
    """Return the waiting jobs that match. `Hub.cancel_waiting` describes the arguments."""
    refuse_empty_filters("waiting", text=text)
    task = selector.task
    if stage == "running":
        raise ParamsInvalid("running jobs cannot be cancelled by filter: cancel each of them by its id")
    if is_bookkeeping(task):
        raise ParamsInvalid(f"the jobs of {task} cannot be cancelled by filter: cancel each of them by its id")
    if max_count is not None and (type(max_count) is not int or max_count < 0):
        raise ParamsInvalid(f"max_count={max_count!r}: expected an integer of at least 0")
    until_ms = cut_off_ms(channel, until)
    call = await listing_call(channel, selector, stage, "" if text is None else text)
    listed = await channel.request(replace(call, is_brief=True), JobList)
    jobs: list[JobId] = []
    versions: dict[JobId, Version] = {}
    last_at_ms = step_count = 0
    # Empty the list gradually, because freeing all its objects at once would block the event loop.
    while listed.jobs:
        info = listed.jobs.pop()
        # The runs of periodic tasks have a number. `stop_task` and `pause` are the means to prevent them.
        if is_waiting_job(info.task, info.state) and not info.number and info.enqueued_at_ms <= until_ms:
            # Without a step, its workflow would fail or miss its cleanup. The other jobs with a parent are broadcast.
            if info.parent and info.scope != "all":
                step_count += 1
            else:
                jobs.append(info.job)
                last_at_ms = max(last_at_ms, info.enqueued_at_ms)
                if info.params_version != NO_VERSION:
                    versions[info.job] = info.params_version
        if not len(listed.jobs) % JOBS_PER_ITERATION:
            await asyncio.sleep(0)
    jobs.reverse()  # Shards list their oldest jobs first, and those would start first.
    refuse_more_jobs("waiting", len(jobs), max_count)
    if task and not jobs and not step_count:
        await warn_if_unknown(channel, task)
    return Selection(jobs, versions, listed.unreachable, to_datetime(last_at_ms), step_count)


async def cancel(channel: Channel, selection: Selection, progress: Callable[[int, int], object] | None = None) -> int:
    """Cancel the selected jobs that still wait with the selected arguments, and return their number."""
    if progress is not None and (not callable(progress) or inspect.iscoroutinefunction(progress)):
        raise ParamsInvalid(f"progress={progress!r}: expected a plain function that takes two numbers")

    unknown_count = 0

    async def cancel_job(job: JobId) -> bool:
        nonlocal unknown_count
        call = CancelJob(job, if_waiting=True, params_version=selection.versions.get(job, NO_VERSION))
        result = await channel.request(call, ActionResult)
        unknown_count += result.is_in_doubt
        return result.done

    try:
        count = await apply_to_all(selection.jobs, cancel_job, progress)
        require_all_members("waiting", count, selection.silent)
    except NotReached as error:
        raise NotReached(f"{error}; {_describe_unknown(unknown_count)}") if unknown_count else error from None
    if unknown_count:
        raise NotReached(f"{count} of {len(selection.jobs)} cancelled; {_describe_unknown(unknown_count)}")
    return count


def _describe_unknown(count: int) -> str:
    return f"{count} more may have been cancelled or have run, because a reply was late and no result is stored"
