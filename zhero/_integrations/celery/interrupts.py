"""The exceptions that interrupt a Celery task: zhero's `Interrupted`, and Celery's soft time limit.

A task can catch the soft time limit and still succeed, but Celery must not handle errors that follow `Interrupted`.
A `finally` block or a bare `except` can replace `Interrupted` with another exception, or send a retry. If Celery
handled that, it would report an outcome for a run that zhero counts as unfinished, and the task would run again.
"""

import signal
import threading
import traceback
from collections.abc import Callable, Generator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from zhero._runtime.executor.context import Context, current
from zhero._system.errors import Interrupted
from zhero._system.os.interrupts import JOB_SIGNAL, SOFT_LIMIT_SIGNAL, interrupt_thread

from .contract import exceptions, trace

_POSTPONE_S = 0.02


def raise_if_interrupted(job: Context) -> None:
    """Raise `Interrupted` again if the job runs in a child process and has been asked to stop."""
    if job.node is None and job.cancelled:
        raise Interrupted("cancel")  # The node knows the real reason, and decides about the job.


def create_trace_info(state: str, error: BaseException | None = None) -> Any:
    """Replace Celery's class `TraceInfo`, which the tracer calls before it handles any exception of a task."""
    raise_if_interrupted(current())
    return trace.TraceInfo(state, error)


@contextmanager
def soft_time_limit(limit_s: float, on_exceeded: Callable[[], None]) -> Generator[None]:
    """Raise `SoftTimeLimitExceeded` once in the `with` block after `limit_s`. Use this in the main thread."""
    main_thread, is_due, is_over = threading.get_ident(), threading.Event(), threading.Event()
    interrupt_job = signal.getsignal(JOB_SIGNAL)

    def signal_until_raised() -> None:
        wait_s = limit_s
        while not is_over.wait(wait_s):
            is_due.set()
            interrupt_thread(main_thread, SOFT_LIMIT_SIGNAL)
            wait_s = _POSTPONE_S

    def on_signal(number: int, frame: FrameType | None) -> None:
        if number == JOB_SIGNAL and callable(interrupt_job):  # Windows has one signal for both.
            interrupt_job(number, frame)
        if is_due.is_set() and not is_over.is_set() and _is_in_task(frame):
            is_over.set()
            on_exceeded()
            raise exceptions.SoftTimeLimitExceeded()

    signal.signal(SOFT_LIMIT_SIGNAL, on_signal)
    threading.Thread(target=signal_until_raised, name="zhero-soft-limit", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()


def _is_in_task(frame: FrameType | None) -> bool:
    """Return whether Celery's tracer is running code outside zhero. An exception could tear a message to the node."""
    for caller, _ in traceback.walk_stack(frame):
        module: str = caller.f_globals.get("__name__", "")
        if module.startswith("zhero."):
            return False
        if module == "celery.app.trace" and caller.f_code.co_name == "trace_task":
            return True
    return False
