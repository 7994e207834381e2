"""The parsing and cross-checking of all options of a task. The attributes of `Task` declare the options.

An unknown option is rejected, and the error suggests a similar option name. Every option can also be written in
camelCase, such as `runAt`.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from typing import Any, Literal, NamedTuple, cast

from zhero._model.cron import expressions
from zhero._model.schema.queues import DEFAULT_QUEUE
from zhero._model.schema.values import TaskSpec
from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.handlers import ChildOptions
from zhero._system.diagnostics.logger import LOG
from zhero._system.diagnostics.spelling import closest_match
from zhero._system.errors import TaskInvalid
from zhero._system.lazy_dataclass import dataclass

from . import limits, parsers, times
from .middleware import MiddlewareLike

Executor = Literal["auto", "async", "thread", "process"]
Delivery = Literal["at_least_once", "at_most_once"]


_TYPO_SIMILARITY = 0.75
"""The minimum similarity (0 to 1) to a task option's name at which an attribute name counts as a typo of that option.
"""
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
        claims_name: Whether the name is stated, so that the task also runs other functions' jobs with this name.
    """

    spec: TaskSpec
    child: ChildOptions
    timeout_ms: int | None
    retries: int
    backoff: Backoff
    executor: Executor
    retry_on: tuple[type[Exception], ...] | None
    discard_on: tuple[type[Exception], ...]
    middleware: tuple[MiddlewareLike, ...]
    on_failure: Any
    factory: str | None
    renamed_from: tuple[str, ...]
    claims_name: bool
    description: str = ""


class Option(NamedTuple):
    """How a task option is parsed, and where its value is stored. An annotation of `Task` holds each instance.

    Attributes:
        parse: Converts a given value, or raises a `ValueError` that says what is expected.
        record: The class that stores the value: `TaskSpec` if the cluster needs it, and `ParsedOptions` or
            `ChildOptions` if only the worker does. With None, `OptionTable.parse` combines the option with others.
        field: The field of that class, if its name differs from that of the option.
    """

    parse: Callable[[object], Any]
    record: type | None = None
    field: str = ""


# Ordinary attribute names often resemble the other options. For example, `retry` need not be a typo of `retry_on`.
_SUGGESTED_FOR_ATTRIBUTES = """
    announce backoff backups cron delivery description executor fixed_rate frequency jitter max_late max_running
    middleware name priority reenqueue_on_error result_ttl retries run_on_start scope sensitive timeout tz unique
    version
""".split()  # noqa: SIM905
"""The options that the check for misspelled attribute names on task classes considers."""


class OptionTable:
    """The options that a class declares as `name: Annotated[type, Option(...)] = default`.

    Attributes:
        names: The names of the options, in the order of their declarations.
    """

    def __init__(self, declaring_class: type) -> None:
        self._class = declaring_class
        self._options: dict[str, Option] = {
            name: annotation.__metadata__[0]
            for name, annotation in inspect.get_annotations(declaring_class).items()
            if hasattr(annotation, "__metadata__")
        }
        self.names = tuple(self._options)
        self._child_names = (*(name for name in self.names if self._options[name].record is ChildOptions), "factory")

    @cached_property
    def defaults(self) -> dict[str, Any]:
        """The parsed default of each option that has one, and that a record stores."""
        return {
            name: option.parse(getattr(self._class, name))
            for name, option in self._options.items()
            if option.record is not None and hasattr(self._class, name)
        }

    def parse_one(self, name: str, value: object, label: str) -> Any:
        """Parse one task option, or raise a `TaskInvalid` that starts with `label` and names the option."""
        try:
            return self._options[name].parse(value)
        except ValueError as error:
            raise TaskInvalid(f"{label}: {name}={_short_repr(value)}: {error}") from None

    def parse(self, fields: Mapping[str, object], label: str, default_name: str = "") -> ParsedOptions:
        """Parse all options of a task, using the default for each one that is missing.

        Args:
            fields: The options under their snake_case names.
            label: How error messages refer to the task.
            default_name: The function's name, for a task without the option `name`.

        Raises:
            TaskInvalid: An option is invalid, or two options conflict.
        """
        values = {name: self.parse_one(name, value, label) for name, value in fields.items()}
        if "name" not in values:
            if not default_name or "<" in default_name:
                raise TaskInvalid(f"{label}: name is missing")
            values["name"] = self.parse_one("name", default_name, label)
        _check_conflicts(values, self._child_names, label)
        stored = self._fields_by_record(self.defaults | values)
        failure_task = values.get("on_failure")
        spec = TaskSpec(
            **stored[TaskSpec],
            once=values.get("delivery") == "at_most_once",
            in_child=values.get("executor") == "process",
            cron=_cron_with_zone(values, label),
            limits=limits.limits_from_options(values, label),
            on_failure=None if failure_task is None else parsers.failure_handler_of(failure_task),
        )
        return ParsedOptions(
            spec, ChildOptions(**stored[ChildOptions]), claims_name="name" in fields, **stored[ParsedOptions]
        )

    def _fields_by_record(self, values: Mapping[str, Any]) -> dict[type | None, dict[str, Any]]:
        fields: dict[type | None, dict[str, Any]] = {}
        for name, value in values.items():
            option = self._options[name]
            fields.setdefault(option.record, {})[option.field or name] = value
        return fields

    # --- the attributes of task classes and objects ---------------------------------------------------------------

    def suggest(self, word: str) -> str | None:
        """Return the name of the option that the attribute name `word` probably misspells, or else None."""
        canonical = canonical_name(word)
        if canonical in self._options:
            return canonical if canonical != word else None
        return closest_match(canonical, _SUGGESTED_FOR_ATTRIBUTES, _TYPO_SIMILARITY)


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


def require_frequency_unit(fields: Mapping[str, object], label: str) -> None:
    """Raise `TaskInvalid` if `frequency` is a bare number, which only dict and class tasks may have."""
    try:
        times.require_unit(fields.get("frequency"))
    except ValueError as error:
        raise TaskInvalid(f"{label}: frequency={fields['frequency']!r}: {error}") from None


def describe_unknown(key: object, known: Collection[str], kind: str) -> str:
    """Return the error message for a field that is not among `known`, with the name that was probably meant."""
    canonical = canonical_name(key) if isinstance(key, str) else ""
    preferred = _PREFERRED_SUGGESTIONS.get(canonical)
    suggestion = preferred if preferred in known else closest_match(canonical, sorted(known))
    hint = f"did you mean {suggestion}?" if suggestion else f"expected one of {', '.join(sorted(known))}"
    return f"unknown {kind} {key!r}; {hint}"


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


def _check_conflicts(values: Mapping[str, Any], child_names: Sequence[str], label: str) -> None:
    """Raise `TaskInvalid` if the given options, which are valid by themselves, do not fit together."""
    if values["name"] in values.get("renamed_from", ()):
        raise TaskInvalid(f"{label}: renamed_from has the task's current name {values['name']!r}: remove that name")
    conflict = (
        _executor_conflict(values, child_names)
        or _retry_conflict(values)
        or _cron_conflict(values)
        or _broadcast_conflict(values)
        or _periodic_conflict(values)
    )
    if conflict is not None:
        raise TaskInvalid(f"{label}: {conflict}")


def _executor_conflict(values: Mapping[str, Any], child_names: Sequence[str]) -> str | None:
    if values.get("executor") != "process":
        for name in child_names:
            if values.get(name) is not None:
                return f"{name} applies only to child processes: add executor='process', or remove it"
    return None


def _retry_conflict(values: Mapping[str, Any]) -> str | None:
    retries = values.get("retries")
    if retries and values.get("delivery") == "at_most_once":
        return (
            f"delivery='at_most_once' never runs a job twice, so it cannot be combined with retries={retries}: remove "
            "one of them"
        )
    if not retries and values.get("retry_on"):
        return "`retry_on` has no effect with retries=0: set `retries` too"
    return None


def _cron_conflict(values: Mapping[str, Any]) -> str | None:
    if values.get("cron"):
        name = next(filter(values.get, ("frequency", "fixed_rate")), None)
        return name and f"{name} cannot be combined with cron: remove one of them"
    name = next((name for name in ("tz", "jitter", "max_late") if name in values), None)
    return name and f"{name} requires cron"


def _broadcast_conflict(values: Mapping[str, Any]) -> str | None:
    if values.get("scope") != "all":
        return None
    has_queue = values.get("queue", DEFAULT_QUEUE) != DEFAULT_QUEUE
    name = "queue" if has_queue else next(filter(values.get, ("max_running", "rate", "in_order", "limits")), None)
    return name and (
        f"{name} cannot be combined with scope='all' (a broadcast task, which runs on every node): remove one of them"
    )


def _periodic_conflict(values: Mapping[str, Any]) -> str | None:
    if not (values.get("frequency") or values.get("cron")):
        return None
    if values.get("unique"):
        return "a periodic task already runs once per period, so it needs no deduplication: remove `unique`"
    if values.get("backups") == 0:
        return (
            "backups=0 is not allowed for a periodic task, because without a replica a node failure could skip a run "
            "or repeat it: remove backups, or set it to 1 or 2"
        )
    return None


def _short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 100 else f"{text[:100]}..."
