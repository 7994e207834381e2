"""Detect a context that a thread has inherited from the code that happened to start it.

New threads inherit the context variables in the free-threaded builds of Python. A thread of a shared
pool would then belong to its first job for ever.
"""

import sys
import threading
from contextvars import ContextVar

_INHERITS: bool = bool(getattr(sys.flags, "thread_inherit_context", False))
_POOL_MODULES = ("concurrent.futures.thread", "multiprocessing.pool")
_PROBE: ContextVar[object] = ContextVar("zhero_probe")


def has_inherited_context() -> bool:
    """Return whether the caller runs in the context with which its thread was started."""
    if not _INHERITS:
        return False
    token = _PROBE.set(marker := object())
    try:
        context = vars(threading.current_thread()).get("_context")  # The main thread has none.
        return context is not None and context.get(_PROBE) is marker
    finally:
        _PROBE.reset(token)


def has_context_of_pool() -> bool:
    """Return whether the caller runs in a thread pool, and has the context of the code that first used its thread."""
    if not has_inherited_context():
        return False
    return getattr(vars(threading.current_thread()).get("_target"), "__module__", None) in _POOL_MODULES
