"""`current().idempotency_key` is equal in all runs of a job, and different between any two jobs."""

import re

import pytest

import zhero
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

keys: list[str] = []
go = zhero.Message("go", int, queued=True)
custom_ids = pytest.mark.parametrize("job_id", ["order-7", "x" * 300], ids=["short", "long"])


@pytest.fixture(autouse=True)
def forget_keys() -> None:
    keys.clear()


def note_key() -> None:
    keys.append(zhero.current().idempotency_key)
    assert not zhero.current().headers


@zhero.task(result_ttl=0)
async def charge() -> None:
    note_key()


@zhero.task(result_ttl=0)
async def refund() -> None:
    note_key()


@zhero.task(result_ttl=0, on_failure=refund, retries=1)
async def decline() -> None:
    note_key()
    raise ValueError


@zhero.task(result_ttl=0)
async def session() -> None:
    note_key()
    await go.receive()


@custom_ids
async def test_tasks_and_later_jobs_with_one_custom_id_have_their_own_keys(job_id: str) -> None:
    async with TestNode([charge, refund]) as node:
        for task in (charge, refund, charge, refund):
            await task.options(id=job_id).enqueue()
            await node.advance("30d")
    assert len(set(keys)) == 4
    assert re.fullmatch("[0-9a-f]{32}", keys[0])


@custom_ids
async def test_steps_of_a_repeated_workflow_have_new_keys(job_id: str) -> None:
    async with TestNode([charge, refund]) as node:
        for _ in range(2):
            flow = zhero.Flow("order", id=job_id, result_ttl=0)
            flow.add(charge)
            flow.add(refund)
            await flow.enqueue()
            await node.advance("30d")
    assert len(set(keys)) == 4


@custom_ids
async def test_retries_share_a_key_and_failure_handlers_do_not(job_id: str) -> None:
    async with TestNode([decline, refund]) as node:
        for _ in range(2):
            job = await decline.options(id=job_id).enqueue()
            await node.advance("1d")
            await node.discard(job.id)
            await node.advance("30d")
    assert [keys.index(key) for key in keys] == [0, 0, 2, 3, 3, 5]


async def test_each_job_that_a_message_starts_has_its_own_key() -> None:
    async with TestNode([session]) as node:
        for _ in range(2):
            await go.send("cart", 1, start=session)
            await node.advance("30d")
    assert len(set(keys)) == 2


async def test_each_generation_has_its_own_key() -> None:
    @zhero.task
    async def count(number: int) -> None:
        note_key()
        if number:
            raise zhero.Continue(number=number - 1)

    async with TestNode([count]) as node:
        await count.enqueue(2)
        await node.advance("1m")
    assert len(set(keys)) == 3


async def test_job_that_a_duplicate_replaces_gets_a_new_key() -> None:
    @zhero.task(unique=zhero.Unique(then="replace"))
    async def remind() -> None:
        note_key()
        await zhero.sleep(3600)

    async with TestNode([remind]) as node:
        for _ in range(3):
            await remind.enqueue()
            await node.advance()
        await node.advance("2h")
    assert [keys.index(key) for key in keys] == [0, 1, 2, 2]


async def test_periodic_runs_have_new_keys_after_a_restart_without_a_journal() -> None:
    @zhero.task(frequency="1h")
    async def tick() -> None:
        note_key()

    for _ in range(2):
        async with TestNode([tick]) as node:
            await node.advance("150m")
    assert len(set(keys)) == len(keys) >= 4


async def test_batch_items_and_calls_follow_a_custom_id_that_is_used_again() -> None:
    @zhero.batch(size=10, result_ttl=0)
    async def charge_all(items: list[int]) -> None:
        note_key()
        keys.extend(job.idempotency_key for job in zhero.current().batch)

    async with TestNode([charge_all]) as node:
        for _ in range(2):
            await charge_all.options(id="order-7").enqueue(7)
            await node.advance("30d")
    assert len(set(keys)) == 4


async def test_direct_calls_have_their_own_keys() -> None:
    await charge.run()
    await charge.run()
    assert len(set(keys)) == 2
