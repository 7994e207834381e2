"""Tests of listings during a failover or handoff: each job appears once, or the answer names an unreachable member."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.cluster import Cluster, Peer, formed
from zhero.core.schema.requests import CountJobs, JobCounts, JobList, Leave, ListJobs
from zhero.core.schema.values import JobId


def go(cluster: Cluster, peer: Peer) -> None:
    peer.ask(Leave(60_000))


def die(cluster: Cluster, peer: Peer) -> None:
    cluster.kill(peer.name)


@pytest.mark.parametrize("end", [go, die])
@pytest.mark.parametrize("delay_ms", [0, 60_000])
def test_listing_has_each_job_once_while_its_primary_changes(
    end: Callable[[Cluster, Peer], None], delay_ms: int
) -> None:
    cluster = formed("a", "b", "c", works_ms=30_000)
    home = next(peer for peer in cluster.peers.values() if peer.owns) if delay_ms else cluster.peers["b"]
    (asker, *_) = (peer for peer in cluster.peers.values() if peer is not home)
    jobs = set(home.put("t", 40, delay_ms=delay_ms))
    cluster.run(500)
    end(cluster, home)
    asked = [asker.ask(ListJobs("t"))]
    for _ in range(100):
        cluster.run(17)
        asked.append(asker.ask(ListJobs("t")))
    cluster.run(3_000)
    for ref in asked:
        listed = asker.replies[ref]
        assert isinstance(listed, JobList)
        found: list[JobId] = [info.job for info in listed.jobs]
        assert len(set(found)) == len(found) == listed.total
        assert set(found) == jobs or (listed.unreachable and set(found) < jobs), (
            asked.index(ref),
            len(found),
            listed.unreachable,
        )
    counted = asker.hear(CountJobs())
    assert isinstance(counted, JobCounts)
    assert sum(counted.queues.values()) == 40
