"""Work beside gevent and eventlet, which replace threads with greenlets that share one real thread.

asyncio has one running loop for each real thread, so an event loop in a greenlet would appear to run in all others. A
node or a client therefore refuses to start. Under gevent, a producer runs its loop in a real thread. gevent's locks
cannot wake another real thread, so the two sides share only the locks and the futures of this module.
"""

import asyncio
import atexit
import concurrent.futures
import os
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

from ..errors import NotRunning

_THREAD_MODULES = ("threading", "queue")
_WAIT_S = 3_600.0
"""The longest single wait of a greenlet. Without a timer, gevent would take the wait for a deadlock."""
_EXIT_WAIT_S = 5.0
"""How long the program's exit waits for the real threads. One of them may be stuck in the lookup of a host name."""

_real_threads: dict[threading.Lock, int] = {}
"""For each thread of `in_real_thread`, a lock that is held until the thread ends, and the id of its process."""


def has_gevent_threads() -> bool:
    """Return whether gevent has replaced threads with greenlets."""
    monkey: Any = sys.modules.get("gevent.monkey")
    return monkey is not None and any(map(monkey.is_module_patched, _THREAD_MODULES))


def refuse_greenlets() -> None:
    """Raise an error if threads have been replaced with greenlets. Call this before a node or client starts threads.

    Raises:
        NotRunning: gevent or eventlet has patched the threading modules.
    """
    if has_gevent_threads():
        raise NotRunning(
            "gevent has replaced threads with greenlets, but a node or a client needs real threads: run gunicorn with "
            "`-k gthread`, or run the node with `zhero run` and only send from here, with `enqueue_sync` or `delay`. "
            "In your own program, you can also call `monkey.patch_all(thread=False, select=False, queue=False)`"
        )
    eventlet: Any = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        raise NotRunning(
            "eventlet has replaced threads with greenlets, but zhero needs real threads: run gunicorn with `-k gthread`"
        )


def _unpatched(name: str) -> Any:
    """Return a function of the module `_thread` as it was before gevent replaced it."""
    monkey: Any = sys.modules.get("gevent.monkey")
    return getattr(sys.modules["_thread"], name) if monkey is None else monkey.get_original("_thread", name)


def real_lock() -> threading.Lock:
    """Return a lock for real threads. A greenlet must not wait for anything while it holds the lock."""
    lock: threading.Lock = _unpatched("allocate_lock")()
    return lock


def real_rlock() -> threading.RLock:
    """Return a reentrant `real_lock`, which a signal handler can take while its thread holds it."""
    lock: threading.RLock = _unpatched("RLock")()
    return lock


class GeventFuture[T](concurrent.futures.Future[T]):
    """A future that a real thread completes. While a greenlet waits in `result`, the other greenlets run."""

    def __init__(self) -> None:
        super().__init__()
        self._condition = threading.Condition(real_rlock())

    def result(self, timeout: float | None = None) -> T:
        if not self.done():
            is_done, loop = import_module("gevent.event").Event(), sys.modules["gevent"].get_hub().loop
            self.add_done_callback(lambda _: loop.run_callback_threadsafe(is_done.set))
            while not is_done.wait(_WAIT_S if timeout is None else timeout):
                if timeout is not None:
                    raise TimeoutError
        return super().result()


def in_real_thread[T](function: Callable[[], T]) -> concurrent.futures.Future[T]:
    """Under gevent, call a function in a new real thread, and return a future of its result."""
    future = GeventFuture[T]()
    future.set_running_or_notify_cancel()
    (is_running := real_lock()).acquire()

    def call() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)
        finally:  # gevent gives each thread a hub, whose file descriptors stay open when the thread ends.
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)
            del _real_threads[is_running]
            is_running.release()

    _real_threads[is_running] = os.getpid()
    _unpatched("start_new_thread")(call, ())
    return future


@atexit.register  # This runs after the exit functions of the modules that import this one, which stop their threads.
def join_real_threads() -> None:
    """Wait for the threads of `in_real_thread`, which outlive their futures.

    Python ends the remaining threads when it finalizes. If one is inside greenlet's C++ code, the process aborts.
    """
    until_s = time.monotonic() + _EXIT_WAIT_S
    for is_running, pid in _real_threads.copy().items():
        if pid == os.getpid():
            is_running.acquire(timeout=max(0.0, until_s - time.monotonic()))


class GeventLoop(asyncio.SelectorEventLoop):
    """An event loop for a thread of `in_real_thread`. asyncio's own thread pool would consist of greenlets."""

    def run_in_executor[*Ts, T](self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        return asyncio.wrap_future(in_real_thread(partial(func, *args)), loop=self)
