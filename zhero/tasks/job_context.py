"""The *context* of a job: its headers, which include the values of `Carry` variables.

A job normally gets its context from the code that enqueues it. This module covers the jobs that get it from somewhere
else: from a finished job, from a dynamic schedule, or from the job that runs in a child process.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager

from ..core.schema.payloads import CarriedHeaders, context_headers
from ..errors import ConfigError
from ..runtime.execution.children.carried import CarriedContext, locate_variable
from ..runtime.execution.context import RUNNING
from .middleware import (
    Carry,
    EnqueueContext,
    Middleware,
    MiddlewareLike,
    carried_variables,
    enqueue_middleware,
    has_hook,
)


class StoredContext(Middleware):
    """The innermost middleware of a call whose context was stored earlier, and overrides that of the caller.

    Args:
        is_complete: Whether the headers are the whole context, so that a hook cannot add the caller's.
    """

    def __init__(self, headers: CarriedHeaders, *, is_complete: bool) -> None:
        self._headers = headers
        self._is_complete = is_complete

    def inside(self, middleware: Sequence[Middleware]) -> tuple[Middleware, ...]:
        """Return the middleware for the call. The other hooks still run, because they may log or refuse it."""
        return (*[item for item in middleware if type(item) is not Carry], self)

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        if self._is_complete:
            for name, _ in context_headers(context.headers.items()):
                del context.headers[name]
        context.headers.update(self._headers)
        yield


class InheritedContext(Middleware):
    """Middleware that passes on the running job's context, in place of the hooks that a child process does not have."""

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        if (running := RUNNING.get(None)) is not None:
            for name, value in context_headers(running.run.header.carried):
                context.headers.setdefault(name, value)
        yield


def sets_context(item: Middleware) -> bool:
    """Return whether an enqueue hook can set headers of the application, and not only those of a trace."""
    return type(item) in (Carry, InheritedContext) or _is_custom(item)


def context_for_children(middleware: Iterable[MiddlewareLike]) -> CarriedContext:
    """Describe the part of a node's middleware that its child processes reproduce."""
    hooks = enqueue_middleware([*middleware])
    return CarriedContext([*map(locate_variable, carried_variables(hooks))], any(map(_is_custom, hooks)))


def check_process_task(task: str, of_task: Iterable[MiddlewareLike], of_node: Sequence[MiddlewareLike]) -> None:
    """Raise `ConfigError` if the jobs of a task would run in a child process without the node's middleware."""
    context_for_children(of_node)  # This locates the variables of `Carry`.
    repeated = [*map(_code_of, of_task)]
    for item in of_node:
        if _is_custom(item) and has_hook(item, "run") and (code := _code_of(item)) not in repeated:
            raise ConfigError(
                f"task {task} runs in child processes, which do not have the node's middleware "
                f"{getattr(code, '__qualname__', code)}: add it to the task's `middleware` too"
            )


def _code_of(item: MiddlewareLike) -> object:
    return type(item) if isinstance(item, Middleware) else item


def _is_custom(item: MiddlewareLike) -> bool:
    # A child process enters Flask's application context too.
    return not str(getattr(_code_of(item), "__module__", "")).startswith(("zhero.", "flask."))
