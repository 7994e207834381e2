"""Read a stream in a thread that has no event loop."""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, closing, suppress

from zhero._runtime.channel import Channel, require_no_event_loop
from zhero._runtime.executor.context import RUNNING, current
from zhero._system.concurrency.greenlets import has_gevent_threads
from zhero._system.concurrency.iteration import TimedIterator, iterate
from zhero._system.errors import NotRunning

from .part import Part
from .reader import Batches

CANCELLATION_CHECK_S = 0.25
"""The interval at which a job that reads a stream checks whether it must stop. Nothing notifies a job's thread."""


def each_part_sync(channel: Channel, batches: Batches, timeout_s: float | None) -> Generator[Part]:
    require_no_event_loop("stream_sync()", "use `async for part in ....stream()` here")
    if has_gevent_threads():  # The event loop of `iterate` would appear to run in every greenlet.
        raise NotRunning("stream_sync() does not work under gevent: read the stream in a process without gevent")

    def read() -> Generator[Part]:
        with closing(each_sync(channel, batches, timeout_s)) as lists:
            for parts in lists:
                yield from parts

    return read()


def each_sync[T](channel: Channel, items: AsyncGenerator[T], timeout_s: float | None = None) -> Generator[T]:
    """Yield the items, and block between them. The current job releases its slot meanwhile.

    Raises:
        TimeoutError: No item has arrived for `timeout_s`.
        asyncio.CancelledError: The current job has been asked to stop.
    """

    async def read() -> AsyncGenerator[T]:
        async with aclosing(TimedIterator(items)) as iterator:
            with suppress(StopAsyncIteration):
                while True:
                    yield await _next_item(iterator, timeout_s)

    return iterate(read(), channel.waiting_sync)


async def _next_item[T](iterator: TimedIterator[T], timeout_s: float | None) -> T:
    is_in_job = RUNNING.get(None) is not None
    until_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
    while not (is_in_job and current().cancelled):
        wait_s = min(until_s - time.monotonic(), CANCELLATION_CHECK_S if is_in_job else math.inf)
        if item := await iterator.next(None if wait_s == math.inf else wait_s):
            return item
        if time.monotonic() >= until_s:
            raise TimeoutError(
                f"the stream has yielded no part for {timeout_s} s. The job is not cancelled: to continue, pass the "
                "`cursor` of the last part as `after`"
            )
    raise asyncio.CancelledError
