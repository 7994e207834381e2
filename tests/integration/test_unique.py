"""Tests of job deduplication (`unique`) through the public API."""

from __future__ import annotations

import enum

import pytest

import zhero
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
seen: list[object] = []


@pytest.fixture(autouse=True)
def reset_seen() -> None:
    seen.clear()


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


@zhero.task(unique=True)
async def sync(customer: int, day: str = "today", size: Size = Size.SMALL) -> str:
    seen.append((customer, day, size))
    return f"{customer} {day}"


@zhero.task(unique=zhero.Unique("token", then="raise", per=60), sensitive=["token"])
async def pay(token: str, amount: int) -> int:
    seen.append(amount)
    return amount


@zhero.task
async def note(what: str, by: str = "") -> None:
    seen.append((what, by))


async def test_duplicate_enqueues_share_one_job_and_result() -> None:
    async with TestNode([sync]) as node:
        first = await sync.options(run_in=5).enqueue(7)
        second = await sync.enqueue(customer=7, size=Size.SMALL, day="today")
        third = await node.enqueue("sync", {"day": "today", "customer": 7})
        other = await sync.enqueue(7, size=Size.LARGE)
        assert (first.existed, second.existed, third.existed, other.existed) == (False, True, True, False)
        assert first.id == second.id == third.id != other.id
        await node.advance(5)
        assert await first.result() == await second.result() == "7 today"
        assert len(seen) == 2


async def test_batch_is_deduplicated_job_by_job() -> None:
    async with TestNode([sync]) as node:
        first = await sync.options(run_in=5).enqueue(2)
        jobs = await sync.options(run_in=5).enqueue_many([{"customer": number} for number in (1, 2, 1)])
        assert [job.existed for job in jobs] == [False, True, True]
        assert jobs[1].id == first.id
        assert len(await node.advance(5)) == 2


async def test_error_for_a_duplicate_includes_the_id_of_the_existing_job() -> None:
    async with TestNode([pay]) as node:
        first = await pay.enqueue("t0p-secret", 5)
        assert await first.result() == 5
        with pytest.raises(zhero.AlreadyQueued, match=first.id) as caught:
            await pay.enqueue("t0p-secret", 6)
        assert caught.value.job_id == first.id
        assert "t0p-secret" not in str(caught.value)
        assert await node.result(caught.value.job_id) == 5
        soon = pay.enqueue_soon("t0p-secret", 7)
        with pytest.raises(zhero.AlreadyQueued):
            await soon.result(5)
        await node.advance(60)
        assert await (await pay.enqueue("t0p-secret", 8)).result() == 8


async def test_enqueue_by_name_from_a_client_is_deduplicated() -> None:
    async with zhero.Node([sync], cluster="unique", workers=0), zhero.Client("unique") as client:
        first = await sync.enqueue(7)
        second = await client.enqueue("sync", {"customer": 7})
        assert (second.id, second.existed) == (first.id, True)


async def test_unique_option_can_be_set_for_a_single_enqueue_call() -> None:
    async with TestNode([note]):
        once = note.options(run_in=5, unique="what")
        assert (await once.enqueue("a", "ann")).id == (await once.enqueue("a", "bob")).id
        assert not (await note.enqueue("a")).existed


def test_invalid_unique_option_is_rejected_immediately() -> None:
    with pytest.raises(
        zhero.TaskInvalid, match=r"unique: the function has no parameter 'customr'; did you mean 'customer'\?"
    ):
        zhero.task(unique="customr")(sync.__wrapped__)
    with pytest.raises(zhero.TaskInvalid, match="periodic"):
        zhero.task(unique=True, frequency="5s")(note.__wrapped__)
    with pytest.raises(zhero.ParamsInvalid, match="the function has no parameter 'who'"):
        note.options(unique="who")
    with pytest.raises(zhero.ParamsInvalid, match="`id` and `unique` cannot be combined"):
        note.options(unique=True, id="a")


async def test_flow_steps_are_not_deduplicated() -> None:
    async with TestNode([sync]) as node:
        waiting = await sync.options(run_in=5).enqueue(7)
        flow = zhero.Flow("both")
        flow.add(sync, 7)
        flow.add(sync, 7)
        await (await flow.enqueue()).result()
        assert len(seen) == 2
        await node.advance(5)
        assert await waiting.result() == "7 today"
