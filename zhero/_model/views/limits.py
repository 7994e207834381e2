"""The public views of a concurrency limit or rate limit and of its overrides, and their text forms."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from zhero._system.errors import ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from ..codec.values import decode
from ..cron.expressions import in_zone
from ..schema.constraints import ALL_TASKS, LimitSpec
from ..schema.overrides import NO_KEY, LimitOverride, OverrideUsage
from ..schema.waits import LimitUsage
from .internal_tasks import is_internal_task

_UNITS_MS = (("day", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000))


@dataclass(frozen=True, slots=True)
class LimitValues:
    """The values of a limit that an override can replace. Each is None if it is not set.

    Attributes:
        max_running: The number of jobs that may run at once.
        rate: The rate limit, such as "10/min".
        burst: How many jobs may start together after a quiet period.
    """

    max_running: int | None = None
    rate: str | None = None
    burst: int | None = None

    def __str__(self) -> str:
        parts = [self.max_running and f"{self.max_running} at once", self.rate, self.burst and f"burst {self.burst}"]
        return ", ".join(part for part in parts if isinstance(part, str)) or "no limit"


@dataclass(frozen=True, slots=True)
class LimitOverrideView:
    """A snapshot of an override from `set_limit`, and the current use of its limit or key.

    Attributes:
        name: The name of the limit.
        has_key: Whether the override applies to one key. Otherwise it applies to the whole limit.
        key: The key as plain data, or None if `has_key` is false. A `sensitive` key is shown as "(hidden)".
        values: The values that the override sets.
        declared: The values in the code, or None if no task has the limit any more.
        effective: The values that are enforced, or None if no task has the limit any more.
        since: The time at which the override was set.
        until: The time at which it expires, or None if it lasts until it is reset.
        running: The number of jobs that hold a permit.
        waiting: The number of jobs that wait for a permit.
    """

    name: str
    has_key: bool
    key: Any
    values: LimitValues
    declared: LimitValues | None
    effective: LimitValues | None
    since: datetime
    until: datetime | None
    running: int
    waiting: int


class LimitOverrides(list[LimitOverrideView]):
    """A list of `LimitOverrideView` objects.

    Attributes:
        silent: The name of the owner if it did not reply. `running` and `waiting` are then 0.
    """

    def __init__(self, overrides: Iterable[LimitOverrideView] = (), silent: Iterable[str] = ()) -> None:
        super().__init__(overrides)
        self.silent = tuple(silent)


@dataclass(frozen=True, slots=True)
class LimitView:
    """A snapshot of a limit and its current use. `max_running`, `rate` and `burst` include its `override`.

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
        burst: How many jobs may start together after a quiet period, or None if they start one by one.
        declared: The values in the code. All are None for a task that has its limit only from `set_limit`.
        override: The override of the whole limit, or None.
        key_overrides: The number of keys that have an override of their own. `Hub.limit_overrides` lists them.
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
    burst: int | None = None
    declared: LimitValues | None = None
    override: LimitOverrideView | None = None
    key_overrides: int = 0


def to_limit_view(usage: LimitUsage, waiting: int) -> LimitView:
    """Create a `LimitView` from the engine's description of a limit, and the number of jobs that it blocks."""
    limit, declared = usage.limit, usage.declared or usage.limit
    override = (
        None if usage.override is None else OverrideUsage(usage.override, declared, limit, usage.running, waiting)
    )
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
        burst=_values_of(limit).burst,
        declared=_values_of(declared),
        override=None if override is None else to_override_view(override),
        key_overrides=usage.key_override_count,
    )


def to_override_view(usage: OverrideUsage) -> LimitOverrideView:
    override = usage.override
    return LimitOverrideView(
        name=override.name,
        has_key=override.key != NO_KEY,
        key=None if override.key == NO_KEY else _decode_key(override.key),
        values=LimitValues(override.running or None, format_rate(override), override.burst or None),
        declared=None if usage.declared is None else _values_of(usage.declared),
        effective=None if usage.effective is None else _values_of(usage.effective),
        since=in_zone(override.at_ms, "UTC"),
        until=in_zone(override.until_ms, "UTC") if override.until_ms else None,
        running=usage.running,
        waiting=usage.waiting,
    )


def _decode_key(key: bytes) -> Any:
    try:
        return decode(key)
    except ParamsInvalid:  # The engine does not check the encoding, and one key must not prevent the whole listing.
        return key


def _values_of(limit: LimitSpec) -> LimitValues:
    return LimitValues(limit.running or None, format_rate(limit), limit.burst if limit.burst > 1 else None)


def format_rate(limit: LimitSpec | LimitOverride) -> str | None:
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
