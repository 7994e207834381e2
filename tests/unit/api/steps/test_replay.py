"""Tests of which saved call a run gets: after a change of the code, and in parallel branches."""

import asyncio
import itertools
from dataclasses import dataclass

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task, recording_step, run_across_deploy, run_job
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


@dataclass
class Receipt:
    cents: int


def program(calls, text):
    """Return a function in which each letter is a step, each digit a sleep of so many days, and | a parallel part."""

    async def run(part):
        return [await (zhero.sleep(int(it) * DAY) if it.isdigit() else recording_step(calls, it)(it)) for it in part]

    async def job():
        return [await (asyncio.gather(*map(run, it.split("|"))) if "|" in it else run(it)) for it in text.split()]

    return job


@pytest.mark.parametrize(
    ("before", "after", "effects"),
    [
        ("ab1", "ba1c", "abc"),
        ("a|b 1", "b|a 1 c", "abc"),
        ("ab1", "a|b 1", "ab"),
        ("a1b", "a2c", "ac"),
        ("ab1", "a", "ab"),
    ],
)
async def test_saved_calls_can_move_and_later_calls_can_change(before, after, effects):
    await run_across_deploy(program(calls := [], before), program(calls, after))
    assert "".join(sorted(calls)) == effects


@pytest.mark.parametrize(
    ("before", "after", "new", "saved"),
    [
        pytest.param("a1", "ba1", "the step b", "1, which is the step a", id="added"),
        pytest.param("a1", "b1", "the step b", "1, which is the step a", id="renamed"),
        pytest.param("ab1c", "a1c", "the step c", "2, which is the step b", id="removed"),
        pytest.param("a3", "1a3", "a sleep", "1, which is the step a", id="sleep added"),
        pytest.param("a3b", "ab", "the step b", "2, which is a sleep", id="sleep removed"),
        pytest.param("a1|b1", "ca1|b1", "the step c", "., which is the step a", id="added to a branch"),
        pytest.param("a|b 1", "c 1", "the step c", "1, which is the step .", id="branches replaced"),
        pytest.param("a 1", "b|c 1", "the step .", "1, which is the step a", id="replaced with branches"),
    ],
)
async def test_new_call_before_a_saved_one_fails_the_job_until_the_code_is_corrected(before, after, new, saved):
    calls = []
    async with TestNode([job_task(program(calls, before))]) as node:
        job = await node.enqueue("job")
        await node.advance()
        effects = [*calls]
        node.set_tasks([job_task(program(calls, after), retries=3)])
        await node.advance(30 * DAY)
        with pytest.raises(zhero.JobFailed, match=f"StepChanged: .* {new}, but not .* call {saved}.*`zhero.patched`"):
            await job.result(timeout=10)
        assert calls == effects
        node.set_tasks([job_task(program(calls, before))])
        assert await node.retry(job.id)
        await job.result(timeout=10)
    assert sorted(calls) == sorted(filter(str.isalpha, before))


async def test_identical_calls_in_parallel_branches_keep_their_own_results():
    numbers, payments = itertools.count(), []

    @zhero.step
    async def prepare(order):
        await asyncio.sleep(0.03 * (3 - order))  # The branches go on in reverse order, but replay in order.

    @zhero.step(key=())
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


def in_module(name, sent, options=""):
    variables = {"__name__": name, "sent": sent, "zhero": zhero}
    exec(f"@zhero.step({options})\nasync def notify(order):\n sent.append(__name__)\n return __name__", variables)
    return variables["notify"]


def calling(*steps):
    async def job():
        results = [await step(7) for step in steps]
        await zhero.sleep(DAY)
        return results

    return job


async def test_steps_of_two_modules_with_one_name_keep_their_results():
    mail, sms = in_module("mail", sent := []), in_module("sms", sent)
    assert await run_across_deploy(calling(mail, sms), calling(sms, mail)) == ["sms", "mail"]
    assert sent == ["mail", "sms"]


async def test_step_moves_to_another_module_only_with_its_name():
    old = calling(in_module("old", sent := []))
    assert await run_across_deploy(old, calling(in_module("new", sent, "name='notify'"))) == ["old"]
    with pytest.raises(zhero.JobFailed, match="moved the step, pass `name='notify'`"):
        await run_across_deploy(old, calling(in_module("new", sent)))
    assert sent == ["old", "old"]


@pytest.mark.parametrize("method", variants(["invoke", "enqueue"], in_ci=["invoke"]))
async def test_rollback_of_a_rename_repeats_no_call(method):
    calls = []

    def release(**options):
        @zhero.task(**options)
        async def child(page: int):
            calls.append(page)

        async def job():
            for page in range(2):
                await getattr(child, method)(page)
                await zhero.sleep(DAY)

        return [job_task(job), child]

    async with TestNode(release(name="parse", renamed_from="read")) as node:
        job = await node.enqueue("job")
        await node.advance()
        node.set_tasks(release(name="read"))
        await node.advance(3 * DAY)
        await job.result(timeout=10)
    assert calls == [0, 1]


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
        with pytest.raises(zhero.JobFailed, match=r"StepChanged: .* step pay.* The arguments differ"):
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
