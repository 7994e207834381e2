"""Starting, changing and stopping a node from any thread and event loop."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import random
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from zhero._runtime.channel import channel_of
from zhero._runtime.discovery.directory import Directory
from zhero._runtime.network.heartbeat_thread import HeartbeatThread
from zhero._runtime.storage.journal.journal import Journal

TIMEOUT_S = 20


@zhero.task
async def add(a: int, b: int = 1) -> int:
    return a + b


class CountingTask:
    """A task that counts its completed runs."""

    def __init__(self, seconds: float = 0.05) -> None:
        self.completed = 0

        @zhero.task
        async def work() -> None:
            await asyncio.sleep(seconds)
            self.completed += 1

        self.task = work


@contextlib.contextmanager
def started(*tasks: Any, **settings: Any) -> Iterator[zhero.Node]:
    node = zhero.Node(tasks, **settings)
    node.start()
    try:
        yield node
    finally:
        node.stop(0)


def descriptors() -> int:
    return len(os.listdir("/dev/fd"))


# --- stop ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [float("inf"), timedelta(seconds=30), 30, 1e300])
def test_stop_accepts_any_duration_as_timeout(limit: Any) -> None:
    counter = CountingTask()
    with started(counter.task, workers=1) as node:
        for _ in range(5):
            counter.task.enqueue_soon().wait_accepted(TIMEOUT_S)
        assert node.stop(limit) == 0
    assert counter.completed == 5


@pytest.mark.parametrize("limit", variants(["30", float("nan"), [], True], in_ci=["30"]))
def test_invalid_stop_timeout_leaves_the_node_running(limit: Any) -> None:
    async def main() -> None:
        async with zhero.Node([add]) as node:
            with pytest.raises(zhero.ConfigError, match="number of seconds"):
                await node.aclose(limit)
            with pytest.raises(zhero.ConfigError, match="number of seconds"):
                node.stop(limit)
            assert await (await add.enqueue(1)).result(TIMEOUT_S) == 2

    asyncio.run(main())


def test_node_in_a_thread_can_be_closed_from_another_event_loop() -> None:
    counter = CountingTask()
    with started(counter.task, workers=2) as node:
        for _ in range(20):
            counter.task.enqueue_soon().wait_accepted(TIMEOUT_S)
        assert asyncio.run(node.aclose()) == 0
    assert counter.completed == 20


def test_cancelling_a_call_to_aclose_loses_no_job() -> None:
    counter = CountingTask(0.1)

    async def main() -> None:
        async with zhero.Node([counter.task], workers=1) as node:
            for _ in range(5):
                await counter.task.enqueue()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(node.aclose(), 0.05)
            assert counter.completed < 5

    asyncio.run(main())
    assert counter.completed == 5


def test_node_logs_unfinished_jobs_if_the_event_loop_ends_during_shutdown(caplog: pytest.LogCaptureFixture) -> None:
    counter = CountingTask(600)

    async def main() -> None:
        node = await zhero.Node([counter.task], workers=1).__aenter__()
        for _ in range(5):
            await counter.task.enqueue()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.aclose(), 0.05)

    asyncio.run(main())
    assert re.search(r"jobs that will not run node=.* jobs=5$", caplog.text, re.MULTILINE)


def test_node_stops_automatically_when_the_event_loop_ends(
    caplog: pytest.LogCaptureFixture,
) -> None:
    counter = CountingTask(600)
    before = descriptors()

    async def main() -> zhero.Node:
        node = await zhero.Node([counter.task], workers=1).__aenter__()
        for _ in range(3):
            await counter.task.enqueue()
        return node

    node = asyncio.run(main())
    assert re.search(r"jobs that will not run node=.* jobs=3$", caplog.text, re.MULTILINE)
    assert node.stop() == 3
    with pytest.raises(zhero.NotRunning):
        node.members()
    assert descriptors() <= before + 2


def test_concurrent_stop_calls_all_return_the_same_result() -> None:
    counter = CountingTask(600)
    for _ in range(5):
        with started(counter.task, workers=1) as node, ThreadPoolExecutor(8) as pool:
            for _ in range(3):
                counter.task.enqueue_soon().wait_accepted(TIMEOUT_S)
            answers = [pool.submit(node.stop, 0.05) for _ in range(4)]
            answers += [pool.submit(lambda: asyncio.run(node.aclose(0.05))) for _ in range(4)]
            assert [item.result(TIMEOUT_S) for item in answers] == [3] * 8
        assert node.stop() == 3


def test_second_stop_call_can_shorten_the_drain_timeout() -> None:
    counter = CountingTask(600)
    with started(counter.task, workers=1) as node, ThreadPoolExecutor(1) as pool:
        counter.task.enqueue_soon().wait_accepted(TIMEOUT_S)
        first = pool.submit(node.stop, 600)
        until_sync(lambda: _refuses(node))
        assert node.stop(0) == 1
        assert first.result(TIMEOUT_S) == 1


def _refuses(node: zhero.Node) -> bool:
    try:
        add.on(node).enqueue_soon(1).wait_accepted(TIMEOUT_S)
    except zhero.ZheroError:
        return True
    return False


def test_async_node_can_be_stopped_from_a_thread() -> None:
    async def main() -> None:
        async with zhero.Node([add]) as node:
            assert await asyncio.to_thread(node.stop) == 0
            with pytest.raises(zhero.NotRunning):
                await add.on(node).enqueue(1)

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["async", "thread"])
def test_job_can_stop_its_own_node(kind: str) -> None:
    ended: list[Any] = []

    @zhero.task(name="last")
    async def on_loop(api: zhero.Node) -> None:
        ended.append((api.stop(), await api.aclose()))

    @zhero.task(name="last")
    def in_thread(api: zhero.Node) -> None:
        ended.append((api.stop(), asyncio.run(api.aclose())))

    with started(on_loop if kind == "async" else in_thread, drain_timeout=600) as node:
        node.tasks["last"].on(node).enqueue_soon()
        asyncio.run(asyncio.wait_for(node.wait_stopped(), TIMEOUT_S))
        assert node.stop() == 0
    assert ended == [(0, 0)]


def test_calling_stop_on_the_nodes_own_event_loop_does_not_block() -> None:
    async def main() -> None:
        async with zhero.Node([add]) as node:
            assert node.stop() == 0
            await asyncio.wait_for(node.wait_stopped(), TIMEOUT_S)

    asyncio.run(main())


# --- start --------------------------------------------------------------------------------------------------------


def test_concurrent_start_calls_start_the_node_only_once() -> None:
    for _ in range(5):
        node = zhero.Node([add])
        with ThreadPoolExecutor(8) as pool:
            for item in [pool.submit(node.start) for _ in range(8)]:
                item.result(TIMEOUT_S)
        try:
            assert add.enqueue_soon(1).result_sync(TIMEOUT_S) == 2
            assert len([item for item in threading.enumerate() if item.name == "zhero-heart"]) == 1
            node.start()
            assert len(node.members()) == 1
        finally:
            assert node.stop() == 0
        with pytest.raises(zhero.NotRunning, match="create a new node"):
            node.start()


def test_node_can_be_used_as_a_context_manager_only_once() -> None:
    async def main() -> None:
        async with zhero.Node([add]) as node:
            with pytest.raises(zhero.NotRunning, match="is already running"):
                await node.__aenter__()
            node.start()
            assert await (await add.enqueue(1)).result(TIMEOUT_S) == 2
        with pytest.raises(zhero.NotRunning, match="create a new node"):
            await node.__aenter__()

    asyncio.run(main())


@pytest.fixture
def slow_journal(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """An event that must be set before any journal can be opened."""
    may_open, make = threading.Event(), Journal.__init__

    def slowly(self: Journal, *settings: Any) -> None:
        assert may_open.wait(TIMEOUT_S)
        make(self, *settings)

    monkeypatch.setattr(Journal, "__init__", slowly)
    yield may_open
    may_open.set()


def opens_a_journal() -> bool:
    return any(item.name == "zhero-journal" for item in threading.enumerate())


def test_stop_call_during_startup_takes_effect_once_the_node_has_started(
    slow_journal: threading.Event, tmp_path: Path
) -> None:
    node = zhero.Node([add], data_dir=tmp_path / "data")
    with ThreadPoolExecutor(2) as pool:
        starting = pool.submit(node.start)
        until_sync(opens_a_journal)
        stopping = pool.submit(node.stop)
        time.sleep(0.05)
        assert not stopping.done()
        slow_journal.set()
        assert stopping.result(TIMEOUT_S) == 0
        starting.result(TIMEOUT_S)
    with pytest.raises(zhero.NotRunning):
        add.on(node).enqueue_soon(1).wait_accepted(TIMEOUT_S)


def test_cancelling_the_startup_releases_the_journal(slow_journal: threading.Event, tmp_path: Path) -> None:
    async def main() -> None:
        node = zhero.Node([add], data_dir=tmp_path / "data")
        starting = asyncio.ensure_future(node.__aenter__())
        while not opens_a_journal():
            await asyncio.sleep(0.005)
        starting.cancel()
        await asyncio.sleep(0.05)
        slow_journal.set()
        with pytest.raises(asyncio.CancelledError):
            await starting
        async with node:  # the start can be retried
            assert await (await add.enqueue(1)).result(TIMEOUT_S) == 2
        async with zhero.Node([add], data_dir=tmp_path / "data"):
            assert await (await add.enqueue(1)).result(TIMEOUT_S) == 2

    asyncio.run(main())


@pytest.mark.parametrize("broken", [(HeartbeatThread, "start"), (Directory, "announce")])
def test_failed_startup_releases_its_resources_and_can_be_retried(
    broken: tuple[type, str], monkeypatch: pytest.MonkeyPatch, own_runtime_dir: Path, tmp_path: Path
) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    node = zhero.Node([add], data_dir=tmp_path / "data")
    node.start()
    node.stop()  # process-wide resources are now open
    before = descriptors()
    for method in ("start", "enter"):
        node = zhero.Node([add], data_dir=tmp_path / "data")
        with monkeypatch.context() as patch:
            patch.setattr(*broken, fail)
            with pytest.raises(RuntimeError, match="new thread"):
                node.start() if method == "start" else asyncio.run(node.__aenter__())  # type: ignore[func-returns-value]
        assert list(own_runtime_dir.glob("*/*.json")) == []
        assert not [item.name for item in threading.enumerate() if item.name == "zhero-heart"]
        until_sync(lambda: descriptors() <= before)
        node.start()
        assert add.enqueue_soon(1).result_sync(TIMEOUT_S) == 2
        node.stop()


def test_start_fails_cleanly_if_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    before = descriptors()
    node = zhero.Node([add])
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        with pytest.raises(RuntimeError, match="new thread"):
            node.start()
        with pytest.raises(RuntimeError, match="new thread"):
            asyncio.run(node.__aenter__())
    assert descriptors() <= before + 1
    node.start()
    node.stop()


def test_journal_is_stored_in_a_slot_of_an_explicitly_configured_data_directory(tmp_path: Path) -> None:
    folder = tmp_path / ".zhero" / "shop"
    with started(add, cluster="shop", data_dir=folder):
        assert (folder / "0" / "journal.sqlite").exists()


# --- while the node runs ----------------------------------------------------------------------------------------------


def test_tasks_can_be_replaced_while_jobs_run() -> None:
    @zhero.task
    async def other() -> str:
        return "other"

    with started(add, other) as node:
        until_s = time.monotonic() + 1.5
        jobs: list[zhero.Job[int]] = []
        while time.monotonic() < until_s:
            jobs += [add.enqueue_soon(1) for _ in range(20)]
            node.set_tasks([add, other])
        assert [job.result_sync(TIMEOUT_S) for job in jobs] == [2] * len(jobs)
        node.set_tasks([other])
        assert other.enqueue_soon().result_sync(TIMEOUT_S) == "other"
        assert "add" not in node.tasks


def test_closing_the_loop_stops_only_its_own_node(caplog: pytest.LogCaptureFixture) -> None:
    with started(add, name="stays", profile="fast") as stays:
        before = descriptors()
        loop = asyncio.new_event_loop()
        leaves = zhero.Node([add], name="leaves", profile="fast")
        loop.run_until_complete(leaves.__aenter__())
        until_sync(lambda: len(stays.members()) == 2)
        waiting = channel_of(leaves).ask_soon  # calls from other threads must fail too
        loop.close()
        assert leaves.stop() == 0
        assert "stopped because its event loop was closed" in caplog.text
        assert add.on(stays).enqueue_soon(1).result_sync(TIMEOUT_S) == 2
        with pytest.raises(zhero.NotRunning):
            waiting(None).result(TIMEOUT_S)  # type: ignore[arg-type]
        # a node has 40 descriptors; the peer's number varies
        until_sync(lambda: gc.collect() >= 0 and descriptors() <= before + 10)


def test_stopping_a_node_finishes_its_jobs_even_if_the_event_loop_is_idle() -> None:
    counter = CountingTask()
    loop = asyncio.new_event_loop()
    try:
        for stop in (lambda item: item.stop(), lambda item: asyncio.run(item.aclose())):
            node = zhero.Node([counter.task])
            loop.run_until_complete(node.__aenter__())
            loop.run_until_complete(counter.task.enqueue())
            assert stop(node) == 0
        assert counter.completed == 2
    finally:
        loop.close()


def test_node_stops_when_its_heartbeat_thread_fails(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> float:
        raise MemoryError

    with started(add) as node:
        monkeypatch.setattr(HeartbeatThread, "_warn_if_blocked", fail)
        asyncio.run(asyncio.wait_for(node.wait_stopped(), TIMEOUT_S))
    assert "heartbeat thread failed" in caplog.text


def test_signal_can_interrupt_start_and_stop(slow_journal: threading.Event, tmp_path: Path) -> None:
    def leave(*_: object) -> None:
        raise SystemExit(3)

    def soon() -> None:
        main = threading.main_thread().ident
        threading.Timer(0.2, lambda: signal.pthread_kill(main or 0, signal.SIGUSR1)).start()

    before = signal.signal(signal.SIGUSR1, leave)
    counter = CountingTask(600)
    node = zhero.Node([counter.task], data_dir=tmp_path / "data", workers=1)
    try:
        soon()
        with pytest.raises(SystemExit):
            node.start()
        slow_journal.set()
        asyncio.run(asyncio.wait_for(node.wait_stopped(), TIMEOUT_S))
        with started(counter.task) as other:
            counter.task.on(other).enqueue_soon().wait_accepted(TIMEOUT_S)
            soon()
            with pytest.raises(SystemExit):
                other.stop(600)
            assert other.stop(600) == 1
    finally:
        signal.signal(signal.SIGUSR1, before)


# --- random sequences of operations -----------------------------------------------------------------------------------


class RandomOperations:
    """One node, and the operations that threads apply to it at random."""

    def __init__(self, seed: int, folder: Path) -> None:
        self.rng = random.Random(seed)
        self.accepted: set[str] = set()
        self.ran: set[str] = set()

        @zhero.task
        async def work() -> None:
            await asyncio.sleep(0.002)
            self.ran.add(zhero.current().job_id)

        self.task = work
        data_dir = folder / str(seed) if self.rng.random() < 0.3 else None
        self.node = zhero.Node([work], workers=2, drain_timeout=TIMEOUT_S, data_dir=data_dir)
        self.has_journal = data_dir is not None

    def enqueue(self) -> None:
        for _ in range(5):
            job = self.task.on(self.node).enqueue_soon()
            job.wait_accepted(TIMEOUT_S)
            self.accepted.add(job.id)

    def enter(self) -> None:
        async def main() -> None:
            async with self.node:
                self.accepted.add((await self.task.on(self.node).enqueue()).id)

        asyncio.run(main())

    def leave_open(self) -> None:
        asyncio.run(self.node.__aenter__())

    def cancel_start(self) -> None:
        asyncio.run(asyncio.wait_for(self.node.__aenter__(), 0.005))

    def close(self) -> None:
        asyncio.run(self.node.aclose())

    def cancel_close(self) -> None:
        asyncio.run(asyncio.wait_for(self.node.aclose(), 0.005))

    def play(self, seed: int) -> None:
        rng, node = random.Random(seed), self.node
        often: list[Callable[[], Any]] = [node.start, self.enqueue, self.enqueue, lambda: node.set_tasks([self.task])]
        seldom = [node.stop, self.enter, self.leave_open, self.cancel_start, self.close, self.cancel_close]
        for iteration in range(10):
            with contextlib.suppress(zhero.NodeError, TimeoutError):
                rng.choice(seldom if rng.random() < iteration / 40 else often)()


@pytest.mark.release
def test_random_lifecycle_operations_never_hang_leak_or_lose_jobs(tmp_path: Path) -> None:
    before, states = descriptors(), set[str]()
    for seed in range(int(os.environ.get("ZHERO_LIVES", "40"))):
        operations = RandomOperations(seed, tmp_path)
        with ThreadPoolExecutor(4) as pool:
            playing: list[Future[None]] = [pool.submit(operations.play, 10 * seed + number) for number in range(4)]
            for item in playing:
                item.result(3 * TIMEOUT_S)
        states.add(operations.node.state)
        lost = operations.node.stop()
        assert operations.node.state in ("new", "closed"), seed
        if not operations.has_journal:
            assert len(operations.accepted - operations.ran) <= lost, seed
    assert states >= {"running", "closed"}
    until_sync(lambda: not [item.name for item in threading.enumerate() if item.name.startswith("zhero-")])
    until_sync(lambda: descriptors() <= before + 5)


def test_job_cancelled_at_event_loop_shutdown_runs_again_after_a_restart(tmp_path) -> None:
    attempts = []

    @zhero.task
    async def work() -> None:
        attempts.append(zhero.current().attempt)
        if len(attempts) == 1:
            await asyncio.Event().wait()

    async def first() -> str:
        await zhero.Node([work], data_dir=tmp_path / "journal").__aenter__()
        job = await work.enqueue()
        async with asyncio.timeout(20):
            while not attempts:
                await asyncio.sleep(0.01)
        # The order in which asyncio.run cancels tasks is arbitrary. Here the worker comes first.
        for task in sorted(
            asyncio.all_tasks() - {asyncio.current_task()}, key=lambda item: item.get_name() == "zhero-node"
        ):
            task.cancel()
        return job.id

    async def second(job_id: str) -> None:
        async with zhero.Node([work], data_dir=tmp_path / "journal") as node:
            await node.result(job_id, 20)

    asyncio.run(second(asyncio.run(first())))
    assert attempts == [1, 2]
