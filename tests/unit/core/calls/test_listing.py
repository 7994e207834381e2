"""Tests of listings during a failover or handoff: each job appears once, or the answer names an unreachable member."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import CountJobs, JobCounts, JobList, Leave, ListJobs


def leave(cluster: Cluster, peer: Peer) -> None:
    peer.ask(Leave(60_000))


def die(cluster: Cluster, peer: Peer) -> None:
    cluster.kill(peer.name)


@pytest.mark.parametrize("remove", variants([leave, die], in_ci=[leave]))
@pytest.mark.parametrize("delay_ms", variants([0, 60_000], in_ci=[60_000]))
def test_job_list_contains_no_duplicates_during_a_failover(
    remove: Callable[[Cluster, Peer], None], delay_ms: int
) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=30_000)
    primary = next(peer for peer in cluster.peers.values() if peer.is_owner) if delay_ms else cluster.peers["b"]
    (caller, *_) = (peer for peer in cluster.peers.values() if peer is not primary)
    jobs = set(primary.put("t", 40, delay_ms=delay_ms))
    cluster.run(500)
    remove(cluster, primary)
    refs = [caller.ask(ListJobs("t"))]
    for _ in range(100):
        cluster.run(17)
        refs.append(caller.ask(ListJobs("t")))
    cluster.run(3_000)
    for ref in refs:
        listed = caller.replies[ref]
        assert isinstance(listed, JobList)
        found: list[JobId] = [info.job for info in listed.jobs]
        assert len(set(found)) == len(found) == listed.total
        assert set(found) == jobs or (listed.unreachable and set(found) < jobs), (
            refs.index(ref),
            len(found),
            listed.unreachable,
        )
    counted = caller.ask_and_wait(CountJobs())
    assert isinstance(counted, JobCounts)
    assert sum(counted.queues.values()) == 40
