"""The dashboard's read-only endpoints about the cluster: its overview, members, queues, limits and schedules."""

import asyncio
from datetime import timedelta
from typing import Any

from zhero._api.client.client import Client
from zhero._api.hub import Hub
from zhero._api.node.node import Node
from zhero._api.queries.problems import collect_problems
from zhero._api.queries.stage_counts import BLOCKED, count_by_queue, count_by_stage
from zhero._api.tasks.dynamic_schedules.plan import Plan, list_schedules
from zhero._core.dispatch.waiters import COUNTERS
from zhero._model.cron.expressions import describe
from zhero._model.schema.requests import GetStats, Stats
from zhero._model.views.internal_tasks import has_history
from zhero._model.views.models import ClusterView, JobView, PlanView, to_json_value
from zhero._runtime.channel import channel_of

from .messages import Query
from .schedules import dynamic_state, periodic_states
from .truncation import ROW_MAX_LENGTH, truncate


async def overview(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the data for the overview page: the cluster status and the job counters."""
    status, stats, minutes = await asyncio.gather(hub.status(), fetch_stats(hub, GetStats()), fetch_minutes(hub, query))
    charted = [counters for task, counters in stats.tasks.items() if has_history(task)]
    return {
        "cluster": _cluster_name(hub),
        "problems": [problem.to_dict() for problem in await collect_problems(hub, status)],
        "queues": dict(status.queues),
        "stages": await count_by_stage(channel_of(hub), status),
        "dead": status.dead,
        "waits_ms": status.waits_ms,
        "degraded": status.degraded,
        "missing": status.missing,
        "mixed": status.mixed,
        "silent": status.silent,
        "pauses": [str(item) for item in status.pauses if item.queue is None and not item.is_scoped],
        "scoped_pauses": [str(item) for item in status.pauses if item.is_scoped],
        "paused_queues": [name for name, queue in status.named_queues.items() if queue.is_paused],
        "unserved_queues": [name for name, queue in status.named_queues.items() if queue.is_unserved],
        "outboxes": [to_json_value(outbox) for outbox in status.outboxes],
        "members": _members(status),
        "deaths": to_json_value(status.deaths),
        "totals": {name: sum(counters.get(name, 0) for counters in charted) for name in COUNTERS},
        "minutes": minutes,
    }


async def counts(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the number of jobs in each stage, which the menu shows, and the recent deaths of members."""
    status = await hub.status()
    stages = await count_by_stage(channel_of(hub), status)
    return {"stages": stages, "deaths": to_json_value(status.deaths), "silent": status.silent}


async def members(hub: Hub, query: Query) -> dict[str, Any]:
    status = await hub.status()
    return {"members": _members(status), "deaths": to_json_value(status.deaths), "silent": status.silent}


async def pauses(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the pauses that neither the Tasks screen nor the Queues screen shows, such as those by tags."""
    rules = [item for item in (await hub.status()).pauses if item.is_scoped]
    return {"pauses": [{"rule": str(item), "until": to_json_value(item.until)} for item in rules]}


async def queues(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the named queues and the limits, with their current usage."""
    status = await hub.status()
    blocked = await count_by_queue(channel_of(hub), BLOCKED, status.named_queues)
    return {
        "queues": [{**to_json_value(queue), "blocked": blocked[name]} for name, queue in status.named_queues.items()],
        "limits": to_json_value(status.limits),
        "limit_overrides": status.limit_overrides,
        "silent": status.silent,
    }


def _members(status: ClusterView) -> list[dict[str, Any]]:
    return [{**item.to_dict(), "tasks": len(item.tasks)} for item in status.members]


def _cluster_name(hub: Hub) -> str:
    if isinstance(hub, Client):
        return hub.cluster
    return hub.settings.cluster or "" if isinstance(hub, Node) else ""


async def fetch_stats(hub: Hub, call: GetStats) -> Stats:
    """Return the cluster's counters, with the details that `Hub.stats` leaves out."""
    return await channel_of(hub).request(call, Stats)


async def fetch_minutes(hub: Hub, query: Query, task: str | None = None) -> list[int]:
    """Return `[succeeded, failed, succeeded, ...]` for each minute of the last hour, the current minute first."""
    # The page draws its charts from the timeline. It polls too often to make every member flush its history each time.
    if query.get("minutes") == "no":
        return []
    timeline = await hub.timeline(task, since=timedelta(minutes=59))
    return [count for point in reversed(timeline.total) for count in (point.succeeded, point.failed)]


async def schedules(hub: Hub, query: Query) -> dict[str, Any]:
    """Return the periodic tasks, and the dynamic schedules."""
    status, dynamic_schedules, last_runs = await asyncio.gather(hub.status(), list_schedules(hub), hub.last_runs())
    return {
        "tasks": [
            {
                **item.to_dict(),
                "state": state,
                "when": _describe_cron(item),
                "last_run": _last_run(last_runs.get(item.name)),
            }
            for item, state in zip(status.plans, await periodic_states(hub, status), strict=True)
        ],
        "plans": [
            {
                **truncate(item.to_dict(), ROW_MAX_LENGTH),
                "name": item.name,
                "state": dynamic_state(status, item),
                "when": _describe_cron(item),
                "last_run": _last_run(last_runs.get(f"plan:{item.name}")),
            }
            for item in dynamic_schedules
        ],
        "silent": status.silent,
    }


def _last_run(job: JobView | None) -> dict[str, Any] | None:
    if job is None:
        return None
    return {
        "id": job.id,
        **truncate(
            {"state": job.state, "stage": job.stage, "ended_at": job.ended_at, "error": job.error}, ROW_MAX_LENGTH
        ),
    }


def _describe_cron(plan: PlanView | Plan) -> str | None:
    """Describe a cron schedule in English. Return None for an interval schedule."""
    return describe(f"{plan.cron} {plan.tz}") if plan.cron else None
