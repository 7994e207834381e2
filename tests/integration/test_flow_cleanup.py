"""Tests of cleanup steps: when they run, and what they can see of the other steps."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

TIMEOUT_S = 30.0
RUNS: list[Any] = []
FAILING: set[str] = set()


@zhero.task
async def split(text: str) -> list[str]:
    return text.split()


@zhero.task
async def work(word: str) -> str:
    if word == "hang":
        RUNS.append("hanging")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.02)
            RUNS.append("stopped")
    RUNS.append(word)
    if word in FAILING:
        raise ValueError(f"no {word}")
    return word


@zhero.task
async def report(value: Any, failures: list[zhero.StepFailure]) -> None:
    RUNS.append((value, [(item.task, item.element, item.status, item.kind) for item in failures]))


@zhero.task
async def release(value: str | None, suffix: str) -> str:
    RUNS.append(("release", value))
    return f"{value}{suffix}"


TASKS = [split, work, report, release]
CANCELLED = ("runFlow", None, "cancelled", "JobCancelled")


@pytest.fixture(autouse=True)
def reset_runs() -> None:
    RUNS.clear()
    FAILING.clear()


async def test_cleanup_step_runs_after_all_other_steps() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("late")
        flow.add(work, "no inputs", run_on="ended")
        folder = flow.add(work, "folder")
        flow.add(report, folder, flow.failures, run_on="ended")
        flow.add(work.options(run_in=60), folder)
        job = await flow.enqueue()
        await node.advance(59)
        assert RUNS == ["folder"]
        await node.advance(2)
        assert await job.result(TIMEOUT_S) == "folder"
        assert RUNS[:2] == ["folder", "folder"]
        assert sorted(RUNS[2:], key=str) == [("folder", []), "no inputs"]


async def test_cleanup_step_waits_for_a_step_that_follows_another_cleanup_step() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("late")
        flow.add(work, "last", run_on="ended")
        flow.add(work.options(run_in=60), flow.add(work, "first", run_on="ended"))
        await flow.enqueue()
        await node.advance(61)
        assert RUNS == ["first", "first", "last"]


async def test_cleanup_step_sees_the_failures_and_the_partial_results() -> None:
    FAILING.add("b")
    async with TestNode(TASKS):
        flow = zhero.Flow("half")
        words = flow.map(work, flow.add(split, "a b c"))
        first = flow.add(report, flow.partial(words), flow.failures, run_on="ended")
        flow.then(first, flow.add(report, words, [], run_on="failed"))
        with pytest.raises(zhero.JobFailed, match="no b"):
            await (await flow.enqueue()).result(TIMEOUT_S)
        assert RUNS[3:] == [(["a", None, "c"], [("work", 1, "failed", "ValueError")]), (None, [])]


async def test_failure_step_is_skipped_if_the_workflow_succeeds() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("fine")
        flow.add(work, "a")
        refund = flow.add(work, "refund", run_on="failed")
        flow.add(report, refund, flow.failures, run_on="ended")
        assert await (await flow.enqueue()).result(TIMEOUT_S) == "a"
        assert RUNS == ["a", (None, [])]
        assert not await node.all_jobs()


async def test_failure_step_runs_once_even_if_the_workflow_is_retried() -> None:
    FAILING.add("a")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("retried")
        flow.add(work, "a")
        flow.add(work, "alert", run_on="failed")
        job = await flow.enqueue()
        with pytest.raises(zhero.JobFailed):
            await job.result(TIMEOUT_S)
        FAILING.clear()
        assert await node.retry(job.id)
        assert await job.result(TIMEOUT_S) == "a"
        assert RUNS == ["a", "alert", "a"]


@pytest.mark.parametrize("retries_step", variants([False, True], in_ci=[True]))
async def test_ordinary_step_gets_the_result_of_a_cleanup_step_only_after_the_retry(retries_step: bool) -> None:
    FAILING.add("a")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("passed on")
        first = flow.add(release, flow.add(work, "a"), "!", run_on="ended")
        flow.add(work, flow.add(release, first, "?", run_on="ended"))
        job = await flow.enqueue()
        with pytest.raises(zhero.JobFailed, match="no a"):
            await job.result(TIMEOUT_S)
        assert RUNS == ["a", ("release", None), ("release", "None!")]
        FAILING.clear()
        assert await node.retry(next(iter(await node.failed_jobs("work"))) if retries_step else job.id)
        assert await job.result(TIMEOUT_S) == "a!?"
        assert RUNS[3:] == ["a", ("release", "a"), ("release", "a!"), "a!?"]


async def test_cleanup_step_runs_again_if_the_retry_overtakes_it() -> None:
    FAILING.add("a")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("overtaken")
        flow.add(work, flow.add(release.options(run_in=60), flow.add(work, "a"), "!", run_on="ended"))
        job = await flow.enqueue()
        await node.advance(1)
        FAILING.clear()
        assert await node.retry(next(iter(await node.failed_jobs("work"))))
        await node.advance(130)
        assert await job.result(TIMEOUT_S) == "a!"
        assert RUNS == ["a", "a", ("release", None), ("release", "a"), "a!"]


async def test_step_that_was_cancelled_alone_counts_as_a_failure() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("missing")
        flow.add(work.options(run_in=60), "a")
        flow.add(report, 1, flow.failures, run_on="failed")
        job = await flow.enqueue()
        (step,) = (await node.all_jobs("work")).values()
        assert await node.cancel(step.id)
        with pytest.raises(zhero.JobFailed, match=r"step 1 \(work\) was cancelled"):
            await job.result(TIMEOUT_S)
        assert RUNS == [(1, [("work", None, "cancelled", "JobCancelled")])]
        assert not await node.retry(job.id)


async def test_cleanup_step_runs_after_the_steps_of_a_cancelled_workflow_have_stopped() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("cancelled")
        words = flow.map(work, flow.add(split, "a hang"))
        flow.add(report, words, [])
        flow.add(work, "refund", run_on="failed")
        flow.add(report, flow.partial(words), flow.failures, run_on="ended")
        job = await flow.enqueue()
        await until(lambda: "hanging" in RUNS and "a" in RUNS)
        assert await job.cancel()
        with pytest.raises(zhero.JobCancelled):
            await job.result(TIMEOUT_S)
        await node.advance(1)
        assert RUNS[2:] == ["stopped", (["a", None], [CANCELLED])]
        assert not await node.all_jobs()


async def test_failure_step_runs_if_a_step_failed_before_the_cancellation() -> None:
    FAILING.add("a")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("cancelled")
        flow.add(work, "a")
        flow.add(work.options(run_in=60), "later")
        flow.add(report, 1, flow.failures, run_on="failed")
        job = await flow.enqueue()
        await node.advance(1)
        assert await job.cancel()
        await node.advance(100)
        assert RUNS == ["a", (1, [CANCELLED, ("work", None, "failed", "ValueError")])]
        assert not await node.failed_jobs()


async def test_failed_cleanup_step_of_a_cancelled_workflow_can_be_retried() -> None:
    FAILING.add("clean")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("cancelled")
        flow.add(work.options(run_in=60), "later")
        flow.add(work, "clean", run_on="ended")
        assert await (await flow.enqueue()).cancel()
        await node.advance(100)
        (failed,) = (await node.failed_jobs()).values()
        FAILING.clear()
        assert await node.retry(failed.id)
        await node.advance(1)
        assert RUNS == ["clean", "clean"]
        assert not await node.all_jobs()
        assert not await node.failed_jobs()


async def test_discarding_a_workflow_deletes_its_failed_cleanup_step() -> None:
    FAILING.add("clean")
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("discarded")
        flow.add(work, "a")
        flow.add(work, "clean", run_on="ended")
        job = await flow.enqueue()
        with pytest.raises(zhero.JobFailed, match="no clean"):
            await job.result(TIMEOUT_S)
        assert await node.discard(job.id)
        assert not await node.failed_jobs()


async def test_misuse_of_cleanup_features_is_refused() -> None:
    flow = zhero.Flow("refused")
    refund = flow.add(work, "refund", run_on="failed")
    with pytest.raises(zhero.ParamsInvalid, match=r"flow\.failures is only for a step with run_on"):
        flow.add(report, 1, flow.failures)
    with pytest.raises(zhero.ParamsInvalid, match=r"takes a value returned by flow\.map"):
        flow.partial(refund)
    async with TestNode(TASKS) as node:
        with pytest.raises(zhero.ParamsInvalid, match='at least one step without run_on="failed"'):
            await flow.enqueue()
        flow.add(work, refund)
        with pytest.raises(zhero.ParamsInvalid, match='depends on a step with run_on="failed"'):
            await flow.enqueue()
        assert not await node.all_jobs()


async def test_errors_say_where_options_and_placeholders_are_allowed() -> None:
    flow = zhero.Flow("refused")
    words = flow.add(split, "a b")
    with pytest.raises(zhero.ParamsInvalid, match=r"flow\.map has no option run_on"):
        flow.map(work, words, run_on="ended")
    for value in ({"words": words}, [[words]]):
        with pytest.raises(zhero.ParamsInvalid, match="a placeholder must be a whole argument"):
            flow.add(report, value, [])


async def test_error_of_a_failed_workflow_names_the_workflow() -> None:
    FAILING.add("a")
    async with TestNode(TASKS):
        flow = zhero.Flow("invoice 17")
        flow.add(work, "a")
        with pytest.raises(zhero.JobFailed, match=r"^workflow 'invoice 17' failed: StepFailed: work"):
            await (await flow.enqueue()).result(TIMEOUT_S)


@zhero.task
async def echo(value: Any) -> Any:
    return value


@pytest.mark.parametrize("is_partial", variants([False, True], in_ci=[True]))
async def test_cleanup_step_that_runs_again_receives_the_list_of_a_mapped_step(is_partial: bool) -> None:
    FAILING.add("b")
    async with TestNode([*TASKS, echo]) as node:
        flow = zhero.Flow("collected")
        words = flow.map(work, flow.add(split, "a b"))
        flow.add(echo, flow.add(echo, flow.partial(words) if is_partial else words, run_on="ended"))
        job = await flow.enqueue()
        with pytest.raises(zhero.JobFailed, match="no b"):
            await job.result(TIMEOUT_S)
        FAILING.clear()
        assert await node.retry(job.id)
        assert await job.result(TIMEOUT_S) == ["a", "b"]


@zhero.task
async def compensate(failures: list[zhero.StepFailure]) -> None:
    RUNS.append([item.message for item in failures])
    if "refund" in FAILING:
        raise ValueError("no refund")


@pytest.mark.parametrize(("run_on", "last_runs"), variants([("failed", []), ("ended", [[]])], in_ci=[("failed", [])]))
async def test_failed_cleanup_step_waits_for_the_outcome_of_a_workflow_retry(run_on: Any, last_runs: list[Any]) -> None:
    FAILING.update(["a", "b", "refund"])
    async with TestNode([*TASKS, compensate]) as node:
        flow = zhero.Flow("compensated")
        flow.then(flow.add(work, "a"), flow.add(work, "b"))
        flow.add(compensate, flow.failures, run_on=run_on)
        job = await flow.enqueue()
        for word in ("a", "b"):
            with pytest.raises(zhero.JobFailed, match=f"no {word}"):
                await job.result(TIMEOUT_S)
            FAILING.remove(word)
            if word == "b":
                FAILING.clear()
            assert await node.retry(job.id)
        assert await job.result(TIMEOUT_S) == "b"
        assert ["a", ["no a"], "a", "b", ["no b"], "b", *last_runs] == RUNS
        assert not await node.all_jobs()
        assert not await node.failed_jobs()
