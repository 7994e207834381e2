"""The dashboard's read-only endpoints about tasks: their definitions, counters and time series."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from zhero._api.hub import Hub
from zhero._api.queries.stage_counts import ASSIGNED, BLOCKED, count_by_task, count_jobs
from zhero._api.tasks.definition import TaskDefinition
from zhero._api.tasks.template import template_for
from zhero._model.schema.requests import DURATION_BUCKETS_MS, GetStats, ListJobs, Stats
from zhero._model.views.internal_tasks import is_internal_task
from zhero._model.views.models import to_json_value
from zhero._model.views.queues import PauseView
from zhero._runtime.channel import channel_of
from zhero._runtime.history.views import TimelinePoint
from zhero._system.errors import ParamsInvalid, TaskNotFound

from .cluster_screens import fetch_minutes, fetch_stats
from .messages import Query
from .slowdowns import slowdowns
from .truncation import ROW_MAX_LENGTH, truncate

PERIODS = {
    "15m": timedelta(minutes=15),
    "1h": timedelta(hours=1),
    "6h": timedelta(hours=6),
    "24h": timedelta(hours=24),
    "7d": timedelta(days=7),
}

_TASK_STAGES = ("waiting", "running", "retrying")
_COUNTS = ("succeeded", "failed", "retried")
_PERCENTILES = ("p50_ms", "p95_ms", "wait_p50_ms", "wait_p95_ms")


async def tasks(hub: Hub, query: Query) -> dict[str, Any]:
    """Return each task's job counters, run durations and pause rules, and the number of members that can run it."""
    status, stats = await asyncio.gather(hub.status(), fetch_stats(hub, GetStats(per_member=True)))
    member_counts = Counter(name for member in status.members if member.standing == "alive" for name in member.tasks)
    histograms = _merged_histograms(stats)
    pauses: dict[str, list[dict[str, Any]]] = {}
    for item in status.pauses:
        if item.queue is None and not item.is_scoped:
            pauses.setdefault(item.name, []).append(_pause(item))
    names = sorted({*member_counts, *stats.tasks, *pauses})
    # The ready jobs can be millions, so they come from the members' counts, and only the other ones are listed.
    calls = (ListJobs(stage="running"), ListJobs(stage="retrying"), ASSIGNED, BLOCKED)
    running, retrying, assigned, blocked = [await count_by_task(channel_of(hub), call, names) for call in calls]
    return {
        "tasks": [
            {
                "name": name,
                "members": member_counts[name],
                "counts": stats.tasks.get(name, {}),
                "waiting": _ready_count(stats, name) + assigned[name] + blocked[name],
                "running": running[name],
                "retrying": retrying[name],
                "pauses": pauses.get(name, []),
                "mean_ms": _mean_ms(histograms.get(name, [])),
            }
            for name in names
            if name in pauses or not is_internal_task(name)  # A pause is always shown, so that it can be lifted.
        ],
        "silent": status.silent,
    }


def _pause(pause: PauseView) -> dict[str, Any]:
    return {**truncate(pause, ROW_MAX_LENGTH), "rule": str(pause)}


def _merged_histograms(stats: Stats) -> dict[str, list[int]]:
    """Return the duration histogram of each task, summed over all members."""
    histograms: dict[str, list[int]] = {}
    for member_stats in stats.members:
        for name, cells in member_stats.durations.items():
            histograms[name] = [sum(pair) for pair in zip(histograms.get(name, [0] * len(cells)), cells, strict=True)]
    return histograms


def _ready_count(stats: Stats, task: str) -> int:
    """Count the jobs of a task that wait for a worker, including those that a pause or a limit blocks."""
    return sum(sum((member.backlog or {}).get(task, [])[:3]) for member in stats.members)


def _mean_ms(cells: list[int]) -> float | None:
    """Return the mean of a duration histogram, which starts with the sum of its durations, or None if it is empty."""
    runs = sum(cells[1:])
    return cells[0] / runs if runs else None


async def task(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the details of one task: its job counts for the last hour, durations, members, options and parameters."""
    name = query.get("name", "")
    status, stats = await asyncio.gather(hub.status(), fetch_stats(hub, GetStats(per_member=True, task=name)))
    histogram = _merged_histograms(stats).get(name, [])
    defining_members = [item for item in status.members if name in item.tasks and item.standing == "alive"]
    if not (defining_members or name in stats.tasks or any(item.name == name for item in status.pauses)):
        raise TaskNotFound(f"no member has a task {name!r}")
    return {
        "name": name,
        **_describe_task(template_for(name, hub).definition),
        "members": [{"name": item.name, "runs": _run_count(stats, item.name, name)} for item in defining_members],
        "counts": stats.tasks.get(name, {}),
        **{stage: await count_jobs(channel_of(hub), ListJobs(name, stage=stage)) for stage in _TASK_STAGES},
        "minutes": await fetch_minutes(hub, query, name),
        "spans": [*zip([*DURATION_BUCKETS_MS, None], histogram[1:], strict=False)],
        "mean_ms": _mean_ms(histogram),
        "pauses": [_pause(item) for item in status.pauses if item.name == name and not item.is_scoped],
        "override": next((to_json_value(limit.override) for limit in status.limits if limit.name == f"{name}()"), None),
        "silent": status.silent,
    }


def _run_count(stats: Stats, member: str, task: str) -> int:
    return sum(sum(item.durations.get(task, [0])[1:]) for item in stats.members if item.member.name == member)


def _describe_task(task: TaskDefinition | None) -> dict[str, Any]:
    """Return a task's description, parameters and options as a dict for the dashboard.

    `task` is None if this process does not have the task. The dict's "params" entry is then None.
    """
    if task is None:
        return {"description": "", "params": None, "options": {}}
    parsed, spec = task.options, task.spec
    options = {
        "retries": parsed.retries,
        "timeout": None if parsed.timeout_ms is None else parsed.timeout_ms / 1000,
        "priority": spec.priority,
        "scope": spec.scope,
    }
    return {
        "description": task.description,
        "params": [
            {"name": name, "hint": hint[:ROW_MAX_LENGTH], "default": default and default[:ROW_MAX_LENGTH]}
            for name, (hint, default) in task.described_params().items()
        ],
        "options": options,
    }


async def timeline(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the time series of one task, or of all tasks together, and a summary of each task."""
    name, period = query.get("task") or None, query.get("period", "1h")
    if period not in PERIODS:
        raise ParamsInvalid(f"period: expected one of {', '.join(PERIODS)}")
    data = await hub.timeline(name, since=PERIODS[period])
    slower = {slowdown.name: truncate(slowdown, ROW_MAX_LENGTH) for slowdown in slowdowns(data)}
    summary = {column: sum(_column(data.total, column)) for column in _COUNTS}
    if name and name in data.summary:  # Percentiles over a whole period exist only by task.
        summary = _columns(data.summary[name])
    return {
        "start": data.total[0].at.isoformat(),
        "step_ms": data.step // timedelta(milliseconds=1),
        "deploys": [deploy.at.isoformat() for deploy in data.deploys],
        "series": {column: _column(data.total, column) for column in (*_COUNTS, *_PERCENTILES)},
        "summary": summary,
        "tasks": {
            task: {**_columns(point), "p50_series": _column(data.tasks[task], "p50_ms"), "slowdown": slower.get(task)}
            for task, point in data.summary.items()
            if not is_internal_task(task)
        },
        "silent": data.silent,
    }


def _column(points: Sequence[TimelinePoint], column: str) -> list[Any]:
    return [getattr(point, column) for point in points]


def _columns(point: TimelinePoint) -> dict[str, Any]:
    return {column: getattr(point, column) for column in (*_COUNTS, *_PERCENTILES)}
