"""A job with durable steps keeps its record, and is woken by attempt, while its shard moves or is merged."""

from __future__ import annotations

from random import Random

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ActionResult, Leave, WakeJob
from zhero._model.schema.values import Run, RunReport, TaskSpec


class SleepsOnce(SimTask):
    """A task whose first run is suspended for an hour. Its second run succeeds."""

    def draw_run(self, run: Run, rng: Random) -> tuple[int, RunReport]:
        end = "sleep" if run.attempt == 1 else "done"
        return SimTask(self.spec, self.run_ms, ((end, 1),), backoff_ms=(3_600_000, 3_600_000)).draw_run(run, rng)


REFUND = SleepsOnce(TaskSpec("refund"), run_ms=(100, 100), checkpoints=3, has_steps=True)


def suspended_job() -> tuple[Script, JobId]:
    """Return a cluster in which no node has slots, and a job that is suspended in the owner's delayed queue."""
    script = Script("a", "b", tasks=[REFUND])
    script.form_cluster("a", "b")
    job = script.enqueue("a", REFUND, delay_s=1)
    script.wait_until(lambda: script.runs and script.runs[0].report)
    for name in "ab":
        script.set_workers(name, 0)
    script.wait(seconds=1)
    return script, job


def expect_continuation(script: Script, job: JobId) -> None:
    script.set_workers("b", 1)
    script.wait(seconds=15)
    script.expect(script.has_succeeded(job), "P9: a job is suspended again after a wake was confirmed", job)
    first, second = script.runs_of(job)
    script.require(first.run.checkpoint, "the first run has saved steps")
    script.expect(second.run.checkpoint.startswith(first.run.checkpoint), "P9: a job lost its steps", job)
    script.finish()


@pytest.mark.parametrize("is_wake_first", variants([True, False], in_ci=[True]), ids=["wake first", "fault first"])
@pytest.mark.parametrize("fault", variants(["handoff", "takeover"], in_ci=["handoff"]))
def test_wake_reaches_a_suspended_job_while_its_shard_moves(fault: str, is_wake_first: bool) -> None:
    script, job = suspended_job()
    answer = script.send("b", WakeJob(job, 1)) if is_wake_first else None
    if fault == "takeover":
        script.kill("a")
    else:
        script.send("a", Leave(10_000))
    assert script.wait_until(answer or script.send("b", WakeJob(job, 1))) == ActionResult(True)
    expect_continuation(script, job)


@pytest.mark.release
@pytest.mark.parametrize("side", variants(["a", "b"], in_ci=["a"]))
@pytest.mark.parametrize(
    "during_merge", variants([False, True], in_ci=[True]), ids=["before the merge", "during the merge"]
)
def test_wake_and_record_survive_a_merge(side: str, during_merge: bool) -> None:
    script, job = suspended_job()
    script.cut("a", "b")
    script.wait(seconds=30)
    script.require(script.owners() == ["a", "b"], "both sides have the job")
    assert script.call(side, WakeJob(job, 2)) == ActionResult(False)
    if during_merge:
        script.heal_network()
        script.wait_until(lambda: len(script.node(side).engine.status.members(script.node(side).clock.now_ms())) == 2)
    assert script.call(side, WakeJob(job, 1)) == ActionResult(True)
    script.heal_network()
    script.wait_until_healthy()
    expect_continuation(script, job)
