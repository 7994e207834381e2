"""A node that can connect out but cannot be reached is reported."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster, Peer
from tests.support.seeds import variants
from zhero._model.schema.events import PeerUnreachable
from zhero._model.schema.limits import JOIN_TIMEOUT_MS, Limits
from zhero._model.schema.requests import ClusterStatus, GetStats, GetStatus, Stats


def reports(peer: Peer) -> list[tuple[str, bool]]:
    return [(event.member.name, event.is_over) for event in peer.events_of(PeerUnreachable)]


def status_and_count(peer: Peer) -> tuple[list[str], int]:
    status_ref, stats_ref = peer.ask(GetStatus()), peer.ask(GetStats())
    peer.cluster.until(lambda: status_ref in peer.replies and stats_ref in peer.replies)
    status, stats = peer.replies[status_ref], peer.replies[stats_ref]
    assert isinstance(status, ClusterStatus)
    assert isinstance(stats, Stats)
    return [info.name for info in status.unreachable_nodes], stats.unreachable_nodes


def with_hidden_node(limits: Limits) -> tuple[Cluster, Peer, Peer]:
    """Return a cluster of a and b. The node "hidden" sends join requests to a, but receives nothing."""
    cluster = Cluster(limits)
    a, b = cluster.start("a"), cluster.start("b", "a")
    cluster.run(1_000)
    for name in "ab":
        cluster.cut(name, "hidden", both=False)
    cluster.start("hidden", "a")
    return cluster, a, b


@pytest.mark.parametrize(
    ("timeout_ms", "within_ms"),
    variants([(JOIN_TIMEOUT_MS, 15_000), (500, 100_000)], in_ci=[(JOIN_TIMEOUT_MS, 15_000)]),
)
def test_unreachable_node_is_reported_once_and_all_members_show_it(timeout_ms: int, within_ms: int) -> None:
    cluster, a, b = with_hidden_node(Limits(join_timeout_ms=timeout_ms))
    cluster.until(lambda: bool(reports(a)), within_ms)
    cluster.run(200_000)
    assert reports(a) == [("hidden", False)]
    assert status_and_count(b) == (["hidden"], 1)


def test_report_ends_when_the_node_becomes_reachable() -> None:
    cluster, a, b = with_hidden_node(Limits(join_timeout_ms=JOIN_TIMEOUT_MS))
    cluster.run(60_000)
    cluster.heal()
    cluster.run(60_000)
    assert "hidden" in b.member_names
    assert reports(a) == [("hidden", False), ("hidden", True)]
    assert status_and_count(b) == ([], 1)


def test_report_ends_when_the_node_has_stopped() -> None:
    cluster, _, b = with_hidden_node(Limits(join_timeout_ms=JOIN_TIMEOUT_MS))
    cluster.run(20_000)
    cluster.kill("hidden")
    cluster.run(70_000)
    assert status_and_count(b) == ([], 1)


def test_slow_reply_and_healed_partition_are_not_reported() -> None:
    cluster, a, b = with_hidden_node(Limits(join_timeout_ms=JOIN_TIMEOUT_MS))
    cluster.run(5_000)
    cluster.heal()
    cluster.run(10_000)
    for name in "ab":
        cluster.cut(name, "hidden")
    cluster.run(40_000)
    cluster.heal()
    cluster.run(100_000)
    assert sorted(a.member_names) == ["a", "b", "hidden"]
    assert not [report for peer in (a, b, cluster.peers["hidden"]) for report in reports(peer)]
