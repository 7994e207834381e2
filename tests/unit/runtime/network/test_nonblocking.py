"""The direct calls of libzmq behave like pyzmq's, and a node needs none of the calls that release the GIL."""

import asyncio
import sys
from types import SimpleNamespace

import pytest
import zmq
import zmq.backend

from tests.support.network import open_network
from tests.support.waiting import until
from zhero._model.schema.effects import Connect, Send
from zhero._runtime.network.nonblocking import PyzmqCalls, choose_calls


@pytest.fixture(params=[PyzmqCalls, choose_calls])
def calls(request):
    return request.param()


@pytest.fixture
def pair():
    """Yield a ROUTER socket, and a DEALER socket that is connected to it."""
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
        router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        for socket in (router, dealer):
            socket.setsockopt(zmq.LINGER, 0)
        dealer.connect(f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}")
        yield router, dealer


def test_parts_arrive_unchanged(calls, pair):
    router, dealer = pair
    large = bytes(range(256)) * 8_000
    calls.send(dealer, b"", has_more=True)
    calls.send(dealer, b"a\0b", has_more=True)
    calls.send(dealer, large)
    assert router.poll(10_000)
    parts = [calls.receive(router) for _ in range(4)]
    assert parts[1:] == [(b"", True), (b"a\0b", True), (large, False)]


def test_source_is_the_connection_of_the_part(calls, pair):
    router, dealer = pair
    dealer.send_multipart([b"one", b"two"])
    assert router.poll(10_000)
    router.recv()
    descriptor = router.recv(copy=False).get(zmq.SRCFD)
    assert calls.receive_with_source(router) == (b"two", False, (descriptor, ""))


def test_call_that_would_block_raises_again(calls, pair):
    router, dealer = pair
    for receive in (calls.receive, calls.receive_with_source):
        with pytest.raises(zmq.Again):
            receive(router)
    with dealer.context.socket(zmq.DEALER) as unconnected, pytest.raises(zmq.Again):
        calls.send(unconnected, b"lost")


def test_unknown_connection_and_closed_socket_raise(calls, pair):
    router, _ = pair
    with pytest.raises(zmq.ZMQError) as unknown:
        calls.send(router, b"unknown", has_more=True)
    router.close()
    with pytest.raises(zmq.ZMQError) as sending:
        calls.send(router, b"lost")
    with pytest.raises(zmq.ZMQError) as receiving:
        calls.receive(router)
    errors = [raised.value.errno for raised in (unknown, sending, receiving)]
    assert errors == [zmq.EHOSTUNREACH, zmq.ENOTSOCK, zmq.ENOTSOCK]


def test_backend_without_a_shared_library_uses_pyzmq(monkeypatch):
    monkeypatch.setitem(sys.modules, zmq.backend.Socket.__module__, SimpleNamespace(__file__=__file__))
    assert type(choose_calls()) is PyzmqCalls


@pytest.mark.skipif(sys.platform != "linux", reason="other builds of pyzmq may link libzmq statically")
def test_frames_need_no_call_that_releases_the_gil(monkeypatch):
    released = []
    for name in ("send", "recv"):
        monkeypatch.setattr(zmq.Socket, name, lambda *_, name=name, **__: released.append(name))

    async def scenario():
        async with open_network(1) as one, open_network(2) as two:
            one.network.execute(Connect(two.info))
            for _ in range(20):
                one.network.execute(Send(two.info.incarnation, one.ping(two.info.incarnation)))
            await until(lambda: released or len(two.handler.frames) == 20)

    asyncio.run(scenario())
    assert released == []
