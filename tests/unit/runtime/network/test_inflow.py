"""Which connections `Inflow` shuts down and which it leaves open, tested with real sockets."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Iterator

import pytest

from zhero._runtime.network import inflow
from zhero._runtime.network.inflow import Inflow

counts_bytes = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the bytes of a connection")
TIMEOUT_S = 10.0
LARGE = bytes(4_000)


class Pair:
    """A TCP connection: `near` is the node's end, and `far` is the sender's."""

    def __init__(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            self.port: int = listening.getsockname()[1]
            self.far = socket.create_connection(("127.0.0.1", self.port))
            self.near, _ = listening.accept()
        self.near.setblocking(False)

    def send(self, data: bytes) -> None:
        """Send data, and wait until the node's end has received it."""
        self.far.sendall(data)
        deadline = time.monotonic() + TIMEOUT_S
        while data:
            assert time.monotonic() < deadline
            try:
                data = data[len(self.near.recv(len(data))) :]
            except BlockingIOError:
                time.sleep(0.001)

    @property
    def is_closed(self) -> bool:
        try:
            return self.near.recv(1) == b""
        except BlockingIOError:
            return False


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setattr(inflow, "SUSPICIOUS_BYTES", 1_000)
    monkeypatch.setattr(inflow, "UNFINISHED_MAX_BYTES", 10_000)
    monkeypatch.setattr(inflow, "UNFINISHED_TOTAL_MAX_BYTES", 30_000)
    monkeypatch.setattr(inflow, "PENDING_MAX_BYTES", 50_000)
    connection = Pair()
    yield connection
    connection.near.close()
    connection.far.close()


def send_and_check(tracker: Inflow, pair: Pair, count: int, *, read: bool = False, emptied: bool = True) -> list[str]:
    """Send `count` large blocks and enforce the limits after each. Return the disconnected addresses."""
    cut: list[str] = []
    for _ in range(count):
        pair.send(LARGE)
        if read:
            tracker.record_message(pair.near.fileno())
        tracker.drain_count += emptied
        cut += tracker.enforce_limits(pair.port)
    return cut


@counts_bytes
def test_connection_is_closed_if_its_message_never_ends(pair: Pair) -> None:
    tracker = Inflow()
    tracker.add_connection(pair.near.fileno())
    assert send_and_check(tracker, pair, 2) == []
    assert tracker.has_suspicious
    assert send_and_check(tracker, pair, 1) == ["127.0.0.1"]
    assert pair.is_closed
    assert not tracker.has_suspicious


@counts_bytes
def test_peer_may_send_any_amount_of_data_in_complete_messages(pair: Pair) -> None:
    tracker = Inflow()
    tracker.add_connection(pair.near.fileno())
    assert send_and_check(tracker, pair, 30, read=True) == []
    assert not pair.is_closed


@counts_bytes
def test_byte_limit_is_higher_while_the_event_loop_is_busy(pair: Pair) -> None:
    tracker = Inflow()
    tracker.add_connection(pair.near.fileno())
    assert send_and_check(tracker, pair, 12, emptied=False) == []
    assert send_and_check(tracker, pair, 1, emptied=False) == ["127.0.0.1"]


@counts_bytes
def test_connection_that_keeps_sending_an_incomplete_message_is_closed(pair: Pair) -> None:
    tracker = Inflow()
    tracker.add_connection(pair.near.fileno())
    assert send_and_check(tracker, pair, 2, emptied=False) == []
    for _ in range(3):
        tracker.record_message(-1)  # from another connection
    assert send_and_check(tracker, pair, 1, emptied=False) == ["127.0.0.1"]


@counts_bytes
def test_connection_is_closed_when_incomplete_messages_exceed_the_total_byte_limit(
    monkeypatch: pytest.MonkeyPatch, pair: Pair
) -> None:
    monkeypatch.setattr(inflow, "UNFINISHED_TOTAL_MAX_BYTES", 6_000)
    tracker = Inflow()
    tracker.add_connection(pair.near.fileno())
    assert send_and_check(tracker, pair, 1) == []
    assert send_and_check(tracker, pair, 1) == ["127.0.0.1"]


def test_connection_marked_for_disconnection_is_closed_at_the_next_check(pair: Pair) -> None:
    tracker = Inflow()
    tracker.add_connection(pair.near.fileno())
    tracker.mark_for_disconnect(pair.near.fileno())
    assert tracker.enforce_limits(pair.port) == ["127.0.0.1"]
    assert tracker.enforce_limits(pair.port) == []


@counts_bytes
def test_subscriber_is_disconnected_when_it_exceeds_the_total_byte_limit(pair: Pair) -> None:
    tracker = Inflow(max_bytes=6_000)
    tracker.add_connection(pair.near.fileno())
    assert send_and_check(tracker, pair, 1) == []
    assert send_and_check(tracker, pair, 1) == ["127.0.0.1"]


@counts_bytes
def test_enforcing_byte_limits_does_not_close_unrelated_file_descriptors(pair: Pair) -> None:
    tracker = Inflow(max_bytes=1)
    other, same_port_tracker = Pair(), Inflow(max_bytes=1)
    end, beginning = os.pipe()
    try:
        for descriptor in (end, beginning, other.near.fileno(), 99_999):
            tracker.add_connection(descriptor)
        other.send(LARGE)
        assert tracker.enforce_limits(pair.port) == []  # that connection is on another port
        assert not other.is_closed
        same_port_tracker.add_connection(other.near.fileno())
        assert same_port_tracker.enforce_limits(other.port) == ["127.0.0.1"]
    finally:
        os.close(end)
        os.close(beginning)
        other.near.close()
        other.far.close()


def test_child_closes_a_connection_whose_byte_count_is_unknown(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inflow, "received_bytes", lambda connection: None)
    tracker = Inflow(max_bytes=1)
    tracker.add_connection(pair.near.fileno())
    assert send_and_check(tracker, pair, 1) == []
    pair.near.detach()
    tracker.close_in_child(pair.port)
    pair.far.settimeout(TIMEOUT_S)
    assert pair.far.recv(1) == b""
