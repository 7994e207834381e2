"""End a process that exists only for its node when the node's event loop is stuck for good.

Nothing can interrupt code that never returns to the loop. After the exit, the supervisor restarts the process, and the
death counts against the job, which is poisoned after the third.

A loop that is blocked for longer than `stuck_after` may still resume, and its node then rejoins. So the loop counts as
stuck for good only if the job has also exceeded its own `timeout`, or else after `PATIENCE` times `stuck_after`.
"""

import contextlib
import os
import threading
from collections.abc import Callable, Generator
from typing import NoReturn

from zhero._runtime.driver.driver import Driver
from zhero._system.concurrency.background import call_on_loop
from zhero._system.concurrency.blockage import Blockage
from zhero._system.diagnostics.logger import LOG
from zhero._system.os.signals import cpu_time_limit

from ..node.node import Node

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
