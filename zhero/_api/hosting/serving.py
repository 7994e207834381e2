"""`zhero.run` and `zhero.serve`, which run a node until a signal stops it.

The first SIGTERM or Ctrl-C starts a graceful shutdown. The second interrupts the running jobs, and the third terminates
the process.
"""

import asyncio
import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Coroutine, Generator
from typing import Any, NoReturn, Self

from zhero._runtime.driver.driver import Driver
from zhero._runtime.driver.host import refuse_vanishing_disk
from zhero._runtime.executor import forks
from zhero._system.concurrency.blockage import Blockage
from zhero._system.concurrency.blocking import running_loop
from zhero._system.concurrency.loops import call_on_loop
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import ConfigError, NodeError, NotRunning
from zhero._system.os.signals import cpu_time_limit, exit_by, worker_stop_signals
from zhero._system.units import Duration

from ..node.node import Node, declare_server, parse_drain_timeout

# A supervisor may signal both a process and its group, so signals within this interval count as one.
SIGNAL_MERGE_S = 0.5


def run(node: Node, *, drain_timeout: Duration | None = None) -> int:
    """Run a node until SIGTERM or Ctrl-C, and then shut it down gracefully. Call this from the main thread.

    After the first signal, the node takes no new jobs and lets its running jobs finish. A second signal interrupts
    them, and a third terminates the process.

    To enqueue from other threads in the meantime, call `node.start()` before you start those threads.

    `docs/production/web-servers.md` has the rules for further signals and for running jobs.

    Example:
        ```python
        if __name__ == "__main__":
            zhero.run(zhero.Node(tasks=[send_email]))
        ```

    Args:
        node: The node to run. It is started if necessary.
        drain_timeout: How long running jobs may take to finish, as a `Duration`. Defaults to the node's
            setting.

    Returns:
        The number of accepted jobs that are lost, as for `Node.stop`.

    Raises:
        NodeError: This is not the main thread, or an event loop is running in it (use `await zhero.serve(node)`).
            Subclasses such as `BindFailed` mean that the node could not start.
        NotRunning: The node stopped because of a failure, which its log describes.
    """
    _require_main_thread()
    if running_loop() is not None:
        raise NodeError("zhero.run() would block the event loop of this thread: use `await zhero.serve(node)`")
    # Install the signal handlers before the loop exists. PID 1 in a container ignores signals for which it has no
    # handler, so an early signal would be lost.
    with _SignalCounter() as signals, exit_when_stuck(node), asyncio.Runner(loop_factory=loop_factory()) as runner:
        return runner.run(_serve(node, signals, drain_timeout))


async def serve(node: Node, *, drain_timeout: Duration | None = None) -> int:
    """Run a node on the current event loop until SIGTERM or Ctrl-C, and then shut it down gracefully.

    This is the asynchronous form of `zhero.run`. Other asyncio tasks keep running. The call works with or without an
    enclosing `async with node:` block.

    Args:
        node: The node to run. It is started if necessary.
        drain_timeout: How long running jobs may take to finish, as a `Duration`. Defaults to the node's
            setting.

    Returns:
        The number of accepted jobs that are lost, as for `Node.stop`.

    Raises:
        NodeError: This is not the main thread, or the node could not start.
        NotRunning: The node stopped because of a failure, which its log describes.
    """
    _require_main_thread()
    with _SignalCounter() as signals:
        return await _serve(node, signals, drain_timeout)


async def _serve(node: Node, signals: _SignalCounter, drain_timeout: Duration | None) -> int:
    if drain_timeout is not None:
        parse_drain_timeout(drain_timeout)  # At the stop signal, it would be too late to correct the value.
    places, origin = node.settings.nodes_per_host, node.settings.origins["nodes_per_host"]
    remedy = 'set it to "unlimited" for this process (ZHERO_NODES_PER_HOST)'
    if places == 0:
        raise ConfigError(f"nodes_per_host = 0 ({origin}): this worker would never run a job; {remedy}")
    if node.state == "new":
        refuse_vanishing_disk(node.settings)
        await node.__aenter__()
    if places and node.state == "running" and not node.is_member:
        LOG.warning(
            "! this worker runs no jobs until a place is free nodes_per_host=%d (%s): %s", places, origin, remedy
        )
    stopped = asyncio.ensure_future(node.wait_stopped())
    if await _signal_came_first(signals.wait(1), stopped):
        declare_server(node)
        LOG.info("· draining: waiting for running jobs to finish; signal again (Ctrl-C or SIGTERM) to stop immediately")
        draining = asyncio.ensure_future(node.aclose(drain_timeout))
        if await _signal_came_first(signals.wait(2), draining):
            await node.aclose(0)
    elif node.failure is not None:
        raise NotRunning(f"node {node.name} stopped because of a failure (see its log): {node.failure}")
    await stopped
    return await node.aclose()


def _require_main_thread() -> None:
    if threading.current_thread() is not threading.main_thread():
        raise NodeError(
            "only the main thread receives signals: run the node in the main thread, or use node.start() and "
            "node.stop()"
        )


async def _signal_came_first(signalled: Coroutine[Any, Any, object], stopped: asyncio.Future[Any]) -> bool:
    """Wait until a stop signal arrives or the node stops by itself. Return True if the signal came first."""
    waiting = asyncio.ensure_future(signalled)
    try:
        await asyncio.wait([waiting, stopped], return_when=asyncio.FIRST_COMPLETED)
        return waiting.done()
    finally:
        waiting.cancel()


class _SignalCounter:
    """A context manager that counts SIGTERM and Ctrl-C signals, and terminates the process at the third signal."""

    def __init__(self) -> None:
        self._count, self._last_signal_at_s = 0, -SIGNAL_MERGE_S
        self._wakeup: tuple[asyncio.AbstractEventLoop, asyncio.Event] | None = None
        self._previous_handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Self:
        # These include SIGHUP, because scripts reload Celery's worker with it.
        numbers = worker_stop_signals()
        # Use `signal.signal`, because the event loop's own handlers would not run while a job blocks the loop.
        self._previous_handlers = {number: signal.signal(number, self._on_signal) for number in numbers}
        forks.replaced_handlers.update(self._previous_handlers)
        forks.watch_forks()
        return self

    def __exit__(self, *_: object) -> None:
        forks.replaced_handlers.clear()
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    async def wait(self, count: int) -> None:
        """Wait until `count` signals have arrived."""
        changed = asyncio.Event()
        self._wakeup = asyncio.get_running_loop(), changed
        while self._count < count:
            await changed.wait()
            changed.clear()

    def _on_signal(self, number: int, frame: object) -> None:
        now = time.monotonic()
        if now - self._last_signal_at_s < SIGNAL_MERGE_S:
            return
        self._count, self._last_signal_at_s = self._count + 1, now
        if self._count <= 2:
            if self._wakeup is not None:
                loop, changed = self._wakeup
                call_on_loop(loop, changed.set)
        else:
            exit_by(number)


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return the function that creates a uvloop event loop, which is faster, or None if uvloop is not installed."""
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


# --- watchdog ---------------------------------------------------------------------------------------------------------
# End a process that exists only for its node when the node's event loop is stuck for good.
#
# Nothing can interrupt code that never returns to the loop. After the exit, the supervisor restarts the process, and
# the death counts against the job, which is poisoned after the third.
#
# A loop that is blocked for longer than `stuck_after` may still resume, and its node then rejoins. So the loop counts
# as stuck for good only if the job has also exceeded its own `timeout`, or else after `PATIENCE` times `stuck_after`.

STUCK_EXIT_CODE = 70  # EX_SOFTWARE in sysexits.h
PATIENCE = 5
"""How many times `stuck_after` the loop may be blocked by code that has no shorter time limit."""
CHECK_INTERVAL_MAX_S = 5.0
LOG_WAIT_S = 2.0


@contextlib.contextmanager
def exit_when_stuck(node: Node) -> Generator[None]:
    """End the process if the event loop of the node gets stuck for good inside the `with` block."""
    has_ended = threading.Event()
    # The limit covers code that keeps the GIL for ever, such as a regular expression, and so stops the watching thread
    # too. Native code can use all cores while it keeps the GIL, and must still get `stuck_after`.
    with cpu_time_limit(node.settings.stuck_after * max(PATIENCE, os.cpu_count() or 1)) as renew_limit:
        thread = threading.Thread(target=_watch, args=(node, has_ended, renew_limit), name="zhero-watch", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()


def _watch(node: Node, has_ended: threading.Event, renew_limit: Callable[[], None]) -> None:
    stuck_after_s = node.settings.stuck_after
    interval_s = min(stuck_after_s / 4, CHECK_INTERVAL_MAX_S)
    has_run, blocked_s = threading.Event(), 0.0
    has_run.set()
    while not has_ended.wait(interval_s):
        renew_limit()
        driver: Driver | None = node._driver  # pyright: ignore[reportPrivateUsage]
        if driver is None or not driver.loop.is_running():
            continue
        if has_run.is_set():
            has_run.clear()
            blocked_s = 0.0
            call_on_loop(driver.loop, has_run.set)
            continue
        # Count the checks, and not the time of a clock: a process that was suspended or paused is not stuck.
        blocked_s += interval_s
        if blocked_s >= stuck_after_s:
            blockage, timeout_ms = driver.heartbeats.inspect_loop(), driver.timeout_on_loop_ms()
            has_timed_out = timeout_ms is not None and blocked_s * 1000 >= timeout_ms
            if (has_timed_out or blocked_s >= PATIENCE * stuck_after_s) and not blockage.is_debugged:
                _exit(blockage, blocked_s)


def _exit(blockage: Blockage, blocked_s: float) -> NoReturn:
    text = "! exiting because the event loop is stuck blocked_s=%d by=%s"
    # In another thread, because the stuck code may hold the lock of a log handler.
    report = threading.Thread(target=LOG.critical, args=(text, blocked_s, blockage.culprit), daemon=True)
    with contextlib.suppress(RuntimeError):
        report.start()
        report.join(LOG_WAIT_S)
    os._exit(STUCK_EXIT_CODE)
