"""Concurrency limits and rate limits, as users declare them, and the parser of rates such as "100/min".

There are three ways to declare a limit:

- Task options (`max_running`, `rate`, `in_order`) limit the jobs of one task.
- A parameter annotation (`Annotated[int, zhero.Limit(running=1)]`) limits each value of the parameter separately.
- A named `Limit` (`limits=[stripe]`) is shared by several tasks.

This module and `param_limits.py` convert all three forms to the engine's `LimitSpec`. A limit without a name gets a
generated name, such as `sync()` for the task `sync`, or `sync(customer)` for its parameter `customer`. A generated name
cannot conflict with a name that a user chooses, because users' names must not contain parentheses.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, Protocol, cast

from zhero._model.schema.constraints import ALL_TASKS, LimitSpec
from zhero._model.schema.limits import DURATION_MAX_MS, LIMITS_MAX_COUNT, NAME_MAX_LENGTH, RUNNING_MAX_COUNT
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX, kind_of
from zhero._model.schema.values import TaskSpec
from zhero._runtime.settings.process_kind import fixture_hint
from zhero._system.errors import NotBound, ParamsInvalid, TaskInvalid
from zhero._system.units import UNITS_MS, Duration

from .times import timeout_s

_NAME_MAX = NAME_MAX_LENGTH - len(TAKE_TASK_PREFIX)
_NAME = re.compile(r"[^\s()](?:[^()]*[^\s()])?")
_NUMBER = r"\d{1,12}(?:\.\d{1,12})?|\.\d{1,12}"
_RATE = re.compile(rf"\s*({_NUMBER})(?:\s*/\s*|\s+per\s+)({_NUMBER})?\s*([A-Za-z]+)\s*", re.ASCII)
_UNITS_MS = {unit: length_ms for unit, length_ms in UNITS_MS.items() if unit != "ms"}  # "100/ms" is rather a typo.


class PermitSource(Protocol):
    """The interface through which `Limit.take` waits for a rate limit or concurrency limit to have free capacity."""

    async def take(self, cost: int) -> None: ...
    def take_sync(self, cost: int, timeout: float | None) -> None: ...


class Limit:
    """A concurrency limit or rate limit that applies across the whole cluster, or to each host or node.

    To share a limit between tasks, give it a name and pass it to each task in `limits=[...]`. To limit jobs separately
    for each value of a parameter, such as each customer, put the limit in that parameter's annotation.

    `docs/guides/limits.md` has the rules for keys, fairness and ordering, and for deploys and failures.

    Example:
        ```python
        stripe = zhero.Limit("stripe", running=10, rate="100/min")

        @zhero.task(limits=[stripe])
        async def charge(customer: Annotated[int, zhero.Limit(running=1)]) -> None: ...
        ```

    Args:
        name: The name by which tasks share the limit. A limit in a parameter annotation needs no name.
        running: The maximum number of jobs that run at once, or None for no maximum.
        rate: The maximum number of job starts per interval, such as "100/min", "50/s" or "10/5min", or None for no
            maximum.
        burst: How many jobs may start together after a quiet period. Requires `rate`.
        in_order: Whether jobs run one at a time, in strict FIFO order. A job that is waiting for a retry blocks later
            ones.
        per: Where `running` is counted: in the whole "cluster", on each "host" (all nodes of one machine together), or
            on each "node". The last two cannot be combined with `rate`, `in_order` or a parameter annotation.

    Raises:
        TaskInvalid: An argument is invalid, or none of `running`, `rate` and `in_order` is given.
    """

    __slots__ = ("_permits", "burst", "in_order", "name", "per", "rate", "running")

    def __init__(
        self,
        name: str = "",
        *,
        running: int | None = None,
        rate: str | None = None,
        burst: int = 1,
        in_order: bool = False,
        per: Literal["cluster", "host", "node"] = "cluster",
    ) -> None:
        self.name = name
        self.running = running
        self.rate = rate
        self.burst = burst
        self.in_order = in_order
        self.per = per
        self._permits: PermitSource | None = None  # set by a node that has a task with this limit
        try:
            if name and not (_NAME.fullmatch(name) and name.isprintable() and len(name) <= _NAME_MAX):
                raise ValueError(
                    f"the name of a limit must have at most {_NAME_MAX} printable characters, without parentheses"
                )
            parse_limit(name, running=running, rate=rate, burst=burst, in_order=in_order)
            if per not in ("cluster", "host", "node"):
                raise ValueError('per: expected "cluster", "host" or "node"')
            if per != "cluster" and (rate is not None or in_order):
                raise ValueError(
                    f"a limit per {per} supports only `running`: move `rate` and `in_order` to a second limit"
                )
        except ValueError as error:
            raise TaskInvalid(f"{self}: {error}") from None

    def __repr__(self) -> str:
        parts = [repr(self.name)] if self.name else []
        defaults = {"running": None, "rate": None, "burst": 1, "in_order": False, "per": "cluster"}
        parts += [
            f"{name}={value!r}" for name, default in defaults.items() if (value := getattr(self, name)) != default
        ]
        return f"zhero.Limit({', '.join(parts)})"

    async def take(self, cost: int = 1) -> None:
        """Wait until the limit has free capacity, and then use as much of it as the start of `cost` jobs would.

        With this method, code outside a job, such as a request handler, can share a rate limit with jobs. It needs no
        worker slot, and goes ahead of waiting jobs. `docs/guides/limits.md` has the rules.

        Args:
            cost: The number of job starts that this call counts as.

        Raises:
            NotBound: No node in this process has a task with this limit.
            NotRunning: The node is not running.
            ParamsInvalid: `cost` is not a positive integer.
        """
        await self._permit_source(cost).take(cost)

    def take_sync(self, cost: int = 1, timeout: Duration | None = None) -> None:
        """Block until the limit has free capacity, and use it. This is `take` for threads with no event loop.

        Args:
            cost: The number of job starts that this call counts as.
            timeout: The maximum wait, as a `Duration`, or None to wait indefinitely.

        Raises:
            TimeoutError: The limit had no free capacity within `timeout`. The request is withdrawn.
            ZheroError: Any error that `take` raises.
        """
        self._permit_source(cost).take_sync(cost, timeout_s(timeout))

    def _permit_source(self, cost: object) -> PermitSource:
        if not isinstance(cost, int) or isinstance(cost, bool) or cost < 1:
            raise ParamsInvalid(f"cost={cost!r}: expected an integer of at least 1")
        if self.per != "cluster":
            raise ParamsInvalid(f"{self}: a limit per {self.per} counts only running jobs, so it has no `take`")
        if self._permits is None:
            raise NotBound(
                f"{self}: no node in this process has a task with this limit; add the limit to a task (`limits=[...]`)"
                f"{fixture_hint()}"
            )
        return self._permits


def limit_spec(limit: Limit, name: str = "", by: str = "", default: bytes = b"") -> LimitSpec:
    """Convert a limit to the `LimitSpec` that the engine uses.

    Args:
        name: The name to use if the limit has no name.
        by: The name of a task parameter, if the limit applies separately to each value of that parameter.
        default: The encoded default value of that parameter.
    """
    parsed = parse_limit(
        limit.name or name, running=limit.running, rate=limit.rate, burst=limit.burst, in_order=limit.in_order
    )
    if by and limit.per != "cluster":
        raise TaskInvalid(f"{limit}: a limit per {limit.per} cannot annotate a parameter: pass it in `limits=[...]`")
    return replace(parsed, by=by, default=default, per="" if limit.per == "cluster" else limit.per)


def parse_limit(
    name: str, *, running: object = None, rate: object = None, burst: object = 1, in_order: object = False
) -> LimitSpec:
    """Convert the settings of a limit to a `LimitSpec`, or raise a `ValueError` that says what is expected."""
    if not isinstance(in_order, bool):
        raise ValueError("in_order: expected True or False")
    max_running = parse_running(running)
    if in_order and max_running not in (None, 1):
        raise ValueError(
            f"`in_order` runs one job at a time, but the concurrency limit is {max_running}: remove one of the two "
            "options"
        )
    starts, per_ms = parse_rate(rate)
    if not isinstance(burst, int) or isinstance(burst, bool) or not 1 <= burst <= RUNNING_MAX_COUNT:
        raise ValueError("burst: expected an integer of at least 1 (the number of jobs that may start together)")
    if burst > 1 and not starts:
        raise ValueError("burst requires rate")
    if not (max_running or in_order or starts):
        raise ValueError("a limit needs running=..., rate=... or in_order=True")
    return LimitSpec(name, 1 if in_order else max_running or 0, "", b"", in_order, starts, per_ms, burst)


def parse_running(value: object) -> int | None:
    if value is None:
        return None
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= RUNNING_MAX_COUNT:
        raise ValueError(
            "expected an integer of at least 1 (the number of jobs that may run at once in the whole cluster), or "
            "None for no limit"
        )
    return value


def limits_from_options(values: Mapping[str, Any], label: str) -> tuple[LimitSpec, ...]:
    """Return the limits that a task's parsed options declare. Raise `TaskInvalid` if the options conflict."""
    shared = cast("Sequence[Limit]", values.get("limits") or ())
    keywords = {"running": "max_running", "rate": "rate", "in_order": "in_order"}
    given = {option_name: values[option] for option_name, option in keywords.items() if values.get(option)}
    try:
        limits = [parse_limit(f"{values['name']}()", **given)] if given else []
    except ValueError as error:
        raise TaskInvalid(f"{label}: {error}") from None
    return *limits, *[limit_spec(limit) for limit in shared]


def parse_shared_limits(value: object) -> tuple[Limit, ...]:
    """Validate the `limits` option. Raise `ValueError` unless it is a collection of named limits."""
    if isinstance(value, Limit):
        raise ValueError("expected a list of limits, not a single `zhero.Limit`: put the limit in a list")
    items = list(cast("Iterable[object]", value)) if isinstance(value, Iterable) else [value]
    limits = [item for item in items if isinstance(item, Limit)]
    if len(limits) != len(items) or len(limits) > LIMITS_MAX_COUNT:
        raise ValueError(
            f"expected a list of at most {LIMITS_MAX_COUNT} limits, such as [zhero.Limit('stripe', running=10)]"
        )
    unnamed = next((item for item in limits if not item.name), None)
    if unnamed is not None:
        raise ValueError(
            f"{unnamed} needs a name so that tasks can share it; "
            "to limit only this task, use max_running, rate or in_order"
        )
    return tuple(limits)


def with_cluster_limit(spec: TaskSpec, running: int) -> TaskSpec:
    """Return a copy of `spec` with the concurrency limit that applies to all tasks together added.

    `running` is the maximum number of running jobs in the cluster, from the node setting `max_running`. `spec` is
    returned unchanged if `running` is 0, or if the task is a broadcast task or an internal task.
    """
    if not running or spec.scope == "all" or not kind_of(spec.name).has_cluster_limit:
        return spec
    return replace(spec, limits=(*spec.limits, LimitSpec(ALL_TASKS, running)))


def check_shared_limits(specs: Iterable[TaskSpec]) -> None:
    """Raise `TaskInvalid` if two tasks have limits with the same name but different settings."""
    known: dict[str, tuple[str, LimitSpec]] = {}
    for spec in specs:
        for limit in spec.limits:
            plain = replace(limit, by="", default=b"")
            task, other = known.setdefault(limit.name, (spec.name, plain))
            if other != plain:
                raise TaskInvalid(
                    f"task {spec.name}: the limit {limit.name!r} has different settings in task {task}: "
                    "create one zhero.Limit and pass it to both tasks"
                )


def parse_rate(value: object) -> tuple[int, int]:
    """Parse a rate such as "100/min" into the number of job starts and the interval in milliseconds.

    None means no limit, and is returned as (0, 0).

    Raises:
        ValueError: The value is not a valid rate.
    """
    if value is None:
        return 0, 0
    found = _RATE.fullmatch(value) if isinstance(value, str) else None
    if found is None:
        raise ValueError(_advice_for(value))
    if found[3] not in _UNITS_MS:
        raise ValueError(f"{found[3]!r} is not a unit of a rate: use s, min, h or day, as in '100/min' or '1/7day'")
    count = float(found[1])
    if not count:
        raise ValueError(
            f"a rate must allow from 1 to {RUNNING_MAX_COUNT} job starts: use None for no limit, or pause the task to "
            "stop its jobs"
        )
    # A fraction becomes whole starts in a longer interval: "0.5/s" is one start in two seconds.
    starts = math.ceil(count)
    per_ms = round(float(found[2] or 1) * _UNITS_MS[found[3]] * starts / count)
    if not (starts <= RUNNING_MAX_COUNT and 1 <= per_ms <= DURATION_MAX_MS):
        raise ValueError(
            f"a rate must allow from 1 to {RUNNING_MAX_COUNT} job starts, in an interval from 1 ms to ten years"
        )
    return starts, per_ms


def _advice_for(value: object) -> str:
    """Return the error message for a value that does not have the form of a rate."""
    text = str(value).strip() if isinstance(value, str | int | float) else ""
    if re.fullmatch(_NUMBER, text, re.ASCII) and float(text):
        return f"a rate needs a unit: write '{text}/s' for {text} job starts per second"
    parts = re.split("[;,]", text)
    if len(parts) > 1 and all(map(_RATE.fullmatch, parts)):
        return "expected one rate: for several rates, create a named zhero.Limit for each and pass them in limits=[...]"
    return "expected a rate in job starts per interval, such as '50/s', '100/min' or '10/5min'"


def validate_rate(value: object) -> object:
    """Return the `rate` option unchanged, or raise `ValueError` if it is not a valid rate."""
    parse_rate(value)
    return value
