"""Tests that `enqueue` and `send` happen once in a job that saves a step or waits."""

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zhero
from tests.support.steps import DAY, job_task, recording_step
from zhero._api.steps import own_calls
from zhero._api.steps.state import RunState
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

added = zhero.Message("added", int, queued=True)
effects = []


@zhero.task
async def receipt(order: int) -> int:
    effects.append(order)
    return order


@zhero.task(unique=zhero.Unique(then="raise"))
async def single() -> None:
    await zhero.sleep(DAY / 2)


@zhero.task
async def cart() -> None:
    while True:
        await recording_step(effects)(await added.receive())


async def run(task, *, days=9):
    effects.clear()
    async with TestNode([task, receipt, single, cart]) as node:
        await cart.options(id="cart").enqueue()
        job = await node.enqueue(task)
        await node.advance(days * DAY)
        return await job.result(timeout=10)


def flow():
    (result := zhero.Flow("receipts")).add(receipt, 7)
    return result


CALLS = {
    "enqueue": lambda: receipt.enqueue(7),
    "enqueue_many": lambda: receipt.enqueue_many([{"order": 7}]),
    "by name": lambda: zhero.current().node.enqueue("receipt", {"order": 7}),
    "workflow": lambda: flow().enqueue(),
    "thread": lambda: asyncio.to_thread(receipt.enqueue_sync, 7),
    "branch": lambda: asyncio.gather(receipt.enqueue(7)),
    "send": lambda: added.send("cart", 7),
    "send_sync": lambda: asyncio.to_thread(added.send_sync, "cart", 7),
    "start": lambda: added.send("other", 7, start=cart),
}


@pytest.mark.parametrize("kind", CALLS)
async def test_call_happens_once_before_and_after_the_first_wait(kind):
    async def job():
        results = []
        for _ in range(2):
            results += [repr(await CALLS[kind]()), repr(await CALLS[kind]())]
            seen.add((*results,))
            await zhero.sleep(DAY)

    seen = set()
    await run(job_task(job))
    assert (effects, len(seen)) == ([7] * 4, 2)


@pytest.mark.parametrize("kind", ["enqueue", "workflow", "send", "start"])
async def test_call_is_not_repeated_if_the_run_ends_before_it_is_saved(kind, monkeypatch):
    async def save(self, *entries):
        if crashes and any(entry.call.name.endswith((".enqueue", ".send")) for entry in entries):
            raise crashes.pop()
        await original(self, *entries)

    async def job():
        await recording_step([])("")
        await CALLS[kind]()

    original, crashes = RunState.save, [OSError()]
    monkeypatch.setattr(RunState, "save", save)
    await run(job_task(job, retries=1))
    assert (effects, crashes) == ([7], [])


async def test_replayed_handles_give_the_results_of_their_jobs():
    @zhero.task
    def job():
        jobs = [*receipt.enqueue_many_sync([{"order": 1}, {"order": 2}]), receipt.options(id="x").enqueue_sync(3)]
        again = receipt.options(id="x").enqueue_sync(3)
        zhero.sleep_sync(DAY)
        return [it.result_sync() for it in jobs], again.id, again.existed

    assert await run(job) == ([1, 2, 3], "x", True)


@pytest.mark.parametrize("is_early", [True, False])
async def test_handled_error_is_raised_in_every_run(is_early):
    async def job():
        if not is_early:
            await recording_step([])("")
        await single.enqueue()
        with pytest.raises(zhero.AlreadyQueued):
            await single.enqueue()
        await zhero.sleep(DAY)
        await receipt.enqueue(7)

    await run(job_task(job))
    assert effects == [7]


async def test_other_call_in_a_replay_fails_the_job_before_it_is_made():
    async def job():
        await receipt.enqueue(zhero.current().attempt)
        await zhero.sleep(DAY)

    with pytest.raises(zhero.JobFailed, match=r"StepChanged: the code has reached the step receipt.enqueue"):
        await run(job_task(job))
    assert effects == [1]


async def test_job_without_steps_saves_nothing():
    async def job():
        await receipt.enqueue(7)
        return (await zhero.current().node.job(zhero.current().job_id)).steps

    assert await run(job_task(job)) == ()


def in_pool(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


@pytest.mark.parametrize(
    ("call", "problem"),
    [(lambda: receipt.enqueue_soon(7), "`enqueue_soon`"), (lambda: in_pool(receipt.enqueue_sync, 7), "in a thread")],
)
async def test_call_that_cannot_be_saved_is_refused_at_the_next_wait(call, problem):
    @zhero.task
    def job():
        call()
        zhero.sleep_sync(DAY)

    with pytest.raises(zhero.JobFailed, match=f"TaskInvalid: a sleep comes after .*{problem}.* move it into a step"):
        await run(job)
    assert effects == [7]


@zhero.step
def charge(customer):
    effects.append(customer)


def in_thread(function, *args):
    def call():
        with pytest.raises(zhero.TaskInvalid) as raised:
            function(*args)
        errors.append(raised.value)

    errors = []
    (thread := threading.Thread(target=call, context=contextvars.Context())).start()
    thread.join()
    raise errors[0]


@pytest.mark.parametrize("way", [in_pool, in_thread, lambda *call: in_pool(in_pool, *call)])
async def test_step_in_a_thread_without_the_context_is_refused(way):
    with pytest.raises(zhero.JobFailed, match="TaskInvalid: step charge was called in a thread that lacks"):
        await run(zhero.task(name="job")(lambda: way(charge, 7)))
    assert effects == []


async def test_step_is_an_ordinary_call_in_a_shared_pool_that_a_running_job_has_started():
    @zhero.step(key=())
    def inside():
        pool.submit(charge, 2).result()

    @zhero.task
    def job():
        pool.submit(contextvars.copy_context().run, charge, 0).result()
        contextvars.Context().run(pool.submit, charge, 1).result()  # like a request beside the job
        inside()

    with ThreadPoolExecutor(1) as pool:
        await run(job)
    assert effects == [0, 1, 2]


@pytest.mark.parametrize("delay_s", [None, 0, 0.2])
async def test_early_call_in_a_branch_keeps_its_place_among_the_outcomes(delay_s, monkeypatch):
    async def submit(*args):
        if delay_s is not None:  # as on a node whose backup must store the job
            await asyncio.sleep(delay_s)
        return await original(*args)

    async def job():
        async def mail():
            await receipt.enqueue(7)
            notes.append("mailed")

        async def tool():
            await recording_step([])([*notes])
            notes.append("worked")

        seen.append(notes := [])
        await asyncio.gather(mail(), tool())
        await zhero.sleep(DAY)

    seen, original = [], own_calls.submit
    monkeypatch.setattr(own_calls, "submit", submit)
    await run(job_task(job))
    assert (seen[0], effects) == (seen[1], [7])
