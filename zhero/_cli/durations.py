"""`zhero durations`: show the throughput, failures, wait time and run time of tasks over time."""

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import asdict

from zhero._api.client.client import Client
from zhero._dashboard.slowdowns import Slowdown, slowdowns
from zhero._model.views.internal_tasks import is_internal_task
from zhero._model.views.local_times import format_time
from zhero._runtime.history.views import Timeline, TimelinePoint
from zhero._system.diagnostics.durations import format_duration

from .output import Untruncated, can_print, print_notice, show_json, show_table, warn_unresponsive

TREND_LENGTH = 24
"""The number of characters in the small chart of a task's run time."""
_BARS, _ASCII_BARS = "·▁▂▃▄▅▆▇█", ".12345678"
"""The mark for a period without jobs, and then the eight heights."""
_COLUMNS = ("SUCCEEDED", "FAILED", "RETRIED", "WAIT P50", "WAIT P95", "RUN P50", "RUN P95")


async def durations(client: Client, args: argparse.Namespace) -> bool:
    timeline = await client.timeline(args.name, since=args.since, until=args.until, step=args.step)
    slower = slowdowns(timeline)
    if args.json:
        show_json({**timeline.to_dict(), "slowdowns": [asdict(slowdown) for slowdown in slower]})
    elif args.name is None:
        show_table(("TASK", *_COLUMNS, "RUN P50 OVER TIME", "CHANGE"), _task_rows(timeline, slower))
        if timeline.deploys:
            print("\nnodes started at", ", ".join(format_time(deploy.at) for deploy in timeline.deploys))
    else:
        show_table(("FROM", *_COLUMNS, "EVENTS"), _period_rows(timeline, slower))
    if not timeline.tasks:
        print_notice(f"no job has finished since {format_time(timeline.since)}")
    warn_unresponsive(timeline.silent)
    return True


def _task_rows(timeline: Timeline, slower: Sequence[Slowdown]) -> Iterator[Sequence[object]]:
    """Yield a row for each task. The tasks that got slower come first."""
    changes = {slowdown.name: slowdown for slowdown in slower}
    for name in dict.fromkeys([*changes, *timeline.tasks]):
        if not is_internal_task(name):
            change = changes.get(name)
            text = None if change is None else Untruncated(f"{_describe(change)} since {format_time(change.since)}")
            yield name, *_cells(timeline.summary[name]), _trend(timeline.tasks[name]), text


def _period_rows(timeline: Timeline, slower: Sequence[Slowdown]) -> Iterator[Sequence[object]]:
    """Yield a row for each period in which the task had jobs or nodes started."""
    for point in timeline.total:
        has_deploy = any(point.at <= deploy.at < point.at + timeline.step for deploy in timeline.deploys)
        events = ["nodes started"] if has_deploy else []
        events += [_describe(slowdown) for slowdown in slower if slowdown.since == point.at]
        if events or point != TimelinePoint(point.at):
            yield point.at, *_cells(point), ", ".join(events)


def _cells(point: TimelinePoint) -> Sequence[object]:
    times_ms = (point.wait_p50_ms, point.wait_p95_ms, point.p50_ms, point.p95_ms)
    return (
        point.succeeded,
        point.failed,
        point.retried,
        *(None if ms is None else format_duration(ms) for ms in times_ms),
    )


def _describe(slowdown: Slowdown) -> str:
    label = "slower" if slowdown.percentile == "p50" else f"{slowdown.percentile} slower"
    return f"{label}: from {format_duration(slowdown.before_ms)} to {format_duration(slowdown.after_ms)}"


def _trend(points: Sequence[TimelinePoint]) -> str:
    """Draw the median run times as bars. Each bar shows the highest median of its periods, and a dot shows none."""
    size = -(-len(points) // TREND_LENGTH)
    parts = [points[begin : begin + size] for begin in range(0, len(points), size)]
    values = [max((point.p50_ms for point in part if point.p50_ms is not None), default=None) for part in parts]
    top = max(filter(None, values), default=1)
    marks = _BARS if can_print(_BARS) else _ASCII_BARS
    gap, bars = marks[0], marks[1:]
    return "".join(gap if value is None else bars[round(value / top * (len(bars) - 1))] for value in values)
