"""Only a person deletes a failed job: a node refuses new work instead. A schedule keeps its latest failed runs."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._model.schema.limits import Limits

pytestmark = pytest.mark.anyio

SERVER = {"is_down": True}


@zhero.task(announce=False)
async def send_receipt(order: int) -> None:
    if SERVER["is_down"]:
        raise ConnectionError("the mail server is down")


@pytest.fixture(autouse=True)
def _server_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SERVER, "is_down", True)


async def fail_receipts(node: zhero.Node, count: int) -> None:
    total = (await node.status()).dead + count
    await send_receipt.on(node).enqueue_many({"order": order} for order in range(count))
    await until_failed(node, total)


async def until_failed(node: zhero.Node, count: int) -> None:
    async def has_count() -> bool:
        return (await node.status()).dead == count

    await until(has_count, timeout_s=60)


async def problem_kinds(node: zhero.Node) -> list[str]:
    return [problem.kind for problem in await node.problems() if problem.kind.endswith("failed_jobs")]


async def test_failed_jobs_are_reported_early_and_then_fill_the_node() -> None:
    async with zhero.Node([send_receipt], max_jobs=100) as node:
        await fail_receipts(node, 9)
        assert await problem_kinds(node) == []
        await fail_receipts(node, 1)
        assert await problem_kinds(node) == ["many_failed_jobs"]
        await fail_receipts(node, 90)
        assert await problem_kinds(node) == ["full_of_failed_jobs"]
        with pytest.raises(zhero.QueueFull, match=r"failed jobs use 100% .* retry or discard them"):
            await send_receipt.enqueue(0)
        first, *_ = await node.failed_jobs()
        assert await node.discard(first)
        SERVER["is_down"] = False
        assert await node.retry_failed() == 99
        await until(lambda: is_empty(node))
        await (await send_receipt.enqueue(0)).result()
        assert await problem_kinds(node) == []


async def has_two_members(node: zhero.Node) -> bool:
    return len((await node.status()).members) == 2


async def is_empty(node: zhero.Node) -> bool:
    return not await node.all_jobs(limit=1)


async def test_restart_with_a_lower_limit_keeps_the_failed_jobs(tmp_path: Path) -> None:
    async with zhero.Node([send_receipt], data_dir=tmp_path) as node:
        await fail_receipts(node, 50)
    async with zhero.Node([send_receipt], data_dir=tmp_path, max_jobs=10, max_bytes=1_000) as node:
        assert len(await node.failed_jobs()) == 50
        assert await node.discard_failed() == 50


async def test_import_is_refused_if_its_failed_jobs_do_not_fit(tmp_path: Path) -> None:
    async with zhero.Node([send_receipt]) as node:
        await fail_receipts(node, 50)
        await node.export_jobs(tmp_path / "jobs.jsonl")
    async with zhero.Node([send_receipt], cluster="small", max_jobs=40) as node:
        with pytest.raises(zhero.QueueFull):
            await node.import_jobs(tmp_path / "jobs.jsonl")


@pytest.mark.release
async def test_many_failed_jobs_survive_a_handoff_and_an_import(tmp_path: Path) -> None:
    async with zhero.Node([send_receipt], name="second") as second:
        async with zhero.Node([send_receipt], name="first") as first:
            await until(lambda: has_two_members(second))
            await fail_receipts(first, 10_500)
        assert (await second.status()).dead == 10_500
        await second.export_jobs(tmp_path / "jobs.jsonl")
    async with zhero.Node([send_receipt], cluster="restored") as node:
        await node.import_jobs(tmp_path / "jobs.jsonl")
        assert (await node.status()).dead == 10_500


@pytest.mark.release
@pytest.mark.parametrize("scope", variants(["any", "all"], in_ci=["any"]))
async def test_each_schedule_keeps_its_latest_failed_runs(monkeypatch: pytest.MonkeyPatch, scope: str) -> None:
    monkeypatch.setattr("zhero._runtime.settings.settings.Limits", partial(Limits, failed_runs_max_count=2))
    started: dict[str, int] = {"periodic": 0, "ann": 0, "bob": 0, "extra": 0}

    def fail(source: str) -> None:
        started[source] += 1
        raise ValueError(f"{source} {started[source]}")

    @zhero.task(frequency="20ms", scope=scope, announce=False)
    async def poll(source: str = "periodic") -> None:
        if started[source] < 5:
            fail(source)

    @zhero.task(scope=scope, announce=False)
    async def report(source: str) -> None:
        if started[source] < 5:
            fail(source)

    async with zhero.Node([poll, report]) as node:
        for _ in range(5):
            await poll.options(extra=True).enqueue("extra")
        for name in ("ann", "bob"):
            await node.plan(name, report, {"source": name}, frequency="100ms")
        await until(lambda: min(started.values()) == 5)

        async def has_expected_jobs() -> bool:
            errors = {job.error.rpartition(": ")[2] for job in (await node.failed_jobs()).values()}
            latest = {f"{source} {number}" for source in ("periodic", "ann", "bob") for number in (4, 5)}
            return errors == latest | {f"extra {number}" for number in range(1, 6)}

        await until(has_expected_jobs)
