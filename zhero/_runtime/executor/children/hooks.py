"""The functions that an application runs at the start of each child process."""

import inspect
from collections.abc import Callable
from typing import Any

from zhero._model.codec.type_forms import signature_of
from zhero._system.errors import ConfigError

from ..handlers import TaskSource
from .imports import source_of

registered: dict[TaskSource, Callable[[], object]] = {}
"""The hooks of this process, in order of registration."""
index: int | None = None
"""The index of this process, if it is a child."""
_finished_in_test: set[Callable[[], object]] = set()


def on_child_start[F: Callable[[], object]](function: F) -> F:
    """Register a function that runs once in each child process, before the first job (`executor="process"`).

    Use it to open what processes cannot share, such as connections and threads. If the function raises an exception,
    the job fails with it, and the function runs again before the next job.

    Example:
        ```python
        @zhero.on_child_start
        def connect() -> None:
            global connection
            connection = psycopg.connect(DSN)
        ```

    Args:
        function: A plain function without parameters, defined at the top level of a module.

    Returns:
        The function, unchanged.

    Raises:
        ConfigError: A child process could not import or call the function.
    """
    if not _is_valid(function):
        raise ConfigError(
            f"on_child_start: a child process cannot import and call {function!r}: pass a plain function without "
            "parameters that is defined at the top level of a module"
        )
    registered[source_of(function.__module__, function.__name__)] = function
    return function


def child_index() -> int | None:
    """Return the index of this child process among the children of its node, or None in any other process.

    Indexes start at 0, and no two living children of a node share one. A child keeps its index, and a new child gets
    the lowest free one. Use it to give each child its own resource, such as a GPU or a port.
    """
    return index


def call_after_hooks(call: Callable[[dict[str, Any]], Any], params: dict[str, Any]) -> Any:
    """Run a job in a test's process instead of a child process. The task may need what the hooks open."""
    for function in [*registered.values()]:
        if function not in _finished_in_test:
            function()
            _finished_in_test.add(function)
    return call(params)


def _is_valid(function: object) -> bool:
    if not inspect.isfunction(function) or inspect.iscoroutinefunction(function):
        return False
    try:
        signature_of(function).bind()
    except TypeError:
        return False
    return function.__qualname__.isidentifier()
