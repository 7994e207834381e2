"""Parsing and validation of task options, durations and timestamps.

Durations and timestamps are converted to whole milliseconds. They are rounded up, so that no job starts early.

- A duration is a `timedelta` or a number of seconds. For the option `frequency`, a number means milliseconds.
- A timestamp is a `datetime` with a time zone, or a number of milliseconds since the Unix epoch.

An unknown option is rejected, and the error suggests a similar option name. Every option can also be written in
camelCase, such as `runAt`.

Each parser raises a `ValueError` that says what is expected. The caller adds the names of the task and the option, and
raises `TaskInvalid` or `ParamsInvalid`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import field as dataclass_field
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, TypeGuard, cast

from ..core.lazy_dataclass import dataclass
from ..core.limits import (
    BACKUPS_MAX,
    DURATION_MAX_MS,
    FREQUENCY_MIN_MS,
    NAME_MAX_LENGTH,
    PRIORITY_MAX,
    SENSITIVE_MAX_COUNT,
    VERSION_MAX,
)
from ..core.schema.queues import DEFAULT_QUEUE
from ..core.schema.values import TaskSpec
from ..diagnostics.logger import LOG
from ..diagnostics.spelling import closest_match
from ..errors import TaskInvalid
from ..runtime import cron
from ..runtime.execution.backoff import Backoff
from ..runtime.execution.handlers import ChildOptions
from . import child_options, limits, middleware, rates, routing_options, unique
from .middleware import MiddlewareLike

Executor = Literal["auto", "async", "thread", "process"]
Delivery = Literal["at_least_once", "at_most_once"]

_log = LOG

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_TYPO_SIMILARITY = 0.75
"""The minimum similarity (0 to 1) to a task option's name at which an attribute name counts as a typo of that option.
"""
_SURELY_SECONDS = frozenset((60, 1800, 3600, 7200, 10800, 14400, 21600, 28800, 43200, 86400, 604800))
"""Values of the `frequency` option that are rejected, because the user almost certainly meant seconds.

The option is in milliseconds, but values such as 60, 3600 and 86400 are a minute, an hour and a day in seconds.
"""
_MAYBE_SECONDS = frozenset((15, 30, 120, 180, 240, 300, 600, 900, 1200))
"""Values of the `frequency` option (in milliseconds) that cause a warning, because the user may have meant seconds."""
_SPECIAL_SPELLINGS = {"to_announce": "announce"}
# These entries override the search for the most similar name, which would suggest the wrong option.
_PREFERRED_SUGGESTIONS = {
    "retry": "retries",
    "max_retries": "retries",
    "time_limit": "timeout",
    "soft_time_limit": "timeout",
    "rate_limit": "rate",
    "acks_late": "delivery",
    "autoretry_for": "retry_on",
    "retry_backoff": "backoff",
    "default_retry_delay": "backoff",
    "max_tasks_per_child": "jobs_per_child",
    "max_memory_per_child": "child_memory",
    "countdown": "run_in",
    "eta": "run_at",
    "task_id": "id",
}
"""The option that an error message suggests for a common misspelling, or for the name that Celery uses."""
NEWER_THAN_TASK_CLASSES = ("history", "queue", "expires", "on_failure")
"""The options whose names a task class of zhero 0.2.0 could use for its own attributes and methods."""
# Ordinary attribute names often resemble these options. For example, `retry` need not be a typo of `retry_on`.
_NEVER_SUGGESTED = frozenset(
    ("retry_on", "discard_on", "rate", "limits", "in_order", *child_options.NAMES, *NEWER_THAN_TASK_CLASSES)
)
"""Task options that the check for misspelled attribute names on task classes ignores."""


@dataclass(frozen=True, slots=True)
class ParsedOptions:
    """The parsed options of a task.

    Attributes:
        spec: The options that the node sends to the other cluster members, such as the name, schedule and limits.
        description: The task's description. If empty, the first line of the function's docstring is used.
        timeout_ms: The time limit of one run, or None for no limit.
        retries: How many times a failed job is run again.
        backoff: The delays between retries.
        executor: Where the function runs: on the event loop, in a thread or in a child process.
        retry_on: The exceptions that cause a retry, or None for all exceptions.
        discard_on: The exceptions that discard the job.
        middleware: The task's own middleware.
        child: The options for child processes.
        on_failure: The task that handles this task's failures, or None.
        factory: How a child process creates the task, as in `TaskSource.finder`.
    """

    spec: TaskSpec
    description: str
    timeout_ms: int | None
    retries: int
    backoff: Backoff
    executor: Executor
    retry_on: tuple[type[Exception], ...] | None = None
    discard_on: tuple[type[Exception], ...] = ()
    middleware: tuple[MiddlewareLike, ...] = ()
    child: ChildOptions = dataclass_field(default_factory=ChildOptions)
    on_failure: Any = None
    factory: str = ""


# --- durations and timestamps -----------------------------------------------------------------------------------------


def _is_number(value: object) -> TypeGuard[int | float]:
    return isinstance(value, int | float) and not isinstance(value, bool) and (isinstance(value, int) or value == value)


def _ceil_ms(milliseconds: float) -> int:
    # Round first, so that a floating-point error just above a whole number does not add a millisecond.
    return math.ceil(round(milliseconds, 6))


def _check_range(value_ms: int | None) -> int:
    if value_ms is None or not 0 <= value_ms <= DURATION_MAX_MS:
        raise ValueError("the duration must be between 0 and ten years")
    return value_ms


def duration_ms(value: object) -> int:
    """Convert a duration in seconds, or a `timedelta`, to milliseconds.

    Raises:
        ValueError: The value is not a duration, is negative, or is longer than ten years.
    """
    if isinstance(value, timedelta):
        return _check_range(_ceil_timedelta_ms(value))
    if not _is_number(value):
        raise ValueError("expected a number of seconds or a timedelta")
    return _check_range(_ceil_ms(value * 1000) if abs(value) <= DURATION_MAX_MS else None)


def _ceil_timedelta_ms(value: timedelta) -> int:
    return -(-(value // timedelta(microseconds=1)) // 1000)


def frequency_ms(value: object) -> int:
    """Convert a period in milliseconds, or a `timedelta`, to whole milliseconds. 0 means not periodic.

    Raises:
        ValueError: The value is not a duration, is out of range, or appears to be in seconds.
    """
    if isinstance(value, timedelta):
        period_ms = _check_range(_ceil_timedelta_ms(value))
    elif _is_number(value):
        period_ms = _check_range(_ceil_ms(value) if abs(value) <= DURATION_MAX_MS else None)
    else:
        raise ValueError("expected a number of milliseconds or a timedelta; 0 means not periodic")
    is_seconds = not isinstance(value, timedelta) and period_ms in _SURELY_SECONDS
    if 0 < period_ms < FREQUENCY_MIN_MS or is_seconds:
        problem = f", but {period_ms} looks like seconds" if is_seconds else f" and must be at least {FREQUENCY_MIN_MS}"
        raise ValueError(
            f"`frequency` is in milliseconds{problem}; {_seconds_hint(period_ms)}"
            + (f"; if you do mean {period_ms} ms, write timedelta(milliseconds={period_ms})" if is_seconds else "")
        )
    return period_ms


def _seconds_hint(seconds: int) -> str:
    return f"if you mean seconds, write frequency={seconds * 1000} or timedelta(seconds={seconds})"


def wait_ms(value: object) -> int:
    """Convert the option `run_in` to milliseconds. If the value looks like a timestamp, the error suggests `run_at`."""
    try:
        return duration_ms(value)
    except ValueError as error:
        if isinstance(value, datetime) or (_is_number(value) and value * 1000 > DURATION_MAX_MS):
            raise ValueError(f"{error}; for a point in time, use `run_at`") from None
        raise


def timestamp_ms(value: object) -> int:
    """Convert an aware `datetime`, or milliseconds since the Unix epoch, to whole milliseconds since the epoch.

    Raises:
        ValueError: The value is not a timestamp, or is a naive `datetime`.
    """
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise ValueError("this datetime has no time zone; use a datetime that has one, such as datetime.now(UTC)")
        return -(-(value - _EPOCH) // timedelta(milliseconds=1))
    if isinstance(value, timedelta):
        raise ValueError("this is a duration, not a point in time; use `run_in`")
    if not _is_number(value) or abs(value) == math.inf:
        raise ValueError("expected an aware datetime or a number of milliseconds since the Unix epoch")
    return _ceil_ms(value)


def _wrong_unit_message(unit: str, intended_ms: int) -> str:
    return f"expected milliseconds, but this looks like {unit} since 1970: pass {intended_ms} or an aware datetime"


def until_ms(at_ms: int, now_ms: float) -> int:
    """Return the time from `now_ms` until `at_ms`, or 0 if `at_ms` has passed.

    Raises:
        ValueError: `at_ms` is more than ten years away, or appears not to be in milliseconds.
    """
    remaining_ms = max(0, at_ms - math.floor(now_ms))
    if remaining_ms > DURATION_MAX_MS:
        for unit, units_per_ms in (("microseconds", 1000), ("nanoseconds", 1_000_000)):
            if abs(at_ms // units_per_ms - now_ms) <= DURATION_MAX_MS:
                raise ValueError(_wrong_unit_message(unit, at_ms // units_per_ms))
        raise ValueError("this time is more than ten years away (a number is read as milliseconds since 1970)")
    # A timestamp in seconds reads as January 1970, so the job would silently run at once. Such a date is never
    # intended.
    if at_ms < now_ms / 100 and 0 < at_ms * 1000 - now_ms <= DURATION_MAX_MS:
        raise ValueError(_wrong_unit_message("seconds", at_ms * 1000))
    return remaining_ms


def time_left_ms(until: object, now_ms: float) -> int:
    """Return the time left until a deadline, which is a timestamp or a `timedelta` from now.

    Raises:
        ValueError: The value is not a deadline, has passed, or is more than ten years away.
    """
    left_ms = duration_ms(until) if isinstance(until, timedelta) else until_ms(timestamp_ms(until), now_ms)
    if not left_ms:
        raise ValueError("this time has already passed")
    return left_ms


# --- other values -------------------------------------------------------------------------------------------------


def name(value: object) -> str:
    """Validate the name of a task or a schedule.

    Raises:
        ValueError: The name is empty, too long, or not a printable string.
    """
    if not isinstance(value, str) or not value.strip():
        raise ValueError("expected a non-empty string")
    if len(value) > NAME_MAX_LENGTH or not value.isprintable() or value != value.strip():
        raise ValueError(
            f"a name must be printable, have no surrounding spaces, and have at most {NAME_MAX_LENGTH} characters"
        )
    return value


def flag(value: object) -> bool:
    """Return the value if it is a bool. Otherwise raise `ValueError`."""
    if not isinstance(value, bool):
        raise ValueError("expected True or False")
    return value


def priority(value: object) -> int:
    """Return the value if it is an integer in the range of priorities. Otherwise raise `ValueError`."""
    if not isinstance(value, int) or isinstance(value, bool) or abs(value) > PRIORITY_MAX:
        raise ValueError(
            f"expected an integer from {-PRIORITY_MAX} to {PRIORITY_MAX}; jobs with a higher priority run first"
        )
    return value


def _names(value: object) -> tuple[str, ...]:
    if isinstance(value, str):
        raise ValueError(f"expected a tuple of names, such as ({value!r},)")
    if not isinstance(value, tuple | list | set | frozenset):
        raise ValueError("expected a tuple of parameter names")
    names = list(cast("tuple[object, ...]", value))
    if not all(isinstance(name, str) and name for name in names) or len(names) > SENSITIVE_MAX_COUNT:
        raise ValueError(f"expected a tuple of at most {SENSITIVE_MAX_COUNT} parameter names")
    return tuple(sorted(dict.fromkeys(cast("list[str]", names))))


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("expected a string")
    return value


def _one_of(*choices: str) -> Callable[[object], str]:
    def parse(value: object) -> str:
        if not isinstance(value, str) or value not in choices:
            raise ValueError(f"expected one of {', '.join(repr(choice) for choice in choices)}")
        return value

    return parse


def _timeout_ms(value: object) -> int | None:
    if value is None:
        return None
    timeout_ms = duration_ms(value)
    if not timeout_ms:
        raise ValueError("the timeout must be more than 0, or None for no timeout")
    return timeout_ms


def expires_ms(value: object) -> int:
    """Convert the option `expires`, a duration or None, to milliseconds. 0 means that jobs do not expire."""
    if value is None:
        return 0
    result_ms = duration_ms(value)
    if not result_ms:
        raise ValueError("the duration must be more than 0; use None for jobs that never expire")
    return result_ms


def _retries(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or value < 0:
        raise ValueError("expected an integer of at least 0 (how many times a failed job runs again)")
    return value


def _version(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= VERSION_MAX:
        raise ValueError(
            f"expected an integer from 0 to {VERSION_MAX}; give a newer definition of the task a higher version"
        )
    return value


def _backups(value: object) -> int | None:
    if value is None:
        return None
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= BACKUPS_MAX:
        raise ValueError(f"expected an integer from 0 to {BACKUPS_MAX}, or None to use the node's setting")
    return value


def _exceptions(value: object) -> tuple[type[Exception], ...]:
    is_collection = isinstance(value, tuple | list | set | frozenset)
    classes = tuple(cast("tuple[object, ...]", value)) if is_collection else (value,)
    if not classes or not all(isinstance(item, type) and issubclass(item, Exception) for item in classes):
        raise ValueError("expected an exception class or a tuple of them, such as (ConnectionError, TimeoutError)")
    return cast("tuple[type[Exception], ...]", classes)


def _retry_on(value: object) -> tuple[type[Exception], ...] | None:
    return None if value is None else _exceptions(value)


def _discard_on(value: object) -> tuple[type[Exception], ...]:
    return () if value == () else _exceptions(value)


def _cron(value: object) -> tuple[str, str | None] | None:
    return None if value is None else cron.parse_expression(value)


def _max_late_ms(value: object) -> int:
    if value is None:
        return 0
    late_ms = duration_ms(value)
    if not late_ms:
        raise ValueError("the duration must be more than 0; use None to start a missed cron run however late it is")
    return late_ms


def _backoff(value: object) -> Backoff:
    if value is None:
        return Backoff()
    if not isinstance(value, Backoff):
        first_ms = duration_ms(value)
        return Backoff(first_ms, max_ms=max(first_ms, Backoff().max_ms))
    if not (0 <= value.first_ms <= DURATION_MAX_MS and 0 <= value.max_ms <= DURATION_MAX_MS):
        raise ValueError("the backoff's `first_ms` and `max_ms` must be between 0 and ten years")
    if not (math.isfinite(value.factor) and value.factor >= 1 and 0 <= value.jitter <= 1):
        raise ValueError("the backoff's `factor` must be at least 1, and its `jitter` must be between 0 and 1")
    return value


# --- all options of a task ----------------------------------------------------------------------------------------

_PARSERS: dict[str, Callable[[object], Any]] = {
    "name": name,
    "description": _text,
    "scope": _one_of("any", "all"),
    "frequency": frequency_ms,
    "fixed_rate": flag,
    "run_on_start": flag,
    "cron": _cron,
    "tz": cron.parse_zone,
    "jitter": duration_ms,
    "max_late": _max_late_ms,
    "announce": flag,
    "timeout": _timeout_ms,
    "retries": _retries,
    "backoff": _backoff,
    "retry_on": _retry_on,
    "discard_on": _discard_on,
    "priority": priority,
    "backups": _backups,
    "max_running": limits.parse_running,
    "rate": rates.validate_rate,
    "in_order": flag,
    "limits": limits.parse_shared_limits,
    "delivery": _one_of("at_least_once", "at_most_once"),
    "executor": _one_of("auto", "async", "thread", "process"),
    "grace": duration_ms,
    "jobs_per_child": child_options.parse_job_count,
    "child_memory": child_options.parse_memory,
    "factory": child_options.parse_factory,
    "result_ttl": duration_ms,
    "reenqueue_on_error": flag,
    "history": flag,
    "sensitive": _names,
    "middleware": middleware.parse_middleware,
    "version": _version,
    "queue": routing_options.parse_queue,
    "expires": expires_ms,
    "on_failure": routing_options.parse_failure_task,
    "unique": lambda value: unique.parse_unique(value, duration_ms),
}

NAMES = tuple(_PARSERS)
"""The names of all task options."""

_SPEC_FIELDS = {
    **{option: option for option in ("name", "scope", "fixed_rate", "run_on_start", "announce", "priority", "backups")},
    "version": "version",
    "queue": "queue",
    "expires": "expires_ms",
    "unique": "unique",
    "reenqueue_on_error": "reenqueue_on_error",
    "history": "history",
    "sensitive": "sensitive",
    "frequency": "frequency_ms",
    "result_ttl": "result_ttl_ms",
    "jitter": "jitter_ms",
    "max_late": "max_late_ms",
}


def canonical_name(word: str) -> str:
    """Return the snake_case name of an option, such as `run_at` for `runAt` and `announce` for `toAnnounce`."""
    snake = re.sub(r"(?<=[a-z])[A-Z]", lambda found: f"_{found[0].lower()}", word)
    return _SPECIAL_SPELLINGS.get(snake, snake)


def normalize_names(fields: Mapping[str, object], known: Collection[str], kind: str) -> dict[str, object]:
    """Return a copy of `fields` in which every key is converted to snake_case.

    Args:
        fields: The fields as the user wrote them.
        known: The allowed snake_case names.
        kind: How error messages refer to a field, such as "option".

    Raises:
        ValueError: A field is unknown, or is given in both spellings.
    """
    found: dict[str, object] = {}
    for key, value in cast("Mapping[object, object]", fields).items():
        canonical = canonical_name(key) if isinstance(key, str) else ""
        if canonical not in known:
            raise ValueError(describe_unknown(key, known, kind))
        if canonical in found:
            raise ValueError(f"{canonical} is given twice, in two spellings: remove {key!r} or the other spelling")
        found[canonical] = value
    return found


def describe_unknown(key: object, known: Collection[str], kind: str) -> str:
    """Return the error message for a field that is not among `known`, with the name that was probably meant."""
    canonical = canonical_name(key) if isinstance(key, str) else ""
    preferred = _PREFERRED_SUGGESTIONS.get(canonical)
    suggestion = preferred if preferred in known else closest_match(canonical, sorted(known))
    hint = f"did you mean {suggestion}?" if suggestion else f"expected one of {', '.join(sorted(known))}"
    return f"unknown {kind} {key!r}; {hint}"


def suggest_option(word: str) -> str | None:
    """Return the name of the task option that `word` probably misspells, or None if `word` resembles no option."""
    canonical = canonical_name(word)
    if canonical in NAMES:
        return canonical if canonical != word else None
    return closest_match(canonical, [option for option in NAMES if option not in _NEVER_SUGGESTED], _TYPO_SIMILARITY)


def parse_option(field: str, value: object, label: str) -> Any:
    """Parse one task option.

    Raises:
        TaskInvalid: The value is invalid. The message starts with `label` and names the option.
    """
    try:
        return _PARSERS[field](value)
    except ValueError as error:
        raise TaskInvalid(f"{label}: {field}={_short_repr(value)}: {error}") from None


def is_own_attribute(field: str, value: object) -> bool:
    """Return whether an attribute of a task class has the name of a newer option, but cannot be meant as one."""
    if field not in NEWER_THAN_TASK_CLASSES:
        return False
    try:
        _PARSERS[field](value)
    except ValueError:
        return True
    return False


def warn_about_own_attribute(field: str, value: object, label: str) -> None:
    """Log why an attribute for which `is_own_attribute` is true has no effect."""
    try:
        parse_option(field, value, label)
    except TaskInvalid as error:
        _log.warning("! %s. zhero ignores this attribute; rename it if it is not meant as an option", error)


def parse_options(fields: Mapping[str, object], label: str) -> ParsedOptions:
    """Parse all options of a task, using the default for each one that is missing.

    Args:
        fields: The options under their snake_case names, including `name`.
        label: How error messages refer to the task.

    Raises:
        TaskInvalid: An option is invalid, or two options conflict.
    """
    values = {field: parse_option(field, value, label) for field, value in fields.items()}
    if "name" not in values:
        raise TaskInvalid(f"{label}: name is missing")
    _check_conflicts(values, label)
    if fields.get("frequency") in _MAYBE_SECONDS:
        period_ms = values["frequency"]
        _log.warning(
            "! %s: frequency=%s runs the task every %s ms; %s", label, period_ms, period_ms, _seconds_hint(period_ms)
        )
    once, failure_task = values.get("delivery") == "at_most_once", values.get("on_failure")
    spec = TaskSpec(
        **{spec_field: values[field] for field, spec_field in _SPEC_FIELDS.items() if field in values},
        once=once,
        cron=_cron_with_zone(values, label),
        limits=limits.limits_from_options(values, label),
        on_failure=None if failure_task is None else routing_options.failure_handler_of(failure_task),
    )
    return ParsedOptions(
        spec,
        values.get("description", ""),
        values.get("timeout"),
        values.get("retries", 0),
        values.get("backoff", Backoff()),
        values.get("executor", "auto"),
        values.get("retry_on"),
        values.get("discard_on", ()),
        values.get("middleware", ()),
        child=child_options.from_values(values, label),
        on_failure=failure_task,
        factory=values.get("factory") or "",
    )


def _cron_with_zone(values: Mapping[str, Any], label: str) -> str:
    """Return the task's cron expression with its time zone, and warn if it does not mean what it seems to."""
    if not values.get("cron"):
        return ""
    expression, prefix_zone = values["cron"]
    try:
        text = cron.with_zone(expression, prefix_zone, values.get("tz"))
    except ValueError as error:
        raise TaskInvalid(f"{label}: {error}") from None
    for surprise in cron.find_surprises(text, values.get("jitter", 0)):
        _log.warning("! %s: cron=%r: %s", label, expression, surprise)
    return text


def _check_conflicts(values: Mapping[str, Any], label: str) -> None:
    if values.get("delivery") == "at_most_once" and values.get("retries"):
        raise TaskInvalid(
            f"{label}: delivery='at_most_once' never runs a job twice, so it cannot be combined with "
            f"retries={values['retries']}: remove one of them"
        )
    if values.get("retry_on") and not values.get("retries"):
        raise TaskInvalid(f"{label}: `retry_on` has no effect with retries=0: set `retries` too")
    if values.get("cron"):
        conflicting = next(
            (option for option in ("frequency", "fixed_rate", "run_on_start") if values.get(option)), None
        )
        if conflicting is not None:
            raise TaskInvalid(f"{label}: {conflicting} cannot be combined with cron: remove one of them")
    else:
        needs_cron = next((option for option in ("tz", "jitter", "max_late") if option in values), None)
        if needs_cron is not None:
            raise TaskInvalid(f"{label}: {needs_cron} requires cron")
    limit = next((option for option in ("max_running", "rate", "in_order", "limits") if values.get(option)), None)
    limit = "queue" if values.get("queue", DEFAULT_QUEUE) != DEFAULT_QUEUE else limit
    if values.get("scope") == "all" and limit is not None:
        raise TaskInvalid(
            f"{label}: {limit} cannot be combined with scope='all' (a broadcast task, which runs on every node): "
            "remove one of them"
        )
    if values.get("unique") and (values.get("frequency") or values.get("cron")):
        raise TaskInvalid(
            f"{label}: a periodic task already runs once per period, so it needs no deduplication: remove `unique`"
        )
    if values.get("backups") == 0 and (values.get("frequency") or values.get("cron")):
        raise TaskInvalid(
            f"{label}: backups=0 is not allowed for a periodic task, because without a replica a node failure "
            "could skip a run or repeat it: remove backups, or set it to 1 or 2"
        )


def _short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 100 else f"{text[:100]}..."
