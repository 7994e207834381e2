"""The options that only `@zhero.batch` has, and the task options that it refuses."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple, cast

from zhero._model.schema.batching import BATCH_SIZE_MAX, BATCH_WAIT_MAX_MS, call_permit_task
from zhero._model.schema.limits import NAME_MAX_LENGTH
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX
from zhero._model.schema.values import TaskSpec
from zhero._runtime.executor.handlers import CallLimits
from zhero._system.errors import TaskInvalid

from . import times
from .decorator import task
from .functions import is_coroutine_function
from .limits import Limit, limit_spec, parse_shared_limits
from .permits import NodePermitSource
from .task import Task

# --- batch limits -----------------------------------------------------------------------------------------------------
# The option `call_limits`: rate limits that count the calls of a batch task.
#
# Each call needs one permit request (see `permits.py`) of an internal task that has all of these limits. The owner
# therefore grants them together.


def parse_call_limits(value: object) -> tuple[Limit, ...]:
    """Validate the option `call_limits`. Raise `ValueError` unless it is a collection of named rate limits."""
    if _has_unnamed(value):
        raise ValueError("expected a list of named rate limits, such as [zhero.Limit('provider', rate='60/min')]")
    limits = parse_shared_limits(value)
    for limit in limits:
        if limit.running is not None or limit.in_order:
            raise ValueError(
                f"only a rate can count calls: move `running` and `in_order` of the limit {limit.name!r} to a second "
                "limit. To limit the calls that run at once, give the task its own queue"
            )
    if len({limit.name for limit in limits}) < len(limits):
        raise ValueError("two limits have the same name: list each limit once")
    return limits


def _has_unnamed(value: object) -> bool:
    items = cast("Iterable[object]", value) if isinstance(value, str | list | tuple) else ()
    return not all(isinstance(item, Limit) and item.name for item in items)


def check_call_limits(limits: tuple[Limit, ...], spec: TaskSpec, label: str) -> None:
    """Raise `TaskInvalid` if a task cannot have these call limits."""
    if both := sorted({limit.name for limit in limits} & {limit.name for limit in spec.limits}):
        raise TaskInvalid(
            f"{label}: the limit {both[0]!r} would count both the items and the calls: remove it from `limits` or from "
            "`call_limits`"
        )
    if limits and (excess := len(call_permit_task(spec.name)) - NAME_MAX_LENGTH) > 0:
        raise TaskInvalid(
            f"{label}: with `call_limits`, a name can have {len(spec.name) - excess} characters: shorten it"
        )


def permit_task_of(spec: TaskSpec, limits: tuple[Limit, ...]) -> Task:
    """Return the internal task whose jobs are the permit requests of a batch task's calls."""

    async def begin() -> None:
        """Do nothing. Each job of this task counts one call of a batch task against its limits."""

    # With the task's own priority, a backlog of items does not take a shared limit from the jobs of other tasks.
    name = call_permit_task(spec.name)
    return task(name=name, limits=limits, announce=False, priority=spec.priority, queue=spec.queue)(begin)


def limits_for_executor(name: str, limits: tuple[Limit, ...], node: Any) -> CallLimits:
    """Return the means by which the executor of `node` gets a permit for a call of the task `name`."""
    source = NodePermitSource(node, call_permit_task(name).removeprefix(TAKE_TASK_PREFIX), ())
    interval_ms = min([rate.per_ms / rate.starts for rate in map(limit_spec, limits)])
    return CallLimits(partial(source.take, 1), interval_ms / 1000)


# --- batch options ----------------------------------------------------------------------------------------------------


_SCHEDULE = "a scheduled run has no item: enqueue the items from a periodic task"
REFUSED_OPTIONS = {
    "scope": "a broadcast runs on every node, and each node reports its own result",
    "in_order": "it runs one job at a time: use a task with @zhero.task",
    "delivery": "a crash would lose all jobs of a call, and those that wait for one: use a task with @zhero.task",
    **dict.fromkeys(("frequency", "fixed_rate", "run_on_start", "cron", "tz", "jitter", "max_late"), _SCHEDULE),
    "reenqueue_on_error": _SCHEDULE,
}
"""The task options that cannot work for a batch task unless they have their default value, each with the reason."""


class BatchOptions(NamedTuple):
    """The parsed options `size`, `wait`, `key` and `call_limits`."""

    size: int
    wait_ms: int
    key: str | Callable[[Any], object] | None
    call_limits: tuple[Limit, ...]


def _parse_size(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= BATCH_SIZE_MAX:
        raise ValueError(f"expected the number of jobs in a full call, from 1 to {BATCH_SIZE_MAX}")
    return value


def _parse_wait(value: object) -> int:
    if (wait_ms := times.duration_ms(value)) > BATCH_WAIT_MAX_MS:
        raise ValueError("expected a duration of at most one day")
    return wait_ms


def _parse_key(value: Any) -> Any:
    if not (value is None or callable(value) or (isinstance(value, str) and all(value.split(".")))):
        raise ValueError("expected the name of a field of the item, or a function that returns the key of an item")
    if callable(value) and is_coroutine_function(value):
        raise ValueError("expected a plain function, and not a coroutine function")
    return value


_PARSERS: dict[str, tuple[Callable[[object], Any], object]] = {
    "size": (_parse_size, 100),
    "wait": (_parse_wait, 1),
    "key": (_parse_key, None),
    "call_limits": (parse_call_limits, ()),
}
BATCH_OPTION_NAMES = tuple(_PARSERS)


def parse_batch_options(fields: Mapping[str, Any], label: str) -> tuple[BatchOptions, dict[str, Any]]:
    """Return the options of the batch, and the remaining fields, which are task options. Raise `TaskInvalid`."""
    for name, reason in REFUSED_OPTIONS.items():
        if name in fields and fields[name] != getattr(Task, name):
            raise TaskInvalid(f"{label}: {name}={fields[name]!r} cannot work for a batch task, because {reason}")
    values: list[Any] = []
    for name, (parse, default) in _PARSERS.items():
        try:
            values.append(parse(fields.get(name, default)))
        except ValueError as error:
            raise TaskInvalid(f"{label}: {name}={fields[name]!r}: {error}") from None
    task_fields = {
        name: value for name, value in fields.items() if name not in _PARSERS and name not in REFUSED_OPTIONS
    }
    return BatchOptions(*values), task_fields
