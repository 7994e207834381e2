"""Sharing one configured port among the nodes of a host.

All processes of an application, such as the workers of a web server, read the same `bind` setting, but only one can
bind the port. The first node binds it, and the others use free ports, which members learn from one another. Only a node
that joins from another host needs the configured port, and any local node can answer it. When the node that holds the
port stops, another one binds it in addition to its own.

The holder records the port in its entry in the runtime directory. If any other program holds the port, that is an
error.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable

from ...cluster.directory import NodeEntry, parse_endpoint

REGISTRATION_WAIT_S = 1.0
"""If the configured port is in use, how long to wait for another node on this host to register as its user.

The wait is needed because a node binds its port before it registers in the runtime directory.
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
