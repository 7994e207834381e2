"""Detection of the tasks whose run time has increased, for the command line and the dashboard."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from ..history.views import Timeline, TimelinePoint

RATIO_MIN = 1.5
DIFFERENCE_MIN_MS = 20
"""A smaller increase of the run time than `RATIO_MIN` or this difference counts as noise."""
RUNS_MIN_COUNT = 10
"""The number of runs that are needed before and after a change. The median of fewer runs varies too much."""
_RESOLUTION_MS = 1.0


@dataclass(frozen=True, slots=True)
class Slowdown:
    """An increase of the median run time of a task.

    Attributes:
        name: The name of the task.
        before_ms: The median run time before `since`.
        after_ms: The median run time from `since` on.
        ratio: `after_ms` divided by `before_ms`.
        since: The start of the minute or hour in which the run time changed.
    """

    name: str
    before_ms: float
    after_ms: float
    ratio: float
    since: datetime


def slowdowns(timeline: Timeline) -> list[Slowdown]:
    """Return the tasks that got slower during the period of `timeline`, largest ratio first."""
    changes = [_largest_change(name, points) for name, points in timeline.tasks.items()]
    found = [
        change
        for change in changes
        if change is not None and change.ratio >= RATIO_MIN and change.after_ms - change.before_ms >= DIFFERENCE_MIN_MS
    ]
    return sorted(found, key=lambda change: -change.ratio)


def _largest_change(name: str, points: Sequence[TimelinePoint]) -> Slowdown | None:
    """Split a series at the point where its two parts differ most, so that a recent change is found like an old one.

    The parts are compared on a logarithmic scale, and each point is weighted by its number of runs.
    """
    samples = [
        (point.at, max(1, point.succeeded + point.failed + point.retried), math.log(max(point.p50_ms, _RESOLUTION_MS)))
        for point in points
        if point.p50_ms is not None
    ]
    total_count, total_sum = sum(count for _, count, _ in samples), sum(count * value for _, count, value in samples)
    best, best_score = None, 0.0
    count_before, sum_before = 0, 0.0
    for at, count, value in samples:
        count_after = total_count - count_before
        if min(count_before, count_after) >= RUNS_MIN_COUNT:
            before, after = sum_before / count_before, (total_sum - sum_before) / count_after
            score = count_before * count_after * (after - before) ** 2
            if score > best_score:
                best, best_score = (before, after, at), score
        count_before += count
        sum_before += count * value
    if best is None:
        return None
    before, after, since = best
    return Slowdown(name, math.exp(before), math.exp(after), math.exp(after - before), since)
