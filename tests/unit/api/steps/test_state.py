"""Tests that a cancellation reaches the code of a job, whose `finally` blocks can then run steps."""

import asyncio
import time
from contextlib import suppress

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task
from tests.support.waiting import until
from zhero._api.steps import state
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

paid = zhero.Message("paid", bool)
effects = []


@zhero.step
async def note(text):
    effects.append(text)


@zhero.step
def note_sync(text, seconds=0):
    effects.append(text)
    time.sleep(seconds)


@zhero.step
async def slow_note(text, seconds):
    await asyncio.sleep(seconds)
    effects.append(text)


@zhero.step
async def work():
    effects.append("working")
    await asyncio.sleep(60)


@zhero.task
async def child() -> None:
    await zhero.sleep(DAY)


class Unknown:
    def __enter__(self): ...
    def __exit__(self, *error): ...


async def in_memory():
    with Unknown():
        await paid.receive()


async def in_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(paid.receive())
        group.create_task(zhero.sleep(DAY))


async def outside_steps():
    effects.append("working")
    await asyncio.sleep(60)


async def cancel(task, *, is_running=False):
    """Cancel a job once it waits or works, and return its effects without those that show that it works."""
    effects.clear()
    async with TestNode([task, child]) as node:
        job = await node.enqueue(task)
        await (until(lambda: "working" in effects) if is_running else node.advance())
        assert await job.cancel()
        with pytest.raises(zhero.JobCancelled):
            await job.result(timeout=10)
        await node.advance(9 * DAY)
        return [it for it in effects if it != "working"], await node.failed_jobs()


WAITS = [paid.receive, lambda: zhero.sleep(DAY), child.invoke, in_group, in_memory, work, outside_steps]


@pytest.mark.parametrize("wait", WAITS)
async def test_steps_of_finally_run_once_and_no_other_step_does(wait):
    async def job():
        await note("reserved")
        try:
            await wait()
            await note("booked")
        finally:
            await note(f"released {zhero.current().cancelled}")
            await asyncio.gather(note("a"), asyncio.to_thread(note_sync, "b"))

    done, failed = await cancel(job_task(job), is_running=wait in (work, outside_steps))
    assert (done[:2], sorted(done[2:]), failed) == (["reserved", "released True"], ["a", "b"], {})


@pytest.mark.parametrize("is_running", [False, True])
async def test_plain_function_gets_the_cancellation_at_its_call(is_running):
    @zhero.task
    def job():
        try:
            note_sync("working", 0.5) if is_running else zhero.sleep_sync(DAY)
        finally:
            note_sync("released")

    assert await cancel(job, is_running=is_running) == (["released"], {})


async def test_each_branch_cleans_up():
    async def book(seat):
        try:
            await zhero.sleep(seat * DAY)
        finally:
            await note(seat)
            await note(-seat)

    async def job():
        async with asyncio.TaskGroup() as group:
            for seat in (1, 2, 3):
                group.create_task(book(seat))

    assert sorted((await cancel(job_task(job)))[0]) == [-3, -2, -1, 1, 2, 3]


@pytest.mark.parametrize("wait", [paid.receive, work])
async def test_code_that_swallows_the_cancellation_or_waits_again_gets_it_again(wait):
    async def job():
        try:
            await wait()
        except asyncio.CancelledError:
            with pytest.raises(asyncio.CancelledError):
                await zhero.sleep(DAY)
        await note("booked")

    assert await cancel(job_task(job), is_running=wait is work) == ([], {})


@pytest.mark.parametrize("wait", [paid.receive, work])
async def test_step_that_cleans_up_has_its_retries_and_keeps_its_key(wait):
    @zhero.step(retries=1, backoff=0.05)
    async def release():
        effects.append(zhero.current().step_key)
        if len(set(effects)) == len(effects):
            raise OSError

    async def job():
        try:
            await wait()
        finally:
            await release()

    (first, second), failed = await cancel(job_task(job), is_running=wait is work)
    assert (first, failed) == (second, {})


@pytest.mark.parametrize("wait", [paid.receive, outside_steps])
async def test_cleanup_ends_in_a_bounded_time(wait, monkeypatch):
    monkeypatch.setattr(state, "CLEANUP_MS", 200)

    async def job():
        try:
            await wait()
        finally:
            try:
                await work()
            finally:
                await note("too late")

    done, failed = await cancel(job_task(job), is_running=wait is outside_steps)
    assert (done, len(failed)) == ([], wait is not outside_steps)


async def test_code_that_the_cancellation_has_interrupted_does_not_run_again():
    async def job():
        await zhero.sleep(0.01)
        try:
            effects.append("sending")
            await outside_steps()
        finally:
            await note("released")

    effects.clear()
    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await until(lambda: "working" in effects)
        await handle.cancel()
        await node.advance(DAY)
    assert effects == ["sending", "working", "released"]


async def test_job_that_is_moving_to_another_node_cleans_up(monkeypatch):
    @zhero.step
    async def stop_node():
        await zhero.current().node.pause("job")

    async def save(self, *entries):
        await original(self, *entries)
        self.running.must_yield = self.entry_count > 0 and not zhero.current().cancelled

    async def job():
        await stop_node()
        try:
            await note("booked")
        finally:
            await note("released")

    original = state.RunState.save
    monkeypatch.setattr(state.RunState, "save", save)
    effects.clear()
    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance(1)
        await handle.cancel()
        await node.resume("job")
        await node.advance(1)
    assert effects == ["released"]


async def test_cleanup_has_the_id_of_the_job_and_a_later_token():
    async def job():
        try:
            await paid.receive()
        finally:
            effects.append((zhero.current().job_id, zhero.current().token))

    (first, second), _ = await cancel(job_task(job))
    assert (first[0], first[1] < second[1]) == (second[0], True)


@pytest.mark.parametrize("wait", [paid.receive, outside_steps])
async def test_slow_branches_of_gather_finish_their_cleanup(wait):
    async def book(seat):
        try:
            await (wait() if seat == 1 else zhero.sleep(seat * DAY))
        finally:
            await asyncio.sleep(0.1 * (seat == 2))
            await slow_note(seat, 0.3 * (seat == 3))
            await note(-seat)

    done, _ = await cancel(job_task(lambda: asyncio.gather(*map(book, (1, 2, 3)))), is_running=wait is outside_steps)
    assert sorted(done) == [-3, -2, -1, 1, 2, 3]


async def test_run_that_is_stopped_without_a_cancellation_does_not_clean_up():
    async def job():
        await note("reserved")
        try:
            context = zhero.current()
            executor = context.node._running()._executor
            asyncio.get_running_loop().call_soon(executor.cancel, int(context.job_id, 16))  # as after a takeover
            await asyncio.sleep(60)
        finally:
            await note("released")

    effects.clear()
    async with TestNode([job_task(job)]) as node:
        await node.enqueue("job")
        await node.advance()
    assert effects == ["reserved"]


@pytest.mark.parametrize("in_group", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("signal", [zhero.Retry(), zhero.Snooze(run_in=1), zhero.TooMany(run_in=1)], ids=repr)
async def test_steps_of_finally_wait_for_the_run_that_follows_a_signal(signal, in_group):
    @zhero.step(key=())
    async def call_api():
        if zhero.current().attempt == 1:
            raise signal
        effects.append("called")

    async def hold(call):
        try:
            await call
        finally:
            await note("released")

    async def job():
        async with asyncio.TaskGroup() as group:
            if in_group:
                group.create_task(hold(zhero.sleep(DAY)))
            await hold(call_api())

    effects.clear()
    async with TestNode([job_task(job, retries=1)]) as node:
        handle = await node.enqueue("job")
        await node.advance(2 * DAY)
        await handle.result(timeout=10)
    assert effects == ["called", "released", *["released"] * in_group]


async def test_plain_function_that_ends_its_block_without_an_error_cleans_up():
    def hold(seat):
        try:
            note_sync("working")
            while not zhero.current().cancelled:
                time.sleep(0.01)
        finally:
            note_sync(seat)
            note_sync(-seat)

    @zhero.task
    def job():
        hold(1)
        with suppress(ValueError):
            return note_sync("booked")

    assert await cancel(job, is_running=True) == ([1, -1], {})


@pytest.mark.parametrize("change", variants(["step", "return"], in_ci=["step"]))
async def test_cleanup_job_that_does_not_reach_the_wait_fails_until_the_code_is_corrected(change):
    async def job():
        await note("reserved")
        if changes == ["return"]:
            return
        if changes == ["step"]:
            await note("added")
        try:
            await paid.receive()
        finally:
            await note("released")

    changes = []
    effects.clear()
    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await node.advance()
        changes.append(change)
        await handle.cancel()
        await node.advance()
        ((cleanup_id, view),) = (await node.failed_jobs()).items()
        assert ("StepChanged" in str(view.error), view.cleanup_of) == (True, handle.id)
        changes.clear()
        await node.retry(cleanup_id)
        await node.advance()
    assert effects == ["reserved", "released"]


async def test_failed_cleanup_of_a_running_job_is_logged(caplog):
    @zhero.step
    async def release():
        raise OSError

    async def job():
        try:
            await work()
        finally:
            await release()

    await cancel(job_task(job), is_running=True)
    assert "the cleanup of the cancelled job" in caplog.text
