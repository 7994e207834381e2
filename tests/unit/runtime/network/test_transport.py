"""The transport on real loopback sockets: delivery, dropped frames, heartbeats and lost connections."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
import zmq

from tests.support.ports import free_port
from tests.support.waiting import until
from zhero._model.codec import frames as wire
from zhero._model.schema.gossip import Heartbeat, Ping, Pong
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import FRAME_MAX_BYTES, LINK_FRAME_BYTES
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.messages import Frame, Message, Rejected
from zhero._model.schema.requests import ClientRequest, Hello, StopTask
from zhero._runtime.discovery.directory import parse_endpoint
from zhero._runtime.discovery.secrets import PLAIN, Keyring, generate, keys_of
from zhero._runtime.network import heartbeats as heartbeat_endpoint
from zhero._runtime.network import peers, sockets
from zhero._runtime.network.connection import ClientConnection
from zhero._runtime.network.peers import TEMPORARY_CONNECTIONS_MAX_COUNT
from zhero._runtime.network.sockets import MESSAGE_MAX_BYTES, new_context
from zhero._runtime.network.transport import Transport
from zhero._system.errors import BindFailed

CLUSTER = "transport-test"
TAG = wire.cluster_tag(CLUSTER)
TIMEOUT_S = 10.0
ESTABLISHED = "01"
"""The code for an established connection in `/proc/net/tcp`."""
ANY_PORT = "tcp://127.0.0.1:0"
HEARTBEAT = Heartbeat(number=1, join_number=1, view_hash=2, tasks_hash=3, slots=4, busy=5, age_ms=6)


def incarnation(number: int, boot: int = 1) -> Incarnation:
    return Incarnation(NodeId(number.to_bytes(16)), boot, 0)


class Endpoint:
    """A transport with its publisher, and the frames and events that it has received."""

    def __init__(self, number: int, cluster: str = CLUSTER, keyring: Keyring = PLAIN, at: str = ANY_PORT) -> None:
        self.incarnation = incarnation(number)
        self.received: list[Frame] = []
        self.lost: list[Incarnation] = []
        self.rejections: list[tuple[str, str]] = []
        self.transport = Transport(
            cluster,
            lambda frame, more: self.received.append(frame),
            rng=Random(number),
            on_lost=self.lost.append,
            on_rejected=lambda endpoint, reason: self.rejections.append((endpoint, reason)),
            keyring=keyring,
        )
        self.inbox = self.transport.open(at, self.incarnation)
        self.publisher = self.transport.create_publisher(ANY_PORT)
        self.transport.listen()

    @property
    def member(self) -> MemberInfo:
        return MemberInfo(
            self.incarnation, f"place {self.incarnation.boot}", self.inbox, 1, "0", self.publisher.endpoint
        )

    @property
    def dropped(self) -> dict[str, int]:
        return dict(self.transport.dropped)

    def frame(self, to: Incarnation | None, *messages: Message) -> Frame:
        return Frame(self.incarnation, to, list(messages))

    def messages(self) -> list[Message]:
        return [message for frame in self.received for message in frame.messages]

    def connections(self) -> int:
        """Count the established connections to the inbox."""
        port = f":{int(self.inbox.rpartition(':')[2]):04X}"
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        return sum(row[1].endswith(port) and row[3] == ESTABLISHED for row in rows)

    def close(self) -> None:
        self.publisher.close()
        self.transport.authenticator.close()
        self.transport.close()
        self.transport.term()


class RawSocket:
    """A plain ZeroMQ socket for sending arbitrary bytes and reading replies."""

    def __init__(self, kind: int) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self._context.socket(kind)
        self.socket.setsockopt(zmq.LINGER, 0)

    async def receive(self) -> bytes:
        await until(lambda: self.socket.poll(0))
        return self.socket.recv()

    def close(self) -> None:
        self.socket.close(0)
        self._context.term()


def run(main: Callable[[Callable[[Any], Any]], Coroutine[Any, Any, None]]) -> None:
    """Run a test on an event loop. Objects that it passes to `keep` are closed afterwards, newest first."""

    async def run_and_close() -> None:
        resources: list[Any] = []

        def keep(resource: Any) -> Any:
            resources.append(resource)
            return resource

        try:
            await main(keep)
        finally:
            for resource in reversed(resources):
                resource.close()

    asyncio.run(run_and_close())


# --- frames -------------------------------------------------------------------------------------------------------


def test_frames_between_members_arrive_in_order() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = keep(Endpoint(1)), keep(Endpoint(2))
        one.transport.connect(two.member)
        two.transport.connect(one.member)
        for ref in range(500):
            one.transport.send(two.incarnation, one.frame(two.incarnation, Ping(ref)))
            two.transport.send(one.incarnation, two.frame(one.incarnation, Pong(ref)))
        await until(lambda: len(one.received) == len(two.received) == 500)
        assert two.messages() == [Ping(ref) for ref in range(500)]
        assert one.messages() == [Pong(ref) for ref in range(500)]
        assert one.dropped == two.dropped == {}

    run(main)


def test_frame_arrives_with_all_fields_unchanged() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = keep(Endpoint(1)), keep(Endpoint(2))
        one.transport.connect(two.member)
        sent = Frame(one.incarnation, two.incarnation, [Ping(1)], [Ping(2), Ping(3)], 17, 5)
        one.transport.send(two.incarnation, sent)
        for_another = Frame(one.incarnation, incarnation(99), [Ping(4)])
        one.transport.send(two.incarnation, for_another)
        await until(lambda: len(two.received) == 2)
        assert two.received == [sent, for_another]

    run(main)


def test_send_to_endpoint_reaches_unknown_node() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = keep(Endpoint(1)), keep(Endpoint(2))
        for ref in range(3):
            one.transport.send_to_endpoint(two.inbox, one.frame(None, Ping(ref)))
        await until(lambda: len(two.received) == 3)
        assert two.messages() == [Ping(0), Ping(1), Ping(2)]

    run(main)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc/net/tcp")
def test_existing_connection_to_a_node_is_reused_when_it_becomes_a_member() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = keep(Endpoint(1)), keep(Endpoint(2))
        one.transport.send_to_endpoint(two.inbox, one.frame(None, Ping(0)))
        await until(lambda: two.received)
        assert two.connections() == 1
        one.transport.connect(replace(two.member, heartbeat_endpoint=""))
        one.transport.send(two.incarnation, one.frame(two.incarnation, Ping(1)))
        await until(lambda: len(two.received) == 2)
        assert two.connections() == 1
        one.transport.send_to_endpoint(two.inbox, one.frame(None, Ping(2)))
        await until(lambda: len(two.received) == 3)
        assert two.connections() == 2

    run(main)


@pytest.mark.parametrize("is_member", [True, False])
def test_frame_to_a_node_that_has_just_started_does_not_wait_for_a_reconnect(is_member, monkeypatch) -> None:
    monkeypatch.setattr(sockets, "RECONNECT_MS", (600_000, 600_000))
    monkeypatch.setattr(sockets, "RECONNECT_MAX_MS", 600_000)
    monitors = []

    def record_monitor(*args):
        monitors.append(sockets.HandshakeMonitor(*args))
        return monitors[-1]

    monkeypatch.setattr(peers, "HandshakeMonitor", record_monitor)

    async def main(keep: Callable[[Any], Any]) -> None:
        one, stopped = keep(Endpoint(1)), Endpoint(2)
        stopped.close()
        one.transport.send_to_endpoint(stopped.inbox, one.frame(None, Ping(0)))
        await until(lambda: monitors[0].is_backing_off)
        two = keep(Endpoint(3, at=stopped.inbox))
        if is_member:
            one.transport.connect(replace(two.member, heartbeat_endpoint=""))
            one.transport.send(two.incarnation, one.frame(two.incarnation, Ping(1)))
        else:
            one.transport.send_to_endpoint(two.inbox, one.frame(None, Ping(1)))
        await until(lambda: Ping(1) in two.messages())

    run(main)


@pytest.mark.release
def test_number_of_temporary_connections_is_limited() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one = keep(Endpoint(1))
        before = len(os.listdir("/dev/fd"))
        for port in range(20_000, 20_000 + TEMPORARY_CONNECTIONS_MAX_COUNT + 100):
            one.transport.send_to_endpoint(f"tcp://127.0.0.1:{port}", one.frame(None, Ping(1)))
        # Each has one descriptor, and a second one while it tries to connect.
        await until(lambda: len(os.listdir("/dev/fd")) - before <= 2 * TEMPORARY_CONNECTIONS_MAX_COUNT)

    run(main)


def test_transport_can_reply_to_a_client_that_is_not_a_member() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, client = keep(Endpoint(1)), keep(RawSocket(zmq.DEALER))
        client.socket.connect(one.inbox)
        client.socket.send(wire.encode(Frame(incarnation(7), None, [Hello()]), TAG))
        await until(lambda: one.received)
        one.transport.send(incarnation(7), one.frame(incarnation(7), Pong(1)))
        assert wire.decode(await client.receive(), TAG) == Frame(one.incarnation, incarnation(7), [Pong(1)])
        one.transport.send(incarnation(8), one.frame(incarnation(8), Pong(2)))
        assert one.dropped == {"unknown receiver": 1}

    run(main)


def test_oversized_frame_is_split_into_smaller_frames() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = keep(Endpoint(1)), keep(Endpoint(2))
        one.transport.connect(two.member)
        large = [ClientRequest(ref, StopTask("x" * (FRAME_MAX_BYTES * 2 // 3))) for ref in range(3)]
        impossible = ClientRequest(9, StopTask("x" * FRAME_MAX_BYTES))
        one.transport.send(
            two.incarnation, Frame(one.incarnation, two.incarnation, [large[0], impossible], [large[1], large[2]], 7, 3)
        )
        await until(lambda: len(two.received) == 3)
        assert [(frame.messages, frame.reliable, frame.first_sequence, frame.ack) for frame in two.received] == [
            ([large[0]], [], 0, 3),
            ([], [large[1]], 7, 3),
            ([], [large[2]], 8, 3),
        ]
        assert one.dropped == {"can't be sent": 1}

    run(main)


def test_largest_allowed_frame_arrives_when_encrypted() -> None:
    """libzmq's size limit includes the encryption overhead, and it closes a connection that exceeds the limit."""

    async def main(keep: Callable[[Any], Any]) -> None:
        keyring = Keyring((keys_of(generate(), CLUSTER),))
        one = keep(Endpoint(1, keyring=keyring))
        available_bytes = FRAME_MAX_BYTES - len(
            wire.encode(Frame(incarnation(7), None, [ClientRequest(1, StopTask("x" * 100_000))]), TAG)
        )
        call = ClientRequest(1, StopTask("x" * (100_000 + available_bytes)))
        context = new_context()
        connection = ClientConnection(context, one.inbox, incarnation(7), TAG, keyring, keyring.mark)
        try:
            connection.open(lambda frame: None, lambda reason: None)
            connection.send([call])
            async with asyncio.timeout(TIMEOUT_S):
                while not one.received:
                    await asyncio.to_thread(
                        one.transport.authenticator.wait, 0.02
                    )  # run the authenticator, as the heartbeat thread does
            assert one.messages() == [call]
            with pytest.raises(wire.WireInvalid):
                connection.send([ClientRequest(1, StopTask("x" * (100_001 + available_bytes)))])
        finally:
            connection.close(0)
            context.term()

    run(main)


def test_many_large_frames_arrive_complete_and_in_order() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = keep(Endpoint(1)), keep(Endpoint(2))
        one.transport.connect(two.member)
        for ref in range(100):
            one.transport.send(
                two.incarnation, one.frame(two.incarnation, ClientRequest(ref, StopTask("x" * LINK_FRAME_BYTES)))
            )
            await asyncio.sleep(0)
        await until(lambda: len(two.received) == 100)
        assert [message.ref for message in two.messages()] == list(range(100))

    run(main)


def test_frames_follow_member_to_its_new_endpoint() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two, three = keep(Endpoint(1)), keep(Endpoint(2)), keep(Endpoint(3))
        one.transport.connect(two.member)
        moved = MemberInfo(two.incarnation, "two", three.inbox, 1, "0", three.publisher.endpoint)
        one.transport.connect(moved)
        one.transport.connect(moved)
        one.transport.send(two.incarnation, one.frame(two.incarnation, Ping(1)))
        await until(lambda: three.received)
        assert two.received == []
        one.transport.disconnect(two.incarnation)
        one.transport.disconnect(two.incarnation)
        one.transport.send(two.incarnation, one.frame(two.incarnation, Ping(2)))
        assert one.dropped == {"unknown receiver": 1}

    run(main)


# --- invalid input ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ([b"no frame at all"], "WireInvalid"),
        ([b"zh"], "WireInvalid"),
        ([wire.encode(Frame(incarnation(7), None, [Hello()]), TAG)[:-3]], "WireInvalid"),
        ([b"zh\x63 of the future"], "WireVersion"),
        ([wire.encode(Frame(incarnation(7), None, [Hello()]), wire.cluster_tag("another"))], "WireCluster"),
        ([wire.encode(Frame(incarnation(7), None, [Hello()]), TAG), b"more"], "extra parts"),
        ([b"1", b"2", b"3", b"4"], "extra parts"),
    ],
)
def test_invalid_frame_is_counted_and_next_frame_is_delivered(parts: list[bytes], reason: str) -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, raw = keep(Endpoint(1)), keep(RawSocket(zmq.DEALER))
        raw.socket.connect(one.inbox)
        raw.socket.send_multipart(parts)
        raw.socket.send_multipart([b""])  # some sockets send an empty message on connect
        raw.socket.send(wire.encode(Frame(incarnation(7), None, [Hello()]), TAG))
        await until(lambda: one.received)
        assert one.messages() == [Hello()]
        assert one.dropped == {reason: 1}

    run(main)


def test_connection_is_reported_as_rejected_only_after_two_failed_handshakes() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, writers = keep(Endpoint(1)), list[asyncio.StreamWriter]()
        async with await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1", 0) as server:
            endpoint = f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            one.transport.send_to_endpoint(endpoint, one.frame(None, Hello()))
            await until(lambda: writers)
            writers[0].close()
            await until(lambda: len(writers) == 2)
            assert not one.rejections
            writers[1].close()
            await until(lambda: one.rejections)
            for writer in writers:
                writer.close()

    run(main)


def test_transport_survives_random_bytes_and_oversized_frames() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, raw = keep(Endpoint(1)), keep(RawSocket(zmq.DEALER))
        with socket.create_connection(parse_endpoint(one.inbox), TIMEOUT_S) as outsider:
            outsider.sendall(os.urandom(100_000))
        raw.socket.connect(one.inbox)
        raw.socket.send(bytes(MESSAGE_MAX_BYTES + 1))  # libzmq drops the connection, and makes it again
        await asyncio.sleep(0)
        later = keep(RawSocket(zmq.DEALER))
        later.socket.connect(one.inbox)
        later.socket.send(wire.encode(Frame(incarnation(7), None, [Hello()]), TAG))
        await until(lambda: one.received)
        assert one.messages() == [Hello()]

    run(main)


def test_rejection_by_another_cluster_is_reported_once() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, other = keep(Endpoint(1)), keep(Endpoint(2, "another"))
        for ref in range(3):
            one.transport.send_to_endpoint(other.inbox, one.frame(None, Ping(ref)))
        await until(lambda: other.dropped.get("WireCluster") == 3 and one.dropped.get("answer to a member") == 3)
        assert other.received == one.received == []
        ((endpoint, reason),) = one.rejections
        assert endpoint == other.inbox
        assert "another cluster" in reason

    run(main)


def test_rejection_reason_is_escaped_and_truncated() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, raw = keep(Endpoint(1)), keep(RawSocket(zmq.ROUTER))
        port = raw.socket.bind_to_random_port("tcp://127.0.0.1")
        one.transport.send_to_endpoint(f"tcp://127.0.0.1:{port}", one.frame(None, Ping(1)))
        await until(lambda: raw.socket.poll(0))
        connection, _ = raw.socket.recv_multipart()
        reason = "\x1b[2J\nnode x joined " + "x" * 1_000_000
        raw.socket.send_multipart([connection, wire.encode(Frame(incarnation(2), None, [Rejected(reason)]), TAG)])
        await until(lambda: one.rejections)
        ((_, reported_reason),) = one.rejections
        assert reported_reason.startswith("\\x1b[2J\\nnode x joined xxx")
        assert len(reported_reason) < 500

    run(main)


def test_invalid_endpoints_are_counted() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one = keep(Endpoint(1))
        one.transport.send_to_endpoint("tcp://127.0.0.1", one.frame(None, Ping(1)))
        one.transport.connect(MemberInfo(incarnation(2), "odd", "nonsense", 1, "0", "tcp://"))
        for _ in range(2):
            one.transport.send(incarnation(2), one.frame(incarnation(2), Ping(1)))
        assert one.dropped == {"bad endpoint": 3, "unknown receiver": 1}

    run(main)


# --- heartbeats -------------------------------------------------------------------------------------------------------


async def receive_heartbeats(listener: Endpoint, publisher: Endpoint, count: int = 1) -> None:
    """Publish until `count` heartbeats have arrived. The first ones are lost before the subscription is active."""
    wanted = len(listener.received) + count
    async with asyncio.timeout(TIMEOUT_S):
        while len(listener.received) < wanted:
            publisher.publisher.publish(publisher.frame(None, HEARTBEAT))
            await asyncio.sleep(0.01)


def test_heartbeats_of_several_members_are_received() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two, three = keep(Endpoint(1)), keep(Endpoint(2)), keep(Endpoint(3))
        one.transport.connect(two.member)
        one.transport.connect(three.member)
        await receive_heartbeats(one, two)
        await receive_heartbeats(one, three)
        assert {frame.sender for frame in one.received} == {two.incarnation, three.incarnation}
        assert one.received[0] == Frame(two.incarnation, None, [HEARTBEAT])

    run(main)


@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ([b"no frame"], "WireInvalid"),
        ([wire.encode(Frame(incarnation(2), None, [HEARTBEAT]), wire.cluster_tag("another"))], "WireCluster"),
        ([wire.encode(Frame(incarnation(2), None, [HEARTBEAT, Ping(1)]), TAG)], "no beat"),
        ([wire.encode(Frame(incarnation(2), incarnation(1), [HEARTBEAT]), TAG)], "no beat"),
        ([wire.encode(Frame(incarnation(2), None, [HEARTBEAT], [Ping(1)], 1), TAG)], "no beat"),
        ([wire.encode(Frame(incarnation(2), None, [HEARTBEAT]), TAG), b"more"], "extra parts"),
    ],
)
def test_other_messages_on_the_heartbeat_socket_are_counted_and_dropped(parts: list[bytes], reason: str) -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, raw = keep(Endpoint(1)), keep(RawSocket(zmq.PUB))
        raw.socket.bind(ANY_PORT)
        heartbeat_endpoint = raw.socket.getsockopt_string(zmq.LAST_ENDPOINT)
        one.transport.connect(
            MemberInfo(incarnation(2), "odd", ANY_PORT.replace(":0", ":1"), 1, "0", heartbeat_endpoint)
        )

        def is_dropped() -> bool:
            raw.socket.send_multipart(parts)
            return reason in one.dropped

        await until(is_dropped)
        assert one.received == []
        assert set(one.dropped) == {reason}

    run(main)


def test_closed_connection_is_reported_for_every_member_with_that_address() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two, three = keep(Endpoint(1)), keep(Endpoint(2)), keep(Endpoint(3))
        again = MemberInfo(incarnation(2, boot=2), "two", two.inbox, 2, "0", two.publisher.endpoint)
        one.transport.connect(two.member)
        one.transport.connect(again)
        one.transport.connect(three.member)
        await receive_heartbeats(one, two)
        await receive_heartbeats(one, three)
        assert one.lost == []
        two.publisher.close()
        await until(lambda: one.lost)
        assert one.lost == [two.incarnation, again.incarnation]
        await receive_heartbeats(one, three, 3)
        assert len(one.lost) == 2

    run(main)


def test_buffered_heartbeats_are_delivered_before_a_closed_connection_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, witness, two = keep(Endpoint(1)), keep(Endpoint(3)), keep(Endpoint(2))
        one.transport.connect(two.member)
        await receive_heartbeats(one, two)
        witness.transport.connect(two.member)
        await receive_heartbeats(witness, two)
        monkeypatch.setattr(heartbeat_endpoint, "BATCH_INTERVAL_S", 1000.0)
        await asyncio.sleep(0.2)  # let the earlier batch interval end
        received_count = len(one.received)
        last = replace(HEARTBEAT, number=99)
        two.publisher.publish(two.frame(None, last))
        await until(lambda: witness.transport.catch_up() or witness.messages()[-1] == last)
        assert len(one.received) == received_count, "the subscriber must wait for the next batch"
        two.publisher.close()
        await until(lambda: one.lost)
        assert one.messages()[-1] == last

    run(main)


def test_only_latest_queued_heartbeat_per_member_is_delivered() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two, three = keep(Endpoint(1)), keep(Endpoint(2)), keep(Endpoint(3))
        for other in (two, three):
            one.transport.connect(other.member)
            await receive_heartbeats(one, other)
        await asyncio.sleep(0.2)  # let the batch interval end
        one.received.clear()
        incarnations = [incarnation(number, boot=1_700_000_000_000 + number) for number in (2, 3)]
        for number in range(4, 8):  # the socket queues only a few
            for other, sender in zip((two, three), incarnations, strict=True):
                other.publisher.publish(Frame(sender, None, [replace(HEARTBEAT, number=number)]))
        time.sleep(1)  # block the loop so that heartbeats queue up; on a busy machine some may arrive later
        await until(lambda: one.messages().count(replace(HEARTBEAT, number=7)) == len(incarnations))
        assert {frame.sender for frame in one.received} == set(incarnations)
        assert len(one.received) < 4 * len(incarnations)

    run(main)


def test_heartbeats_that_arrive_at_irregular_intervals_are_all_delivered(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        monkeypatch.setattr(heartbeat_endpoint, "BATCH_INTERVAL_S", 0.01)
        one, two = keep(Endpoint(1)), keep(Endpoint(2))
        one.transport.connect(two.member)
        await receive_heartbeats(one, two)
        for pause_s in (0.0, 0.005, 0.015, 0.05) * 3:
            await asyncio.sleep(pause_s)
            received_count = len(one.received)
            two.publisher.publish(two.frame(None, HEARTBEAT))
            await until(lambda received_count=received_count: len(one.received) > received_count)

    run(main)


def test_two_incarnations_at_the_same_endpoint_are_disconnected_independently() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = keep(Endpoint(1)), keep(Endpoint(2))
        again = MemberInfo(incarnation(2, boot=2), "two", two.inbox, 2, "0", two.publisher.endpoint)
        one.transport.connect(two.member)
        one.transport.connect(again)
        one.transport.disconnect(two.incarnation)
        await receive_heartbeats(one, two)
        two.publisher.close()
        await until(lambda: one.lost)
        assert one.lost == [again.incarnation]

    run(main)


def test_last_disconnection_is_reported_when_a_peer_disconnects_repeatedly() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one = keep(Endpoint(1))
        inbox, heartbeat_endpoint = ANY_PORT.replace(":0", ":1"), f"tcp://127.0.0.1:{free_port()}"
        losses = 5
        for number in range(losses):
            raw = RawSocket(zmq.PUB)
            try:
                raw.socket.bind(heartbeat_endpoint)
                one.transport.connect(MemberInfo(incarnation(2), "flaps", inbox, 1, "0", heartbeat_endpoint))
                received_count = len(one.received)

                def is_received(raw: RawSocket = raw, received_count: int = received_count) -> bool:
                    raw.socket.send(wire.encode(Frame(incarnation(2), None, [HEARTBEAT]), TAG))
                    return len(one.received) > received_count

                await until(is_received)
                loss_count = len(one.lost)
            finally:
                raw.close()
            if number == losses - 1:
                await until(lambda loss_count=loss_count: len(one.lost) > loss_count)  # possibly after a delay
        assert 1 <= len(one.lost) <= losses

    run(main)


# --- opening and closing ----------------------------------------------------------------------------------------------


def test_port_in_use_raises_and_leaks_no_descriptors() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one = keep(Endpoint(1))
        before = len(os.listdir("/dev/fd"))
        other = Transport(CLUSTER, lambda frame, more: None, rng=Random(2))
        with pytest.raises(BindFailed, match="can't listen at"):
            other.open(one.inbox, incarnation(2))
        with pytest.raises(BindFailed, match="can't publish heartbeats"):
            one.transport.create_publisher(one.inbox)
        await until(lambda: len(os.listdir("/dev/fd")) <= before)

    run(main)


def test_closed_transport_ignores_all_calls() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = Endpoint(1), keep(Endpoint(2))
        one.transport.connect(two.member)
        one.close()
        one.transport.send(two.incarnation, one.frame(two.incarnation, Ping(1)))
        one.transport.send_to_endpoint(two.inbox, one.frame(None, Ping(1)))
        one.transport.connect(two.member)
        one.transport.disconnect(two.incarnation)
        assert one.dropped == {}

    run(main)


def test_queued_frames_are_sent_after_close() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        one, two = Endpoint(1), keep(Endpoint(2))
        one.transport.connect(two.member)
        for ref in range(50):
            one.transport.send(two.incarnation, one.frame(two.incarnation, Ping(ref)))
        one.close()
        await until(lambda: len(two.received) == 50)

    run(main)


def test_repeated_open_and_close_leaks_no_descriptors() -> None:
    async def main(keep: Callable[[Any], Any]) -> None:
        two = keep(Endpoint(2))
        before = 0
        for number in range(50):
            one = Endpoint(1)
            one.transport.connect(two.member)
            two.transport.connect(one.member)
            one.transport.send_to_endpoint(two.inbox, one.frame(None, Ping(number)))
            one.close()
            two.transport.disconnect(one.incarnation)
            if number == 4:
                before = len(os.listdir("/dev/fd"))
        await until(lambda: len(os.listdir("/dev/fd")) <= before)

    run(main)
