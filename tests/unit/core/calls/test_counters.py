"""The job counters and the list of deaths when a member dies or is cut off."""

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from zhero._model.schema.requests import ClusterStatus, GetStats, GetStatus, Stats


def succeeded(peer: Peer) -> int:
    stats = peer.ask_and_wait(GetStats())
    assert isinstance(stats, Stats)
    assert stats.totals["succeeded"] == sum(counts["succeeded"] for counts in stats.tasks.values())
    return stats.totals["succeeded"]


def deaths(peer: Peer) -> list[str]:
    status = peer.ask_and_wait(GetStatus())
    assert isinstance(status, ClusterStatus)
    return [death.member.name for death in status.deaths]


def cluster_with_finished_jobs() -> tuple[Cluster, Peer, Peer]:
    cluster = form_cluster("a", "b", "c")
    a, b, c = cluster.peers.values()
    assert c.outcomes(c.put("t", 7)) == {"succeeded": 7}
    assert (succeeded(a), deaths(a)) == (7, [])
    return cluster, a, b


def test_every_member_reports_the_counts_of_a_dead_one() -> None:
    cluster, a, b = cluster_with_finished_jobs()
    cluster.kill("c")
    cluster.until(lambda: len(a.member_names) == len(b.member_names) == 2)
    assert [(succeeded(peer), deaths(peer)) for peer in (b, a)] == [(7, ["c"])] * 2


@pytest.mark.release
def test_member_that_rejoins_is_counted_once_and_is_not_dead() -> None:
    cluster, a, b = cluster_with_finished_jobs()
    cluster.cut("a", "c")
    cluster.cut("b", "c")
    cluster.until(lambda: len(a.member_names) == len(b.member_names) == 2, 60_000)
    assert (succeeded(a), deaths(a)) == (7, ["c"])
    cluster.heal()
    cluster.until(lambda: all(len(peer.member_names) == 3 for peer in cluster.peers.values()), 120_000)
    cluster.run(5_000)
    assert [(succeeded(peer), deaths(peer)) for peer in cluster.peers.values()] == [(7, [])] * 3
