"""Tests of the dispatcher's record of the pool of each assigned job."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster, T
from zhero.core.dispatch.balancing import PoolUsage

QUEUES = {"default": 2, "video": 1}


def remembered(usage: PoolUsage) -> int:
    return sum(map(len, usage._pool_by_job.values()))


@pytest.mark.parametrize("peers", [{"a": {"queues": QUEUES}}, {"a": {"slots": 0}, "b": {"queues": QUEUES}}])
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
    assert remembered(a.engine._context.dispatcher._pool_usage) < 10
