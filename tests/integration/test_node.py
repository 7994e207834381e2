"""Tests of a running node, with a real event loop, sockets, threads and child processes."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.counts import job_count
from tests.support.waiting import until
from zhero._runtime.driver.callers import CALLS_PER_ITERATION

NODE_OPTIONS: dict[str, Any] = {"bind": "tcp://127.0.0.1:0", "drain_timeout": 5}
BRIEF_DRAIN = NODE_OPTIONS | {"drain_timeout": 0.5}
"""Options for a cluster that stops with queued jobs. Its last node waits for a successor until the drain ends."""


@zhero.task
async def add(a: int, b: int = 1) -> int:
    return a + b


@zhero.task
def whoami(pair: tuple[int, int]) -> tuple[str, tuple[int, int]]:
    return threading.current_thread().name, pair


@zhero.task(executor="process", timeout=20)
def square(n: int) -> int:
    if n < 0:
        os.kill(os.getpid(), signal.SIGSEGV)
    return n * n


@zhero.task(scope="all")
async def everywhere() -> str:
    return "here"


class Fails(zhero.Task):
    """always raises"""

    name = "fails"

    async def run(self, why: str) -> None:
        raise ValueError(why)


def test_job_runs_and_returns_its_result() -> None:
    async def main() -> None:
        async with zhero.Node([add], **NODE_OPTIONS):
            job = await add.enqueue(2, b=3)
            assert await job.result(10) == 5
            assert await add.run(4) == 5
            assert await add(1) == 2

    asyncio.run(main())


def test_sync_function_runs_in_a_thread_and_receives_tuples_unchanged() -> None:
    async def main() -> None:
        async with zhero.Node([whoami], **NODE_OPTIONS):
            name, pair = await (await whoami.enqueue((1, 2))).result(10)
            assert name.startswith("zhero-")
            assert pair == (1, 2)

    asyncio.run(main())


def test_crashed_child_process_fails_only_its_job() -> None:
    async def main() -> None:
        async with zhero.Node([square], **NODE_OPTIONS):
            assert await (await square.enqueue(7)).result(20) == 49
            with pytest.raises(zhero.JobCrashed, match="SIGSEGV"):
                await (await square.enqueue(-1)).result(20)
            assert await (await square.enqueue(3)).result(20) == 9

    asyncio.run(main())


def test_failed_job_keeps_its_traceback_and_becomes_a_failed_job() -> None:
    async def main() -> None:
        async with zhero.Node([Fails], **NODE_OPTIONS) as node:
            job = await node.enqueue("fails", {"why": "no reason"})
            with pytest.raises(zhero.JobFailed, match="no reason") as failed:
                await job.result(10)
            assert "raise ValueError(why)" in failed.value.remote_traceback
            dead = await node.failed_jobs()
            assert list(dead) == [job.id]
            assert await node.discard(job.id)
            assert await node.failed_jobs() == {}

    asyncio.run(main())


def test_failures_are_logged_after_logging_is_reconfigured(caplog: pytest.LogCaptureFixture) -> None:
    """By default, `logging.config.dictConfig` and `fileConfig` disable all existing loggers."""

    @zhero.task
    async def broken() -> None:
        raise RuntimeError("no mail server")

    async def main() -> None:
        node = zhero.Node([broken], cluster="node-test")
        logging.getLogger("zhero").disabled = True
        async with node:
            with pytest.raises(zhero.JobFailed):
                await (await broken.enqueue()).result()

    asyncio.run(main())
    assert "no mail server" in caplog.text


def test_fencing_token_grows_with_each_retry() -> None:
    tokens: list[tuple[int, int]] = []

    @zhero.task(retries=2, backoff=0.01)
    async def flaky() -> str:
        tokens.append(zhero.current().token)
        if len(tokens) < 3:
            raise RuntimeError("again")
        return "well"

    async def main() -> None:
        async with zhero.Node([flaky], **NODE_OPTIONS):
            assert await (await flaky.enqueue()).result(10) == "well"

    asyncio.run(main())
    assert tokens == [(1, 1), (1, 2), (1, 3)]


def test_concurrency_equals_the_number_of_workers() -> None:
    running = 0
    peak = 0
    release = asyncio.Event()

    @zhero.task
    async def hold() -> None:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        await release.wait()
        running -= 1

    async def main() -> None:
        async with zhero.Node([hold], workers=3, **NODE_OPTIONS) as node:
            jobs = await node.enqueue_many(hold, [{}] * 4)
            await until(lambda: running == 3)
            await until(lambda: job_count(node, "processing"))  # The starts are reported in the node's next step.
            assert await job_count(node, "processing") == 3
            assert await job_count(node, "global") == 1
            assert len(await node.all_jobs()) == 4
            release.set()
            for job in jobs:
                await job.result(10)

    asyncio.run(main())
    assert peak == 3


def test_enqueue_returns_before_the_job_starts() -> None:
    async def main() -> None:
        started: list[int] = []

        @zhero.task
        async def note() -> None:
            started.append(1)

        async with zhero.Node([note], **NODE_OPTIONS):
            await (await note.enqueue()).result(10)
            job = await note.enqueue()
            assert started == [1]
            await job.result(10)

    asyncio.run(main())


def test_code_that_enqueues_continuously_does_not_block_the_event_loop() -> None:
    async def main() -> None:
        async with zhero.Node([add], **NODE_OPTIONS) as node:
            loop, iterations = asyncio.get_running_loop(), 0

            def count_iteration() -> None:
                nonlocal iterations
                iterations += 1
                loop.call_soon(count_iteration)

            loop.call_soon(count_iteration)
            for _ in range(10):
                await node.enqueue_many(add, [{"a": 1}] * (CALLS_PER_ITERATION + 1))
            assert iterations >= 10
            iterations = 0
            for _ in range(10 * CALLS_PER_ITERATION):
                await add.enqueue(1)
            assert 1 <= iterations <= 10

    asyncio.run(main())


def test_delayed_job_never_starts_early() -> None:
    @zhero.task
    async def when() -> float:
        return time.time() * 1000

    async def main() -> None:
        async with zhero.Node([when], **NODE_OPTIONS) as node:
            run_at = time.time() * 1000 + 120
            jobs = [await when.options(run_at=run_at).enqueue() for _ in range(20)]
            assert await job_count(node, "delayed") == 20
            assert min([await job.result(10) for job in jobs]) >= run_at

    asyncio.run(main())


def test_five_periodic_tasks_all_keep_running() -> None:
    counts = dict.fromkeys(range(5), 0)

    def periodic(number: int) -> zhero.Task:
        @zhero.task(name=f"tick{number}", frequency="20ms")
        async def tick() -> None:
            counts[number] += 1

        return tick

    async def main() -> None:
        async with zhero.Node([periodic(number) for number in counts], **NODE_OPTIONS) as node:
            with pytest.raises(zhero.AlreadyQueued):
                await node.enqueue("tick0")
            await until(lambda: min(counts.values()) >= 5)
            assert await node.stop_task("tick0")
            assert not await node.stop_task("tick0")

    asyncio.run(main())


def test_job_can_await_another_job_even_with_only_one_worker() -> None:
    @zhero.task
    async def outer() -> int:
        return await (await add.enqueue(20, 1)).result(10) * 2

    async def main() -> None:
        async with zhero.Node([outer, add], workers=1, **NODE_OPTIONS):
            assert await (await outer.enqueue()).result(10) == 42

    asyncio.run(main())


def test_timeout_and_cancel_interrupt_a_coroutine() -> None:
    @zhero.task(timeout=0.05)
    async def slow() -> None:
        await asyncio.sleep(60)

    @zhero.task
    async def endless() -> None:
        await asyncio.sleep(60)

    async def main() -> None:
        async with zhero.Node([slow, endless], **NODE_OPTIONS) as node:
            with pytest.raises(zhero.JobTimedOut):
                await (await slow.enqueue()).result(10)
            job = await endless.enqueue()
            while await job_count(node, "processing") == 0:
                await asyncio.sleep(0.005)
            assert await job.cancel()
            with pytest.raises(zhero.JobCancelled):
                await job.result(10)
            later = await endless.options(run_in=60).enqueue()
            assert await later.cancel()

    asyncio.run(main())


def test_broadcast_has_one_outcome_per_member() -> None:
    async def main() -> None:
        async with zhero.Node([everywhere], name="one", **NODE_OPTIONS):
            outcomes = await (await everywhere.enqueue()).result(10)
            assert outcomes.results() == {"one": "here"}
            assert outcomes.ok

    asyncio.run(main())


def test_enqueuing_the_same_id_twice_creates_one_job() -> None:
    async def main() -> None:
        async with zhero.Node([add], workers=0, drain_timeout=0) as node:
            first = await add.options(id="invoice-17").enqueue(1)
            second = await add.options(id="invoice-17").enqueue(1)
            assert first.id == second.id
            assert len(await node.all_jobs()) == 1

    asyncio.run(main())


def test_invalid_enqueue_calls_create_no_job() -> None:
    async def main() -> None:
        async with zhero.Node([add], workers=0, max_jobs=2, drain_timeout=0) as node:
            with pytest.raises(zhero.ParamsInvalid, match="argument 'a' is missing"):
                await add.enqueue()  # type: ignore[call-arg]
            with pytest.raises(zhero.ParamsInvalid, match=r"params\['a'\]"):
                await add.enqueue(object())  # type: ignore[arg-type]
            with pytest.raises(zhero.TaskNotFound, match="missing_task"):
                await node.enqueue("missing_task")
            with pytest.raises(zhero.ParamsInvalid, match="'c'"):
                await node.enqueue("add", {"a": 1, "c": 2})
            with pytest.raises(zhero.ParamsInvalid, match="argument 'a' is missing"):
                await node.enqueue_many("add", [{"a": 1}, {}])
            with pytest.raises(zhero.ParamsInvalid, match="must be a dict"):
                await node.enqueue("add", [1])  # type: ignore[arg-type]
            with pytest.raises(zhero.ParamsInvalid, match="must be a dict"):
                await node.enqueue_many("add", {"a": 1})  # type: ignore[arg-type]
            with pytest.raises(zhero.TaskInvalid, match="3 is not a task"):
                await node.enqueue(3)  # type: ignore[arg-type]
            with pytest.raises(zhero.ParamsInvalid, match="priority"):
                await node.enqueue(add, {"a": 1}, priority=1000)
            with pytest.raises(zhero.QueueFull):
                await node.enqueue_many(add, [{"a": n} for n in range(3)])
            assert await node.all_jobs() == {}

    asyncio.run(main())


def test_concurrent_enqueue_calls_are_accepted_in_order_until_the_queue_is_full(tmp_path: Path) -> None:
    async def main() -> None:
        options: dict[str, Any] = {**BRIEF_DRAIN, "bind": None, "runtime_dir": str(tmp_path), "cluster": "many"}
        async with zhero.Node([add], workers=0, max_jobs=100, **options) as node, zhero.Node([], **options) as other:
            await until(lambda: len(node.members()) == len(other.members()) == 2)
            results = await asyncio.gather(*(add.on(node).enqueue(n) for n in range(300)), return_exceptions=True)
            accepted = [item for item in results if isinstance(item, zhero.Job)]
            assert results[: len(accepted)] == accepted
            assert 90 < len(accepted) <= 100
            assert all(isinstance(item, zhero.QueueFull) for item in results[len(accepted) :])
            listed = await node.all_jobs("add")
            assert set(listed) == {item.id for item in accepted}

    asyncio.run(main())


def test_concurrent_enqueue_calls_create_only_one_job_for_a_stopped_periodic_task(tmp_path: Path) -> None:
    @zhero.task(frequency="1h")
    async def hourly() -> None: ...

    async def main() -> None:
        options: dict[str, Any] = {**BRIEF_DRAIN, "bind": None, "runtime_dir": str(tmp_path), "cluster": "many"}
        async with zhero.Node([add, hourly], workers=0, **options) as node, zhero.Node([], **options) as other:
            await until(lambda: len(node.members()) == len(other.members()) == 2)
            for callers in (1, 2):
                await node.stop_task("hourly")
                enqueues = [add.on(node).enqueue(1), *(hourly.on(node).enqueue() for _ in range(callers))]
                _, first, *rest = await asyncio.gather(*enqueues, return_exceptions=True)
                assert isinstance(first, zhero.Job), first
                assert (await node.job(first.id)).name == "hourly"
                assert all(isinstance(item, zhero.AlreadyQueued) for item in rest), rest

    asyncio.run(main())


def test_pending_enqueue_calls_complete_when_the_node_stops(tmp_path: Path) -> None:
    async def main() -> None:
        options: dict[str, Any] = {**BRIEF_DRAIN, "bind": None, "runtime_dir": str(tmp_path), "cluster": "many"}
        async with zhero.Node([], **options) as other:
            node = zhero.Node([add], workers=0, **{**options, "drain_timeout": 0})
            async with node:
                await until(lambda: len(node.members()) == len(other.members()) == 2)
                calls = [asyncio.create_task(add.on(node).enqueue(n)) for n in range(5)]
                await asyncio.sleep(0)
            results = await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 10)
            # The stop can come after the commit of a job, while it is being stored, or before the engine has the call.
            assert all(isinstance(item, (zhero.Job, zhero.NotAccepted, zhero.NotRunning)) for item in results), results

    asyncio.run(main())


def test_enqueue_method_of_the_node_applies_the_options_of_the_task() -> None:
    @zhero.task
    async def add(a: int) -> int:
        return a

    async def main() -> None:
        async with zhero.Node([add], workers=0, drain_timeout=0) as node:
            later = add.options(run_in=3600, priority=7)
            one = await node.enqueue(later, {"a": 1})
            many = await node.enqueue_many(later, [{"a": 2}, {"a": 3}])
            sooner = await node.enqueue(later, {"a": 4}, run_in=60)
            views = [await node.job(job.id) for job in (one, *many, sooner)]
            assert [(view.state, view.priority) for view in views] == [("delayed", 7)] * 4
            due = [view.run_at for view in views if view.run_at is not None]
            assert len(due) == 4
            assert due[3] < min(due[:3])

    asyncio.run(main())


def test_node_accepts_a_single_task_and_rejects_non_tasks() -> None:
    assert "add" in zhero.Node(add).tasks
    with pytest.raises(zhero.TaskInvalid):
        zhero.Node(3)  # type: ignore[arg-type]


def test_function_registered_as_an_action_can_be_run_as_a_job() -> None:
    async def main() -> None:
        async with zhero.Node([], **NODE_OPTIONS) as node:

            @node.action
            def greet(name: str) -> str:
                return f"hi {name}"

            job = await node.enqueue("runAction", {"action": "greet", "name": "ann"})
            assert await job.result(10) == "hi ann"
            with pytest.raises(zhero.JobFailed, match="no action named"):
                await (await node.enqueue("runAction", {"action": "nothing"})).result(10)

    asyncio.run(main())


def test_plain_action_runs_in_a_thread_and_async_action_on_the_loop() -> None:
    async def main() -> None:
        async with zhero.Node([], **NODE_OPTIONS) as node:

            @node.action
            def plain() -> bool:
                return node.is_on_loop

            @node.action
            async def coroutine() -> bool:
                return node.is_on_loop

            for action, is_on_loop in (("plain", False), ("coroutine", True)):
                draft = node.task({"name": "runAction", "params": {"action": action}})
                assert await (await draft.enqueue()).result(10) is is_on_loop
                assert await draft.run() is is_on_loop

    asyncio.run(main())


def test_node_can_be_started_used_and_stopped_from_synchronous_code() -> None:
    node = zhero.Node([add], **NODE_OPTIONS)
    node.start()
    try:
        jobs = [add.enqueue_soon(number) for number in range(50)]
        assert [job.result_sync(10) for job in jobs] == list(range(1, 51))
        jobs[0].wait_accepted(10)
    finally:
        assert node.stop() == 0


def test_second_close_call_with_zero_timeout_stops_the_node_immediately() -> None:
    @zhero.task
    async def endless() -> None:
        await asyncio.sleep(60)

    async def main() -> None:
        node = zhero.Node([endless], drain_timeout=60)
        async with node:
            job = await endless.enqueue()
            waiter = asyncio.ensure_future(job.result())
            while await job_count(node, "processing") == 0:
                await asyncio.sleep(0.005)
            stopping = asyncio.ensure_future(node.aclose())
            await asyncio.sleep(0)
            stopping.cancel()
            with pytest.raises(asyncio.CancelledError):
                await stopping
            assert await node.aclose(0) == 1
            with pytest.raises(zhero.NotRunning):
                await waiter
            with pytest.raises(zhero.NotRunning):
                await node.stats()
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())


def test_replacing_the_tasks_of_a_node_is_atomic() -> None:
    @zhero.task(name="add")
    async def subtract(a: int, b: int = 1) -> int:
        return a - b

    async def main() -> None:
        async with zhero.Node([add], **NODE_OPTIONS) as node:
            with pytest.raises(zhero.TaskDuplicate, match="add"):
                node.set_tasks([subtract, add])
            assert await (await node.enqueue("add", {"a": 5})).result(10) == 6
            node.set_tasks([subtract])
            assert await (await node.enqueue("add", {"a": 5})).result(10) == 4

    asyncio.run(main())


def test_job_keeps_running_when_a_blocking_wait_for_its_result_times_out() -> None:
    release = threading.Event()

    @zhero.task
    def hold() -> str:
        assert release.wait(20)
        return "held"

    node = zhero.Node([hold], **NODE_OPTIONS)
    node.start()
    try:
        job = hold.enqueue_soon()
        for _ in range(3):
            with pytest.raises(TimeoutError):
                job.result_sync(0.01)
        release.set()
        assert job.result_sync(10) == "held"
    finally:
        release.set()
        node.stop()


def test_node_fails_to_start_when_its_port_is_in_use() -> None:
    async def main() -> None:
        async with zhero.Node([], bind="tcp://127.0.0.1:0") as node:
            endpoint = (await node.status()).members[0].endpoint
            with pytest.raises(zhero.BindFailed, match="choose another port"):
                await zhero.Node([], bind=endpoint, cluster="another").__aenter__()

    asyncio.run(main())


@pytest.mark.slow
def test_starting_and_stopping_nodes_repeatedly_leaks_no_resources() -> None:
    async def main() -> None:
        before = len(os.listdir("/dev/fd"))
        for _ in range(200):
            async with zhero.Node([add, whoami], workers=2, **NODE_OPTIONS):
                await (await add.enqueue(1)).result(10)
        assert len(os.listdir("/dev/fd")) <= before + 5
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())


def test_error_for_a_duplicate_task_name_gives_the_positions_of_both_tasks() -> None:
    tasks = [zhero.task(name="same")(lambda: 1), zhero.task(name="same")(lambda: 2)]
    with pytest.raises(zhero.TaskDuplicate, match="in item 1 of the list of tasks and in item 2 of"):
        zhero.Node(tasks)


def test_passing_a_job_object_instead_of_a_job_id_raises_an_error() -> None:
    async def work() -> None:
        task = zhero.task(name="one")(lambda: 1)
        async with zhero.Node([task]) as node:
            job = await node.enqueue("one")
            with pytest.raises(TypeError, match=r"must be a string, such as `job\.id`, not Job"):
                await node.result(job)

    asyncio.run(work())
