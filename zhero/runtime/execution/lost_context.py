"""Recognize a thread that works for a job without having the job's context.

A step in such a thread would look like a call from outside any job, and would run again in every run. The standard
library offers no hook at which a thread gets its work, so two of its methods are wrapped once a program has steps.
"""

import concurrent.futures
import functools
import threading
from collections.abc import Callable
from contextlib import suppress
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


def note_unrecorded(effect: str) -> None:
    """Note that the code of the calling job, if any, has an effect that its step record could not show."""
    if (scope := calling_scope()) is not None:
        scope.unrecorded = effect


def lost_scope() -> StepScope | None:
    """Return the scope of the running job that has passed the calling code to another thread, or None."""
    scope = _WORKS_FOR.get()
    return None if scope is None or scope.main is None else scope


@functools.cache
def watch_threads() -> None:
    """Mark the work that the code of a job passes to a `Thread` or a `ThreadPoolExecutor` from now on."""
    setattr(threading.Thread, "start", _marking_start(threading.Thread.start))  # noqa: B010
    with suppress(RuntimeError):  # The program is exiting, and can no longer import the class.
        executor: Any = concurrent.futures.ThreadPoolExecutor
        executor.submit = _marking_submit(executor.submit)


def _marking_start(start: Callable[[threading.Thread], None]) -> Callable[[threading.Thread], None]:
    @functools.wraps(start)
    def start_marked(self: threading.Thread) -> None:
        # The thread of an executor also works for others.
        if (scope := calling_scope()) is not None and not _IS_SUBMITTING.get():
            vars(self)["run"] = functools.partial(_call_for, scope, self.run)
        start(self)

    return start_marked


def _marking_submit(submit: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(submit)
    def submit_marked(self: object, function: Any, /, *args: Any, **kwargs: Any) -> object:
        # A subclass may send the function to another interpreter.
        if (scope := calling_scope()) is None or type(self).__module__ == "concurrent.futures.interpreter":
            return submit(self, function, *args, **kwargs)
        with _IS_SUBMITTING.set(True):
            return submit(self, _call_for, scope, function, *args, **kwargs)

    return submit_marked


def _call_for(scope: StepScope, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with _WORKS_FOR.set(scope):
        return function(*args, **kwargs)
