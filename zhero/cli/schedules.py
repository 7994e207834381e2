"""`zhero schedules`: list the schedules. `zhero status --long` prints the same table of periodic tasks."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence

from ..client import Client
from ..runtime.cron import describe
from ..views.models import JobView, PlanView
from .job_text import format_last_run
from .output import format_duration, print_notice, show_json, show_table, warn_unresponsive
from .plans import show_runtime_schedules


async def schedules(client: Client, args: argparse.Namespace) -> bool:
    status, runtime_schedules, last_runs = await client.status(), await client.plans(), await client.last_runs()
    if args.json:
        periodic = [{**plan.to_dict(), "last_run": last_runs.get(plan.name)} for plan in status.plans]
        dynamic = [{**plan.to_dict(), "last_run": last_runs.get(f"plan:{plan.name}")} for plan in runtime_schedules]
        show_json([*periodic, *dynamic])
    else:
        if status.plans:
            show_periodic_tasks(status.plans, last_runs)
        if runtime_schedules:
            show_runtime_schedules(runtime_schedules, last_runs)
        if not (status.plans or runtime_schedules):
            print_notice("there are no schedules")
    warn_unresponsive(last_runs.silent)
    return True


def show_periodic_tasks(plans: Sequence[PlanView], last_runs: Mapping[str, JobView]) -> None:
    """Print a table of the periodic tasks and their schedules."""
    show_table(
        ("PERIODIC", "RUNS", "ZONE", "NEXT", "LAST"),
        [
            (
                *(schedule.name, _format_rule(schedule), schedule.tz or None, _format_next_run(schedule)),
                format_last_run(last_runs.get(schedule.name)),
            )
            for schedule in plans
        ],
    )


def _format_rule(plan: PlanView) -> str:
    if plan.cron is None:
        return f"every {format_duration(plan.frequency_ms)}"
    return describe(f"{plan.cron} {plan.tz}") if plan.cron else "by cron"


def _format_next_run(plan: PlanView) -> str:
    if plan.stopped:
        return "stopped"
    if plan.due_in_ms is None:
        return "waiting: the elected leader does not support cron" if plan.cron == "" else "running"
    at = "" if plan.next_at is None else f": {plan.next_at:%a %Y-%m-%d %H:%M %Z}"
    return f"in {format_duration(plan.due_in_ms)}{at}"
