"""`zhero schedules` and `zhero plan`. `zhero status --long` prints the same table of periodic tasks."""

import argparse
from collections.abc import Mapping, Sequence
from datetime import timedelta

from zhero._api.client.client import Client
from zhero._api.tasks.dynamic_schedules.plan import Plan, list_schedules
from zhero._api.tasks.shell_values import guess_values
from zhero._dashboard.schedules import dynamic_state, periodic_states
from zhero._model.cron.expressions import describe
from zhero._model.views.local_times import format_time
from zhero._model.views.models import ClusterView, JobView, PlanView
from zhero._system.diagnostics.durations import format_duration

from .job_text import format_last_run
from .output import print_notice, show_json, show_table, warn_unresponsive


async def schedules(client: Client, args: argparse.Namespace) -> bool:
    status, last_runs = await client.status(), await client.last_runs()
    dynamic_schedules = await list_schedules(client)  # The periodic tasks are shown even during a loss.
    if args.json:
        periodic = [
            {**plan.to_dict(), "state": state, "last_run": last_runs.get(plan.name)}
            for plan, state in zip(status.plans, await periodic_states(client, status), strict=True)
        ]
        dynamic = [
            {**plan.to_dict(), "state": dynamic_state(status, plan), "last_run": last_runs.get(f"plan:{plan.name}")}
            for plan in dynamic_schedules
        ]
        show_json([*periodic, *dynamic])
    else:
        if status.plans:
            await show_periodic_tasks(client, status, last_runs)
        if dynamic_schedules:
            _show_dynamic_schedules(status, dynamic_schedules, last_runs)
        if not (status.plans or dynamic_schedules):
            print_notice("there are no schedules")
    if any(loss.shard == "delayed" for loss in status.losses):
        print_notice(
            "dynamic schedules may be missing, because the delayed queue is lost or damaged; see `zhero status`"
        )
    warn_unresponsive(last_runs.silent)
    return True


async def show_periodic_tasks(client: Client, status: ClusterView, last_runs: Mapping[str, JobView]) -> None:
    rows = [
        (*_periodic_row(task), _format_next_run(task, state), format_last_run(last_runs.get(task.name)))
        for task, state in zip(status.plans, await periodic_states(client, status), strict=True)
    ]
    show_table(("PERIODIC", "RUNS", "ZONE", "NEXT", "LAST"), rows)


def _periodic_row(task: PlanView) -> Sequence[object]:
    return task.name, _format_rule(task.cron, task.tz, task.frequency_ms), task.tz or None


def _format_rule(cron: str | None, zone: str | None, frequency_ms: float) -> str:
    if cron is None:
        return f"every {format_duration(frequency_ms)}"
    return describe(f"{cron} {zone}") if cron else "by cron"


def _format_next_run(plan: PlanView, state: str | None) -> str | None:
    if plan.due_in_ms is None:
        return "waiting: the owner does not support cron" if plan.cron == "" and not plan.stopped else state
    at = "" if plan.next_at is None else f": {plan.next_at:%a %Y-%m-%d %H:%M %Z}"
    return f"in {format_duration(plan.due_in_ms)}{at}"


async def plan(client: Client, args: argparse.Namespace) -> bool:
    if args.act == "run_now":
        print((await client.run_plan(args.name)).id)
        return True
    if args.act is not None:
        actions = {"pause": client.pause_plan, "resume": client.resume_plan, "remove": client.remove_plan}
        await actions[args.act](args.name)
        return True
    schedule = await client.plan(
        args.name,
        args.task,
        guess_values(dict(args.params)),
        cron=args.cron,
        tz=args.tz,
        frequency=timedelta(milliseconds=round((args.every_s or 0) * 1000)),
        until=args.until,
        times=args.times,
        tags=dict(args.tags),
    )
    print_notice(f"next run of {schedule.name}: {_format_next_job(schedule)}")
    return True


def _show_dynamic_schedules(status: ClusterView, plans: Sequence[Plan], last_runs: Mapping[str, JobView]) -> None:
    show_table(
        ("SCHEDULE", "TASK", "PARAMS", "RUNS", "ZONE", "NEXT", "LAST"),
        [(*_dynamic_row(status, plan), format_last_run(last_runs.get(f"plan:{plan.name}"))) for plan in plans],
    )


def _dynamic_row(status: ClusterView, schedule: Plan) -> Sequence[object]:
    when = _format_rule(schedule.cron, schedule.tz, schedule.frequency)
    next_job = dynamic_state(status, schedule) or _format_next_job(schedule)
    return schedule.name, schedule.task, schedule.params or None, when, schedule.tz, next_job


def _format_next_job(schedule: Plan) -> str:
    if schedule.next_at is None:
        return "paused"
    return format_time(schedule.next_at) if schedule.cron is None else f"{schedule.next_at:%a %Y-%m-%d %H:%M %Z}"
