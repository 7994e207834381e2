"""Make the main thread run a signal handler, even while it sleeps or waits.

On Windows, only SIGINT ends `time.sleep`, so all interrupts share that signal. No signal ends another blocking call
there: the handler runs when the call has returned.
"""

import contextlib
import os
import signal
import sys
import threading
import time

if sys.platform == "win32":
    JOB_SIGNAL = SOFT_LIMIT_SIGNAL = signal.SIGINT
else:
    JOB_SIGNAL = signal.SIGUSR1
    """The signal that stops the job of a child process."""
    SOFT_LIMIT_SIGNAL = signal.SIGUSR2
    """The signal for Celery's soft time limit. It is not SIGALRM, because tasks often use that one."""

_SLICE_S = 0.05


def interrupt_thread(main_thread: int, number: signal.Signals) -> None:
    """Send a signal to the main thread of this process, whose `threading.get_ident` is `main_thread`."""
    if sys.platform == "win32":
        signal.raise_signal(number)
    else:
        signal.pthread_kill(main_thread, number)


def interrupt_process(pid: int) -> None:
    """Send `JOB_SIGNAL` to a child process. Do nothing on Windows, where a process can signal only itself."""
    if sys.platform != "win32":
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, JOB_SIGNAL)


def acquire(lock: threading.Lock, timeout_s: float | None) -> bool:
    """Acquire a lock, and let signal handlers run during the wait. Return False after `timeout_s`."""
    if sys.platform == "win32" and threading.current_thread() is threading.main_thread():
        deadline = time.monotonic() + (float("inf") if timeout_s is None else timeout_s)
        while (timeout_s := deadline - time.monotonic()) > _SLICE_S:
            if lock.acquire(timeout=_SLICE_S):
                return True
    return lock.acquire(timeout=-1 if timeout_s is None else max(0, timeout_s))
