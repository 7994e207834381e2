"""Recognize a thread that works for a job without having the job's context.

A step in such a thread would look like a call from outside any job, and would run again in every run. The standard
library offers no hook at which a thread gets its work, so two of its methods are wrapped once a program has steps.
"""

import functools
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

from ...concurrency.thread_context import has_context_of_pool
from .context import CURRENT_STEP
from .step_scope import SCOPE, StepScope

_WORKS_FOR: ContextVar[StepScope | None] = ContextVar("zhero_works_for", default=None)
_IS_SUBMITTING: ContextVar[bool] = ContextVar("zhero_is_submitting", default=False)


def calling_scope() -> StepScope | None:
    """Return the scope of the running job whose own code is calling, in whichever thread. A step is not such code."""
    scope = SCOPE.get(None)
    if scope is None or scope.main is None or has_context_of_pool():
        return lost_scope()
    return scope if CURRENT_STEP.get(None) is None else None


def lost_scope() -> StepScope | None:
    """Return the scope of the running job that has passed the calling code to another thread, or None."""
    scope = _WORKS_FOR.get()
    return None if scope is None or scope.main is None else scope


@functools.cache
def watch_threads() -> None:
    """Mark the work that the code of a job passes to a `Thread` or a `ThreadPoolExecutor` from now on."""
    start = threading.Thread.start
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @functools.wraps(start)
    def start_marked(self: threading.Thread) -> None:
        # The thread of an executor also works for others.
        if (scope := calling_scope()) is not None and not _IS_SUBMITTING.get():
            vars(self)["run"] = functools.partial(_call_for, scope, self.run)
        start(self)

    @functools.wraps(submit)
    def submit_marked(self: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        # A subclass may send the function to another interpreter.
        if (scope := calling_scope()) is None or type(self).__module__ == "concurrent.futures.interpreter":
            return submit(self, function, *args, **kwargs)
        with _IS_SUBMITTING.set(True):
            return submit(self, _call_for, scope, function, *args, **kwargs)

    for kind, name, method in (
        (threading.Thread, "start", start_marked),
        (ThreadPoolExecutor, "submit", submit_marked),
    ):
        setattr(kind, name, method)


def _call_for(scope: StepScope, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with _WORKS_FOR.set(scope):
        return function(*args, **kwargs)
