"""The job of a thread runs until its function ends, also after its timeout and during a stop."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Annotated, Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._api.queries import waiting
from zhero._cli.main import main
from zhero._model.schema.selectors import Selector
from zhero._runtime.channel import channel_of

pytestmark = pytest.mark.anyio
TIMEOUT_S = 10.0


def unlimited(customer: int) -> None: ...


def per_customer(customer: Annotated[int, zhero.Limit(running=1)]) -> None: ...


@pytest.mark.parametrize(
    ("signature", "options", "settings"),
    variants(
        [
            (unlimited, {"max_running": 1}, {}),
            (per_customer, {}, {}),
            (unlimited, {}, {"max_running": 1}),
            (unlimited, {"unique": zhero.Unique(then="again")}, {}),
        ],
        in_ci=[(unlimited, {"max_running": 1}, {})],
    ),
)
async def test_next_job_waits_for_a_timed_out_thread(
    signature: Any, options: dict[str, Any], settings: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    gate = threading.Event()

    def hang(customer: int) -> None:
        assert gate.wait(TIMEOUT_S)

    # The job is enqueued by code without the limit, so only the current definition can keep the permit.
    async with (
        zhero.Node([zhero.task(name="hang", timeout=0.05)(hang)], **settings) as node,
        asyncio.timeout(TIMEOUT_S),
    ):
        await node.pause("hang")
        first = await node.enqueue("hang", {"customer": 7})
        hang.__annotations__ = signature.__annotations__
        node.set_tasks([zhero.task(name="hang", timeout=0.05, **options)(hang)])
        await node.resume("hang")
        while "its thread keeps running" not in caplog.text:
            await asyncio.sleep(0.01)
        second = await node.enqueue("hang", {"customer": 7})
        assert [(await job.view()).state for job in (first, second)] == ["running", "ready"]
        gate.set()
        await first.result()


@pytest.mark.parametrize("timeout", variants([None, 0.01], in_ci=[0.01]))
async def test_stopped_node_keeps_the_job_of_a_thread_until_it_ends(timeout: float | None) -> None:
    gate, starts = threading.Event(), []

    @zhero.task(timeout=timeout)
    def hang() -> str:
        starts.append(zhero.current().attempt)
        assert gate.wait(TIMEOUT_S)
        return "done"

    async with asyncio.timeout(TIMEOUT_S), zhero.Node([hang]) as first:
        job = await first.enqueue(hang)
        await until(lambda: starts)
        async with zhero.Node([hang]) as second:
            while len((await second.status()).members) < 2:
                await asyncio.sleep(0.01)
            assert await first.aclose(drain_timeout=0.05) == 0
            assert (first.state, (await second.job(job.id)).node) == ("draining", first.name)
            gate.set()
            assert await second.result(job.id) == "done"
            await until(lambda: first.state == "closed")
    assert starts == [1]


@pytest.mark.parametrize("timeout", variants([None, 0.01], in_ci=[0.01]))
def test_thread_is_unwound_when_the_event_loop_of_its_node_ends(
    timeout: float | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    gate, events = threading.Event(), []

    @zhero.task(timeout=timeout)
    def hang() -> None:
        events.append(attempt := zhero.current().attempt)
        try:
            assert attempt > 1 or gate.wait(TIMEOUT_S)
            events.append("worked")
        except zhero.Interrupted:
            events.append("interrupted")
            raise

    async def stop_during_the_job() -> str:
        async with zhero.Node([hang], data_dir=tmp_path / "journal", drain_timeout=0.05):
            job = await hang.enqueue()
            await until(lambda: events and (timeout is None or "its thread keeps running" in caplog.text))
        return job.id

    async def restart(job_id: str) -> None:
        gate.set()
        await until(lambda: len(events) == 2)
        async with zhero.Node([hang], data_dir=tmp_path / "journal") as node:
            await node.result(job_id, TIMEOUT_S)

    asyncio.run(restart(asyncio.run(stop_during_the_job())))
    assert events == [1, "interrupted", 2, "worked"]


async def test_cancelled_thread_still_times_out(caplog: pytest.LogCaptureFixture) -> None:
    started, refused, gate = threading.Event(), threading.Event(), threading.Event()

    @zhero.task(max_running=1)
    def hang() -> None:
        started.set()
        assert refused.wait(TIMEOUT_S)
        zhero.current().set_timeout(0.001)
        assert gate.wait(TIMEOUT_S)
        raise ConnectionError

    async with zhero.Node([hang]):
        job = await hang.enqueue()
        await until(started.is_set)
        assert await job.cancel()
        refused.set()
        await until(lambda: "its thread keeps running" in caplog.text)
        gate.set()
        with pytest.raises(zhero.JobTimedOut):
            await job.result(TIMEOUT_S)


@pytest.mark.parametrize("returns", variants([False, True], in_ci=[True]))
async def test_cancelled_thread_may_succeed_but_is_not_retried(
    returns: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    gate, starts = threading.Event(), []

    @zhero.task(retries=3, backoff=0.01)
    def send() -> str:
        starts.append(zhero.current().attempt)
        assert gate.wait(TIMEOUT_S)
        if not returns:
            raise ConnectionError
        return "sent"

    async with zhero.Node([send], workers=0) as primary, zhero.Node([send]):
        job = await primary.enqueue(send)
        await until(lambda: starts)
        assert await primary.cancel_waiting() == 0
        assert [await job.cancel(), await primary.cancel(job.id)] == [True, True]
        assert await asyncio.to_thread(main, ["cancel", job.id]) == 0
        assert "will not start again, but its run cannot be interrupted" in capsys.readouterr().err
        gate.set()
        (outcome,) = await asyncio.gather(job.result(TIMEOUT_S), return_exceptions=True)
        assert outcome == "sent" if returns else isinstance(outcome, zhero.JobCancelled)
        assert (starts, await job.cancel()) == ([1], False)
        assert await asyncio.to_thread(main, ["cancel", job.id]) == 1
        assert "it has already finished" in capsys.readouterr().err


async def test_thread_that_a_bulk_cancellation_spares_is_still_retried() -> None:
    gate, starts = threading.Event(), []

    @zhero.task(retries=1, backoff=0.01)
    def send() -> None:
        starts.append(zhero.current().attempt)
        assert gate.wait(TIMEOUT_S)
        assert len(starts) == 2

    async with zhero.Node([send]) as node:
        await node.pause(send)
        job = await send.enqueue()
        selection = await waiting.select(channel_of(node), Selector(), None, None)
        await node.resume(send)
        await until(lambda: starts)
        assert (len(selection.jobs), await waiting.cancel(channel_of(node), selection)) == (1, 0)
        gate.set()
        await job.result(TIMEOUT_S)
