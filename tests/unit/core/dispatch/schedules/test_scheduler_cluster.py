"""Tests of periodic tasks in a cluster: there is one schedule, whichever nodes start, own it or die."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import ALL, TICK, Cluster, Peer, StartedRun, T, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.values import TaskSpec

TICK_ALL = replace(TICK, scope="all")


def occurrences(cluster: Cluster) -> list[StartedRun]:
    return [item for item in cluster.started_runs if item.run.header.task == "tick"]


def owner(cluster: Cluster) -> Peer:
    (found,) = (peer for peer in cluster.peers.values() if peer.running and peer.is_owner)
    return found


@pytest.mark.slow
def test_twenty_nodes_starting_together_share_one_schedule() -> None:
    cluster = Cluster()
    names = [f"n{number}" for number in range(20)]
    for name in names:
        peer = cluster.start(name, *(other for other in names[:3] if other != name))
        peer.run_duration_ms = 5
        peer.define(T, replace(TICK, run_on_start=True))
    cluster.run(10_000)
    numbers = [item.run.number for item in occurrences(cluster)]
    assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))
    assert len(numbers) >= 5
    assert all(
        later.at_ms - sooner.at_ms >= 1_000
        for sooner, later in zip(occurrences(cluster), occurrences(cluster)[1:], strict=False)
    )


@pytest.mark.parametrize("has_task", variants([False, True], in_ci=[True]))
def test_other_workers_run_a_periodic_task_that_the_owner_cannot_run(has_task: bool) -> None:
    cluster = form_cluster("a", "b", "c", specs=(TICK,))
    first = owner(cluster)
    if has_task:
        first.do(partial(first.engine.executor.set_capacity, 0))  # the owner has the task but no slots
    else:
        first.define(T)
    cluster.run(2_000)
    cluster.started_runs.clear()
    cluster.run(10_000)
    numbers = [item.run.number for item in occurrences(cluster)]
    assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))
    assert len(numbers) >= 9
    assert {item.peer for item in occurrences(cluster)} == set("abc") - {first.name}


def test_periodic_broadcast_continues_if_the_owner_dies_while_it_runs() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=300, specs=(TICK_ALL,))
    for _ in range(2):
        before = len(occurrences(cluster))
        cluster.until(lambda before=before: len(occurrences(cluster)) > before)
        cluster.kill(owner(cluster).name)
        cluster.run(6_000)
    runs = Counter((item.peer, item.run.number) for item in occurrences(cluster))
    assert set(runs.values()) == {1}
    (left, other) = (peer.name for peer in cluster.peers.values() if peer.running)
    numbers = sorted(number for peer, number in runs if peer == left)
    assert numbers == list(range(numbers[0], numbers[-1] + 1)) == sorted(n for peer, n in runs if peer == other)


def test_long_running_job_is_not_repeated_when_members_join() -> None:
    cluster = Cluster()
    a = cluster.start("a")
    a.run_duration_ms = 30_000
    a.define(T, ALL, TaskSpec("rare"))
    jobs = [*a.put("t"), *a.put("all"), *a.put("rare")]
    cluster.run(5_000)
    for name in ("b", "c"):
        peer = cluster.start(name, "a")
        peer.run_duration_ms = 5
        peer.define(T, ALL, TaskSpec("rare"))
        cluster.run(10_000)
    assert a.outcomes(jobs) == {"succeeded": 3}
    assert cluster.runs_by_peer(item.run.job for item in cluster.started_runs) == {"a": 3}
