"""Tests of `zhero.Message` with plain messages."""

import asyncio
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Literal

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task, recording_step
from tests.support.waiting import until
from zhero._api.steps.messages import send_text
from zhero._runtime.channel import channel_of
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

approval = zhero.Message("approval", bool)


@dataclass
class Vote:
    voter: str


@pytest.mark.parametrize("is_early", variants([True, False], in_ci=[True]))
async def test_first_message_wins_whether_it_arrives_before_or_during_the_wait(is_early):
    async with TestNode([job_task(approval.receive)]) as node:
        job = await node.enqueue("job", run_in=10 * DAY if is_early else 0)
        await node.advance(DAY)
        assert await approval.send(job.id, False)
        if is_early:
            assert not await approval.send(job.id, True)
        assert [event.kind for event in await node.advance(10 * DAY if is_early else 0)] == ["succeeded"]
        assert await job.result(timeout=10) is False
        with pytest.raises(zhero.JobNotFound):
            await approval.send(job.id, True)


async def test_keys_tell_typed_messages_apart_and_a_received_message_cannot_be_sent_again():
    votes = zhero.Message("vote", Vote)

    async def job():
        first = await asyncio.gather(votes.receive(key=1), votes.receive(key="b"))
        await zhero.sleep(DAY)
        return [vote.voter for vote in first]

    async with TestNode([job_task(job)], replay=True) as node:
        handle = await node.enqueue("job", id="poll")
        for key, voter in (("b", "bob"), ("1", "ann")):
            await node.advance()
            assert await votes.send("poll", Vote(voter), key=key)
        await node.advance()
        assert not await votes.send("poll", Vote("cy"), key=1)
        await node.advance(DAY)
        assert await handle.result(timeout=10) == ["ann", "bob"]


async def test_timeout_is_saved_and_a_later_receive_still_gets_the_message():
    reminders = []
    remind = recording_step(reminders)

    async def job():
        while True:
            try:
                return await approval.receive(timeout=DAY), len(reminders)
            except TimeoutError:
                await remind("reminder")

    async with TestNode([job_task(job)], replay=True) as node:
        handle = await node.enqueue("job")
        await node.advance(2.5 * DAY)
        await approval.send(handle.id, True)
        assert await handle.result(timeout=10) == (True, 2)


async def test_message_cuts_short_neither_a_sleep_nor_the_delay_of_a_retry():
    attempts = []

    async def job():
        attempts.append(zhero.current().attempt)
        await zhero.sleep(DAY)
        if zhero.current().tries == 1:
            raise zhero.Retry(run_in=DAY)
        return await approval.receive()

    async with TestNode([job_task(job, retries=1)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        await approval.send(handle.id, True)
        await node.advance(1.9 * DAY)
        assert attempts == [1, 2]
        await node.advance(DAY)
        assert await handle.result(timeout=10)


async def test_branch_gets_its_message_while_another_branch_runs_a_step():
    stop = asyncio.Event()

    @zhero.step(key=())
    async def work():
        await stop.wait()

    async def watch():
        await approval.receive()
        stop.set()

    async def job():
        await asyncio.gather(work(), watch())
        return zhero.current().attempt

    async with zhero.Node([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await asyncio.sleep(0.1)
        await approval.send(handle.id, True)
        assert await handle.result(timeout=10) == 1


async def test_message_that_is_sent_at_any_moment_around_the_suspension_arrives():
    async def send_after(node, delay_s):
        job = await node.enqueue("job")
        await asyncio.sleep(delay_s)
        await approval.send(job.id, True)
        return await job.result(timeout=20)

    async with zhero.Node([job_task(approval.receive)]) as node:
        assert all(await asyncio.gather(*[send_after(node, number / 500) for number in range(60)]))


async def test_failed_job_keeps_its_message_for_a_retry():
    async def job():
        if zhero.current().attempt == 1:
            raise OSError
        return await approval.receive()

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        assert await approval.send(handle.id, True)
        await node.advance(3 * DAY)
        await node.retry(handle.id)
        assert await handle.result(timeout=10)


@pytest.mark.parametrize("then", variants(["replace", "again"], in_ci=["replace"]))
async def test_duplicate_that_replaces_a_waiting_job_starts_it_afresh_at_its_own_time(then):
    @zhero.task(unique=zhero.Unique("order", then=then))
    async def refund(order, cents):
        return cents, await approval.receive()

    async with TestNode([refund]) as node:
        await refund.enqueue(1, 100)
        await node.advance()
        job = await refund.options(run_in=DAY).enqueue(1, 200)
        assert (await job.view()).reason.kind == "due"
        await node.advance(DAY)
        await approval.send(job.id, True)
        assert await job.result(timeout=10) == (200, True)


async def test_message_that_is_sent_after_the_deadline_of_a_paused_job_is_too_late():
    async def job():
        with pytest.raises(TimeoutError):
            await approval.receive(timeout=10)
        return await approval.receive(timeout=0)

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        await node.pause("job")
        await node.advance(DAY)
        await approval.send(handle.id, True)
        await node.resume("job")
        assert await handle.result(timeout=10)


async def test_send_whose_call_is_repeated_after_a_failover_is_the_first(monkeypatch):
    async with TestNode([job_task(approval.receive)], workers=0) as node:
        job, ask = await node.enqueue("job"), channel_of(node).ask

        async def ask_twice(call):
            await ask(call)
            return await ask(call)

        monkeypatch.setattr(channel_of(node), "ask", ask_twice)
        assert [await approval.send(job.id, True) for _ in range(2)] == [True, False]


async def test_message_to_a_whole_workflow_is_refused():
    async with TestNode([task := job_task(approval.receive)]):
        flow = zhero.Flow("refund")
        flow.add(task)
        with pytest.raises(zhero.ParamsInvalid, match="one of its steps"):
            await approval.send((await flow.enqueue()).id, True)


async def test_message_reaches_a_job_in_a_named_queue_despite_strict_middleware():
    @contextmanager
    def tenant():
        yield zhero.current().headers["tenant"]

    task = job_task(approval.receive, queue="billing")
    async with zhero.Node([task], queues={"billing": 1}, middleware=[tenant]) as node:
        job = await task.options(headers={"tenant": "ann"}).enqueue()

        async def is_suspended():
            return (await node.job(job.id)).state == "delayed"

        await until(is_suspended)
        async with zhero.Client(cluster=node.settings.cluster) as client:
            await asyncio.to_thread(approval.send_sync, job.id, True, hub=client)
        assert await job.result(timeout=10)


async def test_text_is_parsed_as_the_type_of_the_receiver_and_a_wrong_one_is_not_stored():
    async with TestNode([job_task(approval.receive)]) as node:
        job = await node.enqueue("job")
        await node.advance()
        with pytest.raises(zhero.ParamsInvalid, match="'maybe' cannot be parsed as bool"):
            await send_text(channel_of(node), job.id, "approval", "maybe")
        assert await send_text(channel_of(node), job.id, "approval", "no")
        assert await job.result(timeout=10) is False


@pytest.mark.parametrize("remedy", variants(["send", "deploy"], in_ci=["send"]))
async def test_value_of_another_type_fails_the_job_until_it_is_replaced_or_fits(remedy):
    as_text = zhero.Message("approval", str)

    async def job():
        with suppress(Exception):
            return await approval.receive()

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await as_text.send(handle.id, "no")
        for _ in range(2):
            with pytest.raises(zhero.JobFailed, match="StepChanged: the message approval does not fit"):
                await handle.result(timeout=10)
            await node.retry(handle.id)
        await node.advance()
        if remedy == "send":
            assert [await approval.send(handle.id, value) for value in (False, True)] == [True, False]
        else:
            node.set_tasks([job_task(as_text.receive)])
        await node.retry(handle.id)
        assert await handle.result(timeout=10) == (False if remedy == "send" else "no")


@pytest.mark.parametrize(
    ("kind", "value", "key", "problem"),
    variants(
        [
            (bool, "no", "", "expected bool, not str"),
            (int | None, 1.5, "", "expected int or NoneType"),
            (Literal["yes", "no"], "maybe", "", "expected one of 'yes', 'no'"),
            (Vote, {"name": "ann"}, "", "value"),
            (list, [object()], "", r"value\[0\]"),
            (bytes, bytes(64 * 1024), "", "the limit is 65536"),
            (bool, True, 1.5, "key 1.5"),
        ],
        in_ci=[(bool, "no", "", "expected bool, not str")],
    ),
    ids=range(7),
)
async def test_invalid_message_is_refused_before_it_is_stored(kind, value, key, problem):
    async with TestNode([job_task(approval.receive)], workers=0) as node:
        job = await node.enqueue("job")
        with pytest.raises(zhero.ParamsInvalid, match=problem):
            await zhero.Message("approval", kind).send(job.id, value, key=key)
        assert await approval.send(job.id, True)


@pytest.mark.parametrize(("name", "kind"), [("", bool), (1, bool), ("a", 5), ("a", "bool"), ("a", asyncio.Lock)])
def test_invalid_definition_is_refused(name, kind):
    with pytest.raises(zhero.TaskInvalid):
        zhero.Message(name, kind)


async def test_unread_message_of_a_cancelled_job_is_logged_and_its_successor_does_not_get_it(caplog):
    async with TestNode([job_task(lambda: approval.receive(timeout=60))]) as node:
        first = await node.enqueue("job", id="order", run_in=DAY)
        await approval.send("order", True)
        await first.cancel()
        second = await node.enqueue("job", id="order", run_in=DAY)
        assert await approval.send("order", False)
        await node.advance(DAY)
        assert await second.result(timeout=10) is False
        assert not await node.failed_jobs()
    assert caplog.text.count("job ended with unread messages id=order messages=approval count=1") == 1


@pytest.mark.parametrize("is_parallel", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("replay", variants([False, True], in_ci=[True]))
async def test_second_receive_raises_and_names_the_remedy(is_parallel, replay):
    payments = []
    pay = recording_step(payments)

    async def pay_if_approved(cents):
        if await approval.receive():
            await pay(cents)

    async def job():
        if is_parallel:
            errors = await asyncio.gather(pay_if_approved(1), pay_if_approved(1), return_exceptions=True)
            raise next(filter(None, errors))
        await pay_if_approved(1)
        await pay_if_approved(2)

    async with TestNode([job_task(job)], replay=replay) as node:
        handle = await node.enqueue("job")
        await node.advance()
        await approval.send(handle.id, True)
        with pytest.raises(zhero.JobFailed, match=r"already received the message approval.*`key=`.*`queued=True`"):
            await handle.result(timeout=10)
    assert len(payments) == 1


async def test_message_that_a_job_waits_for_is_admitted_to_a_full_queue(monkeypatch):
    monkeypatch.setenv("ZHERO_MAX_JOBS", "100")
    async with TestNode([job_task(approval.receive)]) as node:
        job = await node.enqueue("job")
        await node.advance()
        with suppress(zhero.QueueFull):
            while True:
                await node.enqueue("job", run_in=DAY)
        with pytest.raises(zhero.QueueFull):
            await zhero.Message("other", bool).send(job.id, True)
        assert await approval.send(job.id, True)
        assert await job.result(timeout=10)


async def test_message_that_a_job_does_not_wait_for_does_not_wake_it():
    async with TestNode([job_task(approval.receive)]) as node:
        job = await node.enqueue("job")
        await node.advance()
        await zhero.Message("other", bool).send(job.id, True)
        await node.advance(DAY)
        assert (await job.view()).attempt == 1
