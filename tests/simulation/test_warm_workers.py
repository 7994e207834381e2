"""Jobs that run in child processes prefer the nodes that already have a fork server."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.values import TaskSpec

BRIEF = SimTask(TaskSpec("brief", in_child=True), run_ms=(10, 10))
LONG = SimTask(TaskSpec("long", in_child=True), run_ms=(20_000, 20_000))
COROUTINE = SimTask(TaskSpec("coroutine"), run_ms=(10, 10))


def cluster(warm=""):
    script = Script("a", "b", "c", tasks=[BRIEF, LONG, COROUTINE], journals=False, workers=2)
    script.form_cluster("a", "b", "c")
    for name in warm:
        script.node(name).engine.executor.set_cold(False)
    script.wait(seconds=2)
    return script


def nodes_that_run(script, task):
    script.runs.clear()
    for name in "aaabbbccc":
        script.enqueue(name, task)
        script.wait(seconds=0.2)
    assert len(script.runs) == 9
    return {started.node for started in script.runs}


def test_only_process_jobs_avoid_cold_nodes():
    assert nodes_that_run(cluster(warm="bc"), BRIEF) == {"b", "c"}
    assert nodes_that_run(cluster(warm="bc"), COROUTINE) == {"a", "b", "c"}


def test_node_that_stays_cold_does_not_get_all_jobs():
    assert len(nodes_that_run(cluster(), BRIEF)) > 1  # It may be unable to start a fork server.


@pytest.mark.parametrize(("senders", "prefetched"), variants([("aacbac", 0), ("bbbbbb", 4)], in_ci=[("aacbac", 0)]))
def test_cold_nodes_get_the_jobs_for_which_the_warm_one_has_no_slot(senders, prefetched):
    script = cluster(warm="b")
    warm = script.node("b")
    warm.executor.window = prefetched
    warm.prefetch_count = prefetched
    for name in senders:
        script.enqueue(name, LONG)
    script.wait(seconds=5)
    assert [started.node for started in script.runs[:2]] == ["b", "b"]
    assert sorted(started.node for started in script.runs) == [*"aabbcc"]
