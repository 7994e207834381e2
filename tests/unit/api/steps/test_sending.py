"""Messages that start their jobs, and messages whose jobs end without reading them."""

import asyncio

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task
from zhero._model.schema.requests import SendMail
from zhero._runtime.channel import channel_of
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

added = zhero.Message("added", str, queued=True)
orders = []


@pytest.fixture(autouse=True)
def _forget_orders():
    orders.clear()


@zhero.task
async def cart(tenant: int, size: int = 10) -> None:
    items = []
    try:
        while len(items) < size:
            items.append(await added.receive(timeout=60))
    except TimeoutError:
        pass
    await zhero.sleep(60)
    orders.append((tenant, "".join(items)))


async def add(items, *, key="", **params):
    return [await added.send("c", item, key=key, start=cart, params={"tenant": 7} | params) for item in items]


async def test_first_message_starts_the_job_and_the_next_ones_reach_it():
    async with TestNode([cart]) as node:
        assert await add("ab") == [True, True]
        await node.advance()
        await add("c", tenant=8)
        assert await added.send("c", "d")
        await node.advance(DAY)
        await add("e", tenant=9)
        await node.advance(DAY)
        assert not await node.failed_jobs()
    assert orders == [(7, "abcd"), (9, "e")]


async def test_concurrent_senders_start_one_job():
    async with TestNode([cart]) as node:
        await asyncio.gather(*map(add, "abcde"))
        await node.advance(DAY)
    assert [sorted(items) for _, items in orders] == [[*"abcde"]]


async def test_unread_messages_start_the_next_jobs_in_their_order():
    async with TestNode([cart]) as node:
        await add("abcde", size=2)
        await node.advance(DAY)
        assert not await node.failed_jobs()
    assert orders == [(7, "ab"), (7, "cd"), (7, "e")]


async def test_message_that_is_sent_at_any_moment_around_the_end_is_read_once():
    @zhero.task
    async def one() -> None:
        orders.append(await added.receive())

    sent = [str(number) for number in range(60)]
    async with zhero.Node([one]) as node:
        for number, item in enumerate(sent):
            await added.send("c", item, start=one)
            await asyncio.sleep(number % 6 / 1000)
        async with asyncio.timeout(30):
            while len(orders) < len(sent):
                await asyncio.sleep(0.01)
        assert not await node.failed_jobs()
    assert orders == sent


async def test_key_and_repeated_call_start_no_second_job(monkeypatch):
    async with TestNode([cart]) as node:
        channel, calls = channel_of(node), []
        ask = channel.ask
        monkeypatch.setattr(channel, "ask", lambda call: calls.append(call) or ask(call))
        assert [*await add("a"), *await add("bc", key="k")] == [True, True, False]
        await node.advance(3_600)
        assert await add("d", key="k") == [False]
        await ask(next(call for call in calls if isinstance(call, SendMail)))
        await node.advance(3_600)
    assert orders == [(7, "ab")]


async def test_cancelled_job_passes_its_unread_messages_on():
    async with TestNode([cart]) as node:
        await add("ab", size=1)
        await node.advance()
        await node.cancel("c")
        await node.advance(DAY)
    assert orders == [(7, "b")]


async def test_plain_message_is_refused_by_the_job_that_has_it_and_starts_the_next_job():
    ping, got = zhero.Message("ping", int), []

    async def run():
        value = await ping.receive()
        await zhero.sleep(60)
        got.append(value)

    async with TestNode([task := job_task(run)]) as node:
        assert [await ping.send("c", value, start=task) for value in (1, 2)] == [True, False]
        await node.advance(120)
        assert await ping.send("c", 3, start=task)
        await node.advance(120)
    assert got == [1, 3]


@pytest.mark.parametrize("cancels", variants([True, False], in_ci=[True]))
async def test_receive_that_loses_a_race_gives_its_message_back(cancels):
    other = zhero.Message("other", str, queued=True)

    async def run():
        tasks = [asyncio.create_task(message.receive()) for message in (added, other)]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending if cancels else ():
            task.cancel()
        return [task.result() for task in done]

    async with TestNode([job_task(run)]) as node:
        job = await node.enqueue("job", run_in=60)
        await added.send(job.id, "a")
        await other.send(job.id, "b")
        await node.advance(120)
        unread = [view.params["message"] for view in (await node.failed_jobs()).values()]
        assert sorted([*await job.result(10), *unread]) == ["a", "b"]


async def test_imported_messages_keep_their_keys(tmp_path):
    async with TestNode([cart]) as node:
        await node.pause(cart)
        for key in "ab":
            await add(key, key=key, size=1)
        await node.export_jobs(tmp_path / "jobs.jsonl")
    async with TestNode([cart]) as node:
        await node.import_jobs(tmp_path / "jobs.jsonl")
        await node.resume(cart)
        await node.advance(3_600)
        assert [await add(key, key=key, size=1) for key in "ab"] == [[False], [False]]
    assert orders == [(7, "a"), (7, "b")]


async def test_job_that_ignores_its_first_message_does_not_start_for_ever():
    async with TestNode([cart]) as node:
        await add("a", size=0)
        await node.advance(DAY)
        assert [job.params["message"] for job in (await node.failed_jobs()).values()] == ["a"]
    assert orders == [(7, "")]


async def test_unread_message_becomes_a_failed_job_that_can_be_sent_again(caplog):
    async with TestNode([cart]) as node:
        await cart.options(id="c").enqueue(1, size=1)
        for item in "ab":
            await added.send("c", item)
        await node.advance(3_600)
        for _ in range(2):
            ((job_id, failed),) = (await node.failed_jobs()).items()
            assert dict(failed.params) == {"job": "c", "name": "added", "key": "", "message": "b"}
            assert "MessageUnread: job c has ended without reading the message added" in failed.error
            await node.retry(job_id)
            await node.advance()
        await add("c")
        await node.retry(job_id)
        await node.advance(3_600)
        assert not await node.failed_jobs()
    assert [(tenant, sorted(items)) for tenant, items in orders] == [(1, ["a"]), (7, ["b", "c"])]
    assert "unread messages id=c messages=added count=1 kept_as_failed_jobs=1" in caplog.text


async def test_failed_job_keeps_its_messages_and_its_id():
    async def run():
        if zhero.current().attempt == 1:
            raise OSError
        return [await added.receive() for _ in range(2)]

    async with TestNode([task := job_task(run, retries=0)]) as node:
        for item in "ab":
            assert await added.send("c", item, start=task)
            await node.advance(DAY)
        assert [*await node.failed_jobs()] == ["c"]
        await node.retry("c")
        assert await node.result("c", timeout=10) == ["a", "b"]


async def test_unread_message_of_a_workflow_step_is_kept():
    async with TestNode([cart]) as node:
        flow = zhero.Flow("order")
        flow.add(cart, 1, size=0)
        job = await flow.enqueue()
        await node.advance()
        (step,) = await node.all_jobs("cart")
        await added.send(step, "a")
        await node.advance(DAY)
        await job.result(10)
        assert [it.params["message"] for it in (await node.failed_jobs()).values()] == ["a"]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"params": {"tenant": 7}}, "pass `start` too"),
        ({"start": "cart"}, "expected a task"),
        ({"start": cart}, "tenant"),
        ({"start": cart.options(id="d"), "params": {"tenant": 7}}, "cannot have `id`"),
        ({"start": cart.options(run_in=5), "params": {"tenant": 7}}, "or a time"),
        ({"start": cart, "params": {"tenant": "x" * 70_000}}, "the limit is 65536"),
        ({"start": job_task(added.receive, scope="all")}, "scope"),
    ],
    ids=range(7),
)
async def test_wrong_start_is_refused_and_stores_nothing(options, problem):
    async with TestNode([cart]) as node:
        with pytest.raises(zhero.ParamsInvalid, match=problem):
            await added.send("c", "a", **options)
        assert not await node.all_jobs()
