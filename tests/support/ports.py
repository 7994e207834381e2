"""Ports for tests that must know a port before they bind it, or that bind one port twice.

A port from `bind(0)` does not stay free once its socket is closed: the kernel can give it to any listener or outgoing
connection. These ports lie below the kernel's range, and test processes reserve them against each other.
"""

from __future__ import annotations

import atexit
import socket
from contextlib import ExitStack, suppress

import pytest

from zhero._model.schema.limits import PORT_COUNT

_LOCK_PORTS = range(12_000, 32_000, 1 + PORT_COUNT)
"""A process that has bound one of these ports owns the `PORT_COUNT` ports that follow it."""


def _can_bind(host: str) -> bool:
    with suppress(OSError), socket.socket() as sock:
        sock.bind((host, 0))
        return True
    return False


needs_loopback_range = pytest.mark.skipif(
    not _can_bind("127.0.0.2"), reason="needs the loopback addresses after 127.0.0.1, which macOS does not have"
)


def free_port() -> int:
    """Return the first of as many free ports as a node may use. They are reserved until this process exits."""
    for lock_port in _LOCK_PORTS:
        with suppress(OSError), ExitStack() as stack:
            stack.enter_context(socket.socket()).bind(("127.0.0.1", lock_port))
            first = lock_port + 1
            for port in range(first, first + PORT_COUNT):
                socket.create_server(("127.0.0.1", port)).close()
            atexit.register(stack.pop_all().close)
            return first
    raise AssertionError("no range of ports is free")
