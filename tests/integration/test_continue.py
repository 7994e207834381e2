"""A job that raises `Continue` starts afresh under its own id."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from typing import Annotated

import pytest
from fastapi import Depends

import zhero
from tests.support.memory import reachable_bytes
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

seen: list = []


@pytest.fixture(autouse=True)
def clear_seen():
    seen.clear()


@dataclasses.dataclass
class Cursor:
    page: int


@zhero.step
def key_of_step() -> str:
    return zhero.current().step_key


def count_down(cursor: Cursor, keys: list[str] | None = None) -> tuple[str, list[str]]:
    keys = [*(keys or ()), key_of_step()]
    if cursor.page:
        raise zhero.Continue(cursor=Cursor(cursor.page - 1), keys=keys)
    return zhero.current().job_id, keys


@zhero.task
async def on_loop(cursor: Cursor, keys: list[str] | None = None) -> tuple[str, list[str]]:
    return await asyncio.to_thread(count_down, cursor, keys)


in_thread = zhero.task(name="in_thread")(count_down)
in_child = zhero.task(name="in_child", executor="process")(count_down)


@pytest.mark.parametrize("task", variants([on_loop, in_thread, in_child], in_ci=[on_loop]), ids=lambda task: task.name)
async def test_job_keeps_its_id_and_its_steps_run_again_with_new_keys(task):
    async with zhero.Node([task]):
        job = await task.options(id="loop").enqueue(Cursor(3))
        job_id, keys = await job.result(30)
    assert (job_id, len(set(keys))) == ("loop", 4)


async def test_view_shows_the_new_arguments_and_only_the_new_steps():
    @zhero.task
    async def poll(round: int = 0, label: str = "default") -> None:
        seen.append((label, zhero.current().headers))
        await zhero.sleep("1h")
        raise zhero.Continue(round=round + 1)

    async with TestNode([poll]) as node:
        job = await poll.options(headers={"tenant": "7"}).enqueue(label="first")
        await node.advance("150m")
        view = await job.view()
    assert (view.params, [step.outcome for step in view.steps]) == ({"round": 2}, ["sleeping"])
    assert [label for label, _ in seen] == ["first", "first", "default", "default", "default"]
    assert all(headers == {"tenant": "7"} for _, headers in seen)


async def test_each_generation_has_all_retries_and_no_checkpoint_and_does_not_expire():
    @zhero.task(retries=1, backoff="1h", expires="90m")
    async def flaky(left: int) -> None:
        job = zhero.current()
        seen.append((left, job.tries, job.saved))
        if job.saved is None:
            await job.save("tried")
            raise ConnectionError
        if left:
            raise zhero.Continue(left=left - 1)

    async with TestNode([flaky]) as node:
        await flaky.enqueue(2)
        assert [event.kind for event in await node.advance("1d")] == ["succeeded"]
    assert seen == [(left, *run) for left in (2, 1, 0) for run in ((1, None), (2, "tried"))]


async def test_limit_and_deduplication_apply_across_generations():
    @zhero.task(max_running=1, unique=zhero.Unique(by="name"))
    async def take_turns(name: str, left: int = 2) -> None:
        seen.append(name)
        await zhero.sleep("1m")
        if left:
            raise zhero.Continue(name=name, left=left - 1)

    async with TestNode([take_turns]) as node:
        first, _ = await take_turns.enqueue("a"), await take_turns.enqueue("b")
        await node.advance("90s")
        assert (await take_turns.enqueue("a")).id == first.id
        assert [event.kind for event in await node.advance("1h")] == ["succeeded"] * 2
    assert sorted(seen) == ["a"] * 6 + ["b"] * 6


async def test_endless_job_can_be_cancelled():
    @zhero.task
    async def for_ever(round: int = 0) -> None:
        seen.append(round)
        raise zhero.Continue(round=round + 1)

    async with zhero.Node([for_ever]):
        job = await for_ever.enqueue()
        await until(lambda: len(seen) > 20)
        assert await job.cancel()
        with pytest.raises(zhero.JobCancelled):
            await job.result(10)
    assert seen == list(range(len(seen)))


async def session() -> AsyncIterator[None]:
    yield
    seen.append("commit")


async def with_session_on_loop(left: int, db: Annotated[None, Depends(session)]) -> None:
    with_session_in_thread(left, db)


def with_session_in_thread(left: int, db: Annotated[None, Depends(session)]) -> None:
    if left:
        raise zhero.Continue(left=left - 1)


@pytest.mark.parametrize(
    "function", variants([with_session_on_loop, with_session_in_thread], in_ci=[with_session_on_loop])
)
async def test_dependencies_commit_the_work_of_each_generation(function):
    task = zhero.task(function)
    async with zhero.Node([task]):
        await (await task.enqueue(2)).result(10)
    assert seen == ["commit"] * 3


@pytest.mark.parametrize(
    ("options", "arguments", "error", "text"),
    variants(
        [
            ({}, {"valeu": 1}, zhero.ParamsInvalid, "valeu"),
            ({}, {}, zhero.ParamsInvalid, "value"),
            ({}, {"value": object()}, zhero.ParamsInvalid, "object"),
            ({}, {"value": "x" * 300_000}, zhero.ParamsInvalid, "pass its key"),
            ({"delivery": "at_most_once"}, {"value": 1}, zhero.TaskInvalid, "at-most-once"),
            ({"scope": "all"}, {"value": 1}, zhero.TaskInvalid, "broadcast"),
        ],
        in_ci=[({}, {"valeu": 1}, zhero.ParamsInvalid, "valeu")],
    ),
)
async def test_wrong_use_raises_at_the_call(options, arguments, error, text):
    @zhero.task(**options)
    async def attempt(value: object) -> None:
        with pytest.raises(error, match=text):
            zhero.Continue(**arguments)
        seen.append("checked")

    async with TestNode([attempt]) as node:
        await attempt.enqueue(0)
        await node.advance(0)
    assert seen == ["checked"]


def test_arguments_need_names():
    with pytest.raises(zhero.ParamsInvalid, match="by name"):
        zhero.Continue(2)


async def test_workflow_step_and_scheduled_run_cannot_continue():
    @zhero.task
    async def again() -> None:
        raise zhero.Continue

    @zhero.task(frequency="1h")
    async def hourly() -> None:
        raise zhero.Continue

    async with TestNode([again, hourly]) as node:
        flow = zhero.Flow("flow")
        flow.add(again)
        await flow.enqueue()
        errors = {event.name: event.error for event in await node.advance("61m")}
    assert "a step of a workflow" in errors["again"]
    assert "a scheduled run" in errors["hourly"]


async def test_direct_call_raises_the_signal_with_its_arguments():
    with pytest.raises(zhero.Continue) as raised:
        await on_loop.run(Cursor(1))
    assert raised.value.arguments["cursor"] == Cursor(0)


async def test_signal_of_a_task_that_a_job_has_called_directly_fails_the_job():
    @zhero.task
    async def outer() -> None:
        await on_loop.run(Cursor(1))

    async with TestNode([outer]) as node:
        await outer.enqueue()
        (event,) = await node.advance(0)
    assert (event.kind, "called directly" in event.error) == ("failed", True)


@pytest.mark.parametrize("other", [ValueError("lost"), zhero.Retry("lost")])
async def test_error_of_another_branch_wins_over_the_signal(other):
    @zhero.task
    async def both(is_first: bool = True) -> None:
        if is_first:
            raise BaseExceptionGroup("branches", [zhero.Continue(is_first=False), other])

    async with TestNode([both]) as node:
        await both.enqueue()
        assert [event.kind for event in await node.advance(0)] == ["failed"]


async def test_signal_in_a_task_group_starts_the_job_afresh():
    @zhero.task
    async def in_group(is_first: bool = True) -> None:
        if is_first:
            raise BaseExceptionGroup("branches", [zhero.Continue(is_first=False)])

    async with TestNode([in_group]) as node:
        await in_group.enqueue()
        assert [event.kind for event in await node.advance(0)] == ["succeeded"]


@pytest.mark.parametrize("key", variants(["", "fixed"], in_ci=["fixed"]))
async def test_plain_message_that_was_read_is_not_delivered_again(key):
    deposit, stop = zhero.Message("deposit", int), zhero.Message("stop", str)

    @zhero.task
    async def account(round: int = 0) -> None:
        if round == 1:
            seen.append(await stop.receive())
        else:
            seen.append(await deposit.receive(key=key))
        raise zhero.Continue(round=round + 1)

    async with TestNode([account]) as node:
        job = await account.options(run_in=1).enqueue()
        await deposit.send(job.id, 100, key=key)
        await stop.send(job.id, "unread")
        (event,) = await node.advance(2)
    assert (seen, event.kind, "queued=True" in event.error) == ([100, "unread"], "failed", True)


async def test_export_keeps_the_generation(tmp_path):
    @zhero.task
    async def slow(left: int) -> None:
        seen.append(await asyncio.to_thread(key_of_step))
        await zhero.sleep("1h")
        if left:
            raise zhero.Continue(left=left - 1)

    async with TestNode([slow]) as node:
        await slow.enqueue(2)
        await node.advance("90m")
        await node.export_jobs(tmp_path / "jobs")
    async with TestNode([slow]) as node:
        await node.import_jobs(tmp_path / "jobs")
        assert [event.kind for event in await node.advance("1d")] == ["succeeded"]
    assert len(set(seen)) == 3


@pytest.mark.release
@pytest.mark.timeout(1_800)
async def test_loop_of_100_000_rounds_runs_in_bounded_memory(tmp_path):
    @zhero.step
    async def poll(round: int) -> str:
        return f"{round:0100}"

    @zhero.task(announce=False)
    async def loop(first: int) -> int:
        for round in range(first, first + 10):
            await poll(round)
        if first in (20_000, 99_990):
            seen.append(reachable_bytes())
        if round < 99_999:
            raise zhero.Continue(first=round + 1)
        return round + 1

    async with zhero.Node([loop], data_dir=tmp_path):
        assert await (await loop.enqueue(0)).result(1_700) == 100_000
    early_bytes, late_bytes = seen
    assert late_bytes - early_bytes < 2_000_000  # The results of the steps in between have 8 MB.
