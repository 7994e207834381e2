"""Readers on an event loop that has no `add_reader`, such as the default loop of Windows."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import select
import socket
import sys
import threading
from collections.abc import Callable, Iterator

import pytest

from tests.support.waiting import until, until_sync
from zhero._system.os.readers import add_reader, remove_reader


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    add_reader = asyncio.AbstractEventLoop.add_reader
    remove_reader = asyncio.AbstractEventLoop.remove_reader


class Pipe:
    """A pair of sockets, and the bytes that `read` has received."""

    def __init__(self) -> None:
        self.reader, self.writer = socket.socketpair()
        self.reader.setblocking(False)
        self.descriptor = self.reader.fileno()
        self.received = b""

    def read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.received += self.reader.recv(1)


def has_thread() -> bool:
    return any(thread.name == "zhero-select" for thread in threading.enumerate())


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.ProactorEventLoop() if sys.platform == "win32" else LoopWithoutReaders()
    yield loop
    loop.close()
    until_sync(lambda: not has_thread(), "the thread outlives its loop")


@pytest.fixture
def watched(loop: asyncio.AbstractEventLoop) -> Iterator[Callable[[], Pipe]]:
    with contextlib.ExitStack() as stack:

        def watch() -> Pipe:
            pipe = Pipe()
            stack.enter_context(pipe.reader)
            stack.enter_context(pipe.writer)
            stack.callback(remove_reader, loop, pipe.descriptor)
            add_reader(loop, pipe.descriptor, pipe.read)
            return pipe

        yield watch


def deliver(loop: asyncio.AbstractEventLoop, pipe: Pipe, data: bytes = b"abc") -> None:
    expected = pipe.received + data
    pipe.writer.send(data)
    loop.run_until_complete(until(lambda: pipe.received == expected))


def test_callback_is_called_until_the_socket_is_empty(loop, watched):
    pipe = watched()
    deliver(loop, pipe)
    deliver(loop, pipe)


def test_reader_can_be_added_while_the_thread_waits(loop, watched):
    deliver(loop, watched())
    deliver(loop, watched())


def test_removed_reader_is_not_called_and_its_socket_can_be_closed(loop, watched):
    removed, other = watched(), watched()
    deliver(loop, removed, b"a")
    removed.writer.send(b"b")
    remove_reader(loop, removed.descriptor)
    deliver(loop, other)
    removed.reader.close()
    deliver(loop, other)
    assert removed.received == b"a"


def test_failing_callback_is_reported_and_does_not_end_the_reading(loop, watched):
    failing, other, errors = watched(), watched(), []

    def fail() -> None:
        failing.read()
        raise ValueError

    loop.set_exception_handler(lambda _, context: errors.append(type(context["exception"])))
    add_reader(loop, failing.descriptor, fail)
    other.writer.send(b"x")
    deliver(loop, failing, b"ab")
    loop.run_until_complete(until(lambda: other.received == b"x"))
    assert errors == [ValueError, ValueError]


def test_callback_runs_in_the_context_that_has_added_it(loop, watched):
    pipe, variable, seen = watched(), contextvars.ContextVar("variable", default="outer"), set()
    context = contextvars.copy_context()
    context.run(variable.set, "inner")
    context.run(add_reader, loop, pipe.descriptor, lambda: (pipe.read(), seen.add(variable.get())))
    deliver(loop, pipe)
    assert seen == {"inner"}


def test_thread_ends_with_the_last_reader_and_returns_with_the_next(loop, watched):
    for _ in range(2):
        pipe = watched()
        deliver(loop, pipe)
        assert has_thread()
        remove_reader(loop, pipe.descriptor)
        until_sync(lambda: not has_thread())


def test_thread_ends_if_the_loop_is_closed_with_a_reader(loop, watched):
    deliver(loop, watched())
    loop.close()
    until_sync(lambda: not has_thread())


def test_sockets_are_read_even_if_select_cannot_take_that_many(loop, watched, monkeypatch):
    def refuse(*arguments: object) -> None:
        raise ValueError("too many file descriptors in select()")

    monkeypatch.setattr(select, "select", refuse)
    deliver(loop, watched())
