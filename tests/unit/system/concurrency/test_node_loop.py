"""Other threads wake the loop of a node without the socket calls that release the GIL."""

import asyncio
import socket
import sys
import threading
from contextlib import closing

import pytest

from zhero._system.concurrency.loops import NodeLoop, new_node_loop

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has another kind of event loop")


def test_wakeups_need_no_call_that_releases_the_gil(monkeypatch):
    released = []
    for name in ("send", "recv"):
        monkeypatch.setattr(socket.socket, name, lambda *_, name=name: released.append(name), raising=False)

    async def scenario():
        for number in range(20):
            assert await asyncio.wait_for(asyncio.to_thread(int, number), 10) == number

    with asyncio.Runner(loop_factory=new_node_loop) as runner:
        runner.run(scenario())
    assert released == []


def test_more_wakeups_than_the_socket_holds_lose_no_callback():
    with closing(new_node_loop()) as loop:
        called = []
        for number in range(10_000):
            loop.call_soon_threadsafe(called.append, number)
        loop.call_soon(threading.Thread(target=loop.call_soon_threadsafe, args=[loop.stop]).start)
        loop.run_forever()
    assert called == list(range(10_000))


def test_loop_class_of_the_application_is_kept(monkeypatch):
    class OwnLoop(asyncio.SelectorEventLoop):
        pass

    with closing(new_node_loop()) as loop:
        assert type(loop) is NodeLoop
    monkeypatch.setattr(asyncio, "new_event_loop", OwnLoop)
    with closing(new_node_loop()) as loop:
        assert type(loop) is OwnLoop
