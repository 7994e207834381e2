"""A full record of logs holds the jobs of the logs that it has evicted, and no others (P6, P9)."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.flows import FLOW, step
from tests.support.scripts import Script
from zhero._core.failover.context import FailoverContext
from zhero._core.replication import handed_off
from zhero._core.shard import lineage
from zhero._model.schema.ids import JobId, step_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue, FindJob
from zhero._model.schema.values import JobState, TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
ONCE = SimTask(TaskSpec("once", once=True), run_ms=(2_000, 2_000))


@pytest.fixture(autouse=True)
def short_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "LOGS_MAX_COUNT", 4)  # A few restarts then fill the record, instead of thousands.
    monkeypatch.setattr(handed_off, "HANDED_OFF_MAX_COUNT", 2)


def fill_record(script: Script) -> None:
    """Restart "a" until it has evicted its oldest logs, and pass its shards to "c", which then restarts too."""
    for _ in range(4):
        script.start("a")
        script.enqueue("a", QUICK)
        script.stop("a")
    script.form_cluster("a", "c")
    script.stop("a")
    script.stop("c")
    script.form_cluster("c", "a")
    script.require(script.node("c").engine.status.shards.own.shard.lineage.is_full, "the record is full")


def state_after_return(script: Script, job: JobId) -> JobState:
    script.start("b")
    script.wait(seconds=8)
    return script.call("b", FindJob(job)).jobs[0].state


def return_with_unknown_log() -> JobState:
    script = Script(*"abc", tasks=[QUICK])
    script.start("b")
    job = script.enqueue("b", QUICK, delay_s=600)
    script.stop("b")
    fill_record(script)
    return state_after_return(script, job)


@pytest.mark.slow
def test_job_is_not_held_if_the_cluster_has_forgotten_only_other_logs() -> None:
    assert return_with_unknown_log() is JobState.DELAYED


def test_job_is_held_if_a_member_does_not_state_what_it_has_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FailoverContext, "forgotten_among", lambda self, logs: None)
    assert return_with_unknown_log() is JobState.HELD


@pytest.mark.release
def test_job_of_an_evicted_log_is_held_although_its_shard_has_a_new_log() -> None:
    script = Script(*"abc", tasks=[QUICK], workers=0)
    script.form_cluster("a", "b")
    job = script.enqueue("b", QUICK)
    script.wait(seconds=0.5)  # The journal of b stores the job.
    script.kill("b")
    script.set_workers("a", 1)
    script.wait_until(lambda: script.has_succeeded(job))
    script.stop("a")
    script.form_cluster("b")
    script.stop("b")
    script.skip(hours=25)  # The result and the id expire.
    fill_record(script)
    script.stop("a")
    assert state_after_return(script, job) is JobState.HELD


def return_with_finished_workflow(monkeypatch: pytest.MonkeyPatch) -> tuple[Script, JobId]:
    """Kill the owner during an at-most-once step, and restart it when the finished workflow is forgotten."""
    monkeypatch.setattr(lineage, "LOGS_MAX_COUNT", 2)
    script = Script(*"abc", tasks=[QUICK, ONCE, SimTask(FLOW, run_ms=(0, 0))], limits=Limits(id_ttl_ms=1_000))
    script.set_workers("a", 0)
    script.form_cluster("a", "b")
    flow, steps = script.new_job("b"), [step(1, task="once"), step(2, task="quick", is_cleanup=True)]
    script.call("b", Enqueue(FLOW.name, [(flow, NO_PARAMS)], steps=steps))
    script.wait(seconds=0.5)
    script.kill("a")
    script.wait_until(lambda: script.has_succeeded(step_id(flow, 2)))
    script.wait(seconds=0.5)
    script.skip(hours=2)  # The results and the ids expire.
    for old, new in ("bc", "cb") * 2:
        script.replace_journal(new)
        script.form_cluster(new)
        script.enqueue(new, QUICK, delay_s=0.1)
        script.enqueue(old, QUICK)
        script.stop(old)
    script.start("a")
    script.wait(seconds=8)
    return script, flow


@pytest.mark.release
def test_running_at_most_once_step_of_an_evicted_log_is_held(monkeypatch: pytest.MonkeyPatch) -> None:
    script, flow = return_with_finished_workflow(monkeypatch)
    script.expect(len(script.runs_of(step_id(flow, 2))) == 1, "P9: a finished cleanup step ran again", flow)
    assert script.delayed_queue("b").shard.jobs.state(step_id(flow, 1)) is JobState.HELD


def test_job_of_an_evicted_log_is_held_although_the_log_of_its_copy_is_remembered() -> None:
    script = Script(*"abc", tasks=[ONCE], workers=0, limits=Limits(id_ttl_ms=1_000))
    script.form_cluster("a")
    job = script.enqueue("a", ONCE)
    origin_log = lineage.log_id_of(script.node("a").engine.status.shards.own.id)
    script.stop("a")
    script.form_cluster("a", "b")  # The shard continues in a second log.
    script.enqueue("a", ONCE)
    script.wait(seconds=0.5)
    copy_log = lineage.log_id_of(script.node("a").engine.status.shards.own.id)
    script.kill("a")
    script.set_workers("b", 1)
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait(seconds=3)
    script.skip(hours=2)  # The result and the id expire.
    while origin_log in (known := script.node("b").engine.status.shards.own.shard.lineage.known):
        script.stop("b")
        script.form_cluster("b")
    script.require(copy_log in known, "the successor remembers the log of the copy")

    script.set_workers("a", 1)
    script.start("a")
    script.wait(seconds=12)
    script.expect(len(script.runs_of(job)) == 1, "P9: a finished at-most-once job ran again", job)
