"""Child processes on a real node: soft time limits, recycling, the fork server, and calls to the node."""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.integration import child_tasks as tasks
from tests.support.processes import is_gone
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero._runtime.executor.children import pool
from zhero._system.os import forks

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="child processes are POSIX only")]
linux = pytest.mark.skipif(sys.platform != "linux", reason="children are forked only on Linux")

TASKS = [task for task in vars(tasks).values() if isinstance(task, zhero.Task) and task.name != "unknown_to_the_node"]


def on_a_node(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test while a node with one worker slot is running."""

    async def scenario(arguments: dict[str, Any]) -> None:
        async with zhero.Node(TASKS, data_dir="none", workers=1, drain_timeout=0), asyncio.timeout(2 * PATIENCE_S):
            await test(**arguments)

    return functools.wraps(test)(lambda **arguments: asyncio.run(scenario(arguments)))


async def run(task: Any, *arguments: Any) -> Any:
    return await (await task.enqueue(*arguments)).result()


async def read(file: Path) -> str:
    await until(file.exists)
    return file.read_text()


# --- soft time limits -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("returns", variants([True, False], in_ci=[True]))
@on_a_node
async def test_timeout_raises_in_the_job_which_can_still_succeed(tmp_path: Path, returns: bool) -> None:
    before = await run(tasks.pids)
    if returns:
        assert await run(tasks.times_out, str(tmp_path), returns) == "too late"
    else:
        with pytest.raises(zhero.JobTimedOut) as failed:
            await run(tasks.times_out, str(tmp_path), returns)
        # Python underlines the call.
        lines = [line.strip() for line in failed.value.remote_traceback.splitlines() if line.strip(" ~^")]
        assert lines[-2:] == ["time.sleep(1000)", "zhero.Interrupted: timeout"]
    assert (tmp_path / "cleaned").read_text() == "timeout"
    assert (await run(tasks.pids))[0] != before[0]


@pytest.mark.parametrize(
    "how", ["sleep", pytest.param("regex", marks=pytest.mark.release), pytest.param("log", marks=pytest.mark.release)]
)
@on_a_node
async def test_cancel_lets_the_job_clean_up_and_then_kills_its_subprocesses(
    tmp_path: Path, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("flood"), "handlers", [logging.NullHandler()])
    monkeypatch.setattr(logging.getLogger("flood"), "propagate", False)
    job = await tasks.cleans_up.enqueue(str(tmp_path), how)
    subprocess = int(await read(tmp_path / "began"))
    assert await job.cancel()
    with pytest.raises(zhero.JobCancelled):
        await job.result()
    assert (tmp_path / "cleaned").read_text() == "cancel True"
    await until(lambda: is_gone(subprocess))


@pytest.mark.release
@on_a_node
async def test_coroutine_is_cancelled_or_interrupted_and_can_await_its_cleanup(tmp_path: Path) -> None:
    for how, expected in (("suspended", {"CancelledError", "Interrupted"}), ("blocking", {"Interrupted"})):
        (folder := tmp_path / how).mkdir()
        job = await tasks.awaits.enqueue(str(folder), how)
        await read(folder / "began")
        await job.cancel()
        assert await read(folder / "cleaned") in expected


@on_a_node
async def test_job_that_ignores_the_interrupt_is_killed_after_its_grace(tmp_path: Path) -> None:
    job = await tasks.resists.enqueue(str(tmp_path))
    subprocess = int(await read(tmp_path / "began"))
    await job.cancel()
    with pytest.raises(zhero.JobCancelled):
        await job.result()
    await until(lambda: is_gone(subprocess))


@pytest.mark.release
@on_a_node
async def test_middleware_can_choose_the_exception(tmp_path: Path) -> None:
    job = await tasks.converts.enqueue(str(tmp_path))
    await read(tmp_path / "began")
    await job.cancel()
    assert await job.result() == "caught cancel"


@pytest.mark.release
@on_a_node
async def test_signal_without_a_request_interrupts_no_job() -> None:
    before = await run(tasks.pids)
    os.kill(before[0], signal.SIGUSR1)
    await run(tasks.signals_itself)
    assert await run(tasks.pids) == before


@pytest.mark.release
def test_grace_is_part_of_the_drain_and_the_jobs_remain_queued(tmp_path: Path) -> None:
    (other := tmp_path / "other").mkdir()

    async def scenario() -> None:
        async with zhero.Node(TASKS, data_dir=tmp_path / "data", drain_timeout=3):
            job = await tasks.cleans_up.enqueue(str(tmp_path))
            resisting = await tasks.resists_for_long.enqueue(str(other))
            subprocesses = [int(await read(folder / "began")) for folder in (tmp_path, other)]
        assert (tmp_path / "cleaned").read_text() == "shutdown True"
        await until(lambda: all(map(is_gone, subprocesses)))
        async with zhero.Node(TASKS, data_dir=tmp_path / "data", workers=0) as node:
            assert (await node.all_jobs()).keys() == {job.id, resisting.id}

    asyncio.run(asyncio.wait_for(scenario(), 2 * PATIENCE_S))


# --- recycling --------------------------------------------------------------------------------------------------------


@on_a_node
async def test_child_is_replaced_after_jobs_per_child() -> None:
    pids = [await run(tasks.two_per_child) for _ in range(5)]
    assert [pids.count(pid) for pid in pids] == [2, 2, 2, 2, 1]
    await until(lambda: is_gone(pids[0]))


@pytest.mark.release
@on_a_node
async def test_leaking_task_runs_with_bounded_memory() -> None:
    leaked = [await run(tasks.leaks) for _ in range(20)]
    assert 1 < max(leaked) <= 150 * 2**20 // tasks.LEAK_BYTES + 1


@pytest.mark.release
@on_a_node
async def test_memory_limit_below_a_new_child_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    assert len({await run(tasks.always_too_large) for _ in range(3)}) == 3
    assert caplog.text.count("child_memory is too low task=always_too_large") == 1


@pytest.mark.release
@on_a_node
async def test_replaced_child_takes_its_subprocesses_along() -> None:
    subprocess = await run(tasks.leaves_a_subprocess)
    await until(lambda: is_gone(subprocess))


@pytest.mark.release
@on_a_node
async def test_idle_child_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "IDLE_TIMEOUT_S", 0.05)
    child, server, _ = await run(tasks.pids)
    await until(lambda: is_gone(child))
    assert (await run(tasks.pids))[1] == server


# --- the fork server --------------------------------------------------------------------------------------------------


@pytest.mark.release
@linux
@on_a_node
async def test_children_share_the_imports_of_the_fork_server() -> None:
    _, server, imported_by = await run(tasks.pids)
    assert imported_by == server != os.getpid()


@linux
@on_a_node
async def test_killed_fork_server_ends_its_children_and_is_replaced(tmp_path: Path) -> None:
    _, server, _ = await run(tasks.pids)
    job = await tasks.cleans_up.enqueue(str(tmp_path))
    subprocess = int(await read(tmp_path / "began"))
    os.kill(server, signal.SIGKILL)
    with pytest.raises(zhero.JobCrashed, match="SIGKILL"):
        await job.result()
    await until(lambda: is_gone(subprocess))
    assert (await run(tasks.pids))[1] != server


@linux
@pytest.mark.release
def test_reload_replaces_the_fork_server_after_its_last_job(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with zhero.Node(TASKS, data_dir="none", drain_timeout=0) as node:
            _, server, _ = await run(tasks.pids)
            job = await tasks.converts.enqueue(str(tmp_path))
            await read(tmp_path / "began")
            node.set_tasks(TASKS)
            assert (await run(tasks.pids))[1] != server
            await job.cancel()
            assert await job.result() == "caught cancel"
            await until(lambda: is_gone(server))

    asyncio.run(asyncio.wait_for(scenario(), 2 * PATIENCE_S))


@pytest.fixture
def unsafe_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "CAN_FORK", False)


@pytest.mark.release
@pytest.mark.usefixtures("unsafe_forks")
@on_a_node
async def test_children_are_fresh_interpreters_where_forking_is_unsafe(tmp_path: Path) -> None:
    child, _, imported_by = await run(tasks.pids)
    assert imported_by == child
    job = await tasks.converts.enqueue(str(tmp_path))
    await read(tmp_path / "began")
    await job.cancel()
    assert await job.result() == "caught cancel"


# --- calls to the node ------------------------------------------------------------------------------------------------


@on_a_node
async def test_job_enqueues_and_frees_its_slot_while_it_waits() -> None:
    assert await run(tasks.enqueues) == 5
    assert await run(tasks.enqueues_async) == [2, 4]
    assert await run(tasks.starts_a_workflow) == 12


@pytest.mark.release
@on_a_node
async def test_refusal_is_raised_in_the_child() -> None:
    with pytest.raises(zhero.JobFailed) as failed:
        await run(tasks.is_refused)
    assert failed.value.kind == "TaskNotFound"


@pytest.mark.release
@on_a_node
async def test_job_continues_after_its_wait_has_timed_out() -> None:
    assert await run(tasks.gives_up_waiting) != await run(tasks.gives_up_waiting)


@pytest.mark.release
@on_a_node
async def test_process_that_a_job_forks_cannot_use_the_connection() -> None:
    assert await run(tasks.enqueues_in_a_fork) == "not bound"


@pytest.mark.release
def test_jobs_from_children_that_exit_at_once_are_distinct_and_run() -> None:
    async def scenario() -> None:
        async with zhero.Node(TASKS, data_dir="none") as node:
            ids = {await run(tasks.enqueues_and_exits) for _ in range(3)}
            assert [await node.result(job_id) for job_id in ids] == [8] * 3

    asyncio.run(asyncio.wait_for(scenario(), PATIENCE_S))


def test_large_argument_and_result_arrive_unchanged() -> None:
    data = os.urandom(16 * 2**20)

    async def scenario() -> None:
        async with zhero.Node(TASKS, data_dir="none", max_payload=len(data) + 100):
            assert await run(tasks.echo, data) == data

    asyncio.run(asyncio.wait_for(scenario(), PATIENCE_S))


@on_a_node
async def test_log_records_reach_the_nodes_handlers_as_part_of_the_job(caplog: pytest.LogCaptureFixture) -> None:
    def add_job_id(record: logging.LogRecord) -> bool:
        record.job_id = zhero.current().job_id if record.name == "shop.orders" else ""
        return True

    caplog.set_level(logging.INFO, "shop")
    with caplog.filtering(add_job_id):  # type: ignore[arg-type]
        job = await tasks.logs.enqueue()
        with pytest.raises(zhero.JobCrashed):
            await job.result()
    order, failure = [vars(record) for record in caplog.records if record.name == "shop.orders"]
    assert (order["msg"], order["customer"], order["funcName"], order["job_id"]) == ("order 17", "ann", "logs", job.id)
    assert failure["exc_text"] == "ValueError: no stock"
