"""Resource exhaustion at a node's ports: floods of connections, slow peers, and endless or oversized messages."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Coroutine, Generator
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.waiting import until
from zhero._model.schema.requests import ClusterStatus, GetStatus
from zhero._runtime.channel import channel_of
from zhero._runtime.discovery.directory import parse_endpoint
from zhero._runtime.discovery.secrets import generate
from zhero._runtime.network.authenticator import UNAUTHENTICATED_MAX_COUNT
from zhero._runtime.network.sockets import BACKLOG

pytestmark = pytest.mark.slow

CLUSTER = "exhaustion-test"
TIMEOUT_S = 30.0
CONNECTION_COUNT = 5_000
IDLE_DESCRIPTOR_COUNT = 200
"""A generous upper bound on the descriptors of two idle nodes and the test."""
GROWTH_MAX_BYTES = 128 * 1024 * 1024
SENT_MAX_BYTES = 64 * 1024 * 1024
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + bytes(32)
FLOOD_BYTES = 160 * 1024 * 1024
FLOOD_TIMEOUT_S = 100.0
"""Time limit for sending `FLOOD_BYTES` in one-byte parts, which is slow on a busy machine."""
SEND_PARTS = """
import sys, zmq

from zhero._runtime.discovery.secrets import Keyring, keys_of

secret, cluster, endpoint, size, count = *sys.argv[1:4], *map(int, sys.argv[4:])
context = zmq.Context()
sender = context.socket(zmq.DEALER)
sender.setsockopt(zmq.LINGER, 0)
Keyring((keys_of(secret, cluster),)).configure_client(sender, "")
sender.connect(endpoint)
part = bytes(size)
for _ in range(count - 1):
    sender.send(part, zmq.SNDMORE)
sender.send(part)
sys.stdin.read()
"""
"""A program that has the secret and sends one message with a given number of parts."""
SUBSCRIBE = (
    SEND_PARTS.split("part = ")[0].replace("DEALER", "XSUB")
    + """
for number in range(count):
    sender.send(b"\\1" + number.to_bytes(4) + bytes(size))
sys.stdin.read()
"""
)
OPEN_CONNECTIONS = """
import resource, socket, sys, time

host, port, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
greeting = b"\\xff" + bytes(8) + b"\\x7f\\x03\\x01"
payloads = b"", greeting, greeting + b"CURVE".ljust(52, b"\\0"), b"GET / HTTP/1.1\\r\\n\\r\\n" * 9
held, taken = [], 0
for number in range(count):
    connection = socket.socket()
    connection.setblocking(False)
    try:
        connection.connect((host, port))
    except BlockingIOError:
        pass
    held.append((connection, payloads[number % 4]))
    if number % 200 == 199:
        time.sleep(0.01)
    if number >= 50:
        other, payload = held[number - 50]
        try:
            other.send(payload)
        except OSError:
            pass
print("connected", flush=True)
sys.stdin.read()
"""


@zhero.task
async def double(number: int) -> int:
    return 2 * number


def node(name: str, **overrides: Any) -> zhero.Node:
    return zhero.Node([double], name=name, cluster=CLUSTER, profile="fast", **overrides)


def run_with_timeout(work: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(work, 3 * TIMEOUT_S))


async def run_jobs(target: zhero.Node, count: int = 20) -> None:
    jobs = await target.enqueue_many(double, [{"number": number} for number in range(count)])
    assert [await job.result(TIMEOUT_S) for job in jobs] == [2 * number for number in range(count)]


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


@contextlib.contextmanager
def running(program: str, *arguments: str) -> Generator[None]:
    """Run a program in a child process for the duration of the block."""
    with subprocess.Popen([sys.executable, "-c", program, *arguments], stdin=subprocess.PIPE) as process:
        try:
            yield
        finally:
            process.kill()


async def addresses(target: zhero.Node) -> list[tuple[str, int]]:
    """Return the addresses of the node's inbox and heartbeat socket."""
    answer = await channel_of(target).ask(GetStatus())
    assert isinstance(answer, ClusterStatus)
    member = next(status.member for status in answer.members if status.member.name == "one")
    return [parse_endpoint(member.endpoint) or ("", 0), parse_endpoint(member.heartbeat_endpoint) or ("", 0)]


@pytest.mark.skipif(sys.platform != "linux", reason="descriptors are counted, and listeners paused, on Linux")
@pytest.mark.parametrize("which", [0, pytest.param(1, marks=pytest.mark.release)], ids=["inbox", "heartbeats"])
def test_connection_flood_uses_few_descriptors_and_does_not_affect_members(which: int) -> None:
    async def work() -> None:
        async with node("one") as one, node("two", workers=0) as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            await run_jobs(two)
            host, port = (await addresses(one))[which]
            allowed = min(UNAUTHENTICATED_MAX_COUNT, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
            before, peak_descriptors, grown = resident_bytes(), 0, 0
            command = [sys.executable, "-c", OPEN_CONNECTIONS, host, str(port), str(CONNECTION_COUNT)]
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as flooder:
                assert flooder.stdout is not None
                try:
                    flood_done = asyncio.ensure_future(asyncio.to_thread(flooder.stdout.readline))
                    async with asyncio.timeout(TIMEOUT_S):
                        while not (flood_done.done() and (await one.stats()).dropped.get("listener paused")):
                            await run_jobs(two)
                            peak_descriptors = max(peak_descriptors, len(os.listdir("/dev/fd")))
                            grown = max(grown, resident_bytes() - before)
                    assert await flood_done == "connected\n"
                    assert peak_descriptors < allowed + BACKLOG + IDLE_DESCRIPTOR_COUNT
                    assert grown < GROWTH_MAX_BYTES
                    assert [member.standing for member in (*one.members(), *two.members())] == ["alive"] * 4
                finally:
                    flooder.kill()
            async with node("three", workers=0) as three:
                await until(lambda: len(three.members()) == 3)
            await until(lambda: len(os.listdir("/dev/fd")) < IDLE_DESCRIPTOR_COUNT)

    run_with_timeout(work())


@pytest.mark.parametrize(
    "how",
    [
        "endless multipart",
        pytest.param("endless handshake", marks=pytest.mark.release),
        pytest.param("oversize", marks=pytest.mark.release),
        pytest.param("slow", marks=pytest.mark.release),
    ],
)
def test_connection_is_closed_if_its_message_never_ends(how: str) -> None:
    """After a valid greeting, the peer sends endless parts or commands, a huge frame, or one byte at a time."""

    def send_until_closed(address: tuple[str, int]) -> int:
        """Keep sending until the node closes the connection, and return the number of bytes sent."""
        part = bytes(200)
        more = {
            "endless multipart": b"\x01" + bytes([len(part)]) + part,
            "endless handshake": b"\x04" + bytes([len(part)]) + b"\x05HELLO" + part[6:],
            "oversize": b"\x02" + (2**60).to_bytes(8) + part,
            "slow": b"\0",
        }[how]
        deadline, sent = time.monotonic() + TIMEOUT_S, 0
        with socket.create_connection(address) as connection:
            connection.settimeout(0.05)
            connection.sendall(GREETING if how != "slow" else GREETING[:12])
            while time.monotonic() < deadline:
                try:
                    sent += connection.send(more)
                    if how == "slow":
                        time.sleep(0.05)
                    if not connection.recv(4096):
                        return sent
                except TimeoutError:
                    continue
                except OSError:
                    return sent
        raise AssertionError("the node never closed the connection")

    async def work() -> None:
        async with node("one") as one, node("two", workers=0) as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            before = resident_bytes() if sys.platform == "linux" else 0
            for address in await addresses(one):
                sending = asyncio.ensure_future(asyncio.to_thread(send_until_closed, address))
                while not sending.done():
                    await run_jobs(two)
                    await asyncio.sleep(0.01)
                assert await sending < SENT_MAX_BYTES
            if sys.platform == "linux":
                assert resident_bytes() - before < GROWTH_MAX_BYTES
            async with asyncio.timeout(TIMEOUT_S):
                while not any(reason.startswith("denied") for reason in (await one.stats()).dropped):
                    await asyncio.sleep(0.05)
            assert len(one.members()) == len(two.members()) == 2

    run_with_timeout(work())


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the bytes that a connection received")
@pytest.mark.parametrize("size", [1, 300, 100_000])
def test_endless_message_from_an_authenticated_peer_cannot_exhaust_memory(size: int) -> None:
    """Encryption wraps each part, so a part of one byte takes 36 bytes on the wire."""

    async def work() -> None:
        secret = generate()
        async with node("one", secret=secret) as one, node("two", workers=0, secret=secret) as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            await run_jobs(two)
            before, grown = resident_bytes(), 0
            (host, port), _ = await addresses(one)
            count = FLOOD_BYTES // (size + 35)
            with running(SEND_PARTS, secret, CLUSTER, f"tcp://{host}:{port}", str(size), str(count)):
                async with asyncio.timeout(FLOOD_TIMEOUT_S):
                    while not (await one.stats()).dropped.get("denied: message without end"):
                        await run_jobs(two)
                        grown = max(grown, resident_bytes() - before)
                await run_jobs(two, 200)
                grown = max(grown, resident_bytes() - before)
            assert grown < 2 * GROWTH_MAX_BYTES
            assert [member.standing for member in (*one.members(), *two.members())] == ["alive"] * 4

    run_with_timeout(work())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the bytes that a connection received")
def test_peer_that_floods_the_node_with_subscriptions_is_disconnected() -> None:
    async def work() -> None:
        secret = generate()
        async with node("one", secret=secret) as one, node("two", workers=0, secret=secret) as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            _, (host, port) = await addresses(one)
            before = resident_bytes()
            with running(SUBSCRIBE, secret, CLUSTER, f"tcp://{host}:{port}", "1000", "20000"):
                async with asyncio.timeout(TIMEOUT_S):
                    while not (await one.stats()).dropped.get("denied: message without end"):
                        await run_jobs(two)
            assert resident_bytes() - before < GROWTH_MAX_BYTES
            assert [member.standing for member in (*one.members(), *two.members())] == ["alive"] * 4

    run_with_timeout(work())
