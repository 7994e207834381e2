"""The read-only JSON API of the dashboard. Each screen has one endpoint, which queries only the data that it shows."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from typing import Any

from ..client import Client
from ..core.schema.requests import DURATION_BUCKETS_MS, GetStats, Refused, Stats
from ..core.schema.schedules import SCHEDULE_TASK
from ..errors import Bug, JobFailed, JobNotFound, TaskNotFound
from ..hub import Hub
from ..node import Node
from ..runtime.cron import describe
from ..tasks.internals import internals
from ..tasks.task import Task
from ..views.models import ClusterView, JobView, JobViews, PlanView
from ..views.refusals import error_from_refusal
from .truncation import DETAIL_MAX_LENGTH, ROW_MAX_LENGTH, truncate

PAGE_MAX_COUNT = 50
"""The number of jobs on one page of a list."""
RESULT_TIMEOUT_S = 2.0
"""The timeout for fetching the result of a job that has already finished."""

Query = Mapping[str, str]
Screen = Callable[[Hub, Query], Awaitable[dict[str, Any]]]


async def overview(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the data for the overview page: the cluster status and the job counters."""
    status, stats = await asyncio.gather(hub.status(), _fetch_stats(hub, GetStats(task="")))
    return _response(
        cluster=_cluster_name(hub),
        queues=dict(status.queues),
        dead=status.dead,
        waits_ms=status.waits_ms,
        degraded=status.degraded,
        missing=status.missing,
        mixed=status.mixed,
        silent=status.silent,
        pauses=[str(item) for item in status.pauses],
        members=_members(status),
        totals=stats.totals,
        minutes=stats.minutes,
    )


async def members(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the members of the cluster."""
    status = await hub.status()
    return _response(members=_members(status), silent=status.silent)


def _members(status: ClusterView) -> list[dict[str, Any]]:
    return [{**item.to_dict(), "tasks": len(item.tasks)} for item in status.members]


def _cluster_name(hub: Hub) -> str:
    if isinstance(hub, Client):
        return hub.cluster
    return hub.settings.cluster or "" if isinstance(hub, Node) else ""


# --- jobs ---------------------------------------------------------------------------------------------------------


async def jobs(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of jobs from one queue or from all queues, in the order in which they are due."""
    page = await hub.all_jobs(
        query.get("task") or None,
        queue=_queue(query),
        text=query.get("text", ""),
        limit=PAGE_MAX_COUNT,
        after=query.get("after") or None,
    )
    return _job_list_response(page)


def _queue(query: Query) -> str | None:
    queue = query.get("queue")
    return queue if queue in ("global", "local", "delayed", "processing") else None


async def failed(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of dead letters, newest first."""
    page = await hub.failed_jobs(
        query.get("task") or None, text=query.get("text", ""), limit=PAGE_MAX_COUNT, after=query.get("after") or None
    )
    return _job_list_response(page)


def _job_list_response(page: JobViews) -> dict[str, Any]:
    return _response(jobs=[_row(item) for item in page.values()], total=page.total, more=page.more, silent=page.silent)


def _row(job: JobView) -> dict[str, Any]:
    fields = job.to_dict()
    del fields["traceback"]
    return {**truncate(fields, ROW_MAX_LENGTH), "id": job.id}


async def job(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the details of one job. For a finished job, return the result or error if it is still stored."""
    job_id = query.get("id", "")
    try:
        view = await hub.job(job_id)
    except JobNotFound:
        return _response(job={"id": job_id, **await _finished_job_fields(hub, job_id)})
    return _response(job={**truncate(view, DETAIL_MAX_LENGTH), "id": job_id})


async def stack(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the JSON data with the stack trace of a running job. The trace is empty if no node reports one."""
    return _response(stack=await hub.stack(query.get("id", "")))


async def _finished_job_fields(hub: Hub, job_id: str) -> dict[str, Any]:
    try:
        result = await hub.result(job_id, RESULT_TIMEOUT_S)
    except JobFailed as error:
        return {"state": "failed", "error": truncate(str(error), DETAIL_MAX_LENGTH)}
    except TimeoutError:
        raise JobNotFound(f"job {job_id!r} is in no queue, and no node reported its outcome") from None
    return {"state": "succeeded", "result": truncate(result, DETAIL_MAX_LENGTH)}


# --- tasks --------------------------------------------------------------------------------------------------------


async def tasks(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the list of tasks for the dashboard.

    Each entry has the task's job counters, run durations and pause rules, and the number of members that can run the
    task.
    """
    status, stats = await asyncio.gather(hub.status(), _fetch_stats(hub, GetStats(per_member=True)))
    member_counts: dict[str, int] = {}
    for member in status.members:
        if member.standing == "alive":
            for name in member.tasks:
                member_counts[name] = member_counts.get(name, 0) + 1
    histograms = _merged_histograms(stats)
    pauses: dict[str, list[dict[str, Any]]] = {}
    for item in status.pauses:
        pauses.setdefault(item.name, []).append(truncate(item, ROW_MAX_LENGTH))
    return _response(
        tasks=[
            {
                "name": name,
                "members": member_counts.get(name, 0),
                "counts": stats.tasks.get(name, {}),
                "pauses": pauses.get(name, []),
                **_duration_summary(histograms.get(name, [])),
            }
            for name in sorted(
                {*member_counts, *stats.tasks, *pauses} - {SCHEDULE_TASK}
            )  # Schedules have their own screen.
        ],
        silent=status.silent,
    )


def _merged_histograms(stats: Stats) -> dict[str, list[int]]:
    """Return the duration histogram of each task, summed over all members."""
    histograms: dict[str, list[int]] = {}
    for member_stats in stats.members:
        for name, cells in member_stats.durations.items():
            histograms[name] = [sum(pair) for pair in zip(histograms.get(name, [0] * len(cells)), cells, strict=True)]
    return histograms


async def _fetch_stats(hub: Hub, call: GetStats) -> Stats:
    answer = await hub.ask(call)
    if isinstance(answer, Refused):
        raise error_from_refusal(answer)
    if not isinstance(answer, Stats):
        raise Bug("unexpected reply type for a statistics query")
    return answer


def _duration_summary(cells: list[int]) -> dict[str, float | None]:
    """Return the mean and the 95th percentile of a duration histogram, in milliseconds. An unknown value is None.

    `cells[0]` is the sum of all durations. The remaining items are the counts of the histogram's buckets.
    """
    runs = sum(cells[1:])
    if not runs:
        return {"mean_ms": None, "most_ms": None}
    cumulative = 0
    p95_ms: float | None = None
    for limit_ms, count in zip(DURATION_BUCKETS_MS, cells[1:], strict=False):
        cumulative += count
        if cumulative >= 0.95 * runs:
            p95_ms = limit_ms
            break
    return {"mean_ms": cells[0] / runs, "most_ms": p95_ms}


async def task(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the details of one task: its job counts for the last hour, durations, members, options and parameters."""
    name = query.get("name", "")
    status, stats = await asyncio.gather(hub.status(), _fetch_stats(hub, GetStats(per_member=True, task=name)))
    histogram = _merged_histograms(stats).get(name, [])
    defining_members = [item for item in status.members if name in item.tasks and item.standing == "alive"]
    if not (defining_members or name in stats.tasks or any(item.name == name for item in status.pauses)):
        raise TaskNotFound(f"no member has a task {name!r}")
    return _response(
        name=name,
        **_describe_task(hub.find_task(name)),
        members=[{"name": item.name, "runs": _run_count(stats, item.name, name)} for item in defining_members],
        counts=stats.tasks.get(name, {}),
        minutes=stats.minutes,
        spans=[*zip([*DURATION_BUCKETS_MS, None], histogram[1:], strict=False)],
        **_duration_summary(histogram),
        pauses=[truncate(item, ROW_MAX_LENGTH) for item in status.pauses if item.name == name],
        silent=status.silent,
    )


def _run_count(stats: Stats, member: str, task: str) -> int:
    return sum(sum(item.durations.get(task, [0])[1:]) for item in stats.members if item.member.name == member)


def _describe_task(task: Task | None) -> dict[str, Any]:
    """Return a task's description, parameters and options as a dict for the dashboard.

    `task` is None if this process does not have the task. The dict's "params" entry is then None.
    """
    if task is None:
        return {"description": "", "params": None, "options": {}}
    definition, spec = internals(task).definition, internals(task).spec
    options = {
        "retries": definition.retries,
        "timeout": None if definition.timeout_ms is None else definition.timeout_ms / 1000,
        "priority": spec.priority,
        "scope": spec.scope,
    }
    return {
        "description": task.description,
        "params": [
            {"name": name, "hint": hint[:ROW_MAX_LENGTH], "default": default and default[:ROW_MAX_LENGTH]}
            for name, (hint, default) in internals(task).described_params().items()
        ],
        "options": options,
    }


# --- schedules ----------------------------------------------------------------------------------------------------


async def schedules(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the periodic tasks, and the schedules that were created at runtime."""
    status, runtime_schedules = await asyncio.gather(hub.status(), hub.plans())
    return _response(
        tasks=[{**item.to_dict(), "when": _describe_cron(item)} for item in status.plans],
        plans=[
            {
                **truncate(item.to_dict(), ROW_MAX_LENGTH),
                "name": item.name,
                "when": None if item.cron is None else describe(f"{item.cron} {item.tz}"),
            }
            for item in runtime_schedules
        ],
        silent=status.silent,
    )


def _describe_cron(plan: PlanView) -> str | None:
    """Describe a cron schedule in English. Return None for an interval schedule."""
    return describe(f"{plan.cron} {plan.tz}") if plan.cron else None


def _response(**fields: Any) -> dict[str, Any]:
    """Return the data of a JSON response: the given fields, and the server's current time under the key "now"."""
    # The page compares timestamps with the server's time, because the browser's clock may be wrong.
    return {"now": datetime.now(UTC).isoformat(), **fields}


SCREENS: dict[str, Screen] = {
    "overview": overview,
    "jobs": jobs,
    "failed": failed,
    "job": job,
    "stack": stack,
    "tasks": tasks,
    "task": task,
    "schedules": schedules,
    "members": members,
}
