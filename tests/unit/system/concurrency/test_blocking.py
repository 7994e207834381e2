"""Running a coroutine that only waits for other threads, without an event loop."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from concurrent.futures import Future

import pytest

import zhero
from zhero._system.concurrency.blocking import result_of, run_without_loop, running_loop

VALUE = contextvars.ContextVar("value", default="unset")


def test_coroutine_gets_the_result_from_another_thread():
    future = Future()

    async def wait():
        await asyncio.sleep(0)
        thread = threading.Thread(target=future.set_result, args=[7])
        thread.start()
        result = await result_of(future)
        thread.join()
        return result, running_loop()

    assert run_without_loop(wait()) == (7, None)


def test_exception_of_the_future_reaches_the_caller():
    future = Future()
    future.set_exception(KeyError("gone"))
    with pytest.raises(KeyError):
        run_without_loop(result_of(future))


def test_coroutine_sees_the_context_but_cannot_change_it():
    async def change():
        seen = VALUE.get()
        VALUE.set("inner")
        return seen

    def call():
        VALUE.set("outer")
        return run_without_loop(change()), VALUE.get()

    assert contextvars.copy_context().run(call) == ("outer", "outer")


@zhero.task
def add(a: int, b: int) -> int:
    return a + b


@contextlib.contextmanager
def started(kind):
    node = kind(tasks=[add], cluster="no-loops", drain_timeout=0)
    node.start()
    try:
        yield node
    finally:
        node.stop()


def test_enqueues_and_results_create_no_event_loop(monkeypatch):
    with started(zhero.Node) as node:
        monkeypatch.setattr(asyncio, "new_event_loop", None)
        assert add.enqueue_sync(1, 2).result_sync(30) == 3
        assert len(node.enqueue_many_sync(add, [{"a": 1, "b": n} for n in range(3)])) == 3
        assert node.enqueue_sync(add, {"a": 1, "b": 1}, run_in=600).id
        monkeypatch.undo()


def test_overridden_method_may_use_the_event_loop():
    class SlowNode(zhero.Node):
        async def enqueue(self, *args, **kwargs):
            await asyncio.sleep(0.001)
            return await super().enqueue(*args, **kwargs)

    with started(SlowNode) as node:
        assert node.enqueue_sync(add, {"a": 2, "b": 2}).result_sync(30) == 4
