"""A stopping node leaves the jobs that would not survive an interruption to the next node."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._core.failover.offers import Offers
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Leave
from zhero._model.schema.values import TaskSpec

BLOCKER = SimTask(TaskSpec("blocker"), run_ms=(1_000, 1_000))
PLAIN = SimTask(TaskSpec("plain"), run_ms=(10, 10))
ONCE = SimTask(TaskSpec("once", once=True), run_ms=(10, 10))
EARLY_ACK = SimTask(TaskSpec("early_ack", interruptible=False), run_ms=(10, 10))
TASKS = [BLOCKER, PLAIN, ONCE, EARLY_ACK]
DEFAULT_JOURNAL = Limits(keeps_ready_jobs=False)


def stop_with_backlog(script, names, *, will_restart=False):
    """Stop all nodes while their slots are busy, and return the jobs that were waiting."""
    script.form_cluster(*names)
    for name in names:
        script.enqueue(name, BLOCKER)
    script.wait_until(lambda: len(script.runs) == len(names))
    jobs = [script.enqueue(names[-1], task) for task in (ONCE, EARLY_ACK, PLAIN)]
    for name in names:
        script.send(name, Leave(10_000, will_restart))
    script.wait_until(lambda: not script.simulation.live_nodes)
    return jobs


@pytest.mark.slow
@pytest.mark.parametrize("names", variants(["a", "abc"], in_ci=["abc"]))
def test_jobs_that_cannot_restart_wait_in_the_journal(names):
    script = Script(*names, tasks=TASKS, limits=DEFAULT_JOURNAL)
    jobs = stop_with_backlog(script, names)
    assert [len(script.runs_of(job)) for job in jobs] == [0, 0, 1]
    script.form_cluster(*names)
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))
    assert [[started.run.attempt for started in script.runs_of(job)] for job in jobs] == [[1], [1], [1]]


@pytest.mark.parametrize("names", variants(["a", "abc"], in_ci=["abc"]))
def test_last_nodes_without_journals_run_every_job(names):
    script = Script(*names, tasks=TASKS, journals=False)
    assert all(map(script.has_succeeded, stop_with_backlog(script, names)))


@pytest.mark.parametrize("task", variants([ONCE, EARLY_ACK], in_ci=[ONCE]), ids=lambda task: task.spec.name)
def test_prefetched_job_goes_to_the_next_node(task):
    script = Script("a", "b", tasks=TASKS, journals=False)
    script.set_workers("a", 0)
    script.form_cluster("a", "b")
    script.node("b").executor.window = 1
    script.enqueue("b", BLOCKER)
    script.wait_until(lambda: script.runs)
    job = script.enqueue("b", task)
    script.wait_until(lambda: script.node("b").executor.jobs_count("") == 2)
    script.stop("b")
    script.set_workers("a", 1)
    script.wait_until(lambda: script.has_succeeded(job))
    assert [started.node for started in script.runs_of(job)] == ["a"]


@pytest.mark.release
@pytest.mark.parametrize("names", variants(["a", "abc"], in_ci=["abc"]))
def test_servers_leave_their_ready_jobs_in_the_journal(names):
    script = Script(*names, tasks=TASKS, limits=DEFAULT_JOURNAL)
    jobs = stop_with_backlog(script, names, will_restart=True)
    assert [len(script.runs_of(job)) for job in jobs] == [0, 0, 0]
    script.form_cluster(*names)
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))
    assert [[started.run.attempt for started in script.runs_of(job)] for job in jobs] == [[1], [1], [1]]


@pytest.mark.release
@pytest.mark.parametrize("names", variants(["a", "abc"], in_ci=["abc"]))
def test_last_servers_without_journals_run_every_job(names):
    script = Script(*names, tasks=TASKS, journals=False)
    assert all(map(script.has_succeeded, stop_with_backlog(script, names, will_restart=True)))


@pytest.mark.parametrize("journals", variants([False, True], in_ci=[True]))
def test_node_whose_handoff_is_refused_stays_until_its_backup_has_the_last_result(journals, monkeypatch):
    monkeypatch.setattr(Offers, "_accept", lambda self, shard_id, *_, **__: self._refuse(shard_id))
    script = Script("a", "b", tasks=TASKS, workers=0, journals=journals)
    script.set_workers("a", 1)
    script.form_cluster("a", "b")
    job = script.enqueue("a", BLOCKER)
    script.wait_until(lambda: script.runs)
    script.send("a", Leave(10_000))
    script.wait(seconds=0.9)
    script.cut("a", "b", one_way=True)
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait(seconds=0.5)
    assert not script.node("a").observed.has_left

    script.heal_network()
    script.set_workers("b", 1)
    script.wait_until(lambda: len(script.simulation.live_nodes) == 1)
    assert script.now_s - script.runs[0].at_s < 8
    script.wait(seconds=5)
    assert len(script.runs_of(job)) == 1
