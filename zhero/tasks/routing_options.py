"""Validation of the options `queue`, `headers` and `on_failure`."""

from __future__ import annotations

from typing import Any

from ..core.schema.definitions import parse_definition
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
    if not hasattr(type(task), "__zhero_call__"):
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
