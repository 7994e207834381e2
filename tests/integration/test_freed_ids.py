"""A job that was cancelled, skipped or discarded frees its custom id."""

from __future__ import annotations

import asyncio
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._api.queries.broadcasts import member_jobs
from zhero._model.codec.values import encode
from zhero._model.schema.ids import keyed_id
from zhero._model.schema.requests import Accepted, Enqueue
from zhero._runtime.channel import channel_of
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
TIMEOUT_S = 10.0
APPROVAL = zhero.Message("approval", str)


@zhero.task(result_ttl=60)
async def remind(text: str) -> str:
    if text in ("Discard", "Skip"):
        raise getattr(zhero, text)()
    return await APPROVAL.receive() if text == "wait" else text


now, later = remind.options(id="visit"), remind.options(id="visit", run_in="30d")


async def free_the_id(node: zhero.Node, how: str) -> None:
    job = await (later if how == "cancel" else now).enqueue(how)
    assert not job.existed
    if how == "cancel":
        assert await node.cancel("visit")
    with pytest.raises(zhero.JobFailed):
        await job.result(TIMEOUT_S)
    if how == "Discard":
        assert (await now.enqueue("too early")).existed
        assert await node.discard("visit")


@pytest.mark.parametrize("how", variants(["cancel", "Discard", "Skip"], in_ci=["cancel"]))
async def test_id_and_handles_refer_to_the_next_job(how: str) -> None:
    async with zhero.Node([remind]) as node:
        for _ in range(3):
            await free_the_id(node, how)
        job = await now.enqueue("today")
        assert (job.id, job.existed, await job.result(TIMEOUT_S)) == ("visit", False, "today")
        again = await now.enqueue("again")
        assert (again.existed, await again.result(TIMEOUT_S), await node.result("visit")) == (True, "today", "today")
        views = [await job.view(), await node.job("visit"), await (await remind.get_job("visit")).view()]
        assert [(view.id, view.stage) for view in views] == [("visit", "succeeded")] * 3


@pytest.mark.parametrize("how", variants(["cancel", "Discard"], in_ci=["cancel"]))
async def test_lookups_find_the_next_job_while_it_waits_and_after_it_has_failed(how: str) -> None:
    async with zhero.Node([remind]) as node:
        await free_the_id(node, how)
        job = await later.enqueue(how)
        with pytest.raises(zhero.ParamsInvalid, match="has not finished"):
            await node.run_again("visit")
        assert [(await node.job("visit")).stage, (await job.view()).stage] == ["scheduled"] * 2
        assert await job.cancel()
        assert not (await now.enqueue("Discard")).existed
        with pytest.raises(zhero.JobFailed):
            await job.result(TIMEOUT_S)
        views = [await job.view(), await node.job("visit"), await (await remind.get_job("visit")).view()]
        assert [(view.stage, len(view.attempts), view.can_run_again) for view in views] == [("failed", 1, True)] * 3
        assert (await (await node.run_again("visit", run_in=60)).view()).params == {"text": "Discard"}


async def test_lookups_find_the_next_job_in_the_history() -> None:
    async with TestNode([remind]) as node:
        for _ in range(2):
            await free_the_id(node, "cancel")
            await node.advance(1)
        job = await now.enqueue("today")
        await node.advance(1)
        await node.advance("2d")
        found = await remind.get_job("visit")
        assert [await found.result(TIMEOUT_S), await node.result("visit", TIMEOUT_S)] == ["today"] * 2
        views = [await job.view(), await node.job("visit"), await (await node.run_again("visit")).view()]
        assert [view.params for view in views] == [{"text": "today"}] * 3


@pytest.mark.parametrize("is_stored", variants([False, True], in_ci=[True]))
async def test_cancelled_job_that_still_runs_refuses_its_id(is_stored: bool) -> None:
    has_started, may_end = threading.Event(), threading.Event()

    @zhero.task(result_ttl=60)
    def export(text: str) -> str:
        has_started.set()
        if text == "old" and may_end.wait(TIMEOUT_S):
            raise OSError
        return text

    async with zhero.Node([export]) as node:
        job = await export.options(id="visit").enqueue("old")
        assert await asyncio.to_thread(has_started.wait, TIMEOUT_S)
        assert await node.cancel("visit")
        with pytest.raises(zhero.ParamsInvalid, match="was cancelled, but has not ended"):
            await export.options(id="visit").enqueue("new")
        jobs = [(keyed_id(export.name, "visit"), encode({"text": "new"}, "params"))]
        stored = Enqueue(export.name, jobs, keyed=True, key="visit", is_resent=True, called_at_ms=1)
        with pytest.raises(zhero.ParamsInvalid, match="was cancelled, but has not ended"):
            await channel_of(node).request(stored, Accepted)
        may_end.set()
        with pytest.raises(zhero.JobCancelled):
            await job.result(TIMEOUT_S)
        if is_stored:
            assert not (await channel_of(node).request(stored, Accepted)).existed
        else:
            await export.options(id="visit").enqueue("new")
        assert await node.result("visit", TIMEOUT_S) == "new"


async def test_concurrent_calls_create_one_job() -> None:
    async with zhero.Node([remind], drain_timeout=0) as node, zhero.Node([remind]) as other:
        await (await later.on(node).enqueue("Friday")).cancel()
        jobs = await asyncio.gather(*[later.on(hub).enqueue("Monday") for hub in (node, other) * 5])
        assert sorted(job.existed for job in jobs) == [False] + [True] * 9
        assert [job.params for job in (await node.all_jobs()).values()] == [{"text": "Monday"}]


@pytest.mark.parametrize("how", variants(["cancel", "Discard"], in_ci=["cancel"]))
async def test_id_stays_free_after_the_result_has_expired(how: str) -> None:
    @zhero.task(result_ttl=0)
    async def ping() -> None:
        raise zhero.Discard

    async with TestNode([ping]) as node:
        await ping.options(id="visit", run_in=1).enqueue()
        await node.advance(0 if how == "cancel" else 1)
        assert await (node.cancel if how == "cancel" else node.discard)("visit")
        await node.advance("1h")
        assert not (await ping.options(id="visit", run_in=1).enqueue()).existed
        await node.advance(1)
        await node.advance("2d")
        assert (await ping.options(id="visit").enqueue()).existed, "the failed job holds the id"


async def test_next_job_holds_the_id_after_the_first_is_forgotten() -> None:
    async with TestNode([remind]) as node:
        await free_the_id(node, "cancel")
        await later.enqueue("next month")
        await node.advance("2d")
        assert all(job.existed for job in await asyncio.gather(now.enqueue("a"), now.enqueue("b")))
        await node.advance("28d")
        assert await node.result("visit", TIMEOUT_S) == "next month"
        await node.advance("23h")
        assert (await now.enqueue("too early")).existed


async def test_next_job_gets_its_own_messages() -> None:
    async with TestNode([remind]) as node:
        first = await later.enqueue("wait")
        await APPROVAL.send(first.id, "old")
        await node.cancel("visit")
        job = await now.enqueue("wait")
        await APPROVAL.send(job.id, "new")
        assert await job.result(TIMEOUT_S) == "new"


async def test_cancelled_workflow_frees_its_id() -> None:
    def flow(task: Any, text: str) -> zhero.Flow:
        result = zhero.Flow("reminders", id="visit")
        result.add(remind, result.add(task, text))
        return result

    async with zhero.Node([remind]) as node:
        assert await (await flow(remind.options(run_in="1d"), "Friday").enqueue()).cancel()
        assert await (await flow(remind, "today").enqueue()).result(TIMEOUT_S) == "today"
        assert [step.state for step in (await node.workflow("visit")).steps] == ["succeeded"] * 2


async def test_next_broadcast_lists_its_own_members() -> None:
    refresh = zhero.task(name="refresh", scope="all")(lambda: None)
    async with zhero.Node([refresh]) as node:
        assert await (await refresh.options(id="cache", run_in="1d").enqueue()).cancel()
        await (await refresh.options(id="cache").enqueue()).result(TIMEOUT_S)
        members = await member_jobs(channel_of(node), await node.job("cache"), node.all_jobs, node.history, node.job)
        assert [job.stage for job in members.values()] == ["succeeded"]


async def test_repeated_stored_call_does_not_revive_its_cancelled_job() -> None:
    async with zhero.Node([remind]) as node:

        async def relay(called_at_ms: int) -> bool:
            jobs = [(keyed_id(remind.name, "visit"), encode({"text": "Friday"}, "params"))]
            call = Enqueue(remind.name, jobs, delay_ms=60_000, keyed=True, key="visit", is_resent=True)
            call.called_at_ms = called_at_ms
            return (await channel_of(node).request(call, Accepted)).existed

        called_at_ms = time.time_ns() // 1_000_000 - 1_000
        assert not await relay(called_at_ms)
        assert await node.cancel("visit")
        assert await relay(called_at_ms)
        assert not await relay(time.time_ns() // 1_000_000)


@pytest.mark.release
@pytest.mark.parametrize("is_stale_copy_cancelled", variants([False, True], in_ci=[True]))
async def test_old_journal_neither_revives_the_cancelled_job_nor_cancels_the_next(
    is_stale_copy_cancelled: bool, tmp_path: Path
) -> None:
    folder = tmp_path / "journal"
    async with zhero.Node([remind], data_dir=folder) as node:
        await later.enqueue("Friday")
        if is_stale_copy_cancelled:
            await node.cancel("visit")
    stale = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    async with zhero.Node([remind], data_dir=folder) as first, zhero.Node([remind], data_dir=tmp_path / "b") as second:
        await first.cancel("visit")
        await later.on(first).enqueue("Monday")
        while len((await second.status()).members) < 2:
            await asyncio.sleep(0.01)
        await first.aclose()
        for path, content in stale.items():
            path.write_bytes(content)
        async with zhero.Node([remind], data_dir=folder) as returned:
            assert [job.params for job in (await returned.all_jobs()).values()] == [{"text": "Monday"}]
            assert await returned.wake("visit")
            assert await returned.result("visit", TIMEOUT_S) == "Monday"


@pytest.mark.slow
@pytest.mark.parametrize("how", variants(["cancel", "Discard"], in_ci=["cancel"]))
@pytest.mark.parametrize("returning", variants(["kept", "freed"], in_ci=["freed"]))
async def test_job_survives_the_end_of_another_job_with_its_id(tmp_path: Path, how: str, returning: str) -> None:
    """Two nodes with separate journals that run one after the other are like the sides of a partition."""

    def start(side: str) -> zhero.Node:
        return zhero.Node([remind], data_dir=tmp_path / side)

    async def can_wake(node: zhero.Node) -> bool:
        return len((await node.status()).members) == 2 and await node.wake("visit")

    async with start("freed") as node:
        await free_the_id(node, how)
    async with start("kept"):
        assert not (await later.enqueue("kept")).existed
    async with start("freed" if returning == "kept" else "kept") as node, start(returning) as other:
        await until(partial(can_wake, node))
        assert [await hub.result("visit", timeout=TIMEOUT_S) for hub in (node, other)] == ["kept"] * 2
