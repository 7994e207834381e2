"""A filter matches, or the caller learns why it cannot."""

from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Literal
from uuid import UUID

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.anyio

ORDER = UUID(int=0xABC)
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@zhero.task
async def send(customer: int = 0, order: UUID | None = None, code: str = "", note=None) -> None:
    if code.startswith("no mailbox"):
        raise OSError(code)


class Color(Enum):
    R = "red"
    G = "green"


@zhero.task
async def paint(
    ids: set[int] | None = None,
    sizes: list[int] | None = None,
    side: Literal["a", "b"] = "a",
    wait: timedelta | None = None,
    at: datetime | None = None,
    color: Color = Color.R,
) -> None: ...


@pytest.fixture
async def node():
    async with zhero.Node([send, paint], durability="memory", workers=1, drain_timeout=0) as node:
        yield node


@pytest.mark.parametrize(
    ("name", "value", "given"),
    variants(
        [
            *[("customer", 7, "07"), ("customer", "7", "7"), ("order", ORDER, ORDER.hex), ("code", "7", 7)],
            *[("note", 7, "7"), ("note", 1, 1.0), ("note", 1.0, 1), ("note", (1.0, 2), [1, 2])],
            *[
                ("note", Decimal("1.50"), Decimal("1.5")),
                ("note", Decimal("0.10"), 0.1),
                ("note", Decimal(100), "1E+2"),
            ],
            *[("note", ORDER, ORDER.hex.upper()), ("note", NOON, "2030-01-01 12:00Z")],
            ("note", NOON.astimezone(timezone(timedelta(hours=2))), NOON),
        ],
        in_ci=[("customer", 7, "07")],
    ),
)
async def test_value_of_another_type_matches(name, value, given, node):
    await node.pause("send", {name: given})
    paused = await send.enqueue(**{name: value})
    await (await send.enqueue()).result(PATIENCE_S)
    assert list(await node.all_jobs()) == [paused.id]
    assert await node.resume("send", {name: given})
    await paused.result(PATIENCE_S)
    assert [job.id for job in await node.history("send", params={name: given})] == [paused.id]
    assert [job.id for job in await node.history(params={name: given})] == [paused.id]


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "value", "given"),
    [
        *[("ids", {1, 9, 17}, [17, 9, 1]), ("ids", [17, 9, 1], [17, 9, 1]), ("sizes", [1, 2], ["1", "2"])],
        *[("wait", timedelta(minutes=1), 60), ("wait", 60, 60), ("color", Color.G, "G"), ("side", "b", "b")],
    ],
)
async def test_value_is_converted_by_the_annotation(name, value, given, node):
    await node.pause("paint", {name: given})
    paused = await paint.enqueue(**{name: value})
    await (await paint.enqueue()).result(PATIENCE_S)
    assert list(await node.all_jobs()) == [paused.id]
    assert await node.resume("paint", {name: given})
    await paused.result(PATIENCE_S)
    assert [job.id for job in await node.history("paint", params={name: given})] == [paused.id]


async def test_time_without_a_zone_draws_a_warning(node, caplog):
    async with zhero.Client() as client:
        for hub in (node, client):
            for select in (partial(hub.pause, "paint"), lambda where, hub=hub: hub.history("paint", params=where)):
                for text, is_naive in (("2030-01-01T12:00", True), ("2030-01-01T12:00Z", False)):
                    caplog.clear()
                    await select({"at": text})
                    assert ("no time zone" in caplog.text) == is_naive


async def test_member_converts_the_filter_of_a_caller_without_the_task(node, caplog):
    await (await paint.enqueue({1, 9}, [1], wait=timedelta(minutes=1), color=Color.R)).result(PATIENCE_S)
    async with zhero.Client() as client:
        assert not await client.history("paint", params={"sizes": [2]})
        for name, value in {"ids": [9, 1], "wait": 60, "color": "R"}.items():
            assert await client.history("paint", params={name: value})
    assert "nothing matches" not in caplog.text


@pytest.mark.parametrize(
    "where", variants([{"side": "a"}, {"color": "R"}, {"ids": None, "sizes": [1]}], in_ci=[{"side": "a"}])
)
async def test_default_value_matches_a_job_that_omits_the_argument(where, node):
    async with zhero.Client() as client:
        expected = []
        for hub in (node, client):
            await hub.pause("paint", where)
            paused = await paint.enqueue(sizes=[1])
            await (await paint.enqueue({1}, [1], "b", color=Color.G)).result(PATIENCE_S)
            assert "paused" in str((await node.job(paused.id)).reason)
            assert await hub.resume("paint", where)
            await paused.result(PATIENCE_S)
            expected.insert(0, paused.id)
            assert [job.id for job in await hub.history("paint", params=where)] == expected


async def test_strings_match_only_as_written(node):
    await node.pause("send", {"code": "07"})
    await (await send.enqueue(code="7")).result(PATIENCE_S)
    assert not await node.history("send", params={"code": "07"})


@pytest.mark.parametrize(
    ("task", "where", "message"),
    variants(
        [
            ("send", {"customer": "ann"}, "parsed as int"),
            ("send", {"costumer": 7}, "'customer'"),
            ("send", {"customer": [7, 8]}, "single value"),
            ("send", {"order": 7}, "type UUID"),
            ("paint", {"sizes": 1}, "type list"),
            ("paint", {"sizes": ["big"]}, "type int"),
            ("paint", {"side": "A"}, "one of 'a', 'b'"),
            ("paint", {"wait": "long"}, "type timedelta"),
        ],
        in_ci=[("send", {"customer": "ann"}, "parsed as int")],
    ),
)
async def test_argument_that_cannot_match_is_reported(task, where, message, node, caplog):
    async with zhero.Client() as client:
        for hub in (node, client):
            caplog.clear()
            assert not await hub.history(task, params=where)
            assert message in caplog.text
            with pytest.raises(zhero.ParamsInvalid, match=message):
                await hub.pause(task, where)
    assert not (await node.status()).pauses


async def test_value_that_is_not_a_task_is_refused(node):
    for change in (node.pause, node.resume, node.stop_task, node.start_task):
        with pytest.raises(zhero.TaskInvalid, match="7 is not a task: pass a task or its name"):
            await change(7)
        with pytest.raises((zhero.TaskInvalid, zhero.ParamsInvalid), match=r"pass (either )?a task"):
            await change(None)


async def test_unknown_task_gets_a_suggestion(node, caplog):
    async with zhero.Client() as client:
        for hub in (node, client):
            plan = partial(hub.plan, "daily", cron="0 9 * * *")
            for change in (hub.pause, hub.resume, hub.stop_task, hub.start_task, hub.enqueue, plan):
                with pytest.raises(zhero.TaskNotFound, match="did you mean 'send'"):
                    await change("sent")
            queries = (hub.all_jobs, hub.failed_jobs, hub.failure_groups, hub.history, hub.timeline)
            for select in (*queries, hub.retry_failed, hub.discard_failed):
                caplog.clear()
                await select("send")
                assert "nothing matches" not in caplog.text
                await select("sent")
                assert "did you mean 'send'" in caplog.text


async def test_unknown_queue_gets_a_suggestion(node, caplog):
    with pytest.raises(ValueError, match="did you mean 'default'"):
        await node.all_jobs(queue="defualt")
    for select in (node.history, node.resume, node.pause):
        caplog.clear()
        await select(queue="default")
        assert "uses the queue" not in caplog.text
        await select(queue="defualt")
        assert "did you mean 'default'" in caplog.text


async def test_error_selects_a_group_or_one_error_or_draws_a_warning(node, caplog):
    jobs = await send.enqueue_many([{"code": f"no mailbox {number}"} for number in (7, 8)])
    for job in jobs:
        with pytest.raises(zhero.JobFailed):
            await job.result(PATIENCE_S)
    for select in (node.failed_jobs, node.retry_failed, node.discard_failed):
        caplog.clear()
        assert not await select(error="OSError")
        assert "did you mean 'OSError: no mailbox *'" in caplog.text
    assert len(await node.failed_jobs(error="OSError: no mailbox *")) == 2
    assert await node.discard_failed(error="OSError: no mailbox 7") == 1
    assert list(await node.failed_jobs()) == [jobs[1].id]
