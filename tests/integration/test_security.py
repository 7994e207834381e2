"""Unauthenticated peers cannot enter or break a live cluster, and each attempt is counted with its reason."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq
from zmq.auth import CURVE_ALLOW_ANY
from zmq.auth.thread import ThreadAuthenticator
from zmq.utils.monitor import recv_monitor_message

import zhero
from tests.support.counts import job_count
from tests.support.ports import free_port
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._model.codec import frames as wire
from zhero._model.codec import values as codec
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import ClientRequest, Enqueue, Hello, Leave
from zhero._runtime.discovery.directory import parse_endpoint
from zhero._runtime.discovery.secrets import KEY_FILE, Keyring, generate, keys_of
from zhero._runtime.network.sockets import new_context
from zhero._system.errors import NotReached

pytestmark = pytest.mark.slow

CLUSTER = "security-test"
TIMEOUT_S = 20.0
HALF_OPEN_COUNT = 300
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01"
HALF_OPEN_PAYLOADS = b"", GREETING, GREETING + b"CURVE".ljust(52, b"\0"), b"GET / HTTP/1.1\r\n\r\n" * 9
"""No data, an incomplete greeting, a greeting that announces CURVE and stops, and another protocol."""


@zhero.task
async def double(number: int) -> int:
    return 2 * number


def node(**overrides: Any) -> zhero.Node:
    return zhero.Node([double], cluster=CLUSTER, profile="fast", **overrides)


def run_with_timeout(work: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(3 * TIMEOUT_S):
            await work

    asyncio.run(bounded())


async def wait_for_drops(target: zhero.Node, reason: str, count: int = 1) -> None:
    """Wait until `stats` shows at least `count` drops whose reason starts with the given text."""
    async with asyncio.timeout(TIMEOUT_S):
        while sum(n for name, n in (await target.stats()).dropped.items() if name.startswith(reason)) < count:
            await asyncio.sleep(0.05)


def endpoint_of(target: zhero.Node) -> str:
    return next(member.endpoint for member in target.members() if member.is_me)


def address_of_node(target: zhero.Node) -> tuple[str, int]:
    return parse_endpoint(endpoint_of(target)) or ("", 0)


@pytest.fixture
def outsider() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.setsockopt(zmq.LINGER, 0)
    yield context
    context.destroy(0)


def curve(ring: Keyring) -> Callable[[zmq.Socket[bytes]], None]:
    return lambda zmq_socket: ring.configure_client(zmq_socket, "")


def wrong_client(valid_secret: str) -> Callable[[zmq.Socket[bytes]], None]:
    """Return a function that gives a socket the right server key, but a client key that is not allowed."""

    def protect(zmq_socket: zmq.Socket[bytes]) -> None:
        public, secret = zmq.curve_keypair()
        zmq_socket.setsockopt(zmq.CURVE_SERVERKEY, keys_of(valid_secret, CLUSTER).server_public)
        zmq_socket.setsockopt(zmq.CURVE_PUBLICKEY, public)
        zmq_socket.setsockopt(zmq.CURVE_SECRETKEY, secret)

    return protect


def plain_mechanism(zmq_socket: zmq.Socket[bytes]) -> None:
    zmq_socket.setsockopt(zmq.PLAIN_USERNAME, b"admin")
    zmq_socket.setsockopt(zmq.PLAIN_PASSWORD, b"admin")


@pytest.mark.parametrize(
    ("how", "reason"),
    variants(
        [
            ("null", "denied: not encrypted"),
            ("plain", "denied: unfinished handshake"),
            ("wrong secret", "denied: wrong secret"),
            ("wrong client key", "denied: wrong secret"),
        ],
        in_ci=[("null", "denied: not encrypted")],
    ),
)
def test_unauthenticated_peer_is_denied_and_receives_no_messages(
    how: str, reason: str, own_runtime_dir: Path, outsider: zmq.Context[zmq.Socket[bytes]]
) -> None:
    async def work() -> None:
        port = free_port()
        async with node(bind=f"tcp://127.0.0.1:{port}") as one:
            valid_secret = (own_runtime_dir / KEY_FILE).read_text().strip()
            protect = {
                "null": lambda zmq_socket: None,
                "plain": plain_mechanism,
                "wrong secret": curve(Keyring((keys_of(generate(), CLUSTER),))),
                "wrong client key": wrong_client(valid_secret),
            }[how]
            with outsider.socket(zmq.DEALER) as dealer, outsider.socket(zmq.SUB) as subscriber:
                for zmq_socket in (dealer, subscriber):
                    protect(zmq_socket)
                subscriber.setsockopt(zmq.SUBSCRIBE, b"")
                dealer.connect(f"tcp://127.0.0.1:{port}")
                subscriber.connect(f"tcp://127.0.0.1:{port + 1}")
                me = Incarnation(NodeId(os.urandom(16)), 1, 0)
                job = Enqueue("double", [(JobId(1), codec.encode({"number": 1}, "params"))])
                for message in (Hello(), ClientRequest(1, job), ClientRequest(2, Leave(0))):
                    # After a failed handshake, the socket may have no connection left, and `send` would block.
                    with contextlib.suppress(zmq.Again):
                        dealer.send(wire.encode(Frame(me, None, [message]), wire.cluster_tag(CLUSTER)), zmq.NOBLOCK)
                # The reason depends on which side notices the mismatch first.
                await wait_for_drops(one, "denied: ", 2)
                if "secret" in reason:
                    await wait_for_drops(one, reason)
                assert not dealer.poll(200)
                assert not subscriber.poll(0)
                assert len(one.members()) == 1
                assert await (await double.on(one).enqueue(number=21)).result(timeout=TIMEOUT_S) == 42
                assert (await one.stats()).totals["enqueued"] == 1

    run_with_timeout(work())


@pytest.mark.parametrize("mechanism", variants([b"NULL", b"PLAIN"], in_ci=[b"NULL"]))
def test_node_counts_unencrypted_connection_attempts_as_denied(mechanism: bytes) -> None:
    async def work() -> None:
        async with node() as one:
            with socket.create_connection(address_of_node(one)) as outsider:  # a libzmq socket might disconnect first
                outsider.sendall(GREETING[:-1] + b"\0" + mechanism.ljust(20, b"\0") + bytes(32))
                await wait_for_drops(one, "denied: not encrypted")

    run_with_timeout(work())


def test_no_peer_is_admitted_unless_the_authentication_handler_is_running(
    outsider: zmq.Context[zmq.Socket[bytes]],
) -> None:
    ring = Keyring((keys_of(generate(), CLUSTER),))
    context = new_context()
    with outsider.socket(zmq.DEALER) as dealer, context.socket(zmq.ROUTER) as inbox:
        ring.configure_server(inbox)
        ended = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
        with inbox.get_monitor_socket(ended) as monitor:
            port = inbox.bind_to_random_port("tcp://127.0.0.1")
            ring.configure_client(dealer, "")  # even with the right keys
            dealer.connect(f"tcp://127.0.0.1:{port}")
            dealer.send(b"let me in")
            assert monitor.poll(TIMEOUT_S * 1000)
            assert recv_monitor_message(monitor)["event"] != zmq.EVENT_HANDSHAKE_SUCCEEDED
            assert not inbox.poll(200)
            inbox.disable_monitor()
    context.destroy(0)


def test_applications_own_zeromq_authenticator_cannot_grant_access_to_the_node() -> None:
    """Each ZeroMQ context has one ZAP handler, and the node does not use the application's context."""

    async def work() -> None:
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
        authenticator = ThreadAuthenticator(context)
        authenticator.start()
        try:
            authenticator.configure_curve(domain="*", location=CURVE_ALLOW_ANY)
            async with node(name="one") as one, node(name="two") as two:
                await until(lambda: len(one.members()) == len(two.members()) == 2)
                assert await (await double.on(two).enqueue(number=21)).result(TIMEOUT_S) == 42
                with pytest.raises(NotReached, match="secret"):
                    async with zhero.Client(CLUSTER, [endpoint_of(one)], TIMEOUT_S, secret=generate()):
                        pass
        finally:
            authenticator.stop()

    run_with_timeout(work())


def test_client_with_wrong_secret_fails_fast() -> None:
    async def work() -> None:
        async with node(secret=generate()) as one:
            for overrides in ({"secret": generate()}, {"insecure": True}, {}):
                began = time.monotonic()
                with pytest.raises(NotReached, match="secret"):
                    async with zhero.Client(CLUSTER, [endpoint_of(one)], TIMEOUT_S, **overrides):
                        pass
                assert time.monotonic() - began < TIMEOUT_S

    run_with_timeout(work())


def test_only_nodes_with_the_same_secret_join(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        secret = generate()
        async with node(name="one", secret=secret) as one, node(name="two", secret=secret) as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            async with node(name="three", secret=generate(), join=[endpoint_of(one)], solo_after=0.5) as three:
                await wait_for_drops(one, "denied: wrong secret")
                await until(lambda: "different secret" in caplog.text)
                assert len(three.members()) == 1
            assert len(one.members()) == 2
            for number in range(100):
                assert await (await double.on(two).enqueue(number=number)).result(TIMEOUT_S) == 2 * number

    run_with_timeout(work())


def test_handshake_succeeds_while_event_loop_is_blocked() -> None:
    async def work() -> None:
        secret = generate()
        async with node(name="one", secret=secret) as one:
            host, port = address_of_node(one)
            greeted = threading.Event()

            def shake_hands() -> None:
                context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
                zmq_socket = context.socket(zmq.DEALER)
                Keyring((keys_of(secret, CLUSTER),)).configure_client(zmq_socket, "")
                zmq_socket.monitor("inproc://here", zmq.EVENT_HANDSHAKE_SUCCEEDED)
                monitor = context.socket(zmq.PAIR)
                monitor.connect("inproc://here")
                zmq_socket.connect(f"tcp://{host}:{port}")
                if monitor.poll(TIMEOUT_S * 1000):
                    greeted.set()
                context.destroy(0)

            thread = threading.Thread(target=shake_hands)
            thread.start()
            assert greeted.wait(TIMEOUT_S)  # this blocks the event loop
            thread.join()

    run_with_timeout(work())


def test_replayed_client_traffic_is_denied(own_runtime_dir: Path) -> None:
    """A proxy records a client's traffic, which is then replayed to the same node and to its next process."""

    async def work() -> None:
        recorded: list[bytes] = []

        async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            upstream_reader, upstream_writer = await asyncio.open_connection(*address)

            async def forward(source: asyncio.StreamReader, sink: asyncio.StreamWriter, note: bool) -> None:
                while data := await source.read(65_536):
                    if note:
                        recorded.append(data)
                    sink.write(data)

            tasks = [
                asyncio.ensure_future(forward(reader, upstream_writer, True)),
                asyncio.ensure_future(forward(upstream_reader, writer, False)),
            ]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
            writer.close()
            upstream_writer.close()

        async def replay(to: zhero.Node) -> None:
            _, writer = await asyncio.open_connection(*address_of_node(to))
            for data in recorded:
                writer.write(data)
                await asyncio.sleep(0.05)
            await wait_for_drops(to, "denied: wrong secret")
            writer.close()

        async with node(workers=0) as one:
            address = address_of_node(one)
            server = await asyncio.start_server(proxy, "127.0.0.1", 0)
            async with server:
                endpoint = f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
                async with zhero.Client(CLUSTER, [endpoint]) as client:
                    await client.enqueue("double", {"number": 1})
            assert await job_count(one, "global") == 1
            await replay(one)
            assert await job_count(one, "global") == 1
        async with node(workers=0) as two:
            await replay(two)
            assert await job_count(two, "global") == 0

    run_with_timeout(work())


def test_half_open_connections_time_out_without_affecting_members() -> None:
    async def work() -> None:
        async with node(name="one") as one, node(name="two") as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            before = len(os.listdir("/dev/fd"))
            connections = [socket.create_connection(address_of_node(one)) for _ in range(HALF_OPEN_COUNT)]
            try:
                for index, connection in enumerate(connections):
                    # No data, an incomplete greeting, a greeting that announces CURVE and stops, and another protocol.
                    connection.sendall(
                        (b"", GREETING, GREETING + b"CURVE".ljust(52, b"\0"), b"GET / HTTP/1.1\r\n\r\n" * 9)[index % 4]
                    )
                for number in range(50):
                    assert await (await double.on(two).enqueue(number=number)).result(TIMEOUT_S) == 2 * number
                await wait_for_drops(one, "denied: unfinished handshake", HALF_OPEN_COUNT // 2)
                await wait_for_drops(one, "denied: no ZMTP", HALF_OPEN_COUNT // 5)
            finally:
                for connection in connections:
                    connection.close()
            await until(lambda: len(os.listdir("/dev/fd")) < before + 30)
            assert len(one.members()) == len(two.members()) == 2

    run_with_timeout(work())


def test_node_survives_garbage_from_authenticated_peer(own_runtime_dir: Path) -> None:
    """The peer has the secret, and sends extra parts, an oversized frame, and random or truncated frames."""

    async def work() -> None:
        async with node(name="one") as one:
            valid_secret = (own_runtime_dir / KEY_FILE).read_text().strip()
            context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
            dealer = context.socket(zmq.DEALER)
            dealer.setsockopt(zmq.SNDHWM, 100)
            Keyring((keys_of(valid_secret, CLUSTER),)).configure_client(dealer, "")
            dealer.connect(endpoint_of(one))
            valid_frame = wire.encode(
                Frame(Incarnation(NodeId(bytes(16)), 1, 0), None, [Hello()]), wire.cluster_tag(CLUSTER)
            )

            def send_garbage() -> None:
                for number in range(3_000):
                    cut = valid_frame[: number % len(valid_frame)]
                    flipped = bytearray(valid_frame)
                    flipped[number % len(valid_frame)] ^= 1 << number % 8
                    dealer.send_multipart([os.urandom(number % 100), b"more"] * (number % 4) or [b""])
                    dealer.send(struct.pack(">Q", number) + cut)
                    dealer.send(cut)
                    dealer.send(bytes(flipped))
                dealer.send(bytes(wire.FRAME_MAX_BYTES + 1))

            try:
                await asyncio.to_thread(send_garbage)
                await wait_for_drops(one, "WireInvalid", 3_000)
                await wait_for_drops(one, "extra parts", 1_000)
                for number in range(50):
                    assert await (await double.on(one).enqueue(number=number)).result(TIMEOUT_S) == 2 * number
            finally:
                context.destroy(0)

    run_with_timeout(work())


def test_rotating_the_secret_under_load_neither_loses_nor_repeats_jobs() -> None:
    """The documented procedure: accept the new secret too, then listen with it, then remove the old one."""

    async def work() -> None:
        old, new = generate(), generate()
        runs: list[int] = []

        @zhero.task
        async def note(number: int) -> None:
            runs.append(number)

        async def begin(name: str, secret: list[str]) -> zhero.Node:
            started = zhero.Node([note], name=name, cluster=CLUSTER, profile="fast", secret=secret)
            await started.__aenter__()
            return started

        names = ("one", "two", "three")
        nodes = {name: await begin(name, [old]) for name in names}
        enqueued = 0

        async def load(target: zhero.Node) -> None:
            nonlocal enqueued
            for _ in range(20):
                number, enqueued = enqueued, enqueued + 1
                await note.on(target).enqueue(number=number)

        async def meet() -> None:
            await until(
                lambda: all(sum(m.standing == "alive" for m in target.members()) == 3 for target in nodes.values())
            )

        try:
            await meet()
            for secret in ([old, new], [new, old], [new]):
                for name in names:
                    await asyncio.gather(*map(load, nodes.values()))
                    await nodes.pop(name).aclose()
                    await asyncio.gather(*map(load, nodes.values()))
                    nodes[name] = await begin(name, secret)
                    await meet()
            await asyncio.gather(*map(load, nodes.values()))
            await until(lambda: len(runs) >= enqueued)
            assert sorted(runs) == list(range(enqueued))
        finally:
            for target in nodes.values():
                await target.aclose(1.0)

    run_with_timeout(work())
