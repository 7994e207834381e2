"""A program of one's own: it works until it is told to stop, lets its jobs end, and returns.

The first SIGTERM or Ctrl-C drains the node: nothing new is taken, running jobs end, up to a limit. The second one ends
them at once, the third one the process. Supervisors tell a process and its group at once, so signals that come within
`SAME_S` are one.

The handlers are Python's own, not the loop's: they run also while a job blocks the loop. And they are there from the
first moment: process 1 of a container gets no signal that it has no handler for.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import Any, Self

from .errors import NodeError, NotRunning
from .logger import LOG
from .node import Node
from .runtime.execution import forks

SAME_S = 0.5
NUMBERS = (signal.SIGINT, signal.SIGTERM)  # whoever waits for the second has both

_log = LOG


def run(node: Node, *, drain_timeout: float | timedelta | None = None) -> int:
    """Run a node until SIGTERM or Ctrl-C, let its jobs end, and return: the last line of a program of one's own.

    Other threads may enqueue all the while, if the node was started before them: `node.start()`.

    Args:
        drain_timeout: seconds that work gets to end; default: as the node is set.

    Returns:
        How many accepted jobs will not run.

    Raises:
        NodeError: this is not the main thread, or a loop runs in it: `await zhero.serve(node)` there.
        NotRunning: the node has stopped by itself, and its log says why.
        BindFailed, RuntimeDirInvalid: and others, from starting the node.
    """
    _refuse_other_threads()
    with contextlib.suppress(RuntimeError):
        asyncio.get_running_loop()
        raise NodeError("a loop runs in this thread, which zhero.run() would block: await zhero.serve(node) there")
    with _Signals() as signals, asyncio.Runner(loop_factory=loop_factory()) as runner:
        return runner.run(_serve(node, signals, drain_timeout))


async def serve(node: Node, *, drain_timeout: float | timedelta | None = None) -> int:
    """The same for a program that has a loop; its other tasks go on. See `run`."""
    _refuse_other_threads()
    with _Signals() as signals:
        return await _serve(node, signals, drain_timeout)


async def _serve(node: Node, signals: _Signals, drain_timeout: float | timedelta | None) -> int:
    if node.state == "new":
        await node.__aenter__()
    ended = asyncio.ensure_future(node.wait_stopped())
    if await _first(signals.wait(1), ended):
        _log.info("· draining: running jobs finish; once more to stop at once")
        draining = asyncio.ensure_future(node.aclose(drain_timeout))
        if await _first(signals.wait(2), draining):
            await node.aclose(0)
    elif node.failure is not None:
        raise NotRunning(f"node {node.name} has stopped by itself, and its log says more: {node.failure}")
    await ended
    return await node.aclose()


def _refuse_other_threads() -> None:
    if threading.current_thread() is not threading.main_thread():
        raise NodeError("only the main thread gets signals: run the node there, or use node.start() and node.stop()")


async def _first(signalled: Coroutine[Any, Any, object], ended: asyncio.Future[Any]) -> bool:
    """Until one of them comes. Returns whether it is the signal."""
    waiting = asyncio.ensure_future(signalled)
    try:
        await asyncio.wait([waiting, ended], return_when=asyncio.FIRST_COMPLETED)
        return waiting.done()
    finally:
        waiting.cancel()


class _Signals:
    """Counts the signals that end a program, from before there is a loop; the third one ends the process."""

    def __init__(self) -> None:
        self._seen, self._last = 0, -SAME_S
        self._changed: tuple[asyncio.AbstractEventLoop, asyncio.Event] | None = None
        self._before: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Self:
        self._before = {number: signal.signal(number, self._on_signal) for number in NUMBERS}
        forks.replaced_handlers.update(self._before)
        forks.watch_forks()
        return self

    def __exit__(self, *_: object) -> None:
        forks.replaced_handlers.clear()
        for number, handler in self._before.items():
            signal.signal(number, handler)

    async def wait(self, count: int) -> None:
        """Until so many have come."""
        changed = asyncio.Event()
        self._changed = asyncio.get_running_loop(), changed
        while self._seen < count:
            await changed.wait()
            changed.clear()

    def _on_signal(self, number: int, frame: object) -> None:
        now = time.monotonic()
        if now - self._last < SAME_S:
            return
        self._seen, self._last = self._seen + 1, now
        if self._seen <= 2:
            if self._changed is not None:
                loop, changed = self._changed
                with contextlib.suppress(RuntimeError):  # the loop has just been closed
                    loop.call_soon_threadsafe(changed.set)
        elif os.getpid() == 1:  # the system's own way ends all others
            os._exit(128 + number)
        else:
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """A quicker loop, where it is installed."""
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop
