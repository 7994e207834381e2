"""The reason why a schedule has no next run, for the command line and the dashboard."""

import asyncio

from zhero._api.hub import Hub
from zhero._api.queries.jobs import find
from zhero._api.tasks.dynamic_schedules.plan import Plan
from zhero._model.schema.ids import occurrence_id
from zhero._model.schema.requests import FindJob
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.views.models import ClusterView, PlanView, to_job_view
from zhero._runtime.channel import channel_of
from zhero._system.errors import NotReached


async def periodic_states(hub: Hub, status: ClusterView) -> list[str | None]:
    """Return the state of each of `status.plans`, such as "paused" or "running", or None if its next run is set."""
    return await asyncio.gather(*[_periodic_state(hub, status, plan) for plan in status.plans])


async def _periodic_state(hub: Hub, status: ClusterView, plan: PlanView) -> str | None:
    if plan.stopped:
        return "stopped"
    if plan.due_in_ms is not None:
        return None
    if _is_paused(status, plan.name):
        return "paused"
    try:
        runs = await find(channel_of(hub), FindJob(occurrence_id(plan.name, plan.number)), wait_s=0)
    except NotReached:
        return "unknown"
    if not runs and not any(plan.name in member.tasks for member in status.members):
        return "waiting"
    if not runs:  # A run that has just finished counts as running.
        return "running"
    run = to_job_view(runs[0])
    return "paused" if run.reason is not None and run.reason.kind == "paused" else run.stage


def dynamic_state(status: ClusterView, plan: Plan) -> str | None:
    """Return why a dynamic schedule starts no job at its next time, or None if it does."""
    if plan.paused:
        return "paused"
    return "task paused" if _is_paused(status, plan.task) or _is_paused(status, SCHEDULE_TASK) else None


def _is_paused(status: ClusterView, task: str) -> bool:
    return any(pause.name == task and not (pause.where or pause.is_scoped) for pause in status.pauses)
