"""`zhero schedules`: list the schedules. `zhero status --long` prints the same table of periodic tasks."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from ..client import Client
from ..runtime.cron import describe
from ..views.models import PlanView
from .output import format_duration, print_notice, show_json, show_table
from .plans import show_runtime_schedules


async def schedules(client: Client, args: argparse.Namespace) -> bool:
    status, runtime_schedules = await client.status(), await client.plans()
    if args.json:
        show_json([*status.plans, *[schedule.to_dict() for schedule in runtime_schedules]])
        return True
    if status.plans:
        show_periodic_tasks(status.plans)
    if runtime_schedules:
        show_runtime_schedules(runtime_schedules)
    if not (status.plans or runtime_schedules):
        print_notice("there are no schedules")
    return True


def show_periodic_tasks(plans: Sequence[PlanView]) -> None:
    """Print a table of the periodic tasks and their schedules."""
    show_table(
        ("PERIODIC", "RUNS", "ZONE", "NEXT"),
        [
            (schedule.name, _format_rule(schedule), schedule.tz or None, _format_next_run(schedule))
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
