"""Detection of the tasks whose run time has increased, for the command line and the dashboard."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from zhero._runtime.history.views import Timeline, TimelinePoint

DIFFERENCE_MIN_MS = 20
"""A smaller increase of the run time counts as noise."""
_RESOLUTION_MS = 1.0


class _Rule(NamedTuple):
    """When an increase of one percentile is more than noise."""

    percentile: str
    min_ratio: float
    min_count: int  # runs before the change, and after it
    sample_count: int  # runs in one sample
    min_contrast: float  # the variance between the two parts, divided by the variance within them


# The 95th percentile varies much more than the median, above all if about one run in 20 is slow.
_RULES = (_Rule("p50", 1.5, 10, 1, 0), _Rule("p95", 3, 100, 20, 25))

_Sample = tuple[datetime, int, float]
"""The start of a period, its number of runs, and the logarithm of a percentile of their run times."""


@dataclass(frozen=True, slots=True)
class Slowdown:
    """An increase of the run time of a task.

    Attributes:
        name: The name of the task.
        before_ms: The run time before `since`.
        after_ms: The run time from `since` on.
        ratio: `after_ms` divided by `before_ms`.
        since: The start of the minute or hour in which the run time changed.
        percentile: "p50" for the median, or "p95" if only the slowest runs got slower.
    """

    name: str
    before_ms: float
    after_ms: float
    ratio: float
    since: datetime
    percentile: str


def slowdowns(timeline: Timeline) -> list[Slowdown]:
    """Return the tasks that got slower during the period of `timeline`, largest ratio first."""
    found = [
        next(filter(None, (_increase(name, points, rule) for rule in _RULES)), None)
        for name, points in timeline.tasks.items()
    ]
    return sorted(filter(None, found), key=lambda change: -change.ratio)


def _samples(points: Sequence[TimelinePoint], rule: _Rule) -> Iterator[_Sample]:
    """Join periods until they have enough runs, and yield the logarithm of their highest value.

    A period with a few runs rarely has a slow one, so its 95th percentile would rise with the traffic alone.
    """
    at, count, highest_ms = None, 0, _RESOLUTION_MS
    for point in points:
        if (value_ms := getattr(point, f"{rule.percentile}_ms")) is not None:
            at, highest_ms = at or point.at, max(highest_ms, value_ms)
            count += max(1, point.succeeded + point.failed + point.retried)
            if count >= rule.sample_count:
                yield at, count, math.log(highest_ms)
                at, count, highest_ms = None, 0, _RESOLUTION_MS


def _increase(name: str, points: Sequence[TimelinePoint], rule: _Rule) -> Slowdown | None:
    """Split a series at the point where its two parts differ most, so that a recent change is found like an old one.

    The parts are compared on a logarithmic scale, and each point is weighted by its number of runs.
    """
    samples = [*_samples(points, rule)]
    total_count, total_sum = sum(count for _, count, _ in samples), sum(count * value for _, count, value in samples)
    best, best_score = None, 0.0
    count_before, sum_before = 0, 0.0
    for at, count, value in samples:
        count_after = total_count - count_before
        if min(count_before, count_after) >= rule.min_count:
            before, after = sum_before / count_before, (total_sum - sum_before) / count_after
            score = count_before * count_after * (after - before) ** 2
            if score > best_score:
                best, best_score = (before, after, at), score
        count_before += count
        sum_before += count * value
    if best is None:
        return None
    before, after, since = best
    scatter = sum(count * (value - (before if at < since else after)) ** 2 for at, count, value in samples)
    is_clear = best_score / total_count * (len(samples) - 2) >= rule.min_contrast * scatter
    before_ms, after_ms = math.exp(before), math.exp(after)
    if is_clear and after_ms >= max(rule.min_ratio * before_ms, before_ms + DIFFERENCE_MIN_MS):
        return Slowdown(name, before_ms, after_ms, after_ms / before_ms, since, rule.percentile)
    return None
