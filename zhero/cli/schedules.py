"""`zhero schedules`: list the schedules. `zhero status --long` prints the same table of periodic tasks."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from ..client import Client
from ..runtime.cron import in_words
from ..views.models import PlanView
from .output import say, show_json, show_table, span
from .plans import show_made


async def schedules(client: Client, args: argparse.Namespace) -> bool:
    found, made = await client.status(), await client.plans()
    if args.json:
        show_json([*found.plans, *[it.to_dict() for it in made]])
        return True
    if found.plans:
        show_plans(found.plans)
    if made:
        show_made(made)
    if not (found.plans or made):
        say("there are no schedules")
    return True


def show_plans(plans: Sequence[PlanView]) -> None:
    """Print a table of the schedules that task definitions declare."""
    show_table(("PERIODIC", "RUNS", "ZONE", "NEXT"), [(it.name, _when(it), it.tz or None, _next(it)) for it in plans])


def _when(plan: PlanView) -> str:
    if plan.cron is None:
        return f"every {span(plan.frequency_ms)}"
    return in_words(f"{plan.cron} {plan.tz}") if plan.cron else "by cron"


def _next(plan: PlanView) -> str:
    if plan.stopped:
        return "stopped"
    if plan.due_in_ms is None:
        return "waiting: the owner's version does not support cron" if plan.cron == "" else "running"
    at = "" if plan.next_at is None else f": {plan.next_at:%a %Y-%m-%d %H:%M %Z}"
    return f"in {span(plan.due_in_ms)}{at}"
