"""Reset the signal handlers in forked child processes, so that signals can terminate them.

A child process inherits its parent's handlers. The handlers of `zhero.run` and of web servers only begin a graceful
shutdown. The child would therefore survive SIGTERM, and `multiprocessing.Pool.terminate` would wait for it forever.
"""

import signal
from typing import Any

from zhero._system.os.forks import reset_signals_in_forked_children

from .context import RUNNING

replaced_handlers: dict[signal.Signals, Any] = {}
"""The original signal handlers that `zhero.run` has replaced. They are restored in forked child processes."""

_is_watching = False
_is_child_of_job = False


def is_child_of_job() -> bool:
    """Return whether this process was forked by code that was running in a job."""
    return _is_child_of_job


def _affected_signals() -> set[int]:
    return {signal.SIGTERM, *replaced_handlers} if replaced_handlers or RUNNING.get(None) is not None else set()


def _in_child() -> None:
    global _is_child_of_job
    for number, handler in replaced_handlers.items():
        signal.signal(number, signal.SIG_DFL if handler is None else handler)
    replaced_handlers.clear()
    if RUNNING.get(None) is not None and not _is_child_of_job:  # grandchildren keep what the child has set
        _is_child_of_job = True
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def watch_forks() -> None:
    """Install the hooks that reset signal handlers after a fork. Calling this function again has no effect."""
    global _is_watching
    if not _is_watching:
        _is_watching = True
        reset_signals_in_forked_children(_in_child, _affected_signals)
