"""A job alone waits for few turns of the loop, and no turn gets lost for that."""

from __future__ import annotations

import asyncio
import time

import pytest

import zhero

PATIENCE_S = 20


def on_a_node(play, workers=2):
    """Plays with a node whose worker has run a job, and is idle; returns what has happened, in order."""
    seen = []

    @zhero.task
    async def note(what: str, touches: bool = False) -> str:
        seen.append(what)
        if touches:
            asyncio.current_task().set_name("mine")
        return what

    async def main():
        async with asyncio.timeout(PATIENCE_S), zhero.Node([note], workers=workers):
            await (await note.enqueue("first")).result()
            seen.clear()
            await play(note, seen)

    asyncio.run(main())
    return seen


def test_a_job_alone_has_run_after_one_turn_of_the_loop():
    async def play(note, seen):
        await note.enqueue("job")
        seen.append("accepted")
        await asyncio.sleep(0)
        seen.append("turned")

    assert on_a_node(play) == ["accepted", "job", "turned"]


def test_what_a_caller_asks_without_a_pause_is_acted_on_together():
    async def play(note, seen):
        low, gone = await note.enqueue("low"), await note.enqueue("gone")
        await note.options(priority=5).enqueue("high")
        assert await gone.cancel()
        await low.result()

    assert on_a_node(play, workers=1) == ["high", "low"]


def test_who_waits_for_a_job_goes_on_before_the_next_one_begins():
    async def play(note, seen):
        one, two = await note.enqueue("one"), await note.enqueue("two")
        await one.result()
        seen.append("told")
        await two.result()

    assert on_a_node(play, workers=1) == ["one", "told", "two"]


@pytest.mark.parametrize("how", ["cancelled before", "cancelled after", "ends with its job"])
def test_a_worker_that_ends_leaves_its_turn_to_the_loop(how):
    def cancel_workers():
        workers = [task for task in asyncio.all_tasks() if task.get_name() == "zhero-worker"]
        assert workers
        for task in workers:
            task.cancel()

    async def play(note, seen):
        await asyncio.sleep(0.05)  # no alarm is left that would bring a turn anyway
        if how == "cancelled before":
            cancel_workers()
        job = await note.enqueue("job", touches=how == "ends with its job")
        if how == "cancelled after":
            cancel_workers()
        result = asyncio.ensure_future(job.result())
        for _ in range(20):
            await asyncio.sleep(0)
        assert result.result() == "job"

    assert on_a_node(play) == ["job"]


def test_time_passes_also_where_each_turn_begins_another_job():
    seen = []

    @zhero.task
    async def work(number: int) -> None:
        seen.append(number)
        until = time.monotonic() + 0.002  # not short, so they are lent one by one
        while time.monotonic() < until:
            pass
        if number == 20 and zhero.current().attempt == 1:
            raise zhero.Snooze(run_in=0.01)

    async def main():
        async with asyncio.timeout(PATIENCE_S), zhero.Node([work], workers=1):
            early = await work.options(priority=1).enqueue_many([{"number": it} for it in range(21)])
            late = await work.enqueue_many([{"number": it} for it in range(21, 120)])
            await asyncio.gather(early[-1].result(), late[-1].result())

    asyncio.run(main())
    assert seen[:-20].count(20) == 2
