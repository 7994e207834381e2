"""Tests of a worker that starts no further job of some tasks."""

from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer
from tests.support.seeds import variants
from zhero import __version__
from zhero._model.schema.messages import WindowUpdate
from zhero._model.schema.values import TaskSpec


def primary_and_full_worker(version: str = __version__) -> tuple[Cluster, Peer, Peer]:
    """Start a primary without slots, and a worker to which it has assigned one job of a full task."""
    cluster = Cluster()
    primary, worker = cluster.start("primary", slots=0, version=version), cluster.start("worker", "primary")
    for peer in (primary, worker):
        peer.define(TaskSpec("full"), TaskSpec("other"))
    worker.run_duration_ms = 10
    cluster.run(3_000)
    set_full_tasks(worker, {"full": 0})
    assert primary.outcomes(primary.put("full")) == {"succeeded": 1}  # This executor returns no job.
    return cluster, primary, worker


def set_full_tasks(worker: Peer, full_tasks: dict[str, int]) -> None:
    worker.do(partial(worker.engine.executor.set_full_tasks, full_tasks))


@pytest.mark.parametrize("caller", variants(["primary", "worker"], in_ci=["primary"]))
def test_jobs_of_a_full_task_wait_in_order_until_there_is_room(caller: str) -> None:
    cluster, primary, worker = primary_and_full_worker()
    jobs = cluster.peers[caller].put("full", 20)
    assert primary.outcomes(primary.put("other", 10)) == {"succeeded": 10}
    cluster.run(1_000)
    update_count = len(cluster.sent(WindowUpdate))
    cluster.run(10_000)
    assert (cluster.runs_of(jobs), len(cluster.sent(WindowUpdate))) == ([], update_count)
    set_full_tasks(worker, {})
    cluster.run(200)
    assert [started.run.job for started in cluster.runs_of(jobs)] == jobs


def test_other_worker_takes_the_jobs_of_a_full_task() -> None:
    cluster, primary, _ = primary_and_full_worker()
    jobs = primary.put("full", 20)
    other = cluster.start("other", "primary")
    other.define(TaskSpec("full"))
    other.run_duration_ms = 10
    assert primary.outcomes(jobs) == {"succeeded": 20}
    assert cluster.runs_by_peer(jobs) == {"other": 20}


def test_room_that_appears_during_a_partition_is_used_after_it() -> None:
    cluster, primary, worker = primary_and_full_worker()
    cluster.cut("primary", "worker")
    cluster.run(60_000)
    set_full_tasks(worker, {})
    cluster.heal()
    cluster.run(60_000)
    assert primary.outcomes(primary.put("full")) == {"succeeded": 1}


def test_primary_of_the_previous_release_gets_no_full_tasks() -> None:
    cluster, _, worker = primary_and_full_worker("0.5.0")
    assert not [it for it in cluster.sent(WindowUpdate) if isinstance(it, WindowUpdate) and it.full_tasks is not None]
    assert not worker.engine.executor.may_return_full()
