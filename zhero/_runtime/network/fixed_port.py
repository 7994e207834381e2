"""Wait for a fixed port during a reload of a web server.

If `advertise` names a port, a node cannot use a spare port (see `shared_port.py`). A server that reloads starts the new
worker while the old one still has the port, so the node of the new worker must wait for it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import BindFailed

from ..discovery.directory import split_endpoint
from .shared_port import POLL_INTERVAL_S, is_in_use

REQUESTS_DRAIN_S = 30.0
"""The time that an old worker may need for its requests, before its node drains. This is gunicorn's default."""


async def open_when_port_is_free[T](
    open_: Callable[[AsyncExitStack], Awaitable[T]],
    stack: AsyncExitStack,
    bind: str,
    *,
    until_s: float,
    is_stopping: Callable[[], bool],
) -> T:
    """Call `open_` once the port in `bind` is free, or at the monotonic time `until_s`, and return its result.

    Raises:
        BindFailed: The port is still in use at `until_s` or when the node is stopped, or the address is unusable.
    """
    host, port = split_endpoint(bind)

    def must_wait() -> bool:
        return time.monotonic() < until_s and not is_stopping() and is_in_use(host, port)

    while True:
        if must_wait():
            LOG.warning(
                "! port is in use, so the node waits up to %.0f s for the previous worker to stop port=%d. With a "
                "port in `advertise`, each worker needs its own ports",
                until_s - time.monotonic(),
                port,
            )
        while must_wait():
            await asyncio.sleep(POLL_INTERVAL_S)
        try:
            return await open_(stack)
        except BindFailed:
            # After two quick reloads, the worker of the first may have been faster.
            if not must_wait():
                raise
            await stack.aclose()
