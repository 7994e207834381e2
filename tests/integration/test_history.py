"""Tests of the job history on one node: what it records, how it is searched, and what it must not store."""

from __future__ import annotations

import asyncio
import json
import logging
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero._runtime.history import archive, buffer, recorder
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

MARKER = "s3cr3t-marker"
LOGGER = logging.getLogger("shop")


@zhero.task(retries=2, backoff=0.001)
async def invoice(customer: int, failures: int = 0, extra: Any = None) -> str:
    attempt = zhero.current().attempt
    if failures:
        LOGGER.warning("attempt %d for <b>%d</b>", attempt, customer)
    if attempt <= failures:
        raise ConnectionError("the Mail server is down")
    return f"sent {customer}"


@zhero.task(sensitive=["card"], retries=1, backoff=0.001)
def pay(card: str, note: Any, fails: bool = False) -> dict[str, str]:
    LOGGER.warning("charging %s", card)
    LOGGER.warning("%s%s", "x" * 980, card)
    zhero.current().node.log(f"card {card}", "debug")
    if fails:
        raise ValueError(f"{card} was declined")
    return {"charged": card}


@zhero.task
async def order(customer: int) -> str:
    return (await invoice.options(id=f"invoice-{customer}").enqueue(customer)).id


@zhero.task(history=False, result_ttl=3600)
async def ping(note: str) -> None: ...


@zhero.task(timeout=0.01)
async def hang() -> None:
    await asyncio.Event().wait()


@zhero.task
async def echo(value: Any, number: int = 0) -> Any:
    return value


@zhero.task(executor="process")
def in_child(customer: int) -> None:
    LOGGER.warning("a line from the child")


TASKS = [invoice, pay, order, ping, hang, echo, in_child]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[zhero.Node]:
    async with zhero.Node(TASKS, name="web-1", data_dir=tmp_path / "data") as node:
        yield node


async def finished(job: zhero.Job[Any]) -> zhero.Job[Any]:
    with suppress(zhero.JobFailed):
        await job.result(timeout=30)
    return job


def file_bytes(tmp_path: Path) -> bytes:
    files = [*(tmp_path / "data").glob("history.sqlite*")]
    assert files
    return b"".join(file.read_bytes() for file in files)


async def test_finished_job_shows_its_arguments_result_and_attempts(node: zhero.Node) -> None:
    job = await finished(await invoice.enqueue(7, failures=2))
    view = await node.job(job.id)
    assert view == await job.view()
    assert (view.name, view.state, view.queue_name, view.node) == ("invoice", "succeeded", "default", "web-1")
    assert (view.params, view.result, view.error) == ({"customer": 7, "failures": 2}, "sent 7", None)
    assert [(item.number, item.node, item.status, item.error, item.log) for item in view.attempts] == [
        (1, "web-1", "failed", "ConnectionError: the Mail server is down", ("WARNING shop: attempt 1 for <b>7</b>",)),
        (2, "web-1", "failed", "ConnectionError: the Mail server is down", ("WARNING shop: attempt 2 for <b>7</b>",)),
        (3, "web-1", "succeeded", None, ("WARNING shop: attempt 3 for <b>7</b>",)),
    ]
    assert "raise ConnectionError" in (view.attempts[0].traceback or "")
    times = [at for at in (view.enqueued_at, view.started_at, view.ended_at) if at is not None]
    assert (len(times), times) == (3, sorted(times))
    assert json.loads(json.dumps(view.to_dict()))["attempts"][0]["number"] == 1


async def test_failed_job_has_its_attempts_and_one_entry_for_each_finish(node: zhero.Node) -> None:
    job = await finished(await invoice.enqueue(7, failures=3))
    view = await node.job(job.id)
    assert (view.state, len(view.attempts)) == ("dead", 3)
    await node.retry(job.id)
    await job.result(timeout=30)
    assert [view.state for view in await node.history(text=job.id)] == ["succeeded", "failed"]
    assert [item.number for item in (await node.job(job.id)).attempts] == [1, 2, 3, 4]


async def test_jobs_that_finish_without_a_result_are_recorded(node: zhero.Node) -> None:
    cancelled = await invoice.options(run_in=3600).enqueue(1)
    await cancelled.cancel()
    await node.pause(invoice)
    await finished(await invoice.options(expires=0.01).enqueue(2))
    await finished(await hang.enqueue())
    assert [(view.state, view.params) for view in await node.history()] == [
        ("timed_out", {}),
        ("expired", {"customer": 2}),
        ("cancelled", {"customer": 1}),
    ]
    assert (await cancelled.view()).attempts == ()


async def test_search_finds_jobs_by_any_value(node: zhero.Node) -> None:
    before = datetime.now(UTC)
    first = await finished(await invoice.enqueue(4711, extra={"lines": [{"sku": "Größe-XL"}], "sum": Decimal("9.50")}))
    second = await finished(await invoice.options(id="Order-9", queue="slow").enqueue(47, failures=3))
    third = await finished(await echo.enqueue(True))

    async def found(*args: Any, **filters: Any) -> list[str]:
        return [view.id for view in await node.history(*args, **filters)]

    assert await found(since=before) == [third.id, second.id, first.id]
    assert await found(until=before) == await found(until=timedelta(hours=1)) == []
    assert await found(invoice) == await found(text="INVOICE") == [second.id, first.id]
    for text in ("4711", "GRÖSSE-xl", "9.50", first.id, first.id[-20:]):
        assert await found(text=text) == [first.id]
    for text in ("mail SERVER", "order-9"):
        assert await found(text=text) == [second.id]
    assert await found(text="customer") == await found(text="%") == []
    assert await found(params={"customer": 47}) == await found(params={"customer": "47"}) == [second.id]
    assert await found(params={"customer": 47, "failures": 0}) == await found(params={"failures": 47}) == []
    assert await found(params={"value": "true"}) == [third.id]
    assert await found(status="failed") == await found(queue="slow") == [second.id]
    assert await found("invoice", status=["failed", "succeeded"]) == [second.id, first.id]


async def test_pages_list_each_job_once(node: zhero.Node) -> None:
    jobs = await node.enqueue_many(echo, [{"value": "x" * 8_000, "number": number} for number in range(70)])
    await asyncio.gather(*map(finished, jobs))
    pages = [await node.history(limit=35)]
    pages.append(await node.history(limit=35, after=pages[0].more))
    assert [len(page) for page in pages] == [35, 35]
    assert pages[1].more is None
    assert {view.id for page in pages for view in page} == {job.id for job in jobs}


@pytest.mark.parametrize(
    "arguments",
    variants(
        [
            {"limit": 0},
            {"limit": 1_001},
            {"after": "x"},
            {"status": "done"},
            {"status": []},
            {"since": datetime(2026, 1, 1)},
            {"until": 5},
            {"params": [1]},
            {"text": 4711},
            {"parent": 1},
        ],
        in_ci=[{"limit": 0}],
    ),
)
async def test_invalid_filter_is_refused(arguments: dict[str, Any]) -> None:
    with pytest.raises(zhero.ParamsInvalid, match=next(iter(arguments))):
        await zhero.Node([]).history(**arguments)


async def test_job_knows_the_job_that_enqueued_it(node: zhero.Node) -> None:
    parent = await order.options(id="order-3").enqueue(3)
    await node.result(await parent.result(timeout=30), timeout=30)
    assert (await node.job("invoice-3")).enqueued_by == "order-3"
    assert [view.id for view in await node.history(parent="order-3")] == ["invoice-3"]


async def test_finished_workflow_lists_its_steps(node: zhero.Node) -> None:
    flow = zhero.Flow("billing", id="billing-1")
    customers = flow.add(echo, [1, 2])
    flow.add(echo, flow.map(invoice, customers))
    await (await flow.enqueue()).result(timeout=30)
    steps = await node.history(parent="billing-1")
    assert sorted((view.step.number, view.step.is_element, view.name) for view in steps if view.step) == [
        (1, False, "echo"),
        (2, False, "invoice"),
        (2, True, "invoice"),
        (2, True, "invoice"),
        (3, False, "echo"),
    ]
    assert (await node.job("billing-1")).state == "succeeded"


async def test_run_again_needs_the_complete_arguments(node: zhero.Node) -> None:
    job = await finished(await invoice.options(id="first", queue="slow").enqueue(7))
    again = await node.run_again(job.id)
    assert again.id != job.id
    assert await again.result(timeout=30) == "sent 7"
    assert (await again.view()).queue_name == "slow"
    for refused, reason in (
        (await finished(await pay.enqueue(MARKER, "")), "sensitive"),
        (await finished(await echo.enqueue("x" * 20_000)), "too large"),
        (await invoice.options(run_in=3600).enqueue(1), "not finished"),
    ):
        with pytest.raises(zhero.ParamsInvalid, match=reason):
            await node.run_again(refused.id)
    with pytest.raises(zhero.JobNotFound):
        await node.run_again("nothing")


@pytest.mark.parametrize(
    "value",
    variants(["y" * 20_000, b"y" * 900_000, ["y"] * 20_000], in_ci=["y" * 20_000]),
    ids=["text", "bytes", "list"],
)
async def test_large_values_are_shortened_and_small_ones_stay_searchable(node: zhero.Node, value: Any) -> None:
    await finished(await echo.enqueue(value, 4711))
    (view,) = await node.history(params={"number": 4711})
    assert view.is_truncated
    assert "y" in view.params["value"]
    assert len(view.params["value"]) < 600 > len(view.result)


async def test_sensitive_value_appears_nowhere_in_the_file(node: zhero.Node, tmp_path: Path) -> None:
    jobs = [
        await pay.options(id=f"pay-{MARKER}").enqueue(MARKER, {"copy": [MARKER], "order": 4711}),
        await pay.enqueue(MARKER, "x" * 495 + MARKER + "x" * 20_000, fails=True),
        await pay.enqueue(MARKER, MARKER * 50_000, fails=True),
        await pay.options(run_in=3600).enqueue(MARKER, MARKER),
    ]
    await jobs[-1].cancel()
    flow = zhero.Flow("payments")
    flow.add(pay, MARKER, "")
    await asyncio.gather(*map(finished, [*jobs, await flow.enqueue()]))
    assert len(await node.history(pay)) == 5
    (view,) = await node.history(text="4711")
    assert (view.params["card"], view.result) == ("(hidden)", {"charged": "(hidden)"})
    assert (await jobs[0].view()).attempts[0].log[0] == "WARNING shop: charging (hidden)"
    assert not await node.history(params={"card": MARKER})
    assert MARKER[:5].encode() not in file_bytes(tmp_path)


@pytest.mark.release
async def test_log_lines_of_a_child_process_are_recorded(node: zhero.Node) -> None:
    job = await finished(await in_child.enqueue(1))
    assert (await job.view()).attempts[0].log == ("WARNING shop: a line from the child",)


async def test_task_without_history_stays_out_of_the_file(node: zhero.Node, tmp_path: Path) -> None:
    job = await finished(await ping.enqueue(MARKER))
    cancelled = await ping.options(run_in=3600).enqueue(MARKER)
    await cancelled.cancel()
    assert [(await item.view()).state for item in (job, cancelled)] == ["succeeded", "cancelled"]
    assert (await node.timeline()).summary["ping"].succeeded == 1
    assert MARKER.encode() not in file_bytes(tmp_path)


async def test_node_without_history_writes_no_file(tmp_path: Path) -> None:
    async with zhero.Node(TASKS, data_dir=tmp_path, history=False) as node:
        job = await finished(await invoice.enqueue(7))
        assert (await job.view()).params == {"customer": 7}
        assert not (await node.history()).on_disk
    assert not [*tmp_path.glob("history*")]


async def test_job_in_memory_is_known_for_result_ttl() -> None:
    @zhero.task(result_ttl=0.05)
    async def brief() -> None: ...

    async with zhero.Node([brief, ping]) as node:
        jobs = [await finished(await brief.enqueue()), await finished(await ping.enqueue(""))]
        async with asyncio.timeout(30):
            while len(await node.history()) > 1:
                await asyncio.sleep(0.02)
        with pytest.raises(zhero.JobNotFound):
            await node.job(jobs[0].id)
        assert (await node.job(jobs[1].id)).state == "succeeded"


@pytest.mark.release
async def test_flood_drops_successes_but_no_failure_and_no_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for module in (buffer, recorder):
        monkeypatch.setattr(module, "ROUTINE_MAX_COUNT", 10)
    async with zhero.Node(TASKS, data_dir=tmp_path) as node:
        batch = [{"customer": number, "failures": 0 if number % 100 else 3} for number in range(500)]
        jobs = await node.enqueue_many(invoice, batch)
        await asyncio.gather(*map(finished, jobs))
        page = await node.history(limit=1_000)
        assert [view.state for view in page].count("failed") == 5
        assert 0 < page.dropped == 500 - len(page)
        summary = (await node.timeline()).summary["invoice"]
        assert (summary.succeeded, summary.failed, summary.retried) == (495, 5, 10)
        missing = next(job for job in jobs if job.id not in {view.id for view in page})
        assert (await missing.view()).state == "succeeded"
    assert "some are only counted" in caplog.text


async def test_full_disk_drops_history_but_no_job_and_no_count(
    node: zhero.Node, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(archive, "FREE_MIN_BYTES", 1 << 70)
        assert await (await invoice.enqueue(7)).result(timeout=30) == "sent 7"
        assert not await node.history()
    assert "the disk is almost full" in caplog.text
    assert (await node.timeline()).summary["invoice"].succeeded == 1


@pytest.mark.release
async def test_jobs_run_while_the_file_is_blocked(node: zhero.Node, tmp_path: Path) -> None:
    await node.history()
    with closing(sqlite3.connect(tmp_path / "data" / "history.sqlite", isolation_level=None)) as db:
        db.execute("BEGIN IMMEDIATE")
        await finished(await invoice.enqueue(1))
        assert not await node.history()
        assert await (await invoice.enqueue(2)).result(timeout=30) == "sent 2"
    assert len(await node.history()) == 2


async def test_damaged_file_is_replaced(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "history.sqlite").write_bytes(b"not a database" * 1_000)
    async with zhero.Node(TASKS, data_dir=tmp_path) as node:
        await node.history()
        await finished(await invoice.enqueue(7))
        assert len(await node.history()) == 1
    assert "the file is damaged" in caplog.text


async def test_file_of_a_later_release_is_left_alone(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "history.sqlite"
    with closing(sqlite3.connect(file)) as db:
        db.execute("PRAGMA user_version = 3")
    before = file.read_bytes()
    async with zhero.Node(TASKS, name="web-1", data_dir=tmp_path) as node:
        assert await (await invoice.enqueue(7)).result(timeout=30) == "sent 7"
        assert (await node.history()).silent == ("web-1",)
    assert file.read_bytes() == before
    assert "format version 3" in caplog.text


async def test_timeline_separates_minutes_and_hours() -> None:
    async with TestNode(TASKS, now=datetime(2026, 3, 1, 9, 58, 10, tzinfo=UTC)) as node:
        for count in (1, 2, 3):
            await node.enqueue_many(invoice, [{"customer": 1}] * count)
            await node.advance()
            await node.advance(60)
        minutes = await node.timeline(since=timedelta(minutes=3))
        assert [point.succeeded for point in minutes.tasks["invoice"]] == [1, 2, 3, 0]
        assert [point.p95_ms is not None and point.wait_p50_ms is not None for point in minutes.total] == [1, 1, 1, 0]
        assert [deploy.nodes for deploy in minutes.deploys] == [(node.name,)]
        hours = await node.timeline(invoice, step="hour")
        assert [(point.at.hour, point.succeeded) for point in hours.total] == [(9, 3), (10, 3)]
        assert json.loads(json.dumps(hours.to_dict()))["summary"]["invoice"]["succeeded"] == 6
        assert not (await node.timeline("echo")).tasks
        with pytest.raises(zhero.ParamsInvalid, match="one day"):
            await node.timeline(since=timedelta(days=2), step="minute")


async def test_each_schedule_has_its_last_run() -> None:
    outcomes = ["only the first run succeeds"]

    @zhero.task(frequency=timedelta(minutes=1))
    async def tick() -> str:
        return outcomes.pop()

    async with TestNode([tick, invoice]) as node:
        await node.plan("customer 7", invoice, {"customer": 7}, frequency=timedelta(minutes=1))
        await node.advance(150)
        runs = await node.last_runs()
        assert {name: view.state for name, view in runs.items()} == {"plan:customer 7": "succeeded", "tick": "failed"}
        assert len(await node.history(schedule="plan:customer 7")) == 2
        assert {view.name for view in await node.history()} == {"tick", "invoice"}


@pytest.mark.parametrize("padding", variants([0, 10_000], in_ci=[10_000]))
async def test_sensitive_bytes_in_a_result_are_redacted(tmp_path: Path, padding: int) -> None:
    @zhero.task(sensitive=["key"])
    async def echo(key: bytes) -> list[bytes]:
        return [key, b"x" * padding]

    async with zhero.Node([echo], data_dir=tmp_path / "data") as node:
        await finished(await echo.enqueue(b"\xff\xfe" + MARKER.encode()))
        (view,) = await node.history(echo)
        assert "(hidden)" in str(view.result)
        assert MARKER.encode() not in file_bytes(tmp_path)


async def test_jobs_whose_custom_ids_are_sensitive_stay_distinct(node: zhero.Node) -> None:
    for card in ("first-card", "second-card"):
        await finished(await pay.options(id=f"pay-{card}").enqueue(card, "4711"))
    found = await node.search("4711")
    assert len(found) == 2
    assert [(await node.job(job_id)).state for job_id in found] == ["succeeded"] * 2
    assert (await node.job("pay-first-card")).id in found


@zhero.task(expires=7200, priority=3)
async def remind(customer: int) -> None: ...


async def test_view_from_the_outcome_agrees_with_the_history() -> None:
    async with zhero.Node([remind]) as node:
        job = await remind.options(run_in=3600).enqueue(7)
        views = job.follow()
        assert (await anext(views)).expires_at is not None
        await job.cancel()
        *_, followed = [view.to_dict() async for view in views]
        stored = (await job.view()).to_dict()
        assert stored == (await node.history())[0].to_dict()
    # Only the history records these two.
    assert {name for name in stored if stored[name] != followed[name]} <= {"ended_at", "can_run_again"}
