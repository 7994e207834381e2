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
LIVES_MAX_S = 120.0
"""Time after which a child process exits by itself. The parent stops waiting before then."""


@dataclass(slots=True)
class _Node:
    number: int
    context: zmq.Context[zmq.Socket[bytes]]
    inbox: zmq.Socket[bytes]
    beats: zmq.Socket[bytes]
    heard: set[bytes] = field(default_factory=set[bytes])


def _socket(context: zmq.Context[zmq.Socket[bytes]], kind: int, keys: Sequence[str], serves: bool) -> zmq.Socket[bytes]:
    made = context.socket(kind)
    made.linger = 0
    public, secret = (key.encode() for key in keys)
    made.curve_secretkey = secret
    if serves:
        made.curve_server = True
        made.bind("tcp://127.0.0.1:*")
    else:
        made.curve_publickey = made.curve_serverkey = public
    return made


def be(first: int, count: int, keys: Sequence[str]) -> None:
    """Run `count` nodes until killed.

    Report their endpoints, connect to the endpoints given on stdin, and report again when the mesh is complete.
    """
    nodes: list[_Node] = []
    for number in range(first, first + count):
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        inbox, beats = (_socket(context, kind, keys, serves=True) for kind in (zmq.ROUTER, zmq.PUB))
        nodes.append(_Node(number, context, inbox, beats))
    Child.tell({"at": [[it.getsockopt_string(zmq.LAST_ENDPOINT) for it in (node.inbox, node.beats)] for node in nodes]})
    places: list[list[str]] = json.loads(sys.stdin.readline())
    poller, reads, said = zmq.Poller(), dict[zmq.Socket[bytes], _Node](), list[zmq.Socket[bytes]]()
    for node in nodes:
        subscriber = _socket(node.context, zmq.SUB, keys, serves=False)
        subscriber.subscribe(b"")
        for number, (speak, listen) in enumerate(places):
            if number != node.number:
                subscriber.connect(listen)
                said.append(dealer := _socket(node.context, zmq.DEALER, keys, serves=False))
                dealer.connect(speak)
                dealer.send(b"dealer %d" % node.number)
        reads[subscriber] = reads[node.inbox] = node
    for socket in reads:
        poller.register(socket, zmq.POLLIN)
    ends_at, publish_at, told = time.monotonic() + LIVES_MAX_S, 0.0, False
    while (now := time.monotonic()) < ends_at:
        if now >= publish_at:
            publish_at = now + PUBLISH_MS / 1000
            for node in nodes:
                node.beats.send(b"pub %d" % node.number)
        for socket, _ in poller.poll(PUBLISH_MS):
            assert isinstance(socket, zmq.Socket)
            reads[socket].heard.add(socket.recv_multipart()[-1])
        if not told and all(len(node.heard) == 2 * (len(places) - 1) for node in nodes):
            told = True
            Child.tell({})


async def meet(count: int, per_process: int) -> float:
    """Return the seconds from the start of the first process until the mesh is complete."""
    keys = [key.decode() for key in zmq.curve_keypair()]
    began = time.perf_counter()
    async with AsyncExitStack() as stack:
        children: list[Child] = []
        for first in range(0, count, per_process):
            options = (str(first), str(min(per_process, count - first)), *keys)
            children.append(await start("bench.mesh", *options))
            stack.push_async_callback(children[-1].kill)
        heard = await asyncio.gather(*(within(child.hear(), "a process did not start listening") for child in children))
        places = json.dumps([place for it in heard for place in it["at"]])
        await asyncio.gather(*(child.ask(places) for child in children))
    return time.perf_counter() - began


if __name__ == "__main__":
    be(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
