"""A renamed task keeps its jobs, limits, pauses and schedule through rolling deploys, restarts and rollbacks."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._core.membership.renames import under_all_names
from zhero._model.codec.values import decode, encode
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.ids import keyed_id
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Enqueue,
    FindJob,
    GetStatus,
    PauseJobs,
    RetryFailedJob,
    StartTask,
    StopTask,
)
from zhero._model.schema.values import JobState, TaskSpec

PERIOD_S = 10


class Rename:
    """A cluster of the nodes "a" (the owner) and "b", which start with the old code."""

    def __init__(self, old: SimTask, **changes: object) -> None:
        self.old = old
        self.new = replace(old, spec=replace(old.spec, name="new", **changes))
        self.script = Script("a", "b", tasks=[self.old, self.new], workers=4)
        self.roll_back("a", "b")
        self.script.form_cluster("a", "b")

    def deploy(self, *names: str) -> None:
        for name in names:
            self.script.deploy(name, under_all_names(self.new.spec, ["old"]))

    def roll_back(self, *names: str) -> None:
        for name in names:
            self.script.deploy(name, [self.old.spec])

    def restart_with_old_code(self) -> None:
        """Roll back with new processes, which have never seen a member announce the rename."""
        for name in "ba":
            self.script.stop(name)
        self.roll_back("a", "b")
        self.script.form_cluster("a", "b")

    def roll_back_by(self, method: str) -> None:
        self.restart_with_old_code() if method == "restart" else self.roll_back("a", "b")

    def set_workers(self, count: int) -> None:
        for name in "ab":
            self.script.set_workers(name, count)

    def drop_old_name(self) -> None:
        for name in "ab":
            self.script.deploy(name, [self.new.spec])

    def gaps_s(self) -> list[float]:
        """Return the times between the starts of all runs so far."""
        return [round(after.at_s - before.at_s) for before, after in pairwise(self.script.runs)]


PERIODIC = {
    "interval": (TaskSpec("old", frequency_ms=PERIOD_S * 1000, run_on_start=True), PERIOD_S + 3),
    "fixed rate": (TaskSpec("old", frequency_ms=PERIOD_S * 1000, fixed_rate=True, run_on_start=True), PERIOD_S),
    "cron": (TaskSpec("old", cron=f"{PERIOD_S * 1000} UTC"), PERIOD_S),
}
"""Periodic tasks, with the time between the starts of two runs that take 3 s."""


@pytest.mark.slow
@pytest.mark.parametrize("phase_s", variants([1, 5], in_ci=[5]), ids=["during a run", "between runs"])
@pytest.mark.parametrize("first", [pytest.param("a", marks=pytest.mark.release), "b"])
@pytest.mark.parametrize("kind", variants(PERIODIC, in_ci=["interval"]))
def test_periodic_task_keeps_its_rhythm_through_deploy_and_rollback(kind: str, first: str, phase_s: int) -> None:
    spec, gap_s = PERIODIC[kind]
    rename = Rename(SimTask(spec, run_ms=(3_000, 3_000)))
    script = rename.script
    steps = [
        lambda: rename.deploy(first),
        lambda: rename.roll_back(first),
        lambda: rename.deploy("a", "b"),
        rename.drop_old_name,
        lambda: None,
    ]
    for step in steps:
        count = len(script.runs)
        script.wait_until(lambda count=count: len(script.runs) > count)
        script.wait(seconds=phase_s)
        step()
    assert [started.run.header.task for started in script.runs][-5:] == ["old", "new", "old", "new", "new"]
    assert rename.gaps_s()[-4:] == [gap_s] * 4


def test_run_under_the_old_name_delays_the_next_run() -> None:
    rename = Rename(SimTask(PERIODIC["interval"][0], run_ms=(25_000, 25_000)))
    rename.deploy("a", "b")
    rename.script.wait_until(rename.gaps_s)
    assert rename.gaps_s() == [25 + PERIOD_S]


@pytest.mark.release
@pytest.mark.parametrize("fault", variants(["kill", "stop"], in_ci=["kill"]))
def test_restart_with_the_new_code_continues_the_schedule(fault: str) -> None:
    rename = Rename(SimTask(TaskSpec("old", frequency_ms=50_000, run_on_start=True), run_ms=(10, 10)))
    script = rename.script
    script.wait(seconds=5)
    for name in "ba":
        getattr(script, fault)(name)
    rename.deploy("a", "b")
    script.form_cluster("a", "b")
    script.wait_until(rename.gaps_s)
    assert rename.gaps_s() == [50]


@pytest.mark.release
def test_stopped_schedule_stays_stopped_and_starts_by_either_name() -> None:
    rename = Rename(SimTask(TaskSpec("old", frequency_ms=1_000)))
    script = rename.script
    assert script.call("b", StopTask("old")) == ActionResult(True)
    count = len(script.runs)
    rename.deploy("b")
    script.wait(seconds=5)
    assert len(script.runs) == count
    assert script.call("a", StartTask("old")) == ActionResult(True)
    script.wait_until(lambda: len(script.runs) > count)
    assert script.call("a", StopTask("new")) == ActionResult(True)
    count = len(script.runs)
    rename.roll_back("b")
    script.wait(seconds=5)
    assert len(script.runs) == count


@pytest.mark.release
@pytest.mark.parametrize("first", variants(["a", "b"], in_ci=["a"]))
def test_both_names_share_a_limit_and_an_order_during_a_deploy(first: str) -> None:
    limit = LimitSpec("old()", running=1, in_order=True)
    old = SimTask(TaskSpec("old", limits=(limit,)), run_ms=(2_000, 2_000))
    rename = Rename(old, limits=(replace(limit, name="new()"),))
    script, other = rename.script, "b" if first == "a" else "a"
    jobs = [script.enqueue(other, old) for _ in range(2)]
    rename.deploy(first)
    script.wait(seconds=0.1)
    jobs += [script.enqueue(name, task) for _ in range(2) for name, task in ((first, rename.new), (other, old))]
    script.wait(seconds=3)
    rename.deploy(other)
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))
    assert [started.run.job for started in script.runs] == jobs
    assert min(rename.gaps_s()) >= 2
    script.finish()


def test_pause_applies_to_both_names_and_outlasts_the_old_one() -> None:
    rename = Rename(SimTask(TaskSpec("old")))
    script = rename.script
    assert script.call("a", PauseJobs("old")) == ActionResult(True)
    rename.deploy("b")
    script.wait(seconds=0.1)
    jobs = [script.enqueue("b", rename.new), script.enqueue("a", rename.old)]
    script.wait(seconds=5)
    assert not script.runs
    assert script.call("b", PauseJobs("new", is_lifted=True)) == ActionResult(True)
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))
    assert script.call("a", PauseJobs("old")) == ActionResult(True)
    rename.drop_old_name()
    script.enqueue("b", rename.new)
    script.wait(seconds=5)
    assert len(script.runs) == 2


@pytest.mark.release
def test_job_that_is_held_after_a_restart_runs_under_the_new_code() -> None:
    rename = Rename(SimTask(TaskSpec("old")))
    script = rename.script
    for name in "ab":
        script.set_workers(name, 0)
    job = script.enqueue("a", rename.old)
    script.stop("b")
    script.kill("a")
    rename.deploy("b")
    script.set_workers("b", 1)
    script.start("b")
    script.wait(seconds=30)
    assert script.call("b", FindJob(job)).jobs[0].state is JobState.HELD
    assert script.call("b", RetryFailedJob(job)) == ActionResult(True)
    script.wait_until(lambda: script.has_succeeded(job))


def schedules_and_missing(script: Script, name: str) -> tuple[list[str], list[str]]:
    status = script.call(name, GetStatus())
    return [schedule.task for schedule in status.schedules], status.missing


@pytest.mark.release
@pytest.mark.parametrize("last", variants(["a", "b"], in_ci=["a"]))
def test_schedule_runs_on_the_old_code_while_the_last_new_node_drains(last: str) -> None:
    old, busy = SimTask(TaskSpec("old", frequency_ms=2_000, fixed_rate=True)), SimTask(TaskSpec("busy"), (8_000, 8_000))
    new, other = replace(old, spec=replace(old.spec, name="new")), "b" if last == "a" else "a"
    script = Script("a", "b", tasks=[old, new, busy], workers=4)
    script.deploy(last, [*under_all_names(new.spec, ["old"]), busy.spec])
    script.deploy(other, [old.spec])
    script.form_cluster("a", "b")
    job = script.enqueue(last, busy)
    script.wait_until(lambda: script.runs_of(job))
    count = len(script.runs)
    script.stop(last)
    assert [started.node for started in script.runs[count:]].count(other) >= 3
    script.wait(seconds=5)
    assert {round(after.at_s - before.at_s) for before, after in pairwise(script.runs[count:])} == {2}
    assert schedules_and_missing(script, other) == (["old"], [])


@pytest.mark.release
@pytest.mark.parametrize("method", variants(["rolling", "restart"], in_ci=["rolling"]))
@pytest.mark.parametrize("kind", variants(["interval", "cron"], in_ci=["interval"]))
def test_removed_periodic_task_leaves_no_run_and_stays_due(kind: str, method: str) -> None:
    spec = TaskSpec("old", frequency_ms=50_000) if kind == "interval" else TaskSpec("old", cron="50000 UTC")
    rename = Rename(SimTask(spec))
    script = rename.script
    rename.set_workers(0)
    script.wait_until(lambda: script.delayed_queue("a").shard.occurrences)
    for name in "ba" if method == "restart" else ():
        script.stop(name)
    for name in "ab":
        script.deploy(name, [])
    if method == "restart":
        script.form_cluster("a", "b")
    script.wait(seconds=1)
    assert schedules_and_missing(script, "a") == ([], [])
    assert not script.delayed_queue(script.owners()[0]).shard.occurrences
    count = len(script.runs)
    rename.set_workers(1)
    rename.roll_back("a", "b")
    script.wait(seconds=5)
    assert len(script.runs) == count + 1


@pytest.mark.parametrize("method", variants(["rolling", "restart"], in_ci=["rolling"]))
@pytest.mark.parametrize("returns", variants([False, True], in_ci=[True]), ids=["rollback", "rollback and deploy"])
def test_order_holds_across_a_rollback(method: str, returns: bool) -> None:
    limit = LimitSpec("old()", running=1, in_order=True)
    old = SimTask(TaskSpec("old", limits=(limit,)), run_ms=(2_000, 2_000))
    rename = Rename(old, limits=(replace(limit, name="new()"),))
    script = rename.script
    rename.set_workers(0)
    rename.deploy("a", "b")
    jobs = [script.enqueue(name, rename.new) for name in "ab"]
    rename.roll_back_by(method)
    jobs += [script.enqueue(name, old) for name in "ab"]
    rename.set_workers(4)
    script.wait(seconds=3)
    if returns:
        rename.deploy("a", "b")
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))
    assert [started.run.job for started in script.runs] == jobs
    assert min(rename.gaps_s()) >= 2
    script.finish()


@pytest.mark.parametrize("method", variants(["rolling", "restart"], in_ci=["rolling"]))
@pytest.mark.parametrize("then", variants(["keep", "replace", "custom id"], in_ci=["keep"]))
def test_old_code_finds_duplicates_under_the_new_name_after_a_rollback(then: str, method: str) -> None:
    key = "order" if then == "custom id" else ""
    rename = Rename(SimTask(TaskSpec("old", unique=None if key else UniqueRule(("k",), then=then))))
    script = rename.script

    def enqueue(task: str, value: int) -> Accepted:
        job = keyed_id(task, key) if key else script.new_job("b")
        params = encode({"k": 1, "value": value}, "params")
        return script.call("b", Enqueue(task, [(job, params)], delay_ms=40_000, keyed=bool(key), key=key))

    rename.deploy("a", "b")
    first = enqueue("new", 1)
    rename.roll_back_by(method)
    assert enqueue("old", 2) == Accepted(first.jobs, True)
    rename.deploy("a", "b")
    script.wait(seconds=45)
    assert [decode(started.run.params)["value"] for started in script.runs] == [2 if then == "replace" else 1]


@pytest.mark.parametrize("scope", variants(["any", "all"], in_ci=["any"]))
def test_job_with_the_new_name_follows_pauses_of_the_old_code(scope: str) -> None:
    rename = Rename(SimTask(TaskSpec("old", scope)))
    script = rename.script
    rename.deploy("a", "b")
    script.enqueue("b", rename.new, delay_s=20)
    rename.restart_with_old_code()
    assert script.call("b", PauseJobs("old")) == ActionResult(True)
    script.wait(seconds=25)
    assert (script.runs, schedules_and_missing(script, "a")) == ([], ([], []))
    assert script.call("b", PauseJobs("old", is_lifted=True)) == ActionResult(True)
    script.wait(seconds=2)
    assert len(script.runs) == 1 + (scope == "all")


@pytest.mark.release
@pytest.mark.parametrize("seed", [*range(3), *[pytest.param(seed, marks=pytest.mark.release) for seed in range(3, 45)]])
def test_periodic_task_runs_once_per_period_through_random_deploys_and_faults(seed: int) -> None:
    rng = Random(seed)
    rename = Rename(SimTask([*PERIODIC.values()][seed % 3][0], run_ms=(10, 2_000)))
    script = rename.script
    for _ in range(8):
        name, fault = rng.choice("ab"), rng.choice((None, script.stop, script.kill))
        if fault is not None:
            fault(name)
        rng.choice((rename.deploy, rename.deploy, rename.roll_back))(name)
        if fault is not None:
            script.form_cluster(name)
        script.wait(seconds=rng.uniform(0, PERIOD_S))
    rename.deploy("a", "b")
    count = len(script.runs)
    script.wait_until(lambda: len(script.runs) > count + 1)
    # A run whose node has gone starts again.
    enqueued_ms = sorted({started.run.job: started.run.enqueued_at_ms for started in script.runs}.values())
    assert all(after - before > PERIOD_S * 500 for before, after in pairwise(enqueued_ms))
