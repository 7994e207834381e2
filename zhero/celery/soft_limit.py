"""Celery's soft time limit, which raises an exception in the task. The task can catch it and still succeed."""

from __future__ import annotations

import signal
import threading
import traceback
from collections.abc import Callable, Generator
from contextlib import contextmanager
from types import FrameType

from .contract import exceptions

_POSTPONE_S = 0.02


@contextmanager
def soft_time_limit(limit_s: float, on_exceeded: Callable[[], None]) -> Generator[None]:
    """Raise `SoftTimeLimitExceeded` once in the `with` block after `limit_s`. Use this in the main thread."""
    main_thread, is_over = threading.get_ident(), threading.Event()

    def signal_until_raised() -> None:
        wait_s = limit_s
        while not is_over.wait(wait_s):
            signal.pthread_kill(main_thread, signal.SIGUSR2)  # zhero uses SIGUSR1, and tasks often use SIGALRM.
            wait_s = _POSTPONE_S

    def on_signal(number: int, frame: FrameType | None) -> None:
        if not is_over.is_set() and _is_in_task(frame):
            is_over.set()
            on_exceeded()
            raise exceptions.SoftTimeLimitExceeded()

    signal.signal(signal.SIGUSR2, on_signal)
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
