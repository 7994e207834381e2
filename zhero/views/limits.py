"""The public view of a concurrency limit or rate limit, and its text form."""

from __future__ import annotations

from datetime import datetime

from ..core.lazy_dataclass import dataclass
from ..core.schema.constraints import ALL_TASKS, LimitSpec
from ..core.schema.waits import LimitUsage
from ..cron.expressions import in_zone
from .internal_tasks import is_internal_task

_UNITS_MS = (("day", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000))


@dataclass(frozen=True, slots=True)
class LimitView:
    """A snapshot of a limit and its current use.

    Attributes:
        name: The name of the limit. A limit that is set in a task's options has a name such as `sync()`.
        tasks: The tasks that share the limit.
        max_running: The number of jobs that may run at once, or None if there is no concurrency limit.
        rate: The rate limit, such as "10/min", or None.
        by: The parameter for each of whose values the limit applies separately, or None.
        in_order: Whether the jobs run in strict FIFO order.
        per: Where the jobs are counted together: "cluster", "host" or "node".
        running: The number of jobs that hold a permit, summed over all values of `by` and all hosts or nodes.
        waiting: The number of jobs that the limit blocks.
        opens_at: The time until which the rate or a pause prevents starts. None if it does not, or if `by` is set.
    """

    name: str
    tasks: tuple[str, ...]
    max_running: int | None
    rate: str | None
    by: str | None
    in_order: bool
    per: str
    running: int
    waiting: int
    opens_at: datetime | None


def to_limit_view(usage: LimitUsage, waiting: int) -> LimitView:
    """Create a `LimitView` from the engine's description of a limit, and the number of jobs that it blocks."""
    limit = usage.limit
    return LimitView(
        name=limit.name,
        tasks=tuple(sorted(task for task in usage.tasks if not is_internal_task(task))),
        max_running=limit.running or None,
        rate=format_rate(limit),
        by=limit.by or None,
        in_order=limit.in_order,
        per=limit.per or "cluster",
        running=usage.running,
        waiting=waiting,
        opens_at=in_zone(usage.opens_at_ms, "UTC") if usage.opens_at_ms else None,
    )


def format_rate(limit: LimitSpec) -> str | None:
    """Format the rate of a limit as the `rate` option accepts it, such as "10/5min". Return None if it has none."""
    if not limit.starts:
        return None
    unit, unit_ms = next((item for item in _UNITS_MS if not limit.per_ms % item[1]), _UNITS_MS[-1])
    count = limit.per_ms / unit_ms
    return f"{limit.starts}/{'' if count == 1 else f'{count:.12g}'}{unit}"


def describe_limit(name: str) -> str:
    """Return the phrase by which a sentence refers to a limit."""
    if name == ALL_TASKS:
        return "the cluster's max_running"
    task, bracket, _ = name.partition("(")
    return f"the limit of the task {task}" if bracket else f"the limit {name}"
