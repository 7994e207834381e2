"""Unauthenticated peers cannot enter or break a live cluster, and each attempt is counted with its reason."""

from __future__ import annotations

import asyncio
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
from zhero.cluster.directory import parse_endpoint
from zhero.cluster.secrets import KEY_FILE, Keyring, generate, keys_of
from zhero.codec import frames as wire
from zhero.codec import values as codec
from zhero.core.schema.messages import Frame
from zhero.core.schema.requests import ClientRequest, Enqueue, Hello, Leave
from zhero.core.schema.values import Incarnation, JobId, NodeId
from zhero.errors import NotReached
from zhero.runtime.network.sockets import new_context

CLUSTER = "security-test"
PATIENCE_S = 20.0
HALF_OPEN_COUNT = 300
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01"
SAID = b"", GREETING, GREETING + b"CURVE".ljust(52, b"\0"), b"GET / HTTP/1.1\r\n\r\n" * 9
"""No data, an incomplete greeting, a greeting that announces CURVE and stops, and another protocol."""


@zhero.task
async def double(number: int) -> int:
    return 2 * number


def node(**given: Any) -> zhero.Node:
    return zhero.Node([double], cluster=CLUSTER, profile="fast", **given)


def go(work: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(3 * PATIENCE_S):
            await work

    asyncio.run(bounded())


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.02)


async def counted(it: zhero.Node, why: str, count: int = 1) -> None:
    """Wait until `stats` shows at least `count` drops whose reason starts with the given text."""
    async with asyncio.timeout(PATIENCE_S):
        while sum(n for name, n in (await it.stats()).dropped.items() if name.startswith(why)) < count:
            await asyncio.sleep(0.05)


def endpoint_of(it: zhero.Node) -> str:
    return next(member.endpoint for member in it.members() if member.is_me)


def place_of(it: zhero.Node) -> tuple[str, int]:
    return parse_endpoint(endpoint_of(it)) or ("", 0)


def free_pair() -> int:
    """Return a free port whose successor, which heartbeats use, is free too."""
    while True:
        with socket.create_server(("127.0.0.1", 0)) as lower:
            port: int = lower.getsockname()[1]
            try:
                socket.create_server(("127.0.0.1", port + 1)).close()
            except OSError:
                continue
            return port


@pytest.fixture
def stranger() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.setsockopt(zmq.LINGER, 0)
    yield context
    context.destroy(0)


def curve(ring: Keyring) -> Callable[[zmq.Socket[bytes]], None]:
    return lambda made: ring.configure_client(made, "")


def wrong_client(right: str) -> Callable[[zmq.Socket[bytes]], None]:
    """Return a function that gives a socket the right server key, but a client key that is not allowed."""

    def protect(made: zmq.Socket[bytes]) -> None:
        public, secret = zmq.curve_keypair()
        made.setsockopt(zmq.CURVE_SERVERKEY, keys_of(right, CLUSTER).server_public)
        made.setsockopt(zmq.CURVE_PUBLICKEY, public)
        made.setsockopt(zmq.CURVE_SECRETKEY, secret)

    return protect


def plain_mechanism(made: zmq.Socket[bytes]) -> None:
    made.setsockopt(zmq.PLAIN_USERNAME, b"admin")
    made.setsockopt(zmq.PLAIN_PASSWORD, b"admin")


@pytest.mark.parametrize(
    ("how", "why"),
    [
        ("null", "denied: not encrypted"),
        ("plain", "denied: unfinished handshake"),
        ("wrong secret", "denied: wrong secret"),
        ("wrong client key", "denied: wrong secret"),
    ],
)
def test_unauthenticated_peer_receives_nothing_and_is_counted(
    how: str, why: str, own_runtime_dir: Path, stranger: zmq.Context[zmq.Socket[bytes]]
) -> None:
    async def work() -> None:
        port = free_pair()
        async with node(bind=f"tcp://127.0.0.1:{port}") as one:
            right = (own_runtime_dir / KEY_FILE).read_text().strip()
            protect = {
                "null": lambda made: None,
                "plain": plain_mechanism,
                "wrong secret": curve(Keyring((keys_of(generate(), CLUSTER),))),
                "wrong client key": wrong_client(right),
            }[how]
            with stranger.socket(zmq.DEALER) as dealer, stranger.socket(zmq.SUB) as subscriber:
                for made in (dealer, subscriber):
                    protect(made)
                subscriber.setsockopt(zmq.SUBSCRIBE, b"")
                dealer.connect(f"tcp://127.0.0.1:{port}")
                subscriber.connect(f"tcp://127.0.0.1:{port + 1}")
                me = Incarnation(NodeId(os.urandom(16)), 1, 0)
                job = Enqueue("double", [(JobId(1), codec.encode({"number": 1}, "params"))])
                for said in (Hello(), ClientRequest(1, job), ClientRequest(2, Leave(0))):
                    dealer.send(wire.encode(Frame(me, None, [said]), wire.cluster_tag(CLUSTER)))
                # The reason depends on which side notices the mismatch first.
                await counted(one, "denied: ", 2)
                if "secret" in why:
                    await counted(one, why)
                assert not dealer.poll(200)
                assert not subscriber.poll(0)
                assert len(one.members()) == 1
                assert await (await double.on(one).enqueue(number=21)).result(timeout=PATIENCE_S) == 42
                assert (await one.stats()).totals["enqueued"] == 1

    go(work())


@pytest.mark.parametrize("mechanism", [b"NULL", b"PLAIN"])
def test_unencrypted_greeting_is_counted_as_not_encrypted(mechanism: bytes) -> None:
    async def work() -> None:
        async with node() as one:
            with socket.create_connection(place_of(one)) as stranger:  # a libzmq socket might disconnect first
                stranger.sendall(GREETING[:-1] + b"\0" + mechanism.ljust(20, b"\0") + bytes(32))
                await counted(one, "denied: not encrypted")

    go(work())


def test_no_peer_is_admitted_without_a_running_gate(stranger: zmq.Context[zmq.Socket[bytes]]) -> None:
    ring = Keyring((keys_of(generate(), CLUSTER),))
    context = new_context()
    with stranger.socket(zmq.DEALER) as dealer, context.socket(zmq.ROUTER) as inbox:
        ring.configure_server(inbox)
        ended = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
        with inbox.get_monitor_socket(ended) as monitor:
            port = inbox.bind_to_random_port("tcp://127.0.0.1")
            ring.configure_client(dealer, "")  # even with the right keys
            dealer.connect(f"tcp://127.0.0.1:{port}")
            dealer.send(b"let me in")
            assert monitor.poll(PATIENCE_S * 1000)
            assert recv_monitor_message(monitor)["event"] != zmq.EVENT_HANDSHAKE_SUCCEEDED
            assert not inbox.poll(200)
            inbox.disable_monitor()
    context.destroy(0)


def test_application_zap_handler_does_not_admit_peers_to_node() -> None:
    """Each ZeroMQ context has one ZAP handler, and the node does not use the application's context."""

    async def work() -> None:
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
        door = ThreadAuthenticator(context)
        door.start()
        try:
            door.configure_curve(domain="*", location=CURVE_ALLOW_ANY)
            async with node(name="one") as one, node(name="two") as two:
                await until(lambda: len(one.members()) == len(two.members()) == 2)
                assert await (await double.on(two).enqueue(number=21)).result(PATIENCE_S) == 42
                with pytest.raises(NotReached, match="secret"):
                    async with zhero.Client(CLUSTER, [endpoint_of(one)], PATIENCE_S, secret=generate()):
                        pass
        finally:
            door.stop()

    go(work())


def test_client_with_wrong_secret_fails_fast() -> None:
    async def work() -> None:
        async with node(secret=generate()) as one:
            for given in ({"secret": generate()}, {"insecure": True}, {}):
                began = time.monotonic()
                with pytest.raises(NotReached, match="secret"):
                    async with zhero.Client(CLUSTER, [endpoint_of(one)], PATIENCE_S, **given):
                        pass
                assert time.monotonic() - began < PATIENCE_S

    go(work())


def test_only_nodes_with_the_same_secret_join(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        secret = generate()
        async with node(name="one", secret=secret) as one, node(name="two", secret=secret) as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            async with node(name="three", secret=generate(), join=[endpoint_of(one)], solo_after=0.5) as three:
                await counted(one, "denied: wrong secret")
                await until(lambda: "different secret" in caplog.text)
                assert len(three.members()) == 1
            assert len(one.members()) == 2
            for number in range(100):
                assert await (await double.on(two).enqueue(number=number)).result(PATIENCE_S) == 2 * number

    go(work())


def test_handshake_succeeds_while_event_loop_is_blocked() -> None:
    async def work() -> None:
        secret = generate()
        async with node(name="one", secret=secret) as one:
            host, port = place_of(one)
            greeted = threading.Event()

            def shake_hands() -> None:
                context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
                made = context.socket(zmq.DEALER)
                Keyring((keys_of(secret, CLUSTER),)).configure_client(made, "")
                made.monitor("inproc://here", zmq.EVENT_HANDSHAKE_SUCCEEDED)
                monitor = context.socket(zmq.PAIR)
                monitor.connect("inproc://here")
                made.connect(f"tcp://{host}:{port}")
                if monitor.poll(PATIENCE_S * 1000):
                    greeted.set()
                context.destroy(0)

            thread = threading.Thread(target=shake_hands)
            thread.start()
            assert greeted.wait(PATIENCE_S)  # this blocks the event loop
            thread.join()

    go(work())


def test_replayed_client_traffic_is_denied(own_runtime_dir: Path) -> None:
    """A proxy records a client's traffic, which is then replayed to the same node and to its next process."""

    async def work() -> None:
        said: list[bytes] = []

        async def routing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            there, back = await asyncio.open_connection(*place)

            async def pass_on(source: asyncio.StreamReader, sink: asyncio.StreamWriter, note: bool) -> None:
                while data := await source.read(65_536):
                    if note:
                        said.append(data)
                    sink.write(data)

            tasks = [
                asyncio.ensure_future(pass_on(reader, back, True)),
                asyncio.ensure_future(pass_on(there, writer, False)),
            ]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for it in tasks:
                it.cancel()
            writer.close()
            back.close()

        async def say_again(to: zhero.Node) -> None:
            _, writer = await asyncio.open_connection(*place_of(to))
            for data in said:
                writer.write(data)
                await asyncio.sleep(0.05)
            await counted(to, "denied: wrong secret")
            writer.close()

        async with node(workers=0) as one:
            place = place_of(one)
            server = await asyncio.start_server(routing, "127.0.0.1", 0)
            async with server:
                endpoint = f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
                async with zhero.Client(CLUSTER, [endpoint]) as client:
                    await client.enqueue("double", {"number": 1})
            assert await one.queue_length("global") == 1
            await say_again(one)
            assert await one.queue_length("global") == 1
        async with node(workers=0) as two:
            await say_again(two)
            assert await two.queue_length("global") == 0

    go(work())


def test_half_open_connections_time_out_without_affecting_members() -> None:
    async def work() -> None:
        async with node(name="one") as one, node(name="two") as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            before = len(os.listdir("/proc/self/fd"))
            strangers = [socket.create_connection(place_of(one)) for _ in range(HALF_OPEN_COUNT)]
            try:
                for place, it in enumerate(strangers):
                    # No data, an incomplete greeting, a greeting that announces CURVE and stops, and another protocol.
                    it.sendall(
                        (b"", GREETING, GREETING + b"CURVE".ljust(52, b"\0"), b"GET / HTTP/1.1\r\n\r\n" * 9)[place % 4]
                    )
                for number in range(50):
                    assert await (await double.on(two).enqueue(number=number)).result(PATIENCE_S) == 2 * number
                await counted(one, "denied: unfinished handshake", HALF_OPEN_COUNT // 2)
                await counted(one, "denied: no ZMTP", HALF_OPEN_COUNT // 5)
            finally:
                for it in strangers:
                    it.close()
            await until(lambda: len(os.listdir("/proc/self/fd")) < before + 30)
            assert len(one.members()) == len(two.members()) == 2

    go(work())


def test_node_survives_garbage_from_authenticated_peer(own_runtime_dir: Path) -> None:
    """The peer has the secret, and sends extra parts, an oversized frame, and random or truncated frames."""

    async def work() -> None:
        async with node(name="one") as one:
            right = (own_runtime_dir / KEY_FILE).read_text().strip()
            context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
            mad = context.socket(zmq.DEALER)
            mad.setsockopt(zmq.SNDHWM, 100)
            Keyring((keys_of(right, CLUSTER),)).configure_client(mad, "")
            mad.connect(endpoint_of(one))
            whole = wire.encode(Frame(Incarnation(NodeId(bytes(16)), 1, 0), None, [Hello()]), wire.cluster_tag(CLUSTER))

            def rave() -> None:
                for number in range(3_000):
                    cut = whole[: number % len(whole)]
                    flipped = bytearray(whole)
                    flipped[number % len(whole)] ^= 1 << number % 8
                    mad.send_multipart([os.urandom(number % 100), b"more"] * (number % 4) or [b""])
                    mad.send(struct.pack(">Q", number) + cut)
                    mad.send(cut)
                    mad.send(bytes(flipped))
                mad.send(bytes(wire.FRAME_MAX_BYTES + 1))

            try:
                await asyncio.to_thread(rave)
                await counted(one, "WireInvalid", 3_000)
                await counted(one, "extra parts", 1_000)
                for number in range(50):
                    assert await (await double.on(one).enqueue(number=number)).result(PATIENCE_S) == 2 * number
            finally:
                context.destroy(0)

    go(work())


def test_secret_rotation_under_load_loses_and_repeats_nothing() -> None:
    """The documented procedure: accept the new secret too, then listen with it, then remove the old one."""

    async def work() -> None:
        old, new = generate(), generate()
        runs: list[int] = []

        @zhero.task
        async def note(number: int) -> None:
            runs.append(number)

        async def begin(name: str, secret: list[str]) -> zhero.Node:
            made = zhero.Node([note], name=name, cluster=CLUSTER, profile="fast", secret=secret)
            await made.__aenter__()
            return made

        names = ("one", "two", "three")
        nodes = {name: await begin(name, [old]) for name in names}
        enqueued = 0

        async def load(it: zhero.Node) -> None:
            nonlocal enqueued
            for _ in range(20):
                number, enqueued = enqueued, enqueued + 1
                await note.on(it).enqueue(number=number)

        async def meet() -> None:
            await until(lambda: all(sum(m.standing == "alive" for m in it.members()) == 3 for it in nodes.values()))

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
            for it in nodes.values():
                await it.aclose(1.0)

    go(work())
