"""Waiting for a condition in real time."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

import zhero

PATIENCE_S = 30.0
"""The time after which a wait fails. It only detects a hang, so it is far longer than a busy machine needs."""

_FIRST_POLL_S = 0.001
_LAST_POLL_S = 0.02


async def until(condition: Callable[[], Any], message: str = "", *, timeout_s: float = PATIENCE_S) -> Any:
    """Poll a function or coroutine function without blocking the event loop, and return its first true value."""
    __tracebackhide__ = True
    pause_s = _FIRST_POLL_S
    try:
        async with asyncio.timeout(timeout_s) as limit:
            while True:
                value = condition()
                if inspect.iscoroutine(value):
                    value = await value
                if value:
                    return value
                await asyncio.sleep(pause_s)
                pause_s = _next_pause_s(pause_s)
    except TimeoutError:
        if not limit.expired():
            raise
        raise _timed_out(message, timeout_s) from None


def until_sync(condition: Callable[[], Any], message: str = "", *, timeout_s: float = PATIENCE_S) -> Any:
    """Poll a function, and return its first true value."""
    __tracebackhide__ = True
    deadline, pause_s = time.monotonic() + timeout_s, _FIRST_POLL_S
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise _timed_out(message, timeout_s)
        time.sleep(pause_s)
        pause_s = _next_pause_s(pause_s)
    return value


async def until_history_exists(node: zhero.Node) -> None:
    """Wait until the nodes of a cluster have written their history. Do this before you walk their data directories.

    Otherwise a thread creates the database at an arbitrary moment, and a temporary file appears and disappears.
    """
    await node.history()


def _next_pause_s(pause_s: float) -> float:
    """Lengthen the pause, so that a short wait ends promptly and a long one costs little CPU time."""
    return min(1.1 * pause_s, _LAST_POLL_S)


def _timed_out(message: str, timeout_s: float) -> AssertionError:
    return AssertionError(f"timed out after {timeout_s:g} s: {message or 'the condition is still false'}")
