"""Validation of the options `queue`, `headers` and `on_failure`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from ..core.limits import CARRIED_MAX_BYTES
from ..core.schema.definitions import parse_definition
from ..core.schema.payloads import INTERNAL_HEADER_PREFIX, CarriedHeaders, carried_size
from ..core.schema.queues import QUEUE_NAME_MAX_LENGTH, is_queue_name
from ..core.schema.values import FAILURE_PARAMETERS, FailureHandler, Queue
from ..diagnostics.logger import LOG

_BUILT_IN_NAMES = frozenset(queue.value for queue in Queue)
_warned_names: set[str] = set()


def parse_queue(value: object) -> str:
    """Return the name of a queue, or raise `ValueError`. Warn once if `queue_length` cannot count that queue."""
    if not isinstance(value, str) or not is_queue_name(value):
        raise ValueError(
            f"expected the name of a queue: 1 to {QUEUE_NAME_MAX_LENGTH} printable characters without surrounding "
            'spaces, and not "*"'
        )
    if value in _BUILT_IN_NAMES and value not in _warned_names:
        _warned_names.add(value)
        LOG.warning(
            "! queue %r has a built-in name: queue_length(%r) and all_jobs(queue=%r) select jobs by their state, and "
            "not this queue. Rename the queue",
            *(value, value, value),
        )
    return value


def parse_headers(value: object) -> CarriedHeaders:
    """Convert a dict of headers to name-value pairs, or raise `ValueError`."""
    if not isinstance(value, Mapping):
        raise ValueError("expected a dict of strings")
    headers: CarriedHeaders = tuple(cast("Mapping[str, Any]", value).items())
    if not all(_is_text(text) for pair in headers for text in pair):
        raise ValueError("the names and values of headers must be strings")
    if any(name.startswith(INTERNAL_HEADER_PREFIX) for name, _ in headers):
        raise ValueError(f"names that begin with {INTERNAL_HEADER_PREFIX!r} are reserved")
    if carried_size(headers) > CARRIED_MAX_BYTES:
        raise ValueError(f"headers can have at most {CARRIED_MAX_BYTES} bytes: pass large values as arguments")
    return headers


def _is_text(value: object) -> bool:
    return isinstance(value, str) and value.encode(errors="replace").decode() == value


def parse_failure_task(value: object) -> Any:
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
    if isinstance(task, type) or not hasattr(task, "__zhero__"):
        raise ValueError("expected a task: a function with @zhero.task, or an instance of a Task class")
    state = task.__zhero__ or task
    spec, code = state.definition.spec, parse_definition(state.job_options.definition)
    if spec.is_periodic or spec.unique is not None:
        raise ValueError("a task that handles failures runs once for each failure, so it cannot be periodic or unique")
    if state.job_options.task_defaults is not state.job_options:
        raise ValueError("set the options in the task's own decorator, and pass the task without `.options(...)`")
    if unknown := [name for name in code.required if name not in FAILURE_PARAMETERS]:
        raise ValueError(
            f"task {spec.name} needs the argument {unknown[0]}, but receives only {', '.join(FAILURE_PARAMETERS)}"
        )
    takes_all = code.takes_any or not code.has_signature
    names = [name for name in FAILURE_PARAMETERS if takes_all or name in (*code.required, *code.optional)]
    return FailureHandler(spec.name, tuple(names))
