"""The test for a listener, with real sockets and with the rules of other systems."""

from __future__ import annotations

import errno
import os
import socket
import sys
from types import SimpleNamespace

import pytest
import zmq

from zhero._system.os import sockets
from zhero._system.os.sockets import has_listener


@pytest.mark.parametrize("bound", ["127.0.0.1", "0.0.0.0"])
def test_libzmq_is_found_until_it_closes_its_socket(bound: str) -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        port = router.bind_to_random_port(f"tcp://{bound}", 32_000, 32_700)
        assert has_listener("127.0.0.1", port) is True
    assert has_listener("127.0.0.1", port) is False


def test_address_that_cannot_be_bound_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    def bind(self: socket.socket, address: object) -> None:
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))

    monkeypatch.setattr(socket.socket, "bind", bind)
    assert has_listener("127.0.0.1", 7040) is None


@pytest.mark.skipif(sys.platform == "win32", reason="imitates macOS on a POSIX system")
@pytest.mark.parametrize(("bound", "expected"), [("127.0.0.1", True), ("0.0.0.0", True), ("::", True), ("::1", False)])
def test_wildcard_listener_is_found_on_macos(bound: str, expected: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def bind(self: socket.socket, address: tuple[str, int]) -> None:
        """Apply the rule of BSD for `SO_REUSEADDR`: only the identical address conflicts."""
        if address == (bound, 7040):
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))

    monkeypatch.setattr(socket.socket, "bind", bind)
    monkeypatch.setattr(sockets, "sys", SimpleNamespace(platform="darwin"))
    assert has_listener("127.0.0.1", 7040) is expected
