"""The parsers of single option values. Those of durations and timestamps are in `times.py`.

Each parser raises a `ValueError` that says what is expected. The caller adds the names of the task and the option, and
raises `TaskInvalid` or `ParamsInvalid`.
"""

import inspect
import json
import math
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from zhero._model.cron import expressions
from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.limits import (
    BACKUPS_MAX,
    DURATION_MAX_MS,
    EARLIER_NAMES_MAX_COUNT,
    MIB,
    NAME_MAX_LENGTH,
    PRIORITY_MAX,
    SENSITIVE_MAX_COUNT,
    VERSION_MAX,
)
from zhero._model.schema.queues import QUEUE_NAME_MAX_LENGTH, is_queue_name
from zhero._model.schema.values import FAILURE_PARAMETERS, FailureHandler
from zhero._runtime.executor.backoff import Backoff, to_ms
from zhero._system.errors import Signal
from zhero._system.units import parse_size

from .times import duration_ms


def name(value: object) -> str:
    if not isinstance(value, str) or not value.strip():
        raise ValueError("expected a non-empty string")
    if len(value) > NAME_MAX_LENGTH or not value.isprintable() or value != value.strip():
        raise ValueError(
            f"a name must be printable, have no surrounding spaces, and have at most {NAME_MAX_LENGTH} characters"
        )
    return value


def earlier_names(value: object) -> tuple[str, ...]:
    names: Any = [value] if isinstance(value, str) else value
    if not isinstance(value, str | tuple | list | set | frozenset) or len(names) > EARLIER_NAMES_MAX_COUNT:
        raise ValueError(f"expected the task's earlier name, or a list of at most {EARLIER_NAMES_MAX_COUNT} names")
    return tuple(sorted({*map(name, names)}))


def flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError("expected True or False")
    return value


def priority(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or abs(value) > PRIORITY_MAX:
        raise ValueError(
            f"expected an integer from {-PRIORITY_MAX} to {PRIORITY_MAX}; jobs with a higher priority run first"
        )
    return value


def parameter_names(value: object) -> tuple[str, ...]:
    if isinstance(value, str):
        raise ValueError(f"expected a tuple of names, such as ({value!r},)")
    if not isinstance(value, tuple | list | set | frozenset):
        raise ValueError("expected a tuple of parameter names")
    names = list(cast("tuple[object, ...]", value))
    if not all(isinstance(name, str) and name for name in names) or len(names) > SENSITIVE_MAX_COUNT:
        raise ValueError(f"expected a tuple of at most {SENSITIVE_MAX_COUNT} parameter names")
    return tuple(sorted(dict.fromkeys(cast("list[str]", names))))


def text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("expected a string")
    return value


def one_of(*choices: str) -> Callable[[object], str]:
    def parse(value: object) -> str:
        if not isinstance(value, str) or value not in choices:
            raise ValueError(f"expected one of {', '.join(repr(choice) for choice in choices)}")
        return value

    return parse


def limit_ms(value: object, without_limit: str) -> int:
    """Convert a duration that limits something to milliseconds, and None to 0."""
    if value is None:
        return 0
    if not (result_ms := duration_ms(value)):
        raise ValueError(f"the duration must be more than 0; use None {without_limit}")
    return result_ms


def timeout_ms(value: object) -> int | None:
    return limit_ms(value, "for no timeout") or None


def expires_ms(value: object) -> int:
    return limit_ms(value, "for jobs that never expire")


def max_late_ms(value: object) -> int:
    return limit_ms(value, "to start a missed cron run however late it is")


def retries(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or value < 0:
        raise ValueError("expected an integer of at least 0 (how many times a failed job runs again)")
    return value


def version(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= VERSION_MAX:
        raise ValueError(
            f"expected an integer from 0 to {VERSION_MAX}; give a newer definition of the task a higher version"
        )
    return value


def backups(value: object) -> int | None:
    if value is None:
        return None
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= BACKUPS_MAX:
        raise ValueError(f"expected an integer from 0 to {BACKUPS_MAX}, or None to use the node's setting")
    return value


def _exceptions(value: object) -> tuple[type[Exception], ...]:
    is_collection = isinstance(value, tuple | list | set | frozenset)
    classes = tuple(cast("tuple[object, ...]", value)) if is_collection else (value,)
    if not classes or not all(isinstance(item, type) and issubclass(item, Exception | Signal) for item in classes):
        raise ValueError("expected an exception class or a tuple of them, such as (ConnectionError, TimeoutError)")
    return cast("tuple[type[Exception], ...]", classes)


def retry_on(value: object) -> tuple[type[Exception], ...] | None:
    return None if value is None else _exceptions(value)


def discard_on(value: object) -> tuple[type[Exception], ...]:
    return () if value == () else _exceptions(value)


def cron_expression(value: object) -> tuple[str, str | None] | None:
    return None if value is None else expressions.parse_expression(value)


def backoff(value: object) -> Backoff:
    if value is None:
        return Backoff()
    if not isinstance(value, Backoff):
        first_ms = duration_ms(value)
        return Backoff(first_ms, max_ms=max(first_ms, to_ms(Backoff().max_ms)))
    if not (0 <= to_ms(value.first_ms) <= DURATION_MAX_MS and 0 <= to_ms(value.max_ms) <= DURATION_MAX_MS):
        raise ValueError("the backoff's `first_ms` and `max_ms` must be between 0 and ten years")
    if not (math.isfinite(value.factor) and value.factor >= 1 and 0 <= value.jitter <= 1):
        raise ValueError("the backoff's `factor` must be at least 1, and its `jitter` must be between 0 and 1")
    return value


def queue(value: object) -> str:
    """Return the name of a queue, or raise `ValueError`."""
    if not isinstance(value, str) or not is_queue_name(value):
        raise ValueError(
            f"expected the name of a queue: 1 to {QUEUE_NAME_MAX_LENGTH} printable characters without surrounding "
            'spaces, and not "*"'
        )
    return value


def job_count(value: object) -> int | None:
    """Validate the option `jobs_per_child`."""
    if value is None or (isinstance(value, int) and not isinstance(value, bool) and value >= 1):
        return value
    raise ValueError("expected an integer of at least 1, or None for no limit")


def memory_bytes(value: object) -> int | None:
    """Convert the option `child_memory` to bytes."""
    if value is None:
        return None
    size = parse_size(value)
    if size is None:
        raise ValueError('expected a size such as "512MiB" or "2GB", a number of bytes, or None for no limit')
    if size < MIB:
        raise ValueError('the size must be at least 1 MiB, and a number means bytes: write a size such as "512MiB"')
    return size


def factory(value: Any) -> str | None:
    """Convert the option `factory` to the form of `TaskSource.finder`. Raise `ValueError` if it is invalid."""
    if value is None:
        return None
    call: Any = partial(value) if callable(value) else None  # This also flattens a `partial`.
    if (
        call is None
        or not inspect.isfunction(call.func)
        or not call.func.__qualname__.isidentifier()
        or call.func.__module__ == "__main__"
        or call.keywords
        or not all(isinstance(argument, str) for argument in call.args)
    ):
        raise ValueError(
            "expected a function at the top level of an importable module, or a `functools.partial` of such a "
            "function with positional string arguments"
        )
    return json.dumps([call.func.__module__, call.func.__name__, *call.args])


def failure_task(value: object) -> Any:
    """Return the value of the option `on_failure` if it is None or a suitable task. Otherwise raise `ValueError`."""
    if value is not None:
        failure_handler_of(value)
    return value


def failure_handler_of(task: Any) -> FailureHandler:
    """Describe how the engine calls `task` for a failed job.

    Raises:
        ValueError: `task` is not a task, or it cannot be enqueued with the arguments that describe a failure.
    """
    # `Task` cannot be imported here, because its module parses its options with this one.
    if not hasattr(task.__class__, "__zhero_call__"):
        raise ValueError("expected a task: a function with @zhero.task, or an instance of a Task class")
    template = task.__zhero__
    spec, code = template.definition.options.spec, parse_definition(template.code)
    if spec.is_periodic or spec.unique is not None:
        raise ValueError("a task that handles failures runs once for each failure, so it cannot be periodic or unique")
    if template.options != type(template.options)():
        raise ValueError("set the options in the task's own decorator, and pass the task without `.options(...)`")
    if unknown := [name for name in code.required if name not in FAILURE_PARAMETERS]:
        raise ValueError(
            f"task {spec.name} needs the argument {unknown[0]}, but receives only {', '.join(FAILURE_PARAMETERS)}"
        )
    takes_all = code.takes_any or not code.has_signature
    names = [name for name in FAILURE_PARAMETERS if takes_all or name in (*code.required, *code.optional)]
    return FailureHandler(spec.name, tuple(names))
