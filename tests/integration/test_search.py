"""Tests of the search over waiting, running, failed and finished jobs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero._api.queries import failures
from zhero._system.errors import ParamsInvalid

pytestmark = pytest.mark.anyio

Jobs = dict[str, zhero.Job[Any]]


@zhero.task(sensitive=["card"])
async def receipt(order: int, then: str = "", card: str = "gold-card") -> None:
    if then == "hang":
        await asyncio.Event().wait()
    if then == "fail":
        raise OSError(f"SMTP refused {card}")


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[zhero.Node]:
    async with zhero.Node([receipt], cluster="search", data_dir=tmp_path, drain_timeout=0.1) as node:
        yield node


async def finish(job: zhero.Job[Any]) -> zhero.Job[Any]:
    with suppress(zhero.JobFailed):
        await job.result(10)
    return job


async def wait_for_history(node: zhero.Node, count: int) -> None:
    async with asyncio.timeout(10):
        while len(await node.history()) < count:
            await asyncio.sleep(0.02)


@pytest.fixture
async def jobs(node: zhero.Node) -> Jobs:
    """Return one job in each state for order 4711, in the order of the search results."""
    jobs = {
        "running": await receipt.enqueue(4711, "hang"),
        "delayed": await receipt.options(run_in=3600, id="Invoice-17").enqueue(4711),
        "dead": await finish(await receipt.enqueue(4711, "fail", "gold-card")),
        "succeeded": await finish(await receipt.enqueue(4711, card="gold-card")),
    }
    await finish(await receipt.enqueue(5))
    await wait_for_history(node, 3)
    return jobs


async def test_number_finds_each_job_once_in_any_state(node: zhero.Node, jobs: Jobs) -> None:
    async with zhero.Client("search") as client:
        found = await client.search("4711")
    assert list(found) == [job.id for job in jobs.values()]
    assert [job.state for job in found.values()][1:] == ["delayed", "dead", "succeeded"]
    assert found.more is None


async def test_id_task_and_error_are_searched(node: zhero.Node, jobs: Jobs) -> None:
    for job in jobs.values():
        assert list(await node.search(job.id)) == [job.id]
    assert list(await node.search("invoice-1")) == ["Invoice-17"]
    assert list(await node.search("smtp")) == [jobs["dead"].id]
    assert len(await node.search("Receipt")) == 5


async def test_sensitive_value_is_not_found(node: zhero.Node, jobs: Jobs) -> None:
    await receipt.options(run_in=3600).enqueue(1, card="gold-card")
    assert not await node.search("gold")


@pytest.mark.parametrize("limit", variants([1, 2, 3], in_ci=[2]))
async def test_pages_list_each_job_once(node: zhero.Node, jobs: Jobs, limit: int) -> None:
    page = await node.search("4711", limit=limit)
    found = list(page)
    while page.more is not None:
        page = await node.search("4711", limit=limit, after=page.more)
        assert len(page) <= limit
        found += page
    assert found == [job.id for job in jobs.values()]


async def test_job_that_has_finished_twice_is_listed_once(node: zhero.Node, jobs: Jobs) -> None:
    await node.retry(jobs["dead"].id)
    await wait_for_history(node, 4)
    await node.discard(jobs["dead"].id)
    assert [job.attempt for job in (await node.search("smtp")).values()] == [2]


@pytest.mark.parametrize(
    "arguments",
    variants(
        [{"text": " "}, {"text": 4711}, {"text": "a", "limit": 0}, {"text": "a", "after": "nowhere"}],
        in_ci=[{"text": " "}],
    ),
)
async def test_invalid_search_is_refused(node: zhero.Node, arguments: dict[str, Any]) -> None:
    with pytest.raises(ParamsInvalid):
        await node.search(**arguments)


@zhero.task(retries=1, backoff=0.01)
async def flaky(order: int, to: str) -> None:
    if zhero.current().attempt == 1:
        raise ConnectionError("reset by the mail server")


async def test_waiting_and_finished_jobs_are_found_by_the_same_texts() -> None:
    async with zhero.Node([flaky]) as node:
        await (await flaky.enqueue(4711, "Straße")).result(30)
        await flaky.options(run_in=3600).enqueue(4711, "Straße")
        expected = {"4711 ": 2, "order=4711": 2, "to='Straße'": 2, "STRASSE": 2, "47": 0, "order=47": 0, "reset by": 1}
        assert {text: len(await node.search(text)) for text in expected} == expected


async def test_exception_class_is_refused_as_an_error_filter(node: zhero.Node, jobs: Jobs) -> None:
    for method in ("failed_jobs", "retry_failed", "discard_failed"):
        with pytest.raises(ParamsInvalid, match="pass it as `text`"):
            await getattr(node, method)(error=OSError)
    assert list(await node.failed_jobs(text="OSError")) == [jobs["dead"].id]


async def test_shortened_string_finds_waiting_and_finished_jobs(node: zhero.Node) -> None:
    letter = "Dear Ann,\nyour order has been shipped.\n" * 10
    waiting = await receipt.options(run_in=3600).enqueue(1, letter)
    finished = await finish(await receipt.enqueue(2, letter))
    await receipt.options(run_in=3600).enqueue(3, "Dear Ann,", card=letter)
    await wait_for_history(node, 1)
    for shown in (f"{letter[:120]}… (390 characters)", *(f"{repr(letter)[:end]}..." for end in range(39, 44))):
        for text in (shown, f"then={shown}"):
            assert list(await node.search(text)) == [waiting.id, finished.id], text
    assert not await node.search("then='D...")
    assert not await node.search("order=9 then='Dear Ann,\\nyour order has been...")


@pytest.mark.parametrize(
    "method", variants(["job", "result", "cancel", "retry", "discard", "stack", "workflow", "run_again"], in_ci=["job"])
)
async def test_id_with_a_lone_surrogate_is_unknown(method: str) -> None:
    async with zhero.Node([flaky]) as node:
        with pytest.raises(zhero.JobNotFound):
            await getattr(node, method)("order-\ud800")
        assert not await node.search("order-\ud800")


async def test_answers_from_the_history_say_how_far_back_they_reach(node: zhero.Node, jobs: Jobs) -> None:
    page = await node.history()
    assert page.kept_since is not None
    assert (await node.job(jobs["running"].id)).enqueued_at <= page.kept_since <= page[-1].ended_at
    assert (await node.search("no such text")).kept_since == page.kept_since
    assert page.to_dict()["kept_since"] == page.kept_since.isoformat()


async def test_retried_errors_are_grouped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with zhero.Node([flaky, receipt], data_dir=tmp_path) as node:
        await finish(await receipt.enqueue(1, "fail", "gold-card"))
        retried = [await finish(await flaky.enqueue(order, "ann")) for order in range(3)]
        groups = await node.failure_groups(attempts=True)
        assert [(group.name, group.error, group.count) for group in groups] == [
            ("flaky", "ConnectionError: reset by the mail server", 3),
            ("receipt", "OSError: SMTP refused (hidden)", 1),
        ]
        assert (groups[0].example, groups.kept_since) == (retried[-1].id, (await node.history()).kept_since)
        assert await node.failure_groups("receipt", attempts=True) == groups[1:]
        assert await node.failure_groups(text="Mail Server", attempts=True) == groups[:1]

        monkeypatch.setattr(failures, "ATTEMPTS_MAX_COUNT", 2)
        newest = await node.failure_groups(attempts=True)
        assert [(group.count, group.first_at) for group in newest] == [(2, newest.kept_since)]
