"""Recognize a thread that works for a job without having the job's context.

A step in such a thread would look like a call from outside any job, and would run again in every run. A job that it
enqueues would lack its tags. The standard library offers no hook at which a thread gets its work, so two of its methods
are wrapped once a program has steps, or runs a job with tags.
"""

import concurrent.futures
import functools
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from zhero._model.schema.tags import Tags
from zhero._system.concurrency.thread_context import has_context_of_pool
from zhero._system.errors import JobCancelled

from .context import CURRENT_STEP, RUNNING, RunningJob
from .step_scope import SCOPE, StepScope


class _Inherited(NamedTuple):
    """The tags of the job that a thread works for. With a `scope`, they apply only until the job's function ends."""

    tags: Tags = ()
    scope: StepScope | None = None
    job: RunningJob | None = None


_NO_TAGS = _Inherited()
_WORKS_FOR: ContextVar[StepScope | None] = ContextVar("zhero_works_for", default=None)
_INHERITED: ContextVar[_Inherited] = ContextVar("zhero_inherited", default=_NO_TAGS)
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


def calling_tags() -> Tags:
    """Return the tags for a job that the calling code creates: those of its own job, in whichever thread.

    Raises:
        JobCancelled: That job was erased, and a new job would store its data again.
    """
    return _unless_erased(_inherited(), "create further jobs").tags


def require_not_erased(action: str) -> None:
    """Raise `JobCancelled` if the job of the calling code was erased. `action` completes "it cannot"."""
    _unless_erased(_inherited(), action)


def _unless_erased(inherited: _Inherited, action: str) -> _Inherited:
    if inherited.job is not None and inherited.job.is_erased():
        raise JobCancelled(f"this job was erased, so it cannot {action}", status="cancelled")
    return inherited


def _inherited() -> _Inherited:
    if (running := RUNNING.get(None)) is not None and not has_context_of_pool():
        return _Inherited(running.tags, SCOPE.get(None), running)
    inherited = _INHERITED.get()
    return _NO_TAGS if inherited.scope is not None and inherited.scope.main is None else inherited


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
        if not _IS_SUBMITTING.get():  # The thread of an executor also works for others.
            # A thread that outlives its job may go on to work for other tenants, so it needs an end for the tags.
            scope, inherited = calling_scope(), _inherited()
            inherited = _NO_TAGS if inherited.scope is None else inherited
            if scope is not None or inherited.tags:
                vars(self)["run"] = functools.partial(_call_for, scope, inherited, self.run)
        start(self)

    return start_marked


def _marking_submit(submit: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(submit)
    def submit_marked(self: object, function: Any, /, *args: Any, **kwargs: Any) -> object:
        scope, inherited = calling_scope(), _inherited()
        # A subclass may send the function to another interpreter.
        if (scope is None and not inherited.tags) or type(self).__module__ == "concurrent.futures.interpreter":
            return submit(self, function, *args, **kwargs)
        with _IS_SUBMITTING.set(True):
            return submit(self, _call_for, scope, inherited._replace(scope=None), function, *args, **kwargs)

    return submit_marked


def _call_for(
    scope: StepScope | None, inherited: _Inherited, function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    with _WORKS_FOR.set(scope), _INHERITED.set(inherited):
        return function(*args, **kwargs)
