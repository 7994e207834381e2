"""The *context* of a job: its headers, which include the values of `Carry` variables.

A job normally gets its context from the code that enqueues it. This module covers the jobs that get it from somewhere
else: from a finished job, from a dynamic schedule, or from the job that runs in a child process.
"""

from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

from zhero._model.schema.payloads import CARRY_HEADER, context_headers
from zhero._model.schema.tags import labels_of
from zhero._runtime.executor.batch_calls import JOBS
from zhero._runtime.executor.children.carried import CarriedContext, found_variables, locate_variable
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.executor.lost_context import watch_threads
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import ConfigError, Snooze

from .job_options import JobOptions
from .middleware import (
    Call,
    Carry,
    EnqueueContext,
    Middleware,
    MiddlewareLike,
    carried_variables,
    enqueue_middleware,
    has_hook,
)

MISSING_CARRY_RETRY_S = 2.0


class StoredContext(Middleware):
    """The innermost middleware of a call whose context was stored earlier, and overrides that of the caller.

    Args:
        options: The options with the stored headers and tags.
        is_complete: Whether they are the whole context, so that a hook cannot add the caller's.
    """

    def __init__(self, options: JobOptions, *, is_complete: bool) -> None:
        self._options = options
        self._is_complete = is_complete

    def inside(self, middleware: Sequence[Middleware]) -> tuple[Middleware, ...]:
        """Return the middleware for the call. The other hooks still run, because they may log or refuse it."""
        return (*[item for item in middleware if type(item) is not Carry], self)

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        if self._is_complete:
            for name, _ in context_headers(context.headers.items()):
                del context.headers[name]
            context.tags.clear()
        context.headers.update(self._options.headers)
        context.tags.update(self._options.tags)
        yield


class InheritedContext(Middleware):
    """Middleware that passes on the running job's context, in place of the hooks that a child process does not have."""

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        if (running := RUNNING.get(None)) is not None:
            for name, value in context_headers(running.run.header.carried):
                context.headers.setdefault(name, value)
        yield


def only_with_context(call: Call, middleware: Iterable[MiddlewareLike]) -> Call:
    """Return a function that snoozes a job unless this process sets all its `Carry` variables.

    The job does not fail, because a deploy may be about to replace this node with one that has the middleware. The
    function also lets the threads of a job with tags pass them on.
    """
    known = {variable.name for variable in carried_variables(middleware)}

    def run(params: dict[str, Any]) -> Any:
        if (running := RUNNING.get(None)) is not None and (header := running.run.header).carried:
            for name in dict(header.carried).get(CARRY_HEADER, "").splitlines():
                if name not in known and all(source.name != name for source in found_variables):
                    raise Snooze(_report_missing(header.task, name), run_in=MISSING_CARRY_RETRY_S)
            if labels_of(header.carried):
                watch_threads()
        if JOBS in params and running is not None and running.tags:  # The call of a batch task has no labels.
            watch_threads()
        return call(params)

    return run


@lru_cache(maxsize=1_000)
def _report_missing(task: str, variable: str) -> str:
    """Return why the jobs of a task wait, and log that once."""
    reason = f"waiting for a node that sets the context variable {variable!r}: add its zhero.Carry to this node or task"
    LOG.error("! jobs of task %s are %s", task, reason)
    return reason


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
    return str(getattr(_code_of(item), "__module__", "")).partition(".")[0] not in ("zhero", "flask")
