"""The table of task options, and the parsing and cross-checking of all options of a task.

An unknown option is rejected, and the error suggests a similar option name. Every option can also be written in
camelCase, such as `runAt`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import field as dataclass_field
from typing import Any, Literal, NamedTuple, cast, get_args

from ..core.lazy_dataclass import dataclass
from ..core.schema.queues import DEFAULT_QUEUE
from ..core.schema.values import Scope, TaskSpec
from ..cron import expressions
from ..diagnostics.logger import LOG
from ..diagnostics.spelling import closest_match
from ..errors import TaskInvalid
from ..runtime.execution.backoff import Backoff
from ..runtime.execution.handlers import ChildOptions
from . import limits, middleware, parsers, times, unique
from .middleware import MiddlewareLike

Executor = Literal["auto", "async", "thread", "process"]
Delivery = Literal["at_least_once", "at_most_once"]


_TYPO_SIMILARITY = 0.75
"""The minimum similarity (0 to 1) to a task option's name at which an attribute name counts as a typo of that option.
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
    "alias": "renamed_from",
    "aliases": "renamed_from",
}
"""The option that an error message suggests for a common misspelling, or for the name that Celery uses."""


@dataclass(frozen=True, slots=True)
class ParsedOptions:
    """The parsed options of a task.

    Attributes:
        spec: The options that the node sends to the other cluster members, such as the name, schedule and limits.
        description: The task's description. If empty, the first line of the function's docstring is used.
        timeout_ms: The time limit of one run, or None for no limit.
        executor: Where the function runs: on the event loop, in a thread or in a child process.
        retry_on: The exceptions that cause a retry, or None for all exceptions.
        discard_on: The exceptions that discard the job.
        on_failure: The task that handles this task's failures, or None.
        factory: How a child process creates the task, as in `TaskSource.finder`.
        renamed_from: The task's earlier names.
    """

    spec: TaskSpec
    description: str = ""
    timeout_ms: int | None = None
    retries: int = 0
    backoff: Backoff = dataclass_field(default_factory=Backoff)
    executor: Executor = "auto"
    retry_on: tuple[type[Exception], ...] | None = None
    discard_on: tuple[type[Exception], ...] = ()
    middleware: tuple[MiddlewareLike, ...] = ()
    child: ChildOptions = dataclass_field(default_factory=ChildOptions)
    on_failure: Any = None
    factory: str | None = None
    renamed_from: tuple[str, ...] = ()


class Option(NamedTuple):
    """How a task option is parsed, and which field of which record stores it. That field also has its default.

    An option without a record is combined with others in `parse_options`.
    """

    parse: Callable[[object], Any]
    record: type | None = None
    field: str = ""


# The options of zhero 0.2.0. A task class may use any other name for itself, so add new options to `OPTIONS`.
_RESERVED_OPTIONS = {
    "name": Option(parsers.name, TaskSpec, "name"),
    "description": Option(parsers.text, ParsedOptions, "description"),
    "scope": Option(parsers.one_of(*get_args(Scope)), TaskSpec, "scope"),
    "frequency": Option(times.frequency_ms, TaskSpec, "frequency_ms"),
    "fixed_rate": Option(parsers.flag, TaskSpec, "fixed_rate"),
    "run_on_start": Option(parsers.flag, TaskSpec, "run_on_start"),
    "cron": Option(parsers.cron_expression),
    "tz": Option(expressions.parse_zone),
    "jitter": Option(times.duration_ms, TaskSpec, "jitter_ms"),
    "max_late": Option(parsers.max_late_ms, TaskSpec, "max_late_ms"),
    "announce": Option(parsers.flag, TaskSpec, "announce"),
    "timeout": Option(parsers.timeout_ms, ParsedOptions, "timeout_ms"),
    "retries": Option(parsers.retries, ParsedOptions, "retries"),
    "backoff": Option(parsers.backoff, ParsedOptions, "backoff"),
    "retry_on": Option(parsers.retry_on, ParsedOptions, "retry_on"),
    "discard_on": Option(parsers.discard_on, ParsedOptions, "discard_on"),
    "priority": Option(parsers.priority, TaskSpec, "priority"),
    "backups": Option(parsers.backups, TaskSpec, "backups"),
    "max_running": Option(limits.parse_running),
    "rate": Option(limits.validate_rate),
    "in_order": Option(parsers.flag),
    "limits": Option(limits.parse_shared_limits),
    "delivery": Option(parsers.one_of(*get_args(Delivery))),
    "executor": Option(parsers.one_of(*get_args(Executor)), ParsedOptions, "executor"),
    "result_ttl": Option(times.duration_ms, TaskSpec, "result_ttl_ms"),
    "reenqueue_on_error": Option(parsers.flag, TaskSpec, "reenqueue_on_error"),
    "sensitive": Option(parsers.parameter_names, TaskSpec, "sensitive"),
    "middleware": Option(middleware.parse_middleware, ParsedOptions, "middleware"),
    "version": Option(parsers.version, TaskSpec, "version"),
    "unique": Option(unique.parse_unique, TaskSpec, "unique"),
}

OPTIONS = {
    **_RESERVED_OPTIONS,
    "grace": Option(times.duration_ms, ChildOptions, "grace_ms"),
    "jobs_per_child": Option(parsers.job_count, ChildOptions, "jobs"),
    "child_memory": Option(parsers.memory_bytes, ChildOptions, "memory_bytes"),
    "factory": Option(parsers.factory, ParsedOptions, "factory"),
    "history": Option(parsers.flag, TaskSpec, "history"),
    "interruptible": Option(parsers.flag, TaskSpec, "interruptible"),
    "queue": Option(parsers.queue, TaskSpec, "queue"),
    "expires": Option(parsers.expires_ms, TaskSpec, "expires_ms"),
    "on_failure": Option(parsers.failure_task, ParsedOptions, "on_failure"),
    "renamed_from": Option(parsers.earlier_names, ParsedOptions, "renamed_from"),
}
"""All task options. `task.py` has their documentation and their types."""

NAMES = tuple(OPTIONS)
_CHILD_NAMES = (*(name for name, option in OPTIONS.items() if option.record is ChildOptions), "factory")
NEWER_THAN_TASK_CLASSES = OPTIONS.keys() - {*_RESERVED_OPTIONS, *_CHILD_NAMES}
"""The options that count as a class's own attribute if their value is invalid."""
# Ordinary attribute names often resemble these options. For example, `retry` need not be a typo of `retry_on`.
_NEVER_SUGGESTED = frozenset(
    ("retry_on", "discard_on", "rate", "limits", "in_order", *_CHILD_NAMES, *NEWER_THAN_TASK_CLASSES)
)
"""Task options that the check for misspelled attribute names on task classes ignores."""


def canonical_name(word: str) -> str:
    """Return the snake_case name of an option, such as `run_at` for `runAt` and `announce` for `toAnnounce`."""
    snake = re.sub(r"(?<=[a-z])[A-Z]", lambda found: f"_{found[0].lower()}", word)
    return _SPECIAL_SPELLINGS.get(snake, snake)


def normalize_names(fields: Mapping[str, object], known: Collection[str], kind: str) -> dict[str, object]:
    """Return a copy of `fields` with snake_case keys. `kind` is how errors refer to a field, such as "option".

    Raises:
        ValueError: A field is not in `known`, or is given in both spellings.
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


def normalize_options(fields: Mapping[str, object], known: Collection[str], label: str) -> dict[str, Any]:
    """Call `normalize_names` for the options of a task, and raise `TaskInvalid` if it fails."""
    try:
        return normalize_names(fields, known, "option")
    except ValueError as error:
        raise TaskInvalid(f"{label}: {error}") from None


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
    """Parse one task option, or raise a `TaskInvalid` that starts with `label` and names the option."""
    try:
        return OPTIONS[field].parse(value)
    except ValueError as error:
        raise TaskInvalid(f"{label}: {field}={_short_repr(value)}: {error}") from None


def is_own_attribute(field: str, value: object) -> bool:
    """Return whether an attribute of a task class has the name of a newer option, but cannot be meant as one."""
    if field not in NEWER_THAN_TASK_CLASSES:
        return False
    try:
        _parse_attribute(field, value)
    except ValueError:
        return True
    return False


def is_unused_child_option(task_class: type, name: str) -> bool:
    """Return whether an attribute of a task class has the name of a child process option, but cannot be one."""
    # A class written for zhero 0.2.0 may use a name such as `grace` for its own purposes.
    return name in _CHILD_NAMES and getattr(task_class, "executor", None) != "process"


def warn_about_own_attribute(field: str, value: object, label: str) -> None:
    """Log why an attribute for which `is_own_attribute` is true has no effect."""
    try:
        _parse_attribute(field, value)
    except ValueError as error:
        problem = f"{label}: {field}={_short_repr(value)}: {error}"
        LOG.warning("! %s. zhero ignores this attribute; rename it if it is not meant as an option", problem)


def _parse_attribute(field: str, value: object) -> None:
    # Earlier releases ignore such a string, and the jobs of a class that uses it for itself must not begin to expire.
    if field == "expires" and isinstance(value, str):
        raise ValueError("as an attribute, this option must be a number of seconds or a timedelta")
    OPTIONS[field].parse(value)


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
        LOG.warning(
            "! %s: frequency=%s runs the task every %s ms; %s",
            label,
            period_ms,
            period_ms,
            times.seconds_hint(period_ms),
        )

    def fields_of(record: type) -> dict[str, Any]:
        return {OPTIONS[name].field: value for name, value in values.items() if OPTIONS[name].record is record}

    failure_task = values.get("on_failure")
    spec = TaskSpec(
        **fields_of(TaskSpec),
        once=values.get("delivery") == "at_most_once",
        in_child=values.get("executor") == "process",
        cron=_cron_with_zone(values, label),
        limits=limits.limits_from_options(values, label),
        on_failure=None if failure_task is None else parsers.failure_handler_of(failure_task),
    )
    return ParsedOptions(spec, child=ChildOptions(**fields_of(ChildOptions)), **fields_of(ParsedOptions))


def _cron_with_zone(values: Mapping[str, Any], label: str) -> str:
    """Return the task's cron expression with its time zone, and warn if it does not mean what it seems to."""
    if not values.get("cron"):
        return ""
    expression, prefix_zone = values["cron"]
    try:
        text = expressions.with_zone(expression, prefix_zone, values.get("tz"))
    except ValueError as error:
        raise TaskInvalid(f"{label}: {error}") from None
    for surprise in expressions.find_surprises(text, values.get("jitter", 0)):
        LOG.warning("! %s: cron=%r: %s", label, expression, surprise)
    return text


def _check_conflicts(values: Mapping[str, Any], label: str) -> None:
    if values["name"] in values.get("renamed_from", ()):
        raise TaskInvalid(f"{label}: renamed_from has the task's current name {values['name']!r}: remove that name")
    given = next((name for name in _CHILD_NAMES if values.get(name) is not None), None)
    if given is not None and values.get("executor") != "process":
        raise TaskInvalid(f"{label}: {given} applies only to child processes: add executor='process', or remove it")
    if values.get("delivery") == "at_most_once" and values.get("retries"):
        raise TaskInvalid(
            f"{label}: delivery='at_most_once' never runs a job twice, so it cannot be combined with "
            f"retries={values['retries']}: remove one of them"
        )
    if values.get("retry_on") and not values.get("retries"):
        raise TaskInvalid(f"{label}: `retry_on` has no effect with retries=0: set `retries` too")
    if values.get("cron"):
        conflicting = next((option for option in ("frequency", "fixed_rate") if values.get(option)), None)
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
