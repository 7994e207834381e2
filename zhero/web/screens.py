"""The read-only JSON API of the dashboard. Each screen has one endpoint, which queries only the data that it shows."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from typing import Any

from ..client import Client
from ..core.schema.requests import DURATION_BUCKETS_MS, GetStats, Refused, Stats
from ..core.schema.values import SCHEDULE_TASK
from ..errors import Bug, JobFailed, JobNotFound, TaskNotFound
from ..hub import Hub
from ..node import Node
from ..runtime.cron import describe
from ..tasks.task import Task, internals
from ..views.models import ClusterView, JobView, JobViews, PlanView
from ..views.refusals import error_from_refusal
from .cutting import ROW_LENGTH, WHOLE_LENGTH, cut

PAGE_COUNT = 50
"""The number of jobs on one page of a list."""
ENDED_WITHIN_S = 2.0
"""The timeout for fetching the outcome of a job that is no longer in any queue."""

Query = Mapping[str, str]
Screen = Callable[[Hub, Query], Awaitable[dict[str, Any]]]


async def overview(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the cluster status, and the counters from which the page computes rates."""
    status, stats = await asyncio.gather(hub.status(), _stats(hub, GetStats(task="")))
    return _told(
        cluster=_cluster_of(hub),
        queues=dict(status.queues),
        dead=status.dead,
        waits_ms=status.waits_ms,
        degraded=status.degraded,
        missing=status.missing,
        mixed=status.mixed,
        silent=status.silent,
        pauses=[str(it) for it in status.pauses],
        members=_members(status),
        totals=stats.totals,
        minutes=stats.minutes,
    )


async def members(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the members of the cluster."""
    status = await hub.status()
    return _told(members=_members(status), silent=status.silent)


def _members(status: ClusterView) -> list[dict[str, Any]]:
    return [{**it.to_dict(), "tasks": len(it.tasks)} for it in status.members]


def _cluster_of(hub: Hub) -> str:
    if isinstance(hub, Client):
        return hub.cluster
    return hub.settings.cluster or "" if isinstance(hub, Node) else ""


# --- jobs ---------------------------------------------------------------------------------------------------------


async def jobs(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of jobs from one queue or from all queues, in the order in which they are due."""
    found = await hub.all_jobs(
        query.get("task") or None,
        queue=_queue(query),
        text=query.get("text", ""),
        limit=PAGE_COUNT,
        after=query.get("after") or None,
    )
    return _listed(found)


def _queue(query: Query) -> str | None:
    queue = query.get("queue")
    return queue if queue in ("global", "local", "delayed", "processing") else None


async def failed(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of dead letters, newest first."""
    found = await hub.failed_jobs(
        query.get("task") or None, text=query.get("text", ""), limit=PAGE_COUNT, after=query.get("after") or None
    )
    return _listed(found)


def _listed(found: JobViews) -> dict[str, Any]:
    return _told(jobs=[_row(it) for it in found.values()], total=found.total, more=found.more, silent=found.silent)


def _row(job: JobView) -> dict[str, Any]:
    told = job.to_dict()
    del told["traceback"]
    return {**cut(told, ROW_LENGTH), "id": job.id}


async def job(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one job. For a finished job, return its outcome if the result store still has it."""
    job_id = query.get("id", "")
    try:
        found = await hub.job(job_id)
    except JobNotFound:
        return _told(job={"id": job_id, **await _ended(hub, job_id)})
    return _told(job={**cut(found, WHOLE_LENGTH), "id": job_id})


async def stack(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the current stack trace of a running job, or "" if no node reports one."""
    return _told(stack=await hub.stack(query.get("id", "")))


async def _ended(hub: Hub, job_id: str) -> dict[str, Any]:
    try:
        result = await hub.result(job_id, ENDED_WITHIN_S)
    except JobFailed as error:
        return {"state": "failed", "error": cut(str(error), WHOLE_LENGTH)}
    except TimeoutError:
        raise JobNotFound(f"job {job_id!r} is in no queue, and no node reported its outcome") from None
    return {"state": "succeeded", "result": cut(result, WHOLE_LENGTH)}


# --- tasks --------------------------------------------------------------------------------------------------------


async def tasks(hub: Hub, query: Query) -> dict[str, Any]:
    """Return each task with its member count, counters, durations and pauses."""
    status, stats = await asyncio.gather(hub.status(), _stats(hub, GetStats(per_member=True)))
    at: dict[str, int] = {}
    for member in status.members:
        if member.standing == "alive":
            for name in member.tasks:
                at[name] = at.get(name, 0) + 1
    spans = _spans(stats)
    pauses: dict[str, list[dict[str, Any]]] = {}
    for it in status.pauses:
        pauses.setdefault(it.name, []).append(cut(it, ROW_LENGTH))
    return _told(
        tasks=[
            {
                "name": name,
                "members": at.get(name, 0),
                "counts": stats.tasks.get(name, {}),
                "pauses": pauses.get(name, []),
                **_durations(spans.get(name, [])),
            }
            for name in sorted({*at, *stats.tasks, *pauses} - {SCHEDULE_TASK})  # Schedules have their own screen.
        ],
        silent=status.silent,
    )


def _spans(stats: Stats) -> dict[str, list[int]]:
    """Return the duration histogram of each task, summed over all members."""
    spans: dict[str, list[int]] = {}
    for of_member in stats.members:
        for name, cells in of_member.durations.items():
            spans[name] = [sum(both) for both in zip(spans.get(name, [0] * len(cells)), cells, strict=True)]
    return spans


async def _stats(hub: Hub, call: GetStats) -> Stats:
    answer = await hub.ask(call)
    if isinstance(answer, Refused):
        raise error_from_refusal(answer)
    if not isinstance(answer, Stats):
        raise Bug("unexpected reply type for a statistics query")
    return answer


def _durations(cells: list[int]) -> dict[str, float | None]:
    """Return the mean and the 95th percentile of a duration histogram, in milliseconds. None means unknown.

    The first cell of the histogram is the sum of all durations, and the others are the counts of its buckets.
    """
    runs = sum(cells[1:])
    if not runs:
        return {"mean_ms": None, "most_ms": None}
    seen = 0
    most_ms: float | None = None
    for limit_ms, count in zip(DURATION_BUCKETS_MS, cells[1:], strict=False):
        seen += count
        if seen >= 0.95 * runs:
            most_ms = limit_ms
            break
    return {"mean_ms": cells[0] / runs, "most_ms": most_ms}


async def task(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the details of one task: its last hour, durations, members, options and parameters."""
    name = query.get("name", "")
    status, stats = await asyncio.gather(hub.status(), _stats(hub, GetStats(per_member=True, task=name)))
    spans = _spans(stats).get(name, [])
    known = [it for it in status.members if name in it.tasks and it.standing == "alive"]
    if not (known or name in stats.tasks or any(it.name == name for it in status.pauses)):
        raise TaskNotFound(f"no member has a task {name!r}")
    return _told(
        name=name,
        **_described(hub.find_task(name)),
        members=[{"name": it.name, "runs": _runs_at(stats, it.name, name)} for it in known],
        counts=stats.tasks.get(name, {}),
        minutes=stats.minutes,
        spans=[*zip([*DURATION_BUCKETS_MS, None], spans[1:], strict=False)],
        **_durations(spans),
        pauses=[cut(it, ROW_LENGTH) for it in status.pauses if it.name == name],
        silent=status.silent,
    )


def _runs_at(stats: Stats, member: str, task: str) -> int:
    return sum(sum(it.durations.get(task, [0])[1:]) for it in stats.members if it.member.name == member)


def _described(found: Task | None) -> dict[str, Any]:
    """Describe a task's parameters and options. `params` is None if this process does not have the task."""
    if found is None:
        return {"description": "", "params": None, "options": {}}
    definition, spec = internals(found).definition, internals(found).spec
    options = {
        "retries": definition.retries,
        "timeout": None if definition.timeout_ms is None else definition.timeout_ms / 1000,
        "priority": spec.priority,
        "scope": spec.scope,
    }
    return {
        "description": found.description,
        "params": [
            {"name": name, "hint": hint[:ROW_LENGTH], "default": default and default[:ROW_LENGTH]}
            for name, (hint, default) in internals(found).described_params().items()
        ],
        "options": options,
    }


# --- schedules ----------------------------------------------------------------------------------------------------


async def schedules(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the periodic tasks, and the schedules that were created at runtime."""
    status, made = await asyncio.gather(hub.status(), hub.plans())
    return _told(
        tasks=[{**it.to_dict(), "when": _when(it)} for it in status.plans],
        plans=[
            {
                **cut(it.to_dict(), ROW_LENGTH),
                "name": it.name,
                "when": None if it.cron is None else describe(f"{it.cron} {it.tz}"),
            }
            for it in made
        ],
        silent=status.silent,
    )


def _when(plan: PlanView) -> str | None:
    """Describe a cron schedule in English. Return None for an interval schedule."""
    return describe(f"{plan.cron} {plan.tz}") if plan.cron else None


def _told(**fields: Any) -> dict[str, Any]:
    """Add the server's time to a response. The page compares timestamps with it, as its own clock may be wrong."""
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
