"""Queued messages on a test node."""

import asyncio
from contextlib import suppress

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task
from zhero._api.steps.messages import send_text
from zhero._api.steps.state import RunState
from zhero._core.calls import mail_calls
from zhero._model.schema.requests import SendMail
from zhero._runtime.channel import channel_of
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

chat = zhero.Message("chat", int, queued=True)


async def read_until_zero():
    values = []
    while value := await chat.receive():
        values.append(value)
    return values


async def send_all(node, job, values):
    for value in values:
        assert await chat.send(job.id, value, hub=node)
    await node.advance()


@pytest.mark.parametrize("replay", variants([False, True], in_ci=[True]))
async def test_messages_arrive_in_order_and_once(replay):
    async with TestNode([job_task(read_until_zero)], replay=replay) as node:
        job = await node.enqueue("job")
        await send_all(node, job, [1, 1, 2])
        await node.advance(30 * DAY)
        view = await job.view()
        assert (view.state, view.reason.kind) == ("delayed", "message")
        assert [(step.kind, step.is_queued, step.outcome) for step in view.steps][2:] == [
            ("message", True, "received"),
            ("message", True, "waiting"),
        ]
        await send_all(node, job, [3, 0])
        assert await job.result(10) == [1, 1, 2, 3]


async def test_concurrent_senders_each_keep_their_order():
    async with TestNode([job_task(read_until_zero)]) as node:
        job = await node.enqueue("job")

        async def send(sender):
            for number in (1, 2, 3):
                await chat.send(job.id, 10 * sender + number)

        await asyncio.gather(*map(send, range(10)))
        await send_all(node, job, [0])
        values = await job.result(10)
    assert sorted(values, key=lambda value: value // 10) == [10 * i + j for i in range(10) for j in (1, 2, 3)]


async def test_key_adds_one_message():
    async with TestNode([job_task(read_until_zero)]) as node:
        job = await node.enqueue("job")
        assert sorted(await asyncio.gather(*[chat.send(job.id, 1, key="a") for _ in range(4)])) == [False] * 3 + [True]
        await node.advance(30 * DAY)
        assert not await chat.send(job.id, 5, key="a")
        assert await chat.send(job.id, 2, key="b")
        await send_all(node, job, [0])
        assert await job.result(10) == [1, 2]


async def test_send_needs_one_call_and_the_queue_is_bounded(monkeypatch):
    monkeypatch.setattr(mail_calls, "UNREAD_MAX_COUNT", 100)
    async with TestNode([job_task(read_until_zero)], workers=0) as node:
        job, channel, calls = await node.enqueue("job"), channel_of(node), []
        await send_all(node, job, [1] * 99)
        ask = channel.ask
        monkeypatch.setattr(channel, "ask", lambda call: calls.append(type(call)) or ask(call))
        await chat.send(job.id, 1)
        assert calls == [SendMail]
        with pytest.raises(zhero.QueueFull, match="100 unread messages"):
            await chat.send(job.id, 1)


@pytest.mark.parametrize("is_early", variants([False, True], in_ci=[True]))
async def test_parallel_receivers_get_messages_in_their_order(is_early):
    async def run():
        return await asyncio.gather(*[chat.receive() for _ in range(3)])

    async with TestNode([job_task(run)]) as node:
        job = await node.enqueue("job", run_in=60)
        for value in (1, 2, 3):
            await node.advance(0 if is_early else 60)
            await send_all(node, job, [value])
        await node.advance(60)
        assert await job.result(10) == [1, 2, 3]


async def test_timeouts_take_no_message():
    async def run():
        for timeout in (0, 60):
            with pytest.raises(TimeoutError):
                await chat.receive(timeout=timeout)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(60):
                await chat.receive()
        return await read_until_zero()

    async with TestNode([job_task(run)]) as node:
        job = await node.enqueue("job")
        await node.advance(DAY)
        await send_all(node, job, [1, 0])
        assert await job.result(10) == [1]


async def test_call_that_is_cancelled_while_it_saves_gives_its_message_back(monkeypatch):
    save, timeouts = RunState.save, []

    async def save_and_expire(self, *entries):
        if timeouts and any(entry.data == b"\x01" for entry in entries):
            timeouts.pop().reschedule(0)
        await save(self, *entries)

    async def run():
        with suppress(TimeoutError):
            async with asyncio.timeout(3600) as timeout:
                timeouts[:] = [timeout]
                return ["not cancelled", await chat.receive()]
        timeouts.clear()
        return await read_until_zero()

    monkeypatch.setattr(RunState, "save", save_and_expire)
    async with TestNode([job_task(run)]) as node:
        job = await node.enqueue("job", run_in=60)
        await send_all(node, job, [1, 2])
        await node.advance(60)
        await send_all(node, job, [0])
        assert await job.result(10) == [1, 2]


async def test_wrong_value_fails_the_job_and_a_retry_skips_it():
    async with TestNode([job_task(read_until_zero)]) as node:
        job = await node.enqueue("job")
        await zhero.Message("chat", str, queued=True).send(job.id, "x")
        await send_all(node, job, [1, 0])
        with pytest.raises(zhero.JobFailed, match="does not fit its type"):
            await job.result(10)
        await node.retry(job.id)
        await node.advance()
        assert await job.result(10) == [1]


async def test_retry_from_a_step_reads_the_later_messages_again():
    seen = []

    async def run():
        seen.append(await read_until_zero())
        raise zhero.Discard("wrong")

    async with TestNode([job_task(run)]) as node:
        job = await node.enqueue("job")
        await send_all(node, job, [1, 2, 3, 0])
        await node.advance(30 * DAY)
        await node.retry(job.id, from_step=2)
        await node.advance()
    assert seen == [[1, 2, 3]] * 2


@zhero.task(unique=zhero.Unique("room"))
async def rounds(room: str = "", seen: tuple[int, ...] = ()):
    if value := await chat.receive():
        raise zhero.Continue(room=room, seen=(*seen, value))
    return seen


async def test_continue_keeps_unread_messages_and_the_keys_of_read_ones():
    async with TestNode([rounds]) as node:
        job = await rounds.options(run_in=30).enqueue()
        await send_all(node, job, range(1, 6))
        await node.advance(31)
        assert await chat.send(job.id, 6, key="a")
        await node.advance(3600)
        assert not await chat.send(job.id, 6, key="a")
        await send_all(node, job, [0])
        assert await job.result(10) == (1, 2, 3, 4, 5, 6)


@pytest.mark.parametrize("then", variants(["replace", "again"], in_ci=["replace"]))
async def test_job_that_can_give_way_has_no_queue(then):
    async with TestNode([rounds]):
        job = await rounds.options(unique=zhero.Unique("room", then=then)).enqueue()
        with pytest.raises(zhero.JobFailed, match="a newer job can take its place"):
            await job.result(10)


async def test_plain_message_follows_a_job_that_gives_way():
    plain, may_go_on = zhero.Message("plain", int), asyncio.Event()

    @zhero.step(key=())
    async def work():
        await may_go_on.wait()

    @zhero.task(name="busy", unique=zhero.Unique("room", then="again"))
    async def busy(room: str, version: int):
        await work()
        await zhero.sleep(5)
        return version, await plain.receive()

    async with TestNode([busy]) as node:
        older = await busy.enqueue("a", 1)
        assert await plain.send(older.id, 7)
        while (await older.view()).state != "running":
            await asyncio.sleep(0.01)
        assert (await busy.enqueue("a", 2)).id != older.id
        may_go_on.set()
        await node.advance(120)
        assert await older.result(10) == (2, 7)


async def test_replaced_job_gets_no_step_key_of_an_earlier_generation():
    keys = []

    @zhero.step
    async def note():
        keys.append(zhero.current().step_key)

    @zhero.task(name="twice", unique=zhero.Unique("room", then="replace"))
    async def twice(room: str, is_first: bool):
        await note()
        if is_first:
            raise zhero.Continue(room=room, is_first=False)
        await zhero.sleep(60)

    async with TestNode([twice]) as node:
        for is_first in (True, False):
            await twice.enqueue("a", is_first)
            await node.advance()
    assert len(keys) == 3
    assert keys[0] not in keys[1:]


async def test_text_is_queued_once_the_job_has_asked():
    async with TestNode([job_task(read_until_zero)]) as node:
        job, channel = await node.enqueue("job", run_in=60), channel_of(node)
        assert await send_text(channel, job.id, "chat", "1", queued=True)
        await node.advance(60)
        with pytest.raises(zhero.ParamsInvalid, match="cannot be parsed as int"):
            await send_text(channel, job.id, "chat", "x")
        for text in "220":
            assert await send_text(channel, job.id, "chat", text)
        await node.advance()
        assert await job.result(10) == [1, 2, 2]


async def test_wrong_arguments_raise_at_the_call():
    with pytest.raises(zhero.TaskInvalid, match="True or False"):
        zhero.Message("chat", int, queued="yes")
    with pytest.raises(zhero.TaskInvalid, match="64 bytes"):
        zhero.Message("c" * 65, int, queued=True)

    async def run():
        with pytest.raises(zhero.ParamsInvalid, match="remove `key`"):
            await chat.receive(key="a")
        for number in range(16):
            with suppress(TimeoutError):
                await zhero.Message(f"m{number}", int, queued=True).receive(timeout=0)
        with pytest.raises(zhero.TaskInvalid, match="16 names"):
            await chat.receive()
        return "checked"

    async with TestNode([job_task(run)]) as node:
        job = await node.enqueue("job")
        with pytest.raises(zhero.ParamsInvalid, match="expected int"):
            await chat.send(job.id, "x")
        await node.advance()
        assert await job.result(10) == "checked"


@pytest.mark.parametrize("is_queued", variants([False, True], in_ci=[True]))
async def test_message_of_the_other_kind_arrives(is_queued):
    async with TestNode([job_task(zhero.Message("chat", int, queued=is_queued).receive)]) as node:
        job = await node.enqueue("job", run_in=5)
        assert await zhero.Message("chat", int, queued=not is_queued).send(job.id, 1)
        await node.advance(5)
        assert await job.result(10) == 1
        assert not await node.failed_jobs()


async def test_key_of_an_earlier_job_with_the_same_id_is_no_duplicate():
    async with TestNode([job_task(chat.receive)]) as node:
        first = await node.enqueue("job", id="room", run_in=DAY)
        await chat.send("room", 1, key="a")
        await first.cancel()
        second = await node.enqueue("job", id="room")
        assert await chat.send("room", 2, key="a")
        assert await second.result(10) == 2


async def test_backlog_of_many_pages_arrives_in_order():
    texts = zhero.Message("texts", str, queued=True)

    async def run(seen: int = 0):
        for number in range(seen, seen + 10):
            assert await texts.receive(timeout=0) == f"{number:<50000}"
        if seen < 50:
            raise zhero.Continue(seen=seen + 10)
        return "read"

    async with TestNode([zhero.task(name="job")(run)]) as node:
        job = await node.enqueue("job", run_in=60)
        for number in range(60):
            await texts.send(job.id, f"{number:<50000}")
        await node.advance(60)
        assert await job.result(10) == "read"


async def test_mailbox_is_bounded_in_bytes(monkeypatch):
    monkeypatch.setattr(mail_calls, "MAILBOX_MAX_BYTES", 100_000)
    data = zhero.Message("data", bytes, queued=True)
    async with TestNode([job_task(data.receive)], workers=0) as node:
        job = await node.enqueue("job")
        await data.send(job.id, bytes(60_000))
        with pytest.raises(zhero.QueueFull, match="100000 bytes"):
            await data.send(job.id, bytes(60_000))
