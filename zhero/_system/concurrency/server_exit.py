"""Make the ASGI servers uvicorn and hypercorn wait for their nodes, and detect the signal that stops a server.

After a graceful shutdown, uvicorn raises SIGTERM again with the default handler. The process then ends without running
any exit hook, so `program_exit` cannot drain the node of a WSGI application. On Windows, Ctrl-Break does the same.
"""

import asyncio
import functools
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from ..diagnostics.private_names import has_private_names
from ..os.signals import STOP_SIGNALS, TERMINATION
from . import program_exit
from .blocking import in_thread
from .loaded_modules import loaded_module


def drain_when_uvicorn_stops() -> bool:
    """Make uvicorn drain the running nodes before SIGTERM ends the process. Return False if uvicorn is not in use."""
    module = loaded_module("uvicorn.server")
    if module is not None and hasattr(module.Server, "capture_signals"):  # Earlier versions exit normally.
        _extend_shutdown(module.Server)
    return module is not None


@functools.cache
def _extend_shutdown(server_class: Any) -> None:
    shutdown = server_class.shutdown

    @functools.wraps(shutdown)
    async def shutdown_and_drain(server: Any, *args: Any, **kwargs: Any) -> None:
        await shutdown(server, *args, **kwargs)
        is_known = has_private_names(server, "_captured_signals", otherwise="only a lifespan drains a node on SIGTERM")
        # After any other kind of stop, the program continues, and may still need its nodes.
        if is_known and TERMINATION in server._captured_signals:
            await in_thread("zhero-exit", program_exit.stop_nodes)

    server_class.shutdown = shutdown_and_drain


# --- hypercorn exit ---------------------------------------------------------------------------------------------------
# Make a worker of hypercorn drain its nodes before SIGTERM ends it.
#
# In a graceful stop, hypercorn sends SIGTERM to all other workers as soon as the first one has exited. They have no
# handler for that signal, so their running jobs would be killed.


def is_hypercorn_worker() -> bool:
    process = loaded_module("multiprocessing.process")
    return "hypercorn.config" in sys.modules and process is not None and process.parent_process() is not None


def drain_when_hypercorn_terminates() -> None:
    """In a worker of hypercorn, handle SIGTERM. This has an effect only in the main thread."""
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and is_hypercorn_worker() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _handle_signal)


def _handle_signal(number: int, frame: object) -> None:
    if program_exit.has_nodes():
        # In a thread, because a node may run on the event loop of the main thread.
        threading.Thread(target=_drain_and_repeat_signal, name="zhero-exit", daemon=True).start()
    else:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _drain_and_repeat_signal() -> None:
    try:
        program_exit.stop_nodes()
    finally:
        os.kill(os.getpid(), signal.SIGTERM)


# --- stop signals -----------------------------------------------------------------------------------------------------
# Detection of the signal that stops a web server, for responses that would otherwise delay its shutdown.
#
# ASGI does not report the start of a shutdown: a server first waits for its open responses, and then ends the lifespan.


class _Watcher:
    """A signal handler that completes futures, and calls the server's own handler."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self._handler = handler
        self._has_fired = False
        self._futures = weakref.WeakSet[asyncio.Future[None]]()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._has_fired = True
        for future in [*self._futures]:
            with suppress(RuntimeError):  # The loop has been closed.
                future.get_loop().call_soon_threadsafe(_complete, future)
        self._handler(number, frame)

    def add(self, future: asyncio.Future[None]) -> None:
        self._futures.add(future)
        if self._has_fired:
            _complete(future)


def _complete(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def watch_stop_signals() -> asyncio.Future[None] | None:
    """Return a future that completes at a stop signal, or None if the running event loop cannot find out."""
    if threading.current_thread() is not threading.main_thread():
        return None
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    for number in STOP_SIGNALS:
        handler = signal.getsignal(number)
        if not callable(handler):  # Without a Python handler, the signal ends the process or is ignored.
            continue
        if not isinstance(handler, _Watcher):
            signal.signal(number, handler := _Watcher(handler))
        handler.add(future)
    return future
