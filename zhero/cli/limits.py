"""`zhero limits`: show each concurrency limit and rate limit with its current use."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from ..client import Client
from ..views.limits import LimitView
from .output import print_notice, show_json, show_table, warn_unresponsive


async def limits(client: Client, args: argparse.Namespace) -> bool:
    status = await client.status()
    if args.json:
        show_json(status.limits)
    elif status.limits:
        show_limits(status.limits)
    else:
        print_notice("the elected leader reports no limits")
    warn_unresponsive(status.silent)
    return True


def show_limits(views: Sequence[LimitView]) -> None:
    """Print a table of limits."""
    show_table(
        ("LIMIT", "ALLOWS", "RUNNING", "WAITING", "NEXT START", "TASKS"),
        (
            (limit.name, _format_rule(limit), limit.running, limit.waiting, limit.opens_at, ", ".join(limit.tasks))
            for limit in sorted(views, key=lambda limit: limit.name)
        ),
    )


def _format_rule(limit: LimitView) -> str:
    parts = [
        "in order" if limit.in_order else limit.max_running and f"{limit.max_running} at once",
        limit.rate,
        limit.by and f"for each {limit.by}",
        limit.per != "cluster" and f"per {limit.per}",
    ]
    return ", ".join(part for part in parts if isinstance(part, str))
