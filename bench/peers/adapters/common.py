"""Settings and helpers shared by all adapters.

This module runs in each peer's environment, so it uses only the standard library. A mark is a fixed-size record in a
memory-mapped file of the process. It costs the same in every system, needs no system call, and survives a kill.
"""

import asyncio
import mmap
import os
import struct
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator

REDIS = os.environ.get("BENCH_REDIS", "redis://127.0.0.1:6379")
MARKS = os.environ.get("BENCH_MARKS", "")
SLOTS = int(os.environ.get("BENCH_SLOTS", "8"))
"""Number of jobs that a worker runs at once, if it supports concurrency."""
KIND = os.environ.get("BENCH_KIND", "")
"""The name of the running `Setup`."""
LONG = KIND == "long"
"""Whether the jobs take time, so that a worker should prefetch few of them."""
PROCESSES = (os.cpu_count() or 1) if KIND == "processes" else 0
"""Number of processes in which a worker runs CPU-bound jobs, or 0 if there are no such jobs."""
BLOCKS_S = 0.001 if KIND == "blocking-wait" else 0.0
"""How long each job blocks its thread before it leaves its mark, as it would for a quick query."""
COMPUTE_S = 0.005
WAIT_S = 0.100
WORK_S = 0.010
TO = "ann@example.com"
AT_ONCE = 100
"""Number of concurrent enqueue calls for a peer that has no bulk call."""

BATCHES_AT_ONCE = 2
"""Number of concurrent bulk calls. The next batch is built while the previous one is in flight."""

MARK = struct.Struct("<qqd")
"""Layout of a mark: job number, process id, and seconds on the monotonic clock that all processes share."""

MARKS_MAX_COUNT = 20_000_000
"""Number of marks that one process can leave. The unused part of its file takes no space."""

_opening = threading.Lock()
_open: list[tuple[mmap.mmap, Iterator[int], int]] = []
"""This process's file, the offsets of its unused marks and the process id, once a job has run."""
os.register_at_fork(after_in_child=_open.clear)


def _open_marks() -> None:
    with _opening:
        if not _open:
            descriptor, size = tempfile.mkstemp(dir=MARKS)[0], MARKS_MAX_COUNT * MARK.size
            os.ftruncate(descriptor, size)
            memory = mmap.mmap(descriptor, size)
            memory.madvise(mmap.MADV_RANDOM)  # Reading ahead would add to the memory of the process.
            _open.append((memory, iter(range(0, size, MARK.size)), os.getpid()))


def mark(number: int) -> None:
    """Record the run of a job. Any thread may call this."""
    if BLOCKS_S:
        time.sleep(BLOCKS_S)
    at = time.monotonic()
    if not _open:
        _open_marks()
    memory, offsets, process = _open[0]
    MARK.pack_into(memory, next(offsets), number, process, at)


def mark_end(number: int) -> None:
    """Record that a job has finished."""
    mark(-number - 1)


def use_cpu() -> None:
    """Use `COMPUTE_S` of CPU time."""
    until = time.thread_time() + COMPUTE_S
    while time.thread_time() < until:
        sum(range(1_000))


async def in_batches(numbers: Iterable[int], size: int, put: Callable[[list[int]], Awaitable[object]]) -> None:
    """Call `put` with batches of `size` numbers, keeping `BATCHES_AT_ONCE` calls in flight."""
    every = list(numbers)
    left = (every[start : start + size] for start in range(0, len(every), size))  # shared by all callers

    async def caller() -> None:
        for batch in left:
            await put(batch)

    await asyncio.gather(*(caller() for _ in range(BATCHES_AT_ONCE)))
