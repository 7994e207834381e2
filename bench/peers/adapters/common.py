"""Settings and helpers shared by all adapters.

This module runs in each peer's environment, so it uses only the standard library. A mark is one fixed-size `write` to a
file opened for appending. It costs the same in every system, is never torn, and survives a kill of the writer.
"""

from __future__ import annotations

import asyncio
import os
import struct
import time
from collections.abc import Awaitable, Callable, Iterable

REDIS = os.environ.get("BENCH_REDIS", "redis://127.0.0.1:6379")
MARKS = os.environ.get("BENCH_MARKS", os.devnull)
SLOTS = int(os.environ.get("BENCH_SLOTS", "8"))
"""Number of jobs that a worker runs at once, if it supports concurrency."""
LONG = os.environ.get("BENCH_LONG") == "1"
"""Whether the jobs take time, so that a worker should prefetch few of them."""
WORK_S = 0.010
TO = "ann@example.com"
AT_ONCE = 100
"""Number of concurrent enqueue calls for a peer that has no bulk call."""

BATCHES_AT_ONCE = 2
"""Number of concurrent bulk calls. The next batch is built while the previous one is in flight."""

MARK = struct.Struct("<qqd")
"""Layout of a mark: job number, process id, and seconds on the monotonic clock that all processes share."""

_descriptor: int | None = None


def mark(number: int) -> None:
    """Record that a job has started. This is safe after a fork, because the file is opened for appending."""
    global _descriptor
    if _descriptor is None:
        _descriptor = os.open(MARKS, os.O_WRONLY | os.O_APPEND)
    os.write(_descriptor, MARK.pack(number, os.getpid(), time.monotonic()))


def mark_end(number: int) -> None:
    """Record that a job has finished."""
    mark(-number - 1)


async def in_batches(numbers: Iterable[int], size: int, put: Callable[[list[int]], Awaitable[object]]) -> None:
    """Call `put` with batches of `size` numbers, keeping `BATCHES_AT_ONCE` calls in flight."""
    every = list(numbers)
    left = (every[start : start + size] for start in range(0, len(every), size))  # shared by all callers

    async def caller() -> None:
        for batch in left:
            await put(batch)

    await asyncio.gather(*(caller() for _ in range(BATCHES_AT_ONCE)))
