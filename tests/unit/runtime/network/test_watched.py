"""A watched socket delivers a waiting message, whichever call has consumed its wake-up."""

import asyncio
import contextlib
import select
from types import SimpleNamespace

import pytest
import zmq

from tests.support.waiting import until
from zhero._runtime.network.watched import WatchedSocket


@contextlib.contextmanager
def connected(handle):
    """Yield a watched ROUTER that passes payloads to `handle`, and a DEALER that is connected to it."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as sender:
        sender.setsockopt(zmq.LINGER, 0)
        watched = WatchedSocket(
            context.socket(zmq.ROUTER), lambda router: handle(router.recv_multipart(zmq.NOBLOCK)[1])
        )
        try:
            with watched.access() as socket:
                socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
                socket.bind("inproc://inbox")
            sender.connect("inproc://inbox")
            watched.start()
            yield watched, sender
        finally:
            watched.close(0)


def bind_in_use(watched):
    with pytest.raises(zmq.ZMQError), watched.access() as socket:
        socket.bind("inproc://inbox")


def bind_another(watched):
    with watched.access() as socket:
        socket.bind("inproc://other")


def send_to_unknown_peer(watched):
    with pytest.raises(zmq.ZMQError):
        watched.send(b"lost", b"unknown")


@pytest.mark.parametrize("call", [bind_in_use, bind_another, send_to_unknown_peer])
def test_incoming_message_is_read_even_if_another_socket_operation_clears_the_readable_flag(call):
    async def scenario():
        received = []
        with connected(received.append) as (watched, sender):
            with watched.access() as socket:
                descriptor = socket.getsockopt(zmq.FD)
            sender.send(b"hello")
            assert select.select([descriptor], [], [], 10)[0]
            call(watched)
            assert not select.select([descriptor], [], [], 0)[0]
            await until(lambda: received == [b"hello"])

    asyncio.run(scenario())


def test_reading_continues_after_a_handler_raises():
    received, errors = [], []

    def handle(data):
        received.append(int(data))

    async def scenario():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["exception"]))
        with connected(handle) as (_, sender):
            sender.send(b"not a number")
            sender.send(b"7")
            await until(lambda: received == [7])

    asyncio.run(scenario())
    assert [type(error) for error in errors] == [ValueError]


def test_turns_grow_only_while_a_backlog_lasts(monkeypatch):
    received = []
    clock = SimpleNamespace(monotonic=lambda: 0.003 * len(received))  # Each message takes 3 ms.
    clock.thread_time = clock.monotonic
    monkeypatch.setattr("zhero._runtime.network.watched.time", clock)

    def messages_per_turn(watched, sender):
        for _ in range(400):
            sender.send(b"hello")
        counts = []
        while sum(counts) < 400:
            before = len(received)
            watched.drain()
            counts.append(len(received) - before)
        return counts

    async def scenario():
        with connected(received.append) as (watched, sender):
            for _ in range(2):
                counts = messages_per_turn(watched, sender)
                assert (counts[:8], max(counts)) == ([2] * 8, 17)

    asyncio.run(scenario())


def test_waiting_for_the_gil_does_not_use_up_a_turn(monkeypatch):
    received = []
    # Each message takes 0.1 ms of CPU time, and then another thread holds the GIL for 200 ms.
    clock = SimpleNamespace(monotonic=lambda: 0.2 * len(received), thread_time=lambda: 0.0001 * len(received))
    monkeypatch.setattr("zhero._runtime.network.watched.time", clock)

    async def scenario():
        with connected(received.append) as (watched, sender):
            for _ in range(40):
                sender.send(b"hello")
            watched.drain()
            assert len(received) == 40

    asyncio.run(scenario())
