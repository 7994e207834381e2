"""Share one configured port among the nodes of a host.

All processes of an application, such as the workers of a web server, read the same `bind` setting. Only the first node
can bind that port, so the other nodes use free ports. This works because the configured port is needed only for joining
from another host. After joining, a node learns the ports of all members.

When the node that holds the configured port stops, another local node binds that port too.

The node that holds the port records this in the runtime directory. If the port is in use without such a record, another
program holds it, and startup fails.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable

from ...cluster.directory import NodeEntry, parse_endpoint

REGISTRATION_WAIT_S = 1.0
"""Time to wait, if the configured port is in use, for proof that another node on this host holds the port.

The proof is that node's entry in the runtime directory. A node writes its entry shortly after it binds the port.
"""
POLL_INTERVAL_S = 0.02


async def is_held_by_local_node(endpoint: str, entries: Callable[[], Iterable[NodeEntry]]) -> bool:
    """Return whether a node of this cluster on this host holds the endpoint's port."""
    until_s = time.monotonic() + REGISTRATION_WAIT_S
    while not any(_port(endpoint) in (_port(entry.endpoint), _port(entry.door)) for entry in entries()):
        if time.monotonic() > until_s:
            return False
        await asyncio.sleep(POLL_INTERVAL_S)
    return True


def _port(endpoint: str) -> int | None:
    address = parse_endpoint(endpoint)
    return None if address is None else address[1]
