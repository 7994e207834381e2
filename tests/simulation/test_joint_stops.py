"""Nodes that stop at about the same time leave only one trusted journal for each shard."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Leave
from zhero._model.schema.values import TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
ONCE = SimTask(TaskSpec("once", once=True), run_ms=(10, 10))


def expect_one_run_if_each_node_works_alone(script, names, job):
    script.wait_until(lambda: not script.simulation.live_nodes)
    for name in names:
        script.start(name)
        script.wait(seconds=15)
        script.stop(name)
    script.form_cluster(*names)
    script.expect(len(script.runs_of(job)) == 1, "P2: a job did not run exactly once", job)


@pytest.mark.slow
def test_backup_stops_during_a_takeover_that_another_backup_completes():
    script = Script("a", "b", "c", tasks=[QUICK], limits=Limits(backups=2))
    script.form_cluster("a", "b", "c")
    job, primary = script.enqueue("a", QUICK, delay_s=12), script.node("a")
    script.block_loop("b", seconds=4)
    script.send("a", Leave(0))
    script.wait_until(lambda: primary.observed.has_left)
    script.wait(seconds=0.1)
    script.send("c", Leave(0))
    script.wait_until(lambda: script.has_succeeded(job))
    script.stop("b")
    expect_one_run_if_each_node_works_alone(script, "cab", job)


def test_outdated_primary_holds_its_jobs_if_its_successor_dies_without_answering():
    script = Script("a", "b", tasks=[QUICK], limits=Limits(backups=0))
    script.form_cluster("a", "b")
    job, primary = script.enqueue("a", QUICK, delay_s=5), script.node("a")
    script.block_loop("b", seconds=3)
    script.send("a", Leave(0))
    script.wait_until(lambda: primary.has_exited and script.has_succeeded(job))

    script.start("a")
    script.wait_until(lambda: script.node("a").engine.status.has_joined)
    script.kill("b")
    script.wait(seconds=30)
    script.expect(len(script.runs_of(job)) == 1, "P2: a job started again after it finished", job)


@pytest.mark.release
def test_at_most_once_job_that_is_on_its_way_to_a_leaving_worker_is_not_lost():
    script = Script("a", "b", "c", tasks=[ONCE])
    script.set_workers("a", 0)
    script.set_workers("b", 0)
    script.form_cluster("a", "b", "c")
    script.block_loop("c", seconds=0.3)
    script.send("c", Leave(10_000))
    job = script.enqueue("a", ONCE, delay_s=0.01)
    script.wait(seconds=0.1)
    script.stop("a")
    script.set_workers("b", 1)
    script.wait(seconds=10)
    script.expect(script.has_succeeded(job), "P1: an accepted job never ran", job)


@pytest.mark.release
def test_hold_ends_although_an_awaited_peer_is_blocked_when_it_becomes_a_member():
    script = Script("a", "b", "c", tasks=[ONCE], limits=Limits(backups=0))
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", ONCE, delay_s=5)
    script.kill("a")
    script.cut("a", "b")
    script.cut("a", "c")
    script.start("a")
    script.wait(seconds=15)
    script.require(not script.runs_of(job), "the job is held")

    script.block_loop("c", seconds=25)
    script.heal_network()
    script.wait(seconds=40)
    script.expect(script.has_succeeded(job), "P6: a job is held, although all journals have returned", job)
