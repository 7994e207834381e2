"""`retry(id, from_step=n)` repeats a failed job from one of its durable steps."""

import asyncio

import pytest

import zhero
from tests.support.released import CURRENT, PREVIOUS, Deployment
from tests.support.seeds import variants
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

calls: list[str] = []
keys: dict[str, set[str]] = {}
go = zhero.Message("go", int)


@pytest.fixture(autouse=True)
def clear_calls():
    calls.clear()
    keys.clear()


@zhero.step
async def ask(name: str) -> int:
    """Return how often this call has run."""
    calls.append(name)
    keys.setdefault(name, set()).add(zhero.current().step_key)
    return calls.count(name)


@zhero.step
async def check(answer: int) -> None:
    if answer == 1:
        raise ValueError("bad answer")


@zhero.task
async def agent() -> list[int]:
    first = await ask("first")
    second = await ask("second")
    number = await go.receive()
    await zhero.sleep("1h")
    await check(second)
    return [first, second, number]


async def failed_agent(node):
    job = await agent.enqueue()
    await go.send(job.id, 7)
    assert [event.kind for event in await node.advance("2h")] == ["failed"]
    return job


async def test_job_repeats_that_step_and_the_later_calls_only():
    async with TestNode([agent]) as node:
        job = await failed_agent(node)
        assert [step.name for step in (await job.view()).steps] == ["ask", "ask", "go", "", "check"]
        assert await node.retry(job.id, from_step=2)
        assert await node.advance("59m") == []
        assert [step.outcome for step in (await job.view()).steps] == ["succeeded", "succeeded", "received", "sleeping"]
        await node.advance("2m")
        assert await job.result() == [1, 2, 7]
    assert len(keys["second"]) == 1


async def test_retry_from_the_failed_step_keeps_the_bad_answer():
    async with TestNode([agent]) as node:
        job = await failed_agent(node)
        assert await node.retry(job.id, from_step=5)
        assert [event.kind for event in await node.advance(0)] == ["failed"]
        assert await node.retry(job.id, from_step=1)
        await node.advance("2h")
        assert await job.result() == [2, 2, 7]
        with pytest.raises(zhero.JobNotFound, match="its status is succeeded"):
            await node.retry(job.id, from_step=1)


async def test_earlier_call_that_a_parallel_branch_has_finished_later_is_kept():
    @zhero.step(retries=1, backoff="1h")
    async def slow() -> int:
        calls.append("slow")
        if calls.count("slow") == 1:
            raise ConnectionError
        return 5

    async def quick() -> int:
        await zhero.sleep("1m")
        return await ask("quick")

    @zhero.task
    async def both() -> list[int]:
        results = await asyncio.gather(slow(), quick())
        await check(results[1])
        return [*results]

    async with TestNode([both]) as node:
        job = await both.enqueue()
        await node.advance("3h")
        (number,) = [step.number for step in (await job.view()).steps if step.name == "ask"]
        assert await node.retry(job.id, from_step=number)
        await node.advance("3h")
        assert await job.result() == [5, 2]
    assert calls.count("slow") == 2


@pytest.mark.parametrize("number", variants([0, -1, 6, True, "2", 1.0], in_ci=[0]))
async def test_wrong_number_is_refused_and_the_job_stays_failed(number):
    async with TestNode([agent]) as node:
        job = await failed_agent(node)
        with pytest.raises(zhero.ParamsInvalid, match="step"):
            await node.retry(job.id, from_step=number)
        assert (await job.view()).stage == "failed"


async def test_job_that_has_not_failed_keeps_its_steps():
    async with TestNode([agent]) as node:
        job = await agent.enqueue()
        await node.advance(0)
        assert not await node.retry(job.id, from_step=1)
        assert len((await job.view()).steps) == 3


APPLICATION = """
import os, sys, zhero

@zhero.step
def ask(name):
    with open("calls", "a") as file:
        print(name, file=file)
    return open("calls").read().count(name)

@zhero.task
def agent():
    answers = [ask("first"), ask("second")]
    assert answers[1] > 1
    return answers

hub = zhero.Node([agent], name=sys.argv[1], cluster="rewind", data_dir=sys.argv[1])
"""


def failed_job(node):
    job = node("(await agent.enqueue()).id")
    node.wait_until(f"(await hub.job({job!r})).state == 'dead'")
    return job


@pytest.mark.slow
@pytest.mark.parametrize("survivor", variants(["backup", "journal"], in_ci=["backup"]))
def test_shortened_record_survives_a_kill(survivor, tmp_path):
    with Deployment(tmp_path, APPLICATION) as deployment:
        first = deployment.start(CURRENT, "first")
        second = deployment.start(CURRENT, "second") if survivor == "backup" else None
        first.wait_until(f"len((await hub.status()).members) == {2 if second else 1}")
        job = failed_job(first)
        first("hub.pause('agent')")
        assert first(f"hub.retry({job!r}, from_step=2)")
        first.kill()
        node = second or deployment.start(CURRENT, "first")
        node("hub.resume('agent')")
        assert node(f"hub.result({job!r}, timeout=30)") == [1, 2]


@pytest.mark.release
def test_retry_from_a_step_reaches_a_primary_of_the_previous_release(tmp_path):
    with Deployment(tmp_path, APPLICATION) as deployment:
        old = deployment.start(PREVIOUS, "old")
        job = failed_job(old)
        new = deployment.start(CURRENT, "new")
        new.wait_until("len((await hub.status()).members) == 2")
        assert new(f"hub.retry({job!r}, from_step=2)")
        assert new(f"hub.result({job!r}, timeout=30)") == [1, 2]
