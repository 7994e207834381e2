"""Read a stream in a thread that has no event loop."""

from collections.abc import Generator
from contextlib import closing

from ..channel import Channel, require_no_event_loop
from ..concurrency.greenlets import has_gevent_threads
from ..concurrency.iteration import iterate
from ..errors import NotRunning
from .part import Part
from .reader import Batches


def each_part_sync(channel: Channel, batches: Batches) -> Generator[Part]:
    require_no_event_loop("stream_sync()", "use `async for part in ....stream()` here")
    if has_gevent_threads():  # The event loop of `iterate` would appear to run in every greenlet.
        raise NotRunning("stream_sync() does not work under gevent: read the stream in a process without gevent")

    def read() -> Generator[Part]:
        with closing(iterate(batches, channel.waiting_sync)) as lists:
            for parts in lists:
                yield from parts

    return read()
