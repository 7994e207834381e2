"""The heartbeat thread reports a blocked event loop, and keeps publishing heartbeats while it is blocked."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest
import zmq

from zhero._model.codec import frames as wire
from zhero._model.schema.gossip import Heartbeat
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame
from zhero._runtime.discovery.secrets import PLAIN
from zhero._runtime.network.authenticator import Authenticator
from zhero._runtime.network.heartbeat_thread import HeartbeatThread
from zhero._runtime.network.heartbeats import HeartbeatPublisher
from zhero._runtime.network.sockets import ZmqContext, new_context

TIMEOUT_S = 20.0
LOGGER = logging.getLogger("zhero.test")


class LogRecorder(logging.Handler):
    """A log handler that stores messages, and sets an event at the first one."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self.first = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())
        self.first.set()


@pytest.fixture
def lines() -> object:
    handler = LogRecorder()
    LOGGER.addHandler(handler)
    yield handler
    LOGGER.removeHandler(handler)


@pytest.fixture
def context() -> Iterator[ZmqContext]:
    with new_context() as context:
        yield context


def new_thread(context: ZmqContext, running: str | None = None, **options: Any) -> tuple[HeartbeatThread, str]:
    """Return a heartbeat thread that has not started, and the endpoint at which it publishes."""
    authenticator = Authenticator(context, PLAIN, LOGGER)
    publisher = HeartbeatPublisher(context, TAG, "tcp://127.0.0.1:0", PLAIN, authenticator)
    options = {"on_mark": lambda next_in_s: None, "on_failure": lambda: None, "stuck_after_ms": 60_000, **options}
    return HeartbeatThread(
        publisher, authenticator, LOGGER, describe_running=lambda: running, **options
    ), publisher.endpoint


def block_until_noticed(lines: LogRecorder) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not lines.first.is_set() and time.monotonic() < deadline:
        time.sleep(0.01)


@pytest.mark.parametrize(("running", "expected_text"), [("job 7 (spin)", "job 7 (spin)"), (None, "outside any job")])
def test_log_names_the_job_that_blocks_the_event_loop(
    context: ZmqContext, lines: LogRecorder, running: str | None, expected_text: str
) -> None:
    async def scenario() -> None:
        thread, _ = new_thread(context, running, warn_ms=300)
        thread.start()
        try:
            block_until_noticed(lines)
            async with asyncio.timeout(TIMEOUT_S):
                while len(lines.lines) < 2:
                    await asyncio.sleep(0.01)
        finally:
            thread.stop()

    asyncio.run(scenario())
    assert expected_text in lines.lines[0]
    assert "event loop resumed" in lines.lines[1]
    assert len(lines.lines) == 2


def test_responsive_loop_logs_nothing(context: ZmqContext, lines: LogRecorder) -> None:
    async def scenario() -> None:
        checked = asyncio.Event()
        thread, _ = new_thread(context, warn_ms=60_000)
        thread.start()
        asyncio.get_running_loop().call_later(0.6, checked.set)  # the thread has checked once by then
        await checked.wait()
        thread.stop()

    asyncio.run(scenario())
    assert lines.lines == []


def test_repeated_start_and_stop_leaks_no_thread(context: ZmqContext) -> None:
    async def scenario() -> None:
        for _ in range(200):
            thread, _ = new_thread(context)
            thread.start()
            thread.stop()

    asyncio.run(scenario())
    assert not [other_thread for other_thread in threading.enumerate() if other_thread.name == "zhero-heart"]


# --- heartbeats -------------------------------------------------------------------------------------------------------

TAG = wire.cluster_tag("heartbeat-test")
ME = Incarnation(NodeId(bytes(16)), 1, 0)
HEARTBEAT = Heartbeat(number=0, join_number=1, view_hash=2, tasks_hash=3, slots=4, busy=5, age_ms=0)


class Subscriber(threading.Thread):
    """A subscriber with its own thread, so that it receives heartbeats while the loop is blocked."""

    def __init__(self, context: ZmqContext, endpoint: str) -> None:
        super().__init__(name="ear", daemon=True)
        self.heartbeats: list[Heartbeat] = []
        self.arrival_times: list[float] = []
        self.closed = threading.Event()
        self._socket = context.socket(zmq.SUB)
        self._socket.setsockopt(zmq.SUBSCRIBE, b"")
        self._socket.setsockopt(zmq.RCVTIMEO, 50)
        self._socket.connect(endpoint)

    def run(self) -> None:
        while not self.closed.is_set():
            try:
                data = self._socket.recv()
            except zmq.Again:
                continue
            self.arrival_times.append(time.monotonic())
            (heartbeat,) = wire.decode(data, TAG).messages
            assert isinstance(heartbeat, Heartbeat)
            self.heartbeats.append(heartbeat)
        self._socket.close(0)

    def wait_for(self, condition: Callable[[list[Heartbeat]], bool]) -> None:
        """Block the calling thread until the received heartbeats meet the condition, or fail after a timeout."""
        deadline = time.monotonic() + TIMEOUT_S
        while not condition(self.heartbeats):
            assert time.monotonic() < deadline, self.heartbeats[-3:]
            time.sleep(0.005)


@contextmanager
def publishing(
    *, stuck_after_ms: int = 60_000, on_mark: Callable[[float], None] = lambda next_in_s: None
) -> Iterator[tuple[HeartbeatThread, Subscriber]]:
    """Provide a running heartbeat thread and a subscriber, and stop both afterwards."""
    context = new_context()
    thread, endpoint = new_thread(context, "job 7 (spin)", on_mark=on_mark, stuck_after_ms=stuck_after_ms)
    subscriber = Subscriber(context, endpoint)
    subscriber.start()
    thread.start()
    try:
        yield thread, subscriber
    finally:
        thread.stop()
        subscriber.closed.set()
        subscriber.join()
        context.term()


def sleep_long(until: Callable[[], bool]) -> None:
    while not until():
        time.sleep(0.05)


def spin(until: Callable[[], bool]) -> None:
    count = 0
    while count % 100_000 or not until():
        count += 1


@pytest.mark.release
@pytest.mark.parametrize("block", [sleep_long, spin])
def test_heartbeats_are_still_sent_while_the_event_loop_is_blocked(
    block: Callable[[Callable[[], bool]], None],
) -> None:
    async def scenario() -> None:
        with publishing() as (thread, subscriber):
            thread.set_snapshot(Frame(ME, None, [HEARTBEAT]), 50, is_urgent=False)
            async with asyncio.timeout(TIMEOUT_S):
                while not subscriber.heartbeats:
                    await asyncio.sleep(0.01)
            deadline = time.monotonic() + TIMEOUT_S
            block(lambda: subscriber.heartbeats[-1].age_ms > 1_000 or time.monotonic() > deadline)
            ages = [heartbeat.age_ms for heartbeat in subscriber.heartbeats]
            assert max(ages) > 1_000
            assert ages[-10:] == sorted(ages[-10:])
            async with asyncio.timeout(TIMEOUT_S):
                while subscriber.heartbeats[-1].age_ms > 500:
                    await asyncio.sleep(0.01)

    asyncio.run(scenario())


def test_heartbeats_contain_the_node_state_and_consecutive_numbers() -> None:
    async def scenario() -> None:
        with publishing() as (thread, subscriber):
            thread.set_snapshot(Frame(ME, None, [HEARTBEAT]), 20, is_urgent=False)
            subscriber.wait_for(lambda heartbeats: len(heartbeats) >= 20)
            first = subscriber.heartbeats[0]
            assert [heartbeat.number for heartbeat in subscriber.heartbeats] == list(
                range(first.number, first.number + len(subscriber.heartbeats))
            )
            assert (first.join_number, first.view_hash, first.tasks_hash, first.slots, first.busy) == (1, 2, 3, 4, 5)

    asyncio.run(scenario())


def test_heartbeat_time_advances_while_the_snapshot_stays_the_same() -> None:
    async def scenario() -> None:
        with publishing() as (thread, subscriber):
            set_at = time.monotonic()
            thread.set_snapshot(Frame(ME, None, [replace(HEARTBEAT, at_ms=1_000)]), 20, is_urgent=True)
            subscriber.wait_for(lambda heartbeats: bool(heartbeats) and heartbeats[-1].at_ms > 1_100)
            assert subscriber.heartbeats[-1].at_ms <= 1_000 + 1000 * (time.monotonic() - set_at), "it is never ahead"

    asyncio.run(scenario())


def test_no_heartbeat_is_published_before_the_node_state_is_set() -> None:
    async def scenario() -> None:
        with publishing() as (thread, subscriber):
            await asyncio.sleep(0.2)
            assert subscriber.heartbeats == []
            thread.set_snapshot(Frame(ME, None, [HEARTBEAT]), 20, is_urgent=True)
            subscriber.wait_for(lambda heartbeats: bool(heartbeats))

    asyncio.run(scenario())


def test_urgent_state_changes_trigger_heartbeats_at_a_limited_rate() -> None:
    async def scenario() -> None:
        with publishing() as (thread, subscriber):

            def has_view(view: int) -> Callable[[list[Heartbeat]], bool]:
                return lambda heartbeats: bool(heartbeats) and heartbeats[-1].view_hash == view

            deadline = time.monotonic() + TIMEOUT_S
            while not subscriber.heartbeats:  # until it has subscribed
                assert time.monotonic() < deadline
                thread.set_snapshot(Frame(ME, None, [HEARTBEAT]), 60_000, is_urgent=True)
                time.sleep(0.01)
            started_at, before = time.monotonic(), len(subscriber.heartbeats)
            for view in range(100, 1_000):
                thread.set_snapshot(Frame(ME, None, [Heartbeat(0, 1, view, 0, 0, 0, 0)]), 60_000, is_urgent=True)
                time.sleep(0.0005)
            subscriber.wait_for(has_view(999))
            windows = (time.monotonic() - started_at) / 0.05
            assert len(subscriber.heartbeats) - before <= windows + 2

    asyncio.run(scenario())


def test_heartbeats_stop_if_the_event_loop_is_blocked_for_too_long(lines: LogRecorder) -> None:
    async def scenario() -> None:
        with publishing(stuck_after_ms=300) as (thread, subscriber):
            thread.set_snapshot(Frame(ME, None, [HEARTBEAT]), 20, is_urgent=True)
            subscriber.wait_for(lambda heartbeats: bool(heartbeats) and heartbeats[-1].age_ms > 100)
            deadline = time.monotonic() + TIMEOUT_S
            while not any("heartbeats stopped" in line for line in lines.lines):
                assert time.monotonic() < deadline
                time.sleep(0.01)
            time.sleep(0.1)  # let heartbeats in transit arrive
            silent = len(subscriber.heartbeats)
            time.sleep(0.5)
            assert len(subscriber.heartbeats) == silent
            assert max(heartbeat.age_ms for heartbeat in subscriber.heartbeats) <= 300
            number = subscriber.heartbeats[-1].number
            async with asyncio.timeout(TIMEOUT_S):
                while len(subscriber.heartbeats) == silent:
                    await asyncio.sleep(0.01)
            assert subscriber.heartbeats[-1].number >= number + 1

    asyncio.run(scenario())


def test_heartbeat_thread_calls_its_timer_callback() -> None:
    async def scenario() -> None:
        on_mark = asyncio.Event()
        with publishing(on_mark=lambda next_in_s: on_mark.set()):
            async with asyncio.timeout(TIMEOUT_S):
                await on_mark.wait()

    asyncio.run(scenario())


def test_unencodable_node_state_does_not_end_the_thread(lines: LogRecorder) -> None:
    async def scenario() -> None:
        with publishing() as (thread, subscriber):
            thread.set_snapshot(Frame(ME, None, [Heartbeat(0, 1, 2**70, 0, 0, 0, 0)]), 20, is_urgent=True)
            assert lines.first.wait(TIMEOUT_S)
            thread.set_snapshot(Frame(ME, None, [HEARTBEAT]), 20, is_urgent=True)
            subscriber.wait_for(lambda heartbeats: bool(heartbeats))

    asyncio.run(scenario())


def test_starting_heartbeat_threads_repeatedly_leaks_no_descriptors() -> None:
    async def scenario() -> None:
        context = new_context()
        before = 0
        for number in range(200):
            thread, _ = new_thread(context)
            thread.start()
            thread.set_snapshot(Frame(ME, None, [HEARTBEAT]), 500, is_urgent=True)
            thread.stop()
            if number == 4:
                before = len(os.listdir("/dev/fd"))
        context.term()
        async with asyncio.timeout(TIMEOUT_S):
            while len(os.listdir("/dev/fd")) > before:
                await asyncio.sleep(0.01)

    asyncio.run(scenario())
    assert not [other_thread for other_thread in threading.enumerate() if other_thread.name == "zhero-heart"]
