"""The outcome of a job is what its code did."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from fastapi import Depends

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
TIMEOUT_S = 10.0


@zhero.step(retries=3)
async def raise_in_step(signal: str) -> None:
    raise getattr(zhero, signal)(run_in=0)


@pytest.mark.parametrize("signal", variants(["Retry", "Snooze"], in_ci=["Retry"]))
async def test_signal_passes_through_except_exception(signal: str) -> None:
    @zhero.task(retries=1)
    async def work() -> int:
        if zhero.current().attempt == 1:
            try:
                await raise_in_step(signal)
            except Exception:
                return 0
        return zhero.current().attempt

    async with TestNode([work]):
        assert await (await work.enqueue()).result(TIMEOUT_S) == 2


async def test_snoozed_job_has_not_failed() -> None:
    @zhero.task
    async def poll() -> None:
        raise zhero.Snooze("not ready", run_in="1h")

    async with TestNode([poll]) as node:
        job = await poll.enqueue()
        await node.advance(1)
        view = await job.view()
        assert (view.status, [attempt.status for attempt in view.attempts]) == ("snoozed", ["snoozed"])
        assert view.stage == "retrying"


async def test_timeout_ends_when_the_function_returns() -> None:
    commits: list[int] = []

    async def session() -> AsyncIterator[None]:
        yield
        await asyncio.sleep(0.02)
        commits.append(zhero.current().attempt)

    @zhero.task(retries=1, backoff=0.01)
    async def write(db: None = Depends(session)) -> str:
        zhero.current().set_timeout(0)
        return "written"

    async with zhero.Node([write]):
        assert (await (await write.enqueue()).result(TIMEOUT_S), commits) == ("written", [1])


async def test_batch_that_returns_after_its_timeout_has_the_outcomes_of_its_items() -> None:
    @zhero.batch(size=2, wait=TIMEOUT_S, timeout=0.01)
    async def halve(numbers: list[int]) -> list[int | BaseException]:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            pass
        return [ValueError("odd") if number % 2 else number // 2 for number in numbers]

    async with zhero.Node([halve]):
        even, odd = await halve.enqueue_many([4, 5])
        assert await even.result(TIMEOUT_S) == 2
        with pytest.raises(zhero.JobFailed, match="ValueError: odd"):
            await odd.result(TIMEOUT_S)


async def test_job_that_returns_at_the_shutdown_does_not_run_again(tmp_path: Any) -> None:
    starts: list[int] = []

    @zhero.task
    async def finish_early() -> str:
        starts.append(zhero.current().attempt)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            pass
        return "done"

    async with zhero.Node([finish_early], data_dir=tmp_path / "journal", drain_timeout=0.05):
        job = await finish_early.enqueue()
        await until(lambda: starts)
    async with zhero.Node([finish_early], data_dir=tmp_path / "journal") as node:
        assert (await node.result(job.id, TIMEOUT_S), starts) == ("done", [1])


@pytest.mark.parametrize("rule", [zhero.Unique("feed"), zhero.Unique("feed", then="raise", per="1h")])
async def test_own_call_is_no_duplicate(rule: zhero.Unique) -> None:
    pages: list[int] = []

    @zhero.task(unique=rule)
    async def fetch(feed: str, page: int) -> None:
        pages.append(page)
        if page < 3:
            await fetch.options(run_in=1).enqueue(feed, page + 1)
            try:
                assert (await fetch.enqueue(feed, 100)).existed
            except zhero.AlreadyQueued:
                pass

    async with TestNode([fetch]) as node:
        await fetch.enqueue("news", 1)
        await node.advance("1m")
        assert (pages, list(await node.failed_jobs())) == ([1, 2, 3], [])


async def test_step_is_skipped_if_it_cannot_take_the_result_of_a_skipped_step() -> None:
    calls: list[tuple[str, Any]] = []

    @zhero.task
    async def find(name: str) -> str:
        if name == "gone":
            raise zhero.Skip
        return name

    @zhero.task
    async def names() -> list[str]:
        return ["gone", "here"]

    @zhero.task
    async def strict(name: str) -> str:
        calls.append(("strict", name))
        return name

    @zhero.task
    async def lenient(name: str | None) -> None:
        calls.append(("lenient", name))

    @zhero.task
    async def strict_list(names: list[str]) -> None:
        calls.append(("strict_list", names))

    @zhero.task
    async def lenient_list(names: list[str | None]) -> None:
        calls.append(("lenient_list", names))

    flow = zhero.Flow("files")
    flow.add(lenient, flow.add(strict, flow.add(strict, flow.add(find, "gone"))))
    mapped = flow.map(strict, flow.map(find, flow.add(names)))
    flow.add(strict_list, mapped)
    flow.add(strict_list, [flow.add(find, "gone"), flow.add(find, "here")])
    flow.add(lenient_list, mapped)
    async with TestNode([names, find, strict, lenient, strict_list, lenient_list]):
        await (await flow.enqueue()).result(TIMEOUT_S)
    assert sorted(calls) == [("lenient", None), ("lenient_list", [None, "here"]), ("strict", "here")]
