"""Tests of which saved call a run gets: after a change of the code, and in parallel branches."""

import asyncio
import itertools
from dataclasses import dataclass

import pytest

import zhero
from tests.support.steps import DAY, job_task, recording_step, run_across_deploy, run_job
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


@dataclass
class Receipt:
    cents: int


async def test_steps_can_be_added_removed_and_moved():
    calls = []
    a, b, c, d, new = (recording_step(calls, name) for name in "abcdn")

    async def before():
        for step, text in ((a, "a"), (b, "b"), (c, "c"), (d, "d")):
            await step(text)
        await zhero.sleep(DAY)

    async def after():
        await zhero.sleep(DAY)
        return [await new("new"), await c("c"), *await asyncio.gather(d("d"), a("a"))]

    assert await run_across_deploy(before, after) == [5, 3, 4, 1]


async def test_step_that_is_removed_from_a_long_loop_is_passed_over_at_once():
    kept, removed = recording_step([], "kept"), recording_step([], "removed")

    def version(steps):
        async def job():
            results = [await step(number) for number in range(400) for step in steps]
            await zhero.sleep(DAY)
            return results

        return job

    assert await run_across_deploy(version([removed, kept]), version([kept])) == [*range(1, 401)]


async def test_parallel_branches_keep_their_steps_and_sleeps_when_they_gain_a_first_step():
    calls = []
    note, new = recording_step(calls), recording_step(calls, "new")

    async def branch(name, is_new):
        if is_new:
            await new(f"new {name}")
        results = [await note(f"{name}1"), await note(f"{name}2")]
        await zhero.sleep(20 * DAY)
        return [calls[number - 1] for number in results]

    def version(is_new):
        async def job():
            return await asyncio.gather(branch("a", is_new), branch("b", is_new))

        return job

    assert await run_across_deploy(version(False), version(True)) == [["a1", "a2"], ["b1", "b2"]]
    assert len(calls) == 6


async def test_identical_calls_in_parallel_branches_keep_their_own_results():
    numbers, payments = itertools.count(), []

    @zhero.step
    async def prepare(order):
        await asyncio.sleep(0.03 * (3 - order))  # The branches go on in reverse order, but replay in order.

    @zhero.step
    async def new_key():
        return next(numbers)

    @zhero.step
    async def pay(order, key):
        payments.append(order)

    async def branch(order):
        await prepare(order)
        await pay(order, await new_key())

    async def job():
        await asyncio.gather(*map(branch, range(3)))
        await zhero.sleep(DAY)

    await run_job(job)
    assert (sorted(payments), next(numbers)) == ([0, 1, 2], 3)


async def test_branch_does_not_take_the_finished_sleep_of_another_branch():
    calls = []
    note = recording_step(calls)

    async def branch(name):
        await note(name)
        for _ in range(2):
            await zhero.sleep(DAY)
        await note(f"{name} done")

    async def job():
        await asyncio.gather(branch("a"), branch("b"))

    async with TestNode([job_task(job)]) as node:
        await node.enqueue("job")
        await node.advance(1.5 * DAY)
        assert calls == ["a", "b"]
        await node.advance(DAY)
        assert len(calls) == 4


@pytest.mark.parametrize(("name", "expected"), [("old", ["a"]), ("renamed", ["a", "a"])])
async def test_renamed_step_runs_again_unless_it_keeps_its_name(name, expected):
    calls = []

    def version(name):
        async def job():
            await recording_step(calls, name)("a")
            await zhero.sleep(DAY)

        return job

    await run_across_deploy(version("old"), version(name))
    assert calls == expected


async def test_changed_arguments_fail_the_job_which_a_retry_continues_and_run_again_starts_afresh():
    calls, amounts = [], iter([1, 2, 1, 7, 7])
    pay = recording_step(calls, "pay")

    async def job():
        try:
            await pay(next(amounts))
        except Exception:
            await recording_step(calls)("compensated")
        await zhero.sleep(DAY)

    async with TestNode([job_task(job, retries=5)]) as node:
        handle = await node.enqueue("job")
        await node.advance(DAY)
        with pytest.raises(zhero.JobFailed, match="StepChanged: step pay was called with other arguments"):
            await handle.result(timeout=10)
        assert await node.retry(handle.id)
        await handle.result(timeout=10)
        assert calls == [1]
        await node.run_again(handle.id)
        await node.advance(DAY)
        assert calls == [1, 7]


async def test_saved_result_that_no_longer_fits_its_annotation_fails_the_job():
    async def before():
        await recording_step([], "pay")("a")
        await zhero.sleep(DAY)

    @zhero.step(name="pay")
    async def pay(text) -> Receipt:
        return Receipt(1)

    with pytest.raises(zhero.JobFailed, match="StepChanged: the saved result of step pay does not fit"):
        await run_across_deploy(before, lambda: pay("a"))
