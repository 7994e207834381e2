"""`zhero plan`: create, change and remove schedules at runtime."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from ..client import Client
from ..planning import Plan
from ..runtime.cron import in_words
from ..tasks.typed import guessed
from .output import moment, say, show_table, span


async def plan(client: Client, args: argparse.Namespace) -> bool:
    if args.act is not None:
        job = await {
            "pause": client.pause_plan,
            "resume": client.resume_plan,
            "run_now": client.run_plan,
            "remove": client.remove_plan,
        }[args.act](args.name)
        if job is not None:
            print(job.id)
        return True
    made = await client.plan(
        args.name,
        args.task,
        {name: guessed(text) for name, text in args.params},
        cron=args.cron,
        tz=args.tz,
        frequency=round((args.every_s or 0) * 1000),
        until=args.until,
        times=args.times,
    )
    say(f"next run of {made.name}: {_next(made)}")
    return True


def show_made(plans: Sequence[Plan]) -> None:
    """Print a table of the schedules that were created at runtime."""
    show_table(("SCHEDULE", "TASK", "PARAMS", "RUNS", "ZONE", "NEXT"), [_row(it) for it in plans])


def _row(it: Plan) -> Sequence[object]:
    when = f"every {span(it.frequency)}" if it.cron is None else in_words(f"{it.cron} {it.tz}")
    return it.name, it.task, it.params or None, when, it.tz, _next(it)


def _next(it: Plan) -> str:
    if it.next_at is None:
        return "paused"
    return moment(it.next_at) if it.cron is None else f"{it.next_at:%a %Y-%m-%d %H:%M %Z}"
