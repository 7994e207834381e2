"""`zhero top`: show the state of the cluster at regular intervals, until Ctrl-C.

On a terminal, each screen replaces the previous one and is cropped to fit. Otherwise the screens are printed in
sequence.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass

from ..client import Client
from ..errors import NotReached
from ..views.log import printable
from ..views.models import ClusterView, StatsView
from .output import say, show_json, span, table

_FROM_THE_TOP, _REST_OF_LINE, _REST_OF_SCREEN = "\x1b[H", "\x1b[K", "\x1b[J"


@dataclass(frozen=True, slots=True)
class Look:
    """The status and counters of the cluster at one time. `at_s` comes from the monotonic clock."""

    at_s: float
    status: ClusterView
    stats: StatsView


async def top(client: Client, args: argparse.Namespace) -> bool:
    """Print the state of the cluster every `args.every` seconds."""
    before: Look | None = None
    try:
        while True:
            try:
                status, stats = await asyncio.gather(client.status(), client.stats())
            except NotReached as error:
                # Keep trying, so that an operator can watch a restart from beginning to end.
                say(f"{error}; retrying")
            else:
                look = Look(time.monotonic(), status, stats)
                if args.json:
                    show_json({"cluster": client.cluster, "status": status, "stats": stats}, indent=None)
                else:
                    _show(list(picture(client.cluster, look, before)))
                before = look
            await asyncio.sleep(args.every)
    except asyncio.CancelledError:  # Ctrl-C is the normal way to end this command.
        task = asyncio.current_task()
        assert task is not None
        task.uncancel()
        return True


def picture(cluster: str, look: Look, before: Look | None) -> Iterator[str]:
    """Yield the lines of one screen. Rates cover the time since the previous sample."""
    status = look.status
    owner = status.owner.name if status.owner is not None else "no member"
    yield printable(f"cluster {cluster}, delayed queue owned by {owner}, at {time.strftime('%H:%M:%S')}")
    queues = "  ".join(f"{queue} {count}" for queue, count in status.queues.items())
    yield f"queues   {queues}  dead {status.dead}  under-replicated {status.degraded}"
    if status.silent:
        yield printable(f"no reply from {', '.join(status.silent)}: their jobs are not counted")
    yield ""
    yield from table(
        ("MEMBER", "STATE", "OWNER", "BUSY", "UNDER-REPLICATED", "LAST SEEN"),
        (
            (
                member.name,
                "lagging" if member.lagging else member.standing,
                "yes" if member.owner else "no",
                f"{member.busy}/{member.slots}",
                member.degraded,
                f"{span(member.silent_ms)} ago",
            )
            for member in status.members
        ),
    )
    yield ""
    totals = look.stats.totals
    rows = [(name, _per_second(name, look, before), look.stats.tasks[name]) for name in sorted(look.stats.tasks)]
    rows.sort(key=lambda row: -(row[1] or 0))
    yield from table(
        ("TASK", "SUCCEEDED/S", *(name.upper() for name in totals)),
        ((name, rate, *(counts.get(it) for it in totals)) for name, rate, counts in rows),
    )


def _per_second(task: str, look: Look, before: Look | None) -> float | None:
    """Return the task's successful jobs per second between two samples, or None if the rate is unknown."""
    if before is None:
        return None
    more = look.stats.tasks[task].get("succeeded", 0) - before.stats.tasks.get(task, {}).get("succeeded", 0)
    # A total decreases when a member leaves, because its counters leave with it.
    return round(more / (look.at_s - before.at_s), 1) if more >= 0 else None


def _show(lines: list[str]) -> None:
    if sys.stdout.isatty():
        width, height = shutil.get_terminal_size()
        shown = [line[:width] + _REST_OF_LINE for line in lines[: height - 1]]
        print(_FROM_THE_TOP + "\n".join(shown), _REST_OF_SCREEN, sep="\n", end="", flush=True)
    else:
        print(*lines, "", sep="\n", flush=True)
