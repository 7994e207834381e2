"""Tests of the order of workers, and of the dispatcher's record of the pool of each assigned job."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster, T, form_cluster
from tests.support.seeds import variants
from zhero._core.dispatch.primary.balancing import PoolUsage

QUEUES = {"default": 2, "video": 1}


def test_idle_primaries_do_not_all_choose_the_same_worker() -> None:
    cluster = form_cluster(*"abcdefgh", slots=8, run_duration_ms=1_000)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t")]
    cluster.run(100)
    runs = cluster.runs_by_peer(jobs)
    assert runs.total() == 8
    assert max(runs.values()) <= 3, runs


def remembered(usage: PoolUsage) -> int:
    return sum(map(len, usage._pool_by_job.values()))


@pytest.mark.parametrize(
    "peers",
    variants(
        [{"a": {"queues": QUEUES}}, {"a": {"slots": 0}, "b": {"queues": QUEUES}}], in_ci=[{"a": {"queues": QUEUES}}]
    ),
)
def test_finished_jobs_are_forgotten_on_a_worker_that_is_never_busy(peers):
    cluster = Cluster()
    for name, options in peers.items():
        peer = cluster.start(name, *cluster.peers, **options)
        peer.run_duration_ms = 1
        peer.define(T)
    cluster.run(8_000)
    a = cluster.peers["a"]
    for _ in range(100):
        assert a.outcomes(a.put("t")) == {"succeeded": 1}
    assert remembered(a.engine._parts.workers.pool_usage) < 10
