"""A single job needs few event loop iterations, and that shortcut never loses a driver step."""

from __future__ import annotations

import asyncio
import time

import pytest

import zhero

TIMEOUT_S = 20


def run_on_idle_node(scenario, workers=2):
    """Run a scenario on a node whose worker is idle after one job. Return the recorded events in order."""
    seen = []

    @zhero.task
    async def note(what: str, touches: bool = False) -> str:
        seen.append(what)
        if touches:
            asyncio.current_task().set_name("mine")
        return what

    async def main():
        async with asyncio.timeout(TIMEOUT_S), zhero.Node([note], workers=workers):
            await (await note.enqueue("first")).result()
            seen.clear()
            await scenario(note, seen)

    asyncio.run(main())
    return seen


def test_single_job_runs_within_two_loop_iterations():
    async def scenario(note, seen):
        await note.enqueue("job")
        seen.append("accepted")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        seen.append("turned")

    assert run_on_idle_node(scenario) == ["accepted", "job", "turned"]


def test_no_job_starts_until_the_caller_yields_to_the_event_loop():
    async def scenario(note, seen):
        low, gone = await note.enqueue("low"), await note.enqueue("gone")
        await note.options(priority=5).enqueue("high")
        assert await gone.cancel()
        await low.result()

    assert run_on_idle_node(scenario, workers=1) == ["high", "low"]


def test_waiting_caller_resumes_before_the_next_job_starts():
    async def scenario(note, seen):
        one, two = await note.enqueue("one"), await note.enqueue("two")
        await one.result()
        seen.append("resumed")
        await two.result()

    assert run_on_idle_node(scenario, workers=1) == ["one", "resumed", "two"]


@pytest.mark.parametrize("how", ["cancelled before", "cancelled after", "ends with its job"])
def test_new_job_runs_even_if_the_worker_coroutines_are_cancelled(how):
    def cancel_workers():
        workers = [task for task in asyncio.all_tasks() if task.get_name() == "zhero-worker"]
        assert workers
        for task in workers:
            task.cancel()

    async def scenario(note, seen):
        await asyncio.sleep(0.05)  # so that no pending alarm triggers a step anyway
        if how == "cancelled before":
            cancel_workers()
        job = await note.enqueue("job", touches=how == "ends with its job")
        if how == "cancelled after":
            cancel_workers()
        result = asyncio.ensure_future(job.result())
        for _ in range(20):
            await asyncio.sleep(0)
        assert result.result() == "job"

    assert run_on_idle_node(scenario) == ["job"]


def test_snoozed_job_resumes_on_time_while_the_worker_is_busy_with_other_jobs():
    seen = []

    @zhero.task
    async def work(number: int) -> None:
        seen.append(number)
        until = time.monotonic() + 0.002  # too long for prefetching, so jobs are assigned one by one
        while time.monotonic() < until:
            pass
        if number == 20 and zhero.current().attempt == 1:
            raise zhero.Snooze(run_in=0.01)

    async def main():
        async with asyncio.timeout(TIMEOUT_S), zhero.Node([work], workers=1):
            early = await work.options(priority=1).enqueue_many([{"number": index} for index in range(21)])
            late = await work.enqueue_many([{"number": index} for index in range(21, 120)])
            await asyncio.gather(early[-1].result(), late[-1].result())

    asyncio.run(main())
    assert seen[:-20].count(20) == 2
