"""`zhero top`: show the state of the cluster at regular intervals, until Ctrl-C.

On a terminal, each screen replaces the previous one and is cropped to fit. Otherwise the screens are printed in
sequence.
"""

import argparse
import asyncio
import shutil
import sys
import textwrap
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from zhero._api.client.client import Client
from zhero._api.queries.problems import collect_problems
from zhero._api.queries.stage_counts import count_by_stage
from zhero._model.views.internal_tasks import fold_internal_tasks
from zhero._model.views.local_times import zone_label
from zhero._model.views.models import ClusterView, StatsView
from zhero._model.views.problems import Problem
from zhero._model.views.stages import JobStage
from zhero._runtime.channel import channel_of
from zhero._system.diagnostics.durations import format_duration
from zhero._system.diagnostics.logger import printable
from zhero._system.errors import NotReached
from zhero._system.os.terminals import enable_escapes

from .output import COUNTERS_NOTE, counter_header, format_table, print_notice, show_json
from .queues import QUEUE_COLUMNS, queue_rows, uses_queues

_CURSOR_TO_TOP, _CLEAR_LINE_END, _CLEAR_SCREEN_END = "\x1b[H", "\x1b[K", "\x1b[J"


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of the cluster's status and job counters. `at_s` is its time on the monotonic clock."""

    at_s: float
    status: ClusterView
    stats: StatsView
    stages: Mapping[JobStage, int]
    problems: Sequence[Problem] = ()


async def top(client: Client, args: argparse.Namespace) -> bool:
    """Print the state of the cluster every `args.every` seconds."""
    previous: Sample | None = None
    try:
        while True:
            try:
                status, stats = await asyncio.gather(client.status(), client.stats())
                stages = await count_by_stage(channel_of(client), status)
            except NotReached as error:
                # Keep trying, so that an operator can watch a restart from beginning to end.
                print_notice(f"{error}; retrying")
            else:
                sample = Sample(time.monotonic(), status, stats, stages, await collect_problems(client, status))
                if args.json:
                    problems = [problem.to_dict() for problem in sample.problems]
                    data = {"cluster": client.cluster, "status": status, "stats": stats, "problems": problems}
                    show_json({**data, "stages": stages}, indent=None)
                else:
                    _show(list(render_screen(client.cluster, sample, previous)))
                previous = sample
            await asyncio.sleep(args.every)
    except asyncio.CancelledError:  # Ctrl-C is the normal way to end this command.
        task = asyncio.current_task()
        assert task is not None
        task.uncancel()
        return True


def render_screen(cluster: str, sample: Sample, previous: Sample | None) -> Iterator[str]:
    """Yield the lines of one screen of `zhero top`. Job rates are measured since the `previous` sample."""
    status = sample.status
    owner = status.owner.name if status.owner is not None else "no member"
    now = datetime.now().astimezone()
    yield printable(f"cluster {cluster}, owner: {owner}, at {now:%H:%M:%S} {zone_label(now)}")
    stages = "  ".join(f"{stage} {count}" for stage, count in sample.stages.items())
    yield f"jobs  {stages}  under-replicated {status.degraded}"
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
    for problem in sample.problems:  # Cropping would remove the advice at the end.
        yield from textwrap.wrap(printable(f"! {problem.text}"), width, subsequent_indent="  ")
    yield ""
    yield from format_table(
        ("MEMBER", "STATE", "OWNER", "BUSY", "UNDER-REPLICATED", "LAST SEEN"),
        (
            (
                member.name,
                "lagging" if member.lagging else member.standing,
                "yes" if member.owner else "no",
                f"{member.busy}/{member.slots}",
                member.degraded,
                f"{format_duration(member.silent_ms)} ago",
            )
            for member in status.members
        ),
    )
    if uses_queues(status):
        yield ""
        yield from format_table(QUEUE_COLUMNS, queue_rows(status))
    yield ""
    totals = sample.stats.totals
    earlier = {} if previous is None else fold_internal_tasks(previous.stats.tasks)
    elapsed_s = 0 if previous is None else sample.at_s - previous.at_s
    rows = [
        (name, _per_second(counts, earlier.get(name, {}), elapsed_s), counts)
        for name, counts in fold_internal_tasks(sample.stats.tasks).items()
    ]
    rows.sort(key=lambda row: -(row[1] or 0))
    yield from format_table(
        ("TASK", "SUCCEEDED/S", *map(counter_header, totals)),
        ((name, rate, *(counts.get(counter) for counter in totals)) for name, rate, counts in rows),
    )
    if totals.get("dead", 0) > status.dead:
        yield f"({COUNTERS_NOTE})"


def _per_second(counts: Mapping[str, int], earlier: Mapping[str, int], elapsed_s: float) -> float | None:
    """Return a task's successful jobs per second between two samples, or None if the rate is unknown."""
    increase = counts.get("succeeded", 0) - earlier.get("succeeded", 0)
    # A total decreases when a member leaves, because its counters leave with it.
    return round(increase / elapsed_s, 1) if elapsed_s and increase >= 0 else None


def _show(lines: list[str]) -> None:
    if enable_escapes(sys.stdout):
        width, height = shutil.get_terminal_size()
        visible = [line[:width] + _CLEAR_LINE_END for line in lines[: height - 1]]
        print(_CURSOR_TO_TOP + "\n".join(visible), _CLEAR_SCREEN_END, sep="\n", end="", flush=True)
    else:
        print(*lines, "", sep="\n", flush=True)
