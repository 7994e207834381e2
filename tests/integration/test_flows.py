"""Tests of workflows through the public API, mostly on a `TestNode`."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import zhero
from zhero._model.schema.values import Progress
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

TIMEOUT_S = 30.0
RUNS: list[Any] = []
FAILING: set[str] = set()


@zhero.task
async def split(text: str) -> list[str]:
    return text.split()


@zhero.task
async def upper(word: str, mark: str = "") -> str:
    RUNS.append(word)
    if word in FAILING:
        raise ValueError(f"no {word}")
    return word.upper() + mark


@zhero.task
async def join(words: list[str], by: str = " ") -> str:
    return by.join(words)


@zhero.task
async def clean_up(word: str | None = None) -> None:
    RUNS.append(("clean up", word))


@zhero.task
def join_varargs(*words: str) -> str:
    return "-".join(words)


@zhero.task(max_running=1)
async def alone(word: str) -> int:
    RUNS.append("begins")
    await asyncio.sleep(0)
    count = RUNS.count("begins") - RUNS.count("ends")
    RUNS.append("ends")
    return count


@dataclass
class Word:
    text: str


@zhero.task
async def read(text: str) -> Word:
    return Word(text)


@zhero.task
async def shout(word: Word) -> Word:
    return Word(word.text.upper())


@zhero.task(scope="all")
async def everywhere() -> None: ...


TASKS = [split, upper, join, clean_up, join_varargs, alone, read, shout, everywhere]


@pytest.fixture(autouse=True)
def reset_runs() -> None:
    RUNS.clear()
    FAILING.clear()


async def result_of(flow: zhero.Flow) -> Any:
    return await (await flow.enqueue()).result(TIMEOUT_S)


async def test_results_pass_from_step_to_step() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("words")
        words = flow.add(split, "a b c")
        flow.add(join, flow.map(upper, words, mark="!"), by="+")
        assert await result_of(flow) == "A!+B!+C!"
        assert RUNS == ["a", "b", "c"]
        assert not await node.all_jobs()


async def test_workflow_step_can_receive_the_results_of_other_steps_as_a_list() -> None:
    async with TestNode(TASKS):
        flow = zhero.Flow("words")
        steps = [flow.add(upper, word) for word in "abc"]
        flow.add(join, [flow.add(join, steps), flow.add(join_varargs, *steps)])
        assert await result_of(flow) == "A B C A-B-C"


async def test_step_arguments_and_results_are_converted_to_their_annotated_types() -> None:
    async with TestNode(TASKS):
        flow = zhero.Flow("words")
        flow.map(shout, [flow.add(read, "a"), flow.add(shout, Word("b"))])
        assert await result_of(flow) == [Word("A"), Word("B")]


async def test_applying_a_task_to_each_item_of_an_empty_list_runs_nothing() -> None:
    async with TestNode(TASKS):
        flow = zhero.Flow("nothing")
        flow.add(join, flow.map(upper, flow.map(upper, flow.add(split, ""))))
        assert await result_of(flow) == ""
        assert RUNS == []


async def test_workflow_step_can_wait_for_another_step_without_receiving_a_result() -> None:
    async with TestNode(TASKS):
        flow = zhero.Flow("in order")
        last, first = flow.add(upper, "last"), flow.add(upper, "first")
        flow.then(first, last)
        assert await result_of(flow) == "FIRST"
        assert RUNS == ["first", "last"]


async def test_steps_obey_options_and_limits_of_their_tasks() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("limited")
        flow.map(alone, flow.add(split, "a b c d"))
        assert await result_of(flow) == [1, 1, 1, 1]
        flow = zhero.Flow("later")
        flow.add(upper.options(run_in=60), flow.add(upper, "a"))
        job = await flow.enqueue()
        await node.advance(59)
        assert RUNS[-1] == "a"
        await node.advance(2)
        assert await job.result(TIMEOUT_S) == RUNS[-1] == "A".upper()


async def test_workflow_step_does_not_start_while_its_task_is_paused() -> None:
    async with TestNode(TASKS) as node:
        await node.pause("upper")
        flow = zhero.Flow("paused")
        flow.add(upper, flow.add(join, ["a"]))
        job = await flow.enqueue()
        await node.advance(5)
        assert [item.name for item in (await node.all_jobs()).values() if item.state == "ready"] == ["upper"]
        await node.resume("upper")
        assert await job.result(TIMEOUT_S) == "A"


async def test_job_details_list_the_dependencies_of_a_workflow_step() -> None:
    async with TestNode(TASKS, workers=0) as node:
        flow = zhero.Flow("shown")
        flow.add(join, [flow.add(upper, "a"), flow.add(split, "b")])
        job = await flow.enqueue()
        jobs = {item.name: item for item in (await node.all_jobs()).values()}
        assert jobs["join"].waits_for == jobs["runFlow"].waits_for == ("upper", "split")
        assert jobs["join"].run_at is None
        assert jobs["join"].parent == job.id
        assert dict(jobs["runFlow"].params) == {"flow": "shown"}
        assert jobs["runFlow"].progress == Progress(0, 3)
        assert await job.cancel()
        assert not await node.all_jobs()
        with pytest.raises(zhero.JobCancelled):
            await job.result(TIMEOUT_S)


# --- failures -----------------------------------------------------------------------------------------------------


async def test_retrying_a_failed_step_resumes_the_flow() -> None:
    FAILING.add("b")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("half")
        done = flow.map(upper, flow.add(split, "a b c"))
        flow.add(clean_up, done, run_on="ended")
        flow.add(join, done)
        flow.add(upper, "other")
        flow.add(join, [flow.add(join, done)])
        job = await flow.enqueue()
        with pytest.raises(zhero.JobFailed, match=r"upper .* failed: ValueError: no b"):
            await job.result(TIMEOUT_S)
        assert sorted(map(str, RUNS)) == sorted(["a", "b", "c", "other", "('clean up', None)"])
        cancelled = [item for item in (await node.all_jobs()).values() if item.name == "join"]
        assert {item.status for item in cancelled} == {"cancelled"}
        with pytest.raises(zhero.JobCancelled, match="no b"):
            await node.result(cancelled[0].id, TIMEOUT_S)
        RUNS.clear()
        FAILING.clear()
        (failed,) = (await node.failed_jobs("upper")).values()
        assert await node.retry(failed.id)
        assert await job.result(TIMEOUT_S) == "A B C"
        assert RUNS == ["b"]
        assert not await node.failed_jobs()
        assert not await node.all_jobs()


async def test_retrying_the_flow_retries_all_failed_steps() -> None:
    FAILING.update("ab")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("both")
        flow.add(join, [flow.add(upper, "a"), flow.add(upper, "b")])
        job = await flow.enqueue()
        with pytest.raises(zhero.JobFailed):
            await job.result(TIMEOUT_S)
        FAILING.clear()
        assert await node.retry(job.id)
        assert await job.result(TIMEOUT_S) == "A B"


async def test_discarded_flow_leaves_no_jobs() -> None:
    FAILING.add("a")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("given up")
        flow.add(join, [flow.add(upper, "a"), flow.add(upper, "b")])
        job = await flow.enqueue()
        with pytest.raises(zhero.JobFailed):
            await job.result(TIMEOUT_S)
        assert await node.discard(job.id)
        assert not await node.failed_jobs()
        assert not await node.all_jobs()


async def test_step_can_override_retries() -> None:
    FAILING.add("a")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("stubborn")
        flow.add(upper, "a", retries=2)
        await flow.enqueue()
        await node.advance(3600)
        assert RUNS == ["a"] * 3


@pytest.mark.release
async def test_flow_fails_with_a_reason_if_a_step_result_cannot_be_used() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("no list")
        flow.map(upper, flow.add(upper, "a"))
        with pytest.raises(zhero.JobFailed, match="word is not a list"):
            await result_of(flow)
        big = "x" * (node.settings.max_payload - 100)
        flow = zhero.Flow("too large")
        flow.add(join, [flow.add(upper, big), flow.add(upper, big)])
        with pytest.raises(zhero.JobFailed, match="max_payload"):
            await result_of(flow)


async def test_shutdown_does_not_warn_about_the_remaining_steps_of_a_failed_workflow(
    caplog: pytest.LogCaptureFixture,
) -> None:
    FAILING.add("a")
    async with TestNode(TASKS):
        flow = zhero.Flow("lost")
        flow.add(join, [flow.add(upper, "a"), flow.add(upper, "b")])
        with pytest.raises(zhero.JobFailed):
            await result_of(flow)
    assert "will not run" not in caplog.text


# --- refusals -----------------------------------------------------------------------------------------------------


async def test_invalid_flow_is_rejected_before_enqueueing() -> None:
    other = zhero.Flow("other")
    foreign_step = other.add(upper, "a")
    flow = zhero.Flow("refused")
    first = flow.add(upper, "a")
    with pytest.raises(zhero.ParamsInvalid, match="unexpected argument 'wrod'"):
        flow.add(upper, wrod=first)
    with pytest.raises(zhero.ParamsInvalid, match="'word' is missing"):
        flow.add(upper)
    with pytest.raises(zhero.ParamsInvalid, match="belongs to another flow"):
        flow.add(upper, foreign_step)
    with pytest.raises(zhero.ParamsInvalid, match="a list with plain values"):
        flow.add(join, [first, "b"])
    with pytest.raises(zhero.ParamsInvalid, match=r"a value returned by flow\.add"):
        flow.map(upper, ["a", "b"])
    with pytest.raises(zhero.ParamsInvalid, match="takes exactly one list"):
        flow.map("upper", first)
    with pytest.raises(zhero.ParamsInvalid, match="does not support the option id"):
        flow.add(upper.options(id="x"), "a")
    with pytest.raises(TypeError, match=r"flow\.map"):
        list(first)
    with pytest.raises(zhero.ParamsInvalid, match="has no steps"):
        zhero.Flow("empty").on(TestNode([])).enqueue_soon()
    async with TestNode(TASKS) as node:
        second = flow.add(upper, first)
        flow.then(second, first)
        with pytest.raises(zhero.ParamsInvalid, match="cycle blocks these steps: upper"):
            await flow.enqueue()
        for name, error in (("missing", zhero.TaskNotFound), ("everywhere", zhero.ParamsInvalid)):
            flow = zhero.Flow("refused")
            flow.add(upper, "a")
            flow.add(name)
            with pytest.raises(error, match=name):
                await flow.enqueue()
        assert not await node.all_jobs()
        assert RUNS == []


async def test_enqueuing_the_same_flow_id_twice_creates_one_flow() -> None:
    async with TestNode(TASKS):
        flow = zhero.Flow("once", id="once-17")
        flow.add(upper, "a")
        first, second = await flow.enqueue(), await flow.enqueue()
        assert (first.id, second.id, second.existed) == ("once-17", "once-17", True)
        assert await second.result(TIMEOUT_S) == "A"
        assert RUNS == ["a"]


def test_flow_works_without_asyncio() -> None:
    node = TestNode(TASKS)
    node.start()
    try:
        flow = zhero.Flow("sync")
        flow.add(join, flow.map(upper, flow.add(split, "a b")))
        assert flow.enqueue_soon().result_sync(TIMEOUT_S) == "A B"
    finally:
        node.stop()


# --- several processes --------------------------------------------------------------------------------------------

CLUSTER = "flows-test"
PROGRAM = """
import sys, time
import zhero

@zhero.task
def numbers(count: int) -> list[int]:
    return list(range(count))

@zhero.task
def square(number: int) -> int:
    time.sleep(0.01)
    return number * number

@zhero.task
def add_up(numbers: list[int]) -> int:
    return sum(numbers)

if __name__ == "__main__":
    node = zhero.Node([numbers, square, add_up], cluster=sys.argv[1], profile="fast", data_dir="none", workers=4)
    node.start()
    print("ready", flush=True)
    sys.stdin.read()
    node.stop()
"""


@contextmanager
def nodes(folder: Path, count: int) -> Generator[list[subprocess.Popen[str]]]:
    """Start `count` node processes, the owner first, and kill them at the end."""
    program = folder / "program.py"
    program.write_text(PROGRAM)
    started: list[subprocess.Popen[str]] = []
    try:
        for _ in range(count):
            command = [sys.executable, str(program), CLUSTER]
            started.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
            assert started[-1].stdout is not None
            assert started[-1].stdout.readline() == "ready\n"
        yield started
    finally:
        for process in started:
            process.kill()
            process.communicate()


@pytest.mark.slow
def test_flows_finish_after_the_delayed_queue_owner_is_killed(tmp_path: Path) -> None:
    counts = [0, 1, 30, 100, 100, 100]
    with nodes(tmp_path, 3) as started, zhero.Client(cluster=CLUSTER) as client:
        jobs: list[zhero.Job[int]] = []
        for count in counts:
            flow = zhero.Flow(f"{count} squares")
            numbers = flow.add("numbers", count=count)
            squares = flow.map("square", number=numbers)
            flow.add("add_up", numbers=squares)
            jobs.append(flow.on(client).enqueue_soon())
        for job in jobs:
            job.wait_accepted(TIMEOUT_S)
        assert jobs[2].result_sync(TIMEOUT_S) == sum(number * number for number in range(30))
        owner = next(item for item in client.status_sync().members if item.owner)
        victim = next(process for process in started if process.pid == owner.pid)
        victim.kill()
        with zhero.Client(cluster=CLUSTER) as other:  # the first client may be connected to the killed node
            results = [other.result_sync(job.id, 2 * TIMEOUT_S) for job in jobs]
        assert results == [sum(number * number for number in range(count)) for count in counts]


@pytest.mark.release
def test_node_rejects_a_workflow_with_invalid_arguments_sent_by_a_client(tmp_path: Path) -> None:
    with nodes(tmp_path, 1), zhero.Client(cluster=CLUSTER) as client:
        flow = zhero.Flow("wrong")
        flow.add("add_up", number=flow.add("numbers", count=3))
        with pytest.raises(zhero.ParamsInvalid, match="unexpected argument 'number'"):
            flow.on(client).enqueue_soon().wait_accepted(TIMEOUT_S)
