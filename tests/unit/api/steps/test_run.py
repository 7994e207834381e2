"""Tests of parallel branches: when a run may be suspended, and what a later run does with cancelled calls."""

import asyncio

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task, recording_step, run_across_deploy, run_job
from tests.support.waiting import until
from zhero._api.steps import run
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

approval = zhero.Message("approval", bool)


async def in_gather(branch):
    await asyncio.gather(branch(), approval.receive())


async def in_group(branch):
    async with asyncio.TaskGroup() as group:
        group.create_task(branch())
        await approval.receive()


async def in_main(branch):
    waiting = asyncio.create_task(approval.receive())
    await branch()
    await asyncio.wait([waiting])


@pytest.mark.parametrize("combine", variants([in_gather, in_group, in_main], in_ci=[in_gather]))
async def test_job_is_suspended_only_after_a_branch_has_finished_its_work_outside_steps(combine):
    calls = []

    async def ask():
        await asyncio.sleep(0.2)
        await recording_step(calls)("ask")

    async with TestNode([job_task(lambda: combine(ask))]) as node:
        job = await node.enqueue("job")
        await node.advance()
        assert (calls, (await job.view()).reason.kind) == (["ask"], "message")


async def test_locks_and_the_lasting_tasks_of_a_step_do_not_prevent_a_suspension():
    lasting = []

    @zhero.step
    async def connect():
        lasting.append(asyncio.create_task(asyncio.sleep(60)))

    async def job():
        async def branch():
            async with lock:
                await zhero.sleep(DAY)

        lock = asyncio.Lock()
        await connect()
        await asyncio.gather(branch(), branch())
        return zhero.current().attempt

    assert await run_job(job) == 3
    lasting[0].cancel()


async def with_timeout(awaitable):
    async with asyncio.timeout(0.5):
        return await awaitable


async def with_wait_for(awaitable):
    return await asyncio.wait_for(awaitable, 0.5)


@pytest.mark.parametrize("limit", variants([with_timeout, with_wait_for], in_ci=[with_timeout]))
@pytest.mark.parametrize("kind", variants(["step", "sleep", "message"], in_ci=["step"]))
async def test_timeout_of_asyncio_ends_a_call_in_every_run(limit, kind):
    calls = []

    @zhero.step
    async def primary():
        calls.append("primary")
        await asyncio.sleep(60 if len(calls) == 1 else 0)

    async def job():
        with pytest.raises(TimeoutError):
            await limit({"step": primary, "sleep": lambda: zhero.sleep(60), "message": approval.receive}[kind]())
        await zhero.sleep(DAY)
        return "fallback"

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        assert [step.outcome for step in (await handle.view()).steps] == ["cancelled", "sleeping"]
        await approval.send(handle.id, True)
        await node.advance(DAY)
        assert (await handle.result(timeout=10), calls) == ("fallback", ["primary"] * (kind == "step"))


async def test_cancelled_call_does_not_run_after_a_deploy_has_removed_its_timeout(monkeypatch):
    monkeypatch.setattr(run, "CANCELLATION_WAIT_S", 0)

    async def before():
        with pytest.raises(TimeoutError):
            await with_timeout(approval.receive())
        await zhero.sleep(DAY)

    with pytest.raises(zhero.JobFailed, match="StepChanged: the code has reached the message approval"):
        await run_across_deploy(before, approval.receive)


async def test_steps_that_a_task_group_has_cancelled_do_not_run_after_the_compensation():
    calls = []
    note = recording_step(calls)

    @zhero.step
    async def book():
        calls.append("book")
        await asyncio.sleep(60)

    @zhero.step
    async def pay():
        while "book" not in calls:
            await asyncio.sleep(0.01)
        raise OSError

    async def late():
        await asyncio.sleep(60 if zhero.current().attempt == 1 else 0)
        await note("late")

    async def job():
        try:
            async with asyncio.TaskGroup() as group:
                for branch in (book, pay, late):
                    group.create_task(branch())
        except* OSError:
            await note("undo")
        await zhero.sleep(DAY)

    await run_job(job)
    assert calls == ["book", "undo"]


async def test_cancellation_that_fails_the_run_is_not_saved():
    calls = []

    @zhero.step
    async def fetch():
        calls.append(1)
        await asyncio.sleep(60 if len(calls) == 1 else 0)

    await run_job(lambda: with_timeout(fetch()), retries=1)
    assert calls == [1, 1]


async def test_gather_raises_the_same_one_of_two_errors_in_every_run():
    caught = []

    @zhero.step
    async def fail(delay_s):
        await asyncio.sleep(delay_s)
        raise ValueError(delay_s)

    async def job():
        try:
            await asyncio.gather(fail(0.2), fail(0))
        except ValueError as error:
            caught.append(error.args)
        await zhero.sleep(DAY)

    await run_job(job)
    assert caught == [(0,), (0,)]


async def test_error_that_a_retry_cannot_change_says_so():
    calls = []

    @zhero.step
    async def pay():
        calls.append("pay")
        raise OSError

    async def job():
        try:
            await pay()
        finally:
            await recording_step(calls)("unlock")

    with pytest.raises(zhero.JobFailed) as raised:
        await run_job(job, retries=1)
    assert (calls, "give the step its own `retries`" in raised.value.remote_traceback) == (["pay", "unlock"], True)


async def test_branches_get_their_results_in_the_same_order_in_every_run():
    seen = []

    @zhero.step
    async def tool(delay_s):
        await asyncio.sleep(delay_s)

    async def job():
        order = []

        async def branch(delay_s):
            for _ in range(2):
                await tool(delay_s)
                order.append(delay_s)

        await asyncio.gather(*map(branch, (0.1, 0.07, 0)))
        seen.append(order)
        await zhero.sleep(DAY)

    await run_job(job)
    assert seen[0] == seen[1] != [0.1, 0.1, 0.07, 0.07, 0, 0]


async def test_task_sees_the_message_of_a_background_branch_after_its_next_sleep():
    rounds = []

    async def job():
        abort = asyncio.create_task(approval.receive())
        while not abort.done():
            await recording_step(rounds)("round")
            await zhero.sleep(DAY)
        await zhero.sleep(DAY, name="cool down")
        return len(rounds)

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance(1.5 * DAY)
        await approval.send(handle.id, True)
        await node.advance(2 * DAY)
        assert await handle.result(timeout=10) == 2


@pytest.mark.parametrize("way", ["wait_for", "to_thread", "gather"])
async def test_changed_arguments_are_detected_behind_a_helper_of_asyncio(way):
    calls = []

    async def job():
        attempt = zhero.current().attempt
        if way == "to_thread":
            await asyncio.to_thread(zhero.step(name="note")(calls.append), attempt)
        else:
            call = recording_step(calls)(attempt)
            await (asyncio.wait_for(call, 30) if way == "wait_for" else asyncio.gather(call))
        await zhero.sleep(DAY)

    with pytest.raises(zhero.JobFailed, match="StepChanged"):
        await run_job(job, replay=way == "gather")
    assert calls == [1]


async def test_waiting_job_that_cannot_be_suspended_still_leaves_a_stopping_node():
    async def job():
        async with asyncio.timeout(300):
            return await approval.receive()

    task = job_task(job, delivery="at_most_once")
    async with zhero.Node([task], name="old", workers=1) as old:
        handle = await old.enqueue("job")
        await until(lambda: has_steps(handle))
        async with zhero.Node([task], name="new") as new:
            await until(lambda: has_members(new, 2))
            await old.aclose()
            await approval.send(handle.id, True, hub=new)
            assert await new.result(handle.id, timeout=10)


async def has_steps(handle):
    return (await handle.view()).steps


async def has_members(node, count):
    return len((await node.status()).members) == count
