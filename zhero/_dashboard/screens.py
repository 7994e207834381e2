"""The read-only JSON API of the dashboard: the table of its endpoints, and the endpoints about jobs."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from itertools import islice
from typing import Any, cast

from zhero._api.hub import Hub
from zhero._api.queries import waiting
from zhero._api.queries.broadcasts import describe_retries, is_broadcast, member_jobs
from zhero._api.queries.filters import listing_call
from zhero._api.queries.jobs import child_views, find_stack
from zhero._api.queries.retries import retry_obstacle
from zhero._api.queries.stage_counts import count_jobs
from zhero._api.streams.polling import current_parts
from zhero._api.streams.texts import to_text
from zhero._api.tasks.selections import select
from zhero._api.tasks.tags import parse_tags
from zhero._model.codec.values import decode
from zhero._model.rules.search import STATES_BY_STAGE, Stage
from zhero._model.views.durable_steps import DurableStepView
from zhero._model.views.job_notes import (
    NOT_IN_HISTORY,
    describe_cleanup,
    describe_missing_result,
    describe_removal,
    describe_stopping,
    return_value,
)
from zhero._model.views.models import JobView, JobViews, to_json_value
from zhero._runtime.channel import channel_of
from zhero._runtime.history.arguments import parse_search
from zhero._runtime.history.queries import count_by_status
from zhero._system.errors import JobCancelled, JobExpired, JobFailed, NotReached, ParamsInvalid

from . import cluster_screens, limit_overrides, task_screens
from .messages import Query, filter_of_query, parse_timestamp
from .truncation import DETAIL_MAX_LENGTH, ITEMS_MAX_COUNT, ROW_MAX_LENGTH, truncate

PAGE_MAX_COUNT = 50
"""The number of jobs on one page of a list."""
RESULT_TIMEOUT_S = 2.0
"""The timeout for fetching the result of a job that has already finished."""
STATUSES_BY_OUTCOME = {
    "succeeded": ["succeeded"],
    "failed": ["failed", "timed_out", "crashed", "discarded", "lost"],
    "cancelled": ["cancelled", "skipped"],
    "expired": ["expired"],
}
"""The statuses that each tab of the History screen lists."""

Screen = Callable[[Hub, Query], Awaitable[dict[str, Any]]]


async def jobs(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of unfinished jobs, in the order in which they are due."""
    try:
        page = await hub.all_jobs(
            **filter_of_query(query).keywords,
            stage=cast("Stage | None", query.get("stage") or None),  # `all_jobs` checks the value.
            text=query.get("text", ""),
            limit=PAGE_MAX_COUNT,
            after=query.get("after") or None,
        )
    except ValueError as error:  # an invalid queue name
        raise ParamsInvalid(str(error)) from None
    return _job_list(page)


async def stage_counts(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the number of matching jobs on each tab of the Waiting screen."""
    channel, selector = channel_of(hub), await select(hub, filter_of_query(query))
    try:
        call = await listing_call(channel, selector, None, query.get("text", ""))
    except ValueError as error:  # an invalid queue name
        raise ParamsInvalid(str(error)) from None
    stages = [stage for stage in STATES_BY_STAGE if stage != "running"]
    counts = await asyncio.gather(*[count_jobs(channel, replace(call, stage=stage)) for stage in stages])
    return {"stages": dict(zip(stages, counts, strict=True))}


async def waiting_ids(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the jobs that "Cancel all" would cancel. The page sends their ids back in parts."""
    stage, text = (query.get(name) or None for name in ("stage", "text"))
    selector = await select(hub, filter_of_query(query).refuse_empty("waiting"))
    try:
        selection = await waiting.select(channel_of(hub), selector, stage, text)
    except ValueError as error:  # an invalid queue name
        raise ParamsInvalid(str(error)) from None
    ids: list[str] = []
    for begin in range(0, len(selection.jobs), waiting.JOBS_PER_ITERATION):
        ids += map(selection.token, selection.jobs[begin : begin + waiting.JOBS_PER_ITERATION])
        await asyncio.sleep(0)
    last_at = to_json_value(selection.last_at)
    return {"ids": ids, "last_at": last_at, "step_count": selection.step_count, "silent": selection.silent}


async def failed(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of failed jobs, newest first."""
    page = await hub.failed_jobs(
        **filter_of_query(query).keywords,
        text=query.get("text", ""),
        error=query.get("error") or None,
        limit=PAGE_MAX_COUNT,
        after=query.get("after") or None,
    )
    return _job_list(page)


async def failure_groups(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the largest groups of failed jobs, or of failed attempts, that have the same task and error."""
    attempts = query.get("attempts") == "yes"
    found = await hub.failure_groups(**filter_of_query(query).keywords, text=query.get("text", ""), attempts=attempts)
    groups = [group for group in found if query.get("error", "") in ("", group.error)]
    return {
        # The task, the error and the example appear in later requests, so they are not truncated.
        "groups": [
            {**truncate(group, ROW_MAX_LENGTH), "name": group.name, "error": group.error, "example": group.example}
            for group in groups[:PAGE_MAX_COUNT]
        ],
        "group_count": len(groups),
        "job_count": sum(group.count for group in groups),
        "last_at": to_json_value(max((group.last_at for group in groups if group.last_at), default=None)),
        "kept_since": to_json_value(found.kept_since),
        "silent": found.silent,
    }


async def history(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of finished jobs, newest first."""
    outcome = query.get("outcome")
    if outcome and outcome not in STATUSES_BY_OUTCOME:
        raise ParamsInvalid(f"outcome: expected one of {', '.join(STATUSES_BY_OUTCOME)}")
    page = await hub.history(
        **filter_of_query(query).keywords,
        status=STATUSES_BY_OUTCOME[outcome] if outcome else None,
        text=query.get("text", ""),
        parent=query.get("parent") or None,
        schedule=query.get("schedule") or None,
        since=parse_timestamp("since", query.get("since")),
        until=parse_timestamp("until", query.get("until")),
        limit=PAGE_MAX_COUNT,
        after=query.get("after") or None,
    )
    return {
        "jobs": _rows(page),
        "more": page.more,
        "silent": page.silent,
        "dropped": page.dropped,
        "on_disk": page.on_disk,
        "kept_since": to_json_value(page.kept_since),
    }


async def history_counts(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the number of matching jobs on each tab of the History screen, or no numbers if they are not known."""
    if query.get("text") or query.get("parent") or query.get("params"):  # A count would have to read every job.
        return {"outcomes": {}}
    channel = channel_of(hub)
    task, queue, schedule = (query.get(name) or None for name in ("task", "queue", "schedule"))
    period = parse_timestamp("since", query.get("since")), parse_timestamp("until", query.get("until"))
    call = parse_search(task, None, None, "", queue, schedule, period, (1, None), channel.time_of_day_ms() / 1000)
    call = replace(call, tags=parse_tags(filter_of_query(query).tags or {}))
    if (counts := await count_by_status(channel.ask, call)) is None:
        return {"outcomes": {}}
    outcomes = {outcome: sum(counts[name] for name in names) for outcome, names in STATUSES_BY_OUTCOME.items()}
    return {"outcomes": {"all": counts.total(), **outcomes}}


async def search(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of the waiting, running, failed and finished jobs that match a text and a filter."""
    page = await hub.search(
        query.get("text", ""), **filter_of_query(query).keywords, limit=PAGE_MAX_COUNT, after=query.get("after") or None
    )
    kept_since = to_json_value(page.kept_since)
    return {"jobs": _rows(page.values()), "more": page.more, "silent": page.silent, "kept_since": kept_since}


def _job_list(page: JobViews) -> dict[str, Any]:
    return {"jobs": _rows(page.values()), "total": page.total, "more": page.more, "silent": page.silent}


def _rows(views: Iterable[JobView]) -> list[dict[str, Any]]:
    return [_row(view) for view in views]


def _row(view: JobView) -> dict[str, Any]:
    fields = truncate(replace(view, result=return_value(view.result)), ROW_MAX_LENGTH)
    del fields["traceback"]
    return {**fields, "id": view.id, "reason": truncate(view.reason, DETAIL_MAX_LENGTH)}


async def job(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the details of one job. For a finished job, return the result or error if it is still stored."""
    job_id = query.get("id", "")
    view = await hub.job(job_id)
    if not view.name:  # Only the outcome is stored. Without its job, nothing shows which values in it are sensitive.
        return {"job": {"id": job_id, **await _finished_job_fields(hub, job_id)}, "missing_result": NOT_IN_HISTORY}
    # `truncate` would keep the oldest items, but the newest ones show what the job is doing.
    page = _steps_page(view.steps, query.get("before") or "")
    shown = replace(view, attempts=view.attempts[-ITEMS_MAX_COUNT:], steps=page, result=return_value(view.result))
    awaited = {(it.name, it.key): it.is_queued for it in view.steps if (it.kind, it.outcome) == ("message", "waiting")}
    children = await child_views(channel_of(hub), page)
    members = (
        await member_jobs(channel_of(hub), view, hub.all_jobs, hub.history, hub.job)
        if is_broadcast(view)
        else JobViews()
    )
    return {
        "job": {**truncate(shown, DETAIL_MAX_LENGTH), "id": job_id},
        "cleanup": describe_cleanup(view),
        "stopping": describe_stopping(view),
        "removal": describe_removal(view),
        "retry_obstacle": await retry_obstacle(hub, view),
        "member_retries": describe_retries(view, members),
        "missing_result": describe_missing_result(view),
        "members": [truncate(member, ROW_MAX_LENGTH) for member in members.values()],
        "silent": sorted({*view.silent, *members.silent}),
        "step_counts": _step_counts(view, page),
        "child_jobs": {number: _row(child) for number, child in children.items()},
        "awaited": [
            {"name": name, "key": key, "is_queued": is_queued}
            for (name, key), is_queued in islice(awaited.items(), ITEMS_MAX_COUNT)
        ],
    }


def _steps_page(steps: tuple[DurableStepView, ...], before: str) -> tuple[DurableStepView, ...]:
    """Return the newest durable steps whose number is below `before`, if that is given."""
    if before and not (before.isdecimal() and len(before) < 10):
        raise ParamsInvalid("before: expected the number of a step")
    return tuple(step for step in steps if not before or step.number < int(before))[-PAGE_MAX_COUNT:]


def _step_counts(view: JobView, page: tuple[DurableStepView, ...]) -> dict[str, Any]:
    steps = view.steps
    outcomes = Counter[str](step.outcome for step in steps if not (step.child_id and view.children))
    return {
        "total": steps[-1].number if steps else 0,
        "outcomes": outcomes + Counter(view.children),
        "earlier": sum(step.number < page[0].number for step in steps) if page else 0,
    }


async def stack(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the JSON data with the stack trace of a running job. The trace is empty if no node reports one."""
    found = await find_stack(channel_of(hub), query.get("id", ""))
    return {"stack": found.stack, "silent": found.unreachable}


async def output(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the end of a job's output as text, and whether earlier text was left out."""
    parts = await current_parts(channel_of(hub), query.get("id", ""))
    texts: list[str] = []
    length = 0
    while parts and length < DETAIL_MAX_LENGTH and len(texts) < DETAIL_MAX_LENGTH:
        texts.append(to_text(decode(parts.pop())))
        length += len(texts[-1])
    return {"text": "".join(reversed(texts))[-DETAIL_MAX_LENGTH:], "is_cut": bool(parts) or length > DETAIL_MAX_LENGTH}


async def _finished_job_fields(hub: Hub, job_id: str) -> dict[str, Any]:
    try:
        await hub.result(job_id, RESULT_TIMEOUT_S)
    except JobFailed as error:
        stage = (
            "cancelled" if isinstance(error, JobCancelled) else "expired" if isinstance(error, JobExpired) else "failed"
        )
        return {"state": "failed", "stage": stage, "error": truncate(str(error), DETAIL_MAX_LENGTH)}
    except TimeoutError:
        raise NotReached(f"job {job_id!r} is in no queue, and no node reported its outcome") from None
    return {"state": "succeeded", "stage": "succeeded"}


async def workflow(hub: Hub, query: Query) -> dict[str, Any]:
    """Return a workflow with all its steps, given its own id or the id of a step."""
    fields = (await hub.workflow(query.get("id", ""))).to_dict()
    error = truncate(fields["error"], DETAIL_MAX_LENGTH)
    return {"workflow": {**fields, "error": error, "steps": [_step(step) for step in fields["steps"]]}}


def _step(fields: dict[str, Any]) -> dict[str, Any]:
    elements = [_step(element) for element in fields["elements"]]
    return {**fields, "error": truncate(fields["error"], ROW_MAX_LENGTH), "elements": elements}


SCREENS: dict[str, Screen] = {
    "jobs": jobs,
    "stage-counts": stage_counts,
    "waiting-ids": waiting_ids,
    "failed": failed,
    "failure-groups": failure_groups,
    "history": history,
    "history-counts": history_counts,
    "search": search,
    "job": job,
    "stack": stack,
    "output": output,
    "workflow": workflow,
    "tasks": task_screens.tasks,
    "task": task_screens.task,
    "timeline": task_screens.timeline,
    "overview": cluster_screens.overview,
    "counts": cluster_screens.counts,
    "members": cluster_screens.members,
    "queues": cluster_screens.queues,
    "pauses": cluster_screens.pauses,
    "overrides": limit_overrides.overrides,
    "schedules": cluster_screens.schedules,
}
