"""`zhero plan`: create, change and remove schedules at runtime."""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from ..client import Client
from ..runtime.cron import describe
from ..tasks.job import Job
from ..tasks.schedules import Plan
from ..tasks.shell_values import guess_value
from ..views.models import JobView
from .job_text import format_last_run
from .output import format_duration, format_time, print_notice, show_table


async def plan(client: Client, args: argparse.Namespace) -> bool:
    if args.act is not None:
        actions: dict[str, Callable[[str], Awaitable[Job[Any] | None]]] = {
            "pause": client.pause_plan,
            "resume": client.resume_plan,
            "run_now": client.run_plan,
            "remove": client.remove_plan,
        }
        job = await actions[args.act](args.name)
        if job is not None:
            print(job.id)
        return True
    schedule = await client.plan(
        args.name,
        args.task,
        {name: guess_value(text) for name, text in args.params},
        cron=args.cron,
        tz=args.tz,
        frequency=round((args.every_s or 0) * 1000),
        until=args.until,
        times=args.times,
    )
    print_notice(f"next run of {schedule.name}: {_format_next_run(schedule)}")
    return True


def show_runtime_schedules(plans: Sequence[Plan], last_runs: Mapping[str, JobView]) -> None:
    """Print a table of the schedules that were created at runtime."""
    show_table(
        ("SCHEDULE", "TASK", "PARAMS", "RUNS", "ZONE", "NEXT", "LAST"),
        [(*_row(schedule), format_last_run(last_runs.get(f"plan:{schedule.name}"))) for schedule in plans],
    )


def _row(schedule: Plan) -> Sequence[object]:
    when = (
        f"every {format_duration(schedule.frequency)}"
        if schedule.cron is None
        else describe(f"{schedule.cron} {schedule.tz}")
    )
    return schedule.name, schedule.task, schedule.params or None, when, schedule.tz, _format_next_run(schedule)


def _format_next_run(schedule: Plan) -> str:
    if schedule.next_at is None:
        return "paused"
    return format_time(schedule.next_at) if schedule.cron is None else f"{schedule.next_at:%a %Y-%m-%d %H:%M %Z}"
