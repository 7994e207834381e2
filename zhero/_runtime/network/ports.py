"""A configured port, which the nodes of a host share, and for which a node waits during a reload.

All processes of an application, such as the workers of a web server, read the same `bind` setting. Only the first node
can bind that port, so the other nodes use *spare ports* from the range of `port_count` ports that begins there. This
works because the configured port is needed only for joining from another host. After joining, a node learns the ports
of all members.

When the node that holds the configured port stops, another local node binds that port too.

The node that holds the port records this in the runtime directory. If the port is in use without such a record, another
program holds it, and startup fails.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack

from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import BindFailed
from zhero._system.os.sockets import has_listener

from ..discovery.addresses import is_ip
from ..discovery.directory import PORT_MAX, NodeEntry, format_endpoint, split_endpoint

REGISTRATION_WAIT_S = 1.0
"""Time to wait, if the configured port is in use, for proof that another node on this host holds the port.

The proof is that node's entry in the runtime directory. A node writes its entry shortly after it binds the port.
"""
POLL_INTERVAL_S = 0.02


async def is_held_by_local_node(endpoint: str, entries: Callable[[], Iterable[NodeEntry]]) -> bool:
    """Return whether a node of this cluster on this host holds the endpoint's port."""
    until_s = time.monotonic() + REGISTRATION_WAIT_S
    _, port = split_endpoint(endpoint)
    while not any(
        held and split_endpoint(held)[1] == port for entry in entries() for held in (entry.endpoint, entry.door)
    ):
        if time.monotonic() > until_s:
            return False
        await asyncio.sleep(POLL_INTERVAL_S)
    return True


def spare_endpoints(configured: str, port_count: int) -> Iterator[str]:
    """Yield the endpoints of the port range whose port is free, and whose next port is free for heartbeats."""
    host, first_port = split_endpoint(configured)
    last_port = min(first_port + port_count - 1, PORT_MAX)
    # Begin at the end of the range, because another application on this host often has the next ports in its `bind`.
    for port in reversed(range(first_port + 2, last_port, 2)):
        if not is_in_use(host, port):
            yield format_endpoint(host, port)


def is_in_use(host: str, port: int) -> bool:
    """Return whether a socket listens on `port` or on the next port, which a node needs for its heartbeats."""
    address = host if is_ip(host) else ""
    return any(has_listener(address, number) for number in (port, port + 1) if number <= PORT_MAX)


# --- fixed port -------------------------------------------------------------------------------------------------------
# Wait for a fixed port during a reload of a web server.
#
# If `advertise` names a port, a node cannot use a spare port. A server that reloads starts the
# new worker while the old one still has the port, so the node of the new worker must wait for it.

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
