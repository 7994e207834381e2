"""The options that only `@zhero.batch` has, and the task options that it refuses."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from zhero._model.schema.batching import BATCH_SIZE_MAX, BATCH_WAIT_MAX_MS
from zhero._system.errors import TaskInvalid

from . import times
from .batch_limits import parse_call_limits
from .functions import is_coroutine_function
from .limits import Limit
from .task import Task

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
