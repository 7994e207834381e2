"""The baseline of `bench.scale`: the time that plain ZeroMQ sockets need to form a full mesh.

Each "node" is a context with a listening ROUTER and PUB socket, one DEALER per other node, and one SUB connected to all
others. The sockets are encrypted like those of zhero. A node is done when it has received a message on every
connection. There is no discovery and no membership protocol.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

import zmq

from .processes import Child, start, within

PUBLISH_MS = 100
LIFETIME_MAX_S = 120.0
"""Time after which a child process exits by itself. The parent stops waiting before then."""


@dataclass(slots=True)
class _Node:
    number: int
    context: zmq.Context[zmq.Socket[bytes]]
    inbox: zmq.Socket[bytes]
    publisher: zmq.Socket[bytes]
    received: set[bytes] = field(default_factory=set[bytes])


def _socket(
    context: zmq.Context[zmq.Socket[bytes]], kind: int, keys: Sequence[str], is_server: bool
) -> zmq.Socket[bytes]:
    sock = context.socket(kind)
    sock.linger = 0
    public, secret = (key.encode() for key in keys)
    sock.curve_secretkey = secret
    if is_server:
        sock.curve_server = True
        sock.bind("tcp://127.0.0.1:*")
    else:
        sock.curve_publickey = sock.curve_serverkey = public
    return sock


def run_child(first: int, count: int, keys: Sequence[str]) -> None:
    """Run `count` nodes until killed.

    Report their endpoints, connect to the endpoints given on stdin, and report again when the mesh is complete.
    """
    nodes: list[_Node] = []
    for number in range(first, first + count):
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        inbox, publisher = (_socket(context, kind, keys, is_server=True) for kind in (zmq.ROUTER, zmq.PUB))
        nodes.append(_Node(number, context, inbox, publisher))
    Child.send_reply(
        {"at": [[item.getsockopt_string(zmq.LAST_ENDPOINT) for item in (node.inbox, node.publisher)] for node in nodes]}
    )
    endpoints: list[list[str]] = json.loads(sys.stdin.readline())
    poller, reads, dealers = zmq.Poller(), dict[zmq.Socket[bytes], _Node](), list[zmq.Socket[bytes]]()
    for node in nodes:
        subscriber = _socket(node.context, zmq.SUB, keys, is_server=False)
        subscriber.subscribe(b"")
        for number, (router_endpoint, pub_endpoint) in enumerate(endpoints):
            if number != node.number:
                subscriber.connect(pub_endpoint)
                dealers.append(dealer := _socket(node.context, zmq.DEALER, keys, is_server=False))
                dealer.connect(router_endpoint)
                dealer.send(b"dealer %d" % node.number)
        reads[subscriber] = reads[node.inbox] = node
    for socket in reads:
        poller.register(socket, zmq.POLLIN)
    ends_at, publish_at, reported = time.monotonic() + LIFETIME_MAX_S, 0.0, False
    while (now := time.monotonic()) < ends_at:
        if now >= publish_at:
            publish_at = now + PUBLISH_MS / 1000
            for node in nodes:
                node.publisher.send(b"pub %d" % node.number)
        for socket, _ in poller.poll(PUBLISH_MS):
            assert isinstance(socket, zmq.Socket)
            reads[socket].received.add(socket.recv_multipart()[-1])
        if not reported and all(len(node.received) == 2 * (len(endpoints) - 1) for node in nodes):
            reported = True
            Child.send_reply({})


async def time_full_mesh(count: int, per_process: int) -> float:
    """Return the seconds from the start of the first process until the mesh is complete."""
    keys = [key.decode() for key in zmq.curve_keypair()]
    started_at = time.perf_counter()
    async with AsyncExitStack() as stack:
        children: list[Child] = []
        for first in range(0, count, per_process):
            options = (str(first), str(min(per_process, count - first)), *keys)
            children.append(await start("bench.mesh", *options))
            stack.push_async_callback(children[-1].kill)
        received = await asyncio.gather(
            *(within(child.receive(), "a process did not start listening") for child in children)
        )
        endpoints = json.dumps([endpoint for item in received for endpoint in item["at"]])
        await asyncio.gather(*(child.ask(endpoints) for child in children))
    return time.perf_counter() - started_at


if __name__ == "__main__":
    run_child(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
