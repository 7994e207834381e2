"""A confirmed wake survives handoffs, takeovers, restarts and merges, and repeats no at-most-once job."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ActionResult, CancelJob, Refused, WakeJob
from zhero._model.schema.values import JobState, TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
SLOW = SimTask(TaskSpec("slow"), run_ms=(20_000, 20_000))
ONCE = SimTask(TaskSpec("once", once=True), run_ms=(10, 10))
HOUR_S = 3_600
UNDONE = "P9: a job is delayed again after a wake was confirmed"


def wake(script: Script, name: str, job: JobId) -> None:
    script.require(script.call(name, WakeJob(job)) == ActionResult(True), "the job is woken")


def run_on(script: Script, name: str, job: JobId) -> None:
    script.set_workers(name, 1)
    script.wait(seconds=15)
    script.expect(len(script.runs_of(job)) == 1, UNDONE, job)
    script.finish()


@pytest.mark.parametrize("fault", variants(["handoff", "takeover", "restart"], in_ci=["handoff"]))
def test_woken_job_stays_due_at_its_next_primary(fault: str) -> None:
    script = Script("a", "b", tasks=[QUICK], workers=0)
    script.form_cluster("a", "b")
    job = script.enqueue("b", QUICK, delay_s=HOUR_S)
    wake(script, "b", job)
    if fault == "handoff":
        script.stop("a")
    else:
        script.kill(*("a" if fault == "takeover" else "ab"))
    for name in "ab" if fault == "restart" else "":
        script.start(name)
    run_on(script, "b", job)


@pytest.mark.release
@pytest.mark.parametrize("side", variants(["a", "b"], in_ci=["a"]))
def test_merge_prefers_the_woken_copy(side: str) -> None:
    script = Script("a", "b", tasks=[QUICK], workers=0)
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=HOUR_S)
    script.cut("a", "b")
    script.wait(seconds=30)
    script.require(script.owners() == ["a", "b"], "both sides have the job")
    wake(script, side, job)
    script.heal_network()
    script.wait_until_healthy()
    run_on(script, "b", job)


def test_wake_during_a_handoff_reaches_the_job() -> None:
    script = Script("a", "b", tasks=[QUICK, SLOW], workers=0)
    script.form_cluster("a", "b")
    job = script.enqueue("b", QUICK, delay_s=HOUR_S)
    answer = script.send("b", WakeJob(job))
    script.stop("a")
    assert script.wait_until(answer) == ActionResult(True)
    run_on(script, "b", job)


def test_held_job_is_neither_woken_nor_cancelled_by_filter() -> None:
    script = Script("a", "b", tasks=[ONCE])
    script.form_cluster("a", "b")
    job = script.enqueue("a", ONCE, delay_s=HOUR_S)
    script.cut("a", "b")
    script.wait(seconds=30)
    assert script.call("b", WakeJob(job)) == ActionResult(False)
    assert script.call("b", CancelJob(job, if_waiting=True)) == ActionResult(False)
    assert script.delayed_queue("b").shard.jobs.state(job) is JobState.HELD


def test_suspect_keeps_its_delay() -> None:
    script = Script("a", "b", "c", tasks=[SLOW], workers=0)
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", SLOW)
    for count, name in enumerate("bc", 1):
        script.set_workers(name, 1)
        script.wait_until(lambda count=count: len(script.runs_of(job)) == count)
        script.wait(seconds=2)
        script.kill(name)
    script.wait(seconds=10)
    answer = script.call("a", WakeJob(job))
    assert isinstance(answer, Refused)
    assert "workers have died" in answer.detail
