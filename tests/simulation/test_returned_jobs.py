"""An at-most-once job that was assigned at a takeover runs once, whether its worker or its primary returns first."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import FailsOnce, Script
from tests.support.seeds import variants
from zhero._model.schema.values import JobState, TaskSpec

ONCE = SimTask(TaskSpec("once", once=True), run_ms=(10, 10))
SLOW = SimTask(TaskSpec("slow"), run_ms=(90_000, 90_000))


@pytest.mark.parametrize(
    "primary_returns_first", variants([True, False], in_ci=[True]), ids=["primary first", "worker first"]
)
def test_unstarted_job_runs_once_its_primary_has_returned(primary_returns_first: bool) -> None:
    script = Script(*"abc", tasks=[ONCE, SLOW], workers=0)
    script.form_cluster(*"abc")
    worker = script.node("c")
    worker.executor.window = 1
    script.set_workers("c", 1)
    script.wait(seconds=1)
    script.enqueue("a", SLOW)
    job = script.enqueue("a", ONCE)
    script.wait_until(lambda: worker.engine.status.shard_of_run(job))
    script.wait(seconds=1)
    script.require(not script.runs_of(job), "the job waits for the worker's slot")
    script.pause("a", seconds=3_600)
    script.wait_until(lambda: any(script.node(name).engine.status.shards.find_job(job) for name in "bc"))
    script.wait(seconds=1)

    if primary_returns_first:
        script.node("a").loop.wake_up()
        script.wait_until_healthy()
    script.set_workers("b", 1)
    script.stop("c", within_s=2)
    if not primary_returns_first:
        script.wait(seconds=5)
        script.expect(not script.runs_of(job), "P2: a job started although its primary may have started it", job)
        script.node("a").loop.wake_up()
    script.set_workers("b", 2)
    script.wait(seconds=10)
    script.expect(len(script.runs_of(job)) == 1, "P6: a job is held, although its primary has returned", job)
    script.finish()


@pytest.mark.release
def test_retry_is_not_reserved_for_the_former_primary() -> None:
    task = FailsOnce(ONCE.spec, run_ms=(20_000, 20_000))
    script = Script(*"abc", tasks=[task], workers=0)
    script.form_cluster(*"abc")
    script.set_workers("c", 1)
    job = script.enqueue("a", task)
    script.wait_until(lambda: script.runs_of(job))
    script.wait(seconds=1)
    script.pause("a", seconds=3_600)
    script.wait_until(lambda: any(script.node(name).engine.status.shards.find_job(job) for name in "bc"))
    script.node("a").loop.wake_up()
    script.wait_until_healthy()
    script.require(script.runs_of(job)[0].report is None, "the first run outlasts the merge")
    assert JobState.RUNNING in [script.node(name).engine.status.shards.own.shard.jobs.state(job) for name in "bc"]

    script.wait(seconds=25)
    script.expect(len(script.runs_of(job)) == 2, "P6: a retry never started", job)
    script.finish()
