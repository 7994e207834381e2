"""The process that sends fuzzed input to a test cluster: `python -m tests.fuzz.attack ROLE FRAMES SEED`.

    outsider   does not have the secret, and sends ZMTP-like and random bytes to both ports
    insider    has the secret but is not a member, and sends encrypted frames with real and invented senders
    byzantine  is a real member, but corrupts most of its own frames

The environment gives the target's `ENDPOINT` and `BEATS` (its heartbeat endpoint), and the usual cluster settings. The
process prints `sent N` when it has finished, and exits when its stdin closes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import sys
from random import Random
from typing import Any

import zmq
from msgpack import packb, unpackb

import zhero
from tests.fuzz.frames import HEADER, FrameMutator, golden
from zhero._model.codec import frames as wire
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import ClusterStatus, GetStatus
from zhero._runtime.channel import channel_of
from zhero._runtime.discovery.directory import parse_endpoint
from zhero._runtime.discovery.secrets import Keyring, keys_of

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + bytes(32)
HELLO = b"\x04\xc8\x05HELLO\x01\x00" + bytes(72)
PER_CONNECTION = 20
BURST = 100
"""Number of frames that the faulty member sends between two iterations of its event loop."""
INTACT_SHARE = 0.3
"""Fraction of its frames that the faulty member leaves intact, so that it remains a member."""
MEMBERS = 3
LINGER_MS = 30_000

Context = zmq.Context[zmq.Socket[bytes]]


def outsider_bytes(rng: Random, frames: FrameMutator) -> bytes:
    """Return one fuzzed piece of unauthenticated input."""
    data = frames.mutated()
    command = b"\x05HELLO" + rng.randbytes(194)
    match rng.randrange(8):
        case 0:
            return data
        case 1:  # a short frame, possibly with the "more" flag
            return bytes([rng.choice((0, 1)), min(255, len(data))]) + data[:255]
        case 2:
            return bytes([rng.choice((2, 3))]) + len(data).to_bytes(8) + data
        case 3:  # a frame that claims to be larger than any memory
            return b"\x02" + rng.choice((2**31, 2**62, 2**64 - 1)).to_bytes(8) + data
        case 4:
            return b"\x04" + bytes([len(command)]) + command
        case 5:
            return b"\x04" + bytes([min(255, len(data))]) + data[:255]
        case 6:
            return HELLO + rng.randbytes(120)
        case _:
            return bytes([rng.randrange(256)]) + data


def run_outsider(count: int, seed: int) -> int:
    """Send `count` fuzzed inputs to both ports over many connections, and return the number sent."""
    rng, frames, sent_count = Random(seed), FrameMutator(seed), 0
    addresses = [parse_endpoint(os.environ[name]) or ("", 0) for name in ("ENDPOINT", "BEATS")]
    while sent_count < count:
        with contextlib.suppress(OSError), socket.create_connection(rng.choice(addresses), timeout=10) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # avoid TIME_WAIT
            connection.settimeout(0.2)
            if rng.random() < 0.8:
                greeting = bytearray(GREETING)
                if rng.random() < 0.3:
                    greeting[rng.randrange(len(greeting))] = rng.randrange(256)
                connection.sendall(greeting)
                if rng.random() < 0.5:
                    connection.recv(64, socket.MSG_WAITALL)
            for _ in range(rng.randint(1, PER_CONNECTION)):
                sent_count += 1
                connection.sendall(outsider_bytes(rng, frames))
    return sent_count


async def member_incarnations() -> list[Incarnation]:
    """Return the incarnations of all members, which any holder of the secret can request."""
    async with zhero.Client(join=os.environ["ENDPOINT"]) as client:
        answer = await channel_of(client).ask(GetStatus())
        assert isinstance(answer, ClusterStatus)
        return [status.member.incarnation for status in answer.members]


def connected(kind: int, variable: str, context: Context) -> zmq.Socket[bytes]:
    """Return a socket with valid keys, connected to the endpoint in the given environment variable."""
    zmq_socket = context.socket(kind)
    zmq_socket.setsockopt(zmq.SNDHWM, 1_000)
    keys = keys_of(os.environ["ZHERO_SECRET"], os.environ["ZHERO_CLUSTER"])
    Keyring((keys,)).configure_client(zmq_socket, "")
    zmq_socket.connect(os.environ[variable])
    return zmq_socket


def run_insider(count: int, seed: int) -> int:
    """Send `count` fuzzed frames over CURVE, some in the name of members and some as heartbeat subscriptions."""
    rng = Random(seed)
    known = asyncio.run(member_incarnations())
    rows: list[list[Any]] = [unpackb(data[len(HEADER) :]) for data in golden()]
    seeds = golden()
    for row in rows:
        for incarnation in known:
            to = rng.choice((None, list(rng.choice(known))))
            seeds.append(HEADER + packb([row[0], list(incarnation), to, *row[3:]]))
    frames = FrameMutator(seed, wire.cluster_tag(os.environ["ZHERO_CLUSTER"]), seeds)
    context: Context = zmq.Context()
    dealer, subscriber = connected(zmq.DEALER, "ENDPOINT", context), connected(zmq.XSUB, "BEATS", context)
    for number in range(count):
        data = frames.mutated()
        if number % 50 == 0:
            subscriber.send(rng.choice((b"\1", b"\0", b"")) + data)
        elif number % 20 == 0:
            dealer.send_multipart([data] * rng.randint(2, 50))
        else:
            dealer.send(data)
    for zmq_socket in (dealer, subscriber):
        zmq_socket.close(LINGER_MS)
    context.term()
    return count


async def run_byzantine(count: int, seed: int) -> int:
    """Join the cluster, and send `count` corrupted frames among valid ones."""
    rng, sent_count, is_faulty = Random(seed), 0, False
    real_encode, local = wire.encode, None

    def encode(frame: Frame, cluster: bytes) -> bytes:
        nonlocal sent_count, local
        data, local = real_encode(frame, cluster), frame.sender
        if not is_faulty or rng.random() < INTACT_SHARE:
            return data
        sent_count += 1
        return FrameMutator(rng.randrange(2**32), cluster, [data]).mutated()

    wire.encode = encode
    async with zhero.Node([], name="faulty", profile="fast", workers=0, data_dir="none") as node:
        while sum(member.standing == "alive" for member in node.members()) < MEMBERS:
            await asyncio.sleep(0.02)
        known = await member_incarnations()
        is_faulty = True
        tag = wire.cluster_tag(os.environ["ZHERO_CLUSTER"])
        frames, context = FrameMutator(seed, tag), zmq.Context()
        dealer = connected(zmq.DEALER, "ENDPOINT", context)
        while sent_count < count:
            for _ in range(BURST):
                sent_count += 1
                try:
                    messages = wire.decode(frames.mutated(), tag).messages
                    # A well-formed frame from this member, with false contents.
                    data = real_encode(Frame(local or known[0], rng.choice((None, *known)), messages), tag)
                except wire.WireError:
                    data = frames.mutated()
                with contextlib.suppress(zmq.Again):
                    dealer.send(data, zmq.NOBLOCK)
            await asyncio.sleep(0.01)
        dealer.close(LINGER_MS)
        context.term()
        print(f"sent {sent_count}", flush=True)
        await asyncio.to_thread(sys.stdin.read)
    return sent_count


def main() -> None:
    role, count, seed = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    if role == "byzantine":
        asyncio.run(run_byzantine(count, seed))
        return
    sent_count = run_outsider(count, seed) if role == "outsider" else run_insider(count, seed)
    print(f"sent {sent_count}", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
