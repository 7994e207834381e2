"""Large clusters: the number of messages must not grow with the square of the number of members."""

from __future__ import annotations

import pytest

from tests.unit.cluster import Cluster, Peer, formed
from zhero.core.limits import PROFILES, SOLO_AFTER_MS
from zhero.core.membership.joining import BOOTSTRAP_DELAY_MS
from zhero.core.membership.roster import HEARTBEATS_PER_INTERVAL_COUNT, LARGE_CLUSTER_COUNT, heartbeat_scale
from zhero.core.schema.facts import Joined, PeerDied
from zhero.core.schema.gossip import GetTaskTable, SyncMembers, TaskTable
from zhero.core.schema.values import TaskSpec

LAN = PROFILES["lan"]


def crowd(count: int, *specs: TaskSpec) -> tuple[Cluster, list[Peer]]:
    """Start `count` nodes one after another, with the same tasks and with the first two as seeds."""
    cluster = Cluster()
    peers: list[Peer] = []
    for number in range(count):
        peer = cluster.start(f"n{number}", *(it.name for it in peers[:2]), has_elder=number > 0)
        if specs:
            peer.define(*specs)
        peers.append(peer)
        cluster.run(10)
    cluster.run(5_000)
    return cluster, peers


@pytest.mark.parametrize(("members", "times"), [(1, 1), (25, 1), (26, 2), (50, 2), (51, 3), (1_000, 40)])
def test_heartbeats_received_per_interval_are_bounded(members: int, times: int) -> None:
    assert heartbeat_scale(members) == times
    assert (members - 1) / times <= HEARTBEATS_PER_INTERVAL_COUNT


def test_large_cluster_slows_heartbeats_but_detects_kills_quickly() -> None:
    cluster, peers = crowd(30)
    assert {len(peer.view) for peer in peers} == {30}
    assert {peer.engine.heartbeat_ms for peer in peers} == {2 * LAN.heartbeat_ms}
    for peer in peers:
        peer.facts.clear()
    cluster.run(20_000)
    assert not any(peer.facts for peer in peers), "no member may be suspected between heartbeats"
    cluster.kill("n7")
    cluster.run(500)
    assert {len(peer.view) for peer in peers if peer.running} == {29}
    assert {len(peer.told(PeerDied)) for peer in peers if peer.running} == {1}


def test_large_cluster_identifies_equal_task_tables_by_hash() -> None:
    cluster, peers = crowd(40, TaskSpec("hello"))
    for peer in peers:
        assert {tuple(it.tasks) for it in peer.engine.members(peer.clock_ms)} == {("hello",)}
    assert len(cluster.said(GetTaskTable)) < 5 * len(peers)
    assert len(cluster.said(TaskTable)) < 2 * LARGE_CLUSTER_COUNT * len(peers)  # far fewer than one per pair of members


def test_large_cluster_requests_unique_task_table_of_new_member() -> None:
    cluster, peers = crowd(40, TaskSpec("hello"))
    odd = cluster.start("odd", "n0", has_elder=True)
    odd.define(TaskSpec("only-here"))
    cluster.run(2_000)
    for peer in peers:
        assert ["only-here"] in [it.tasks for it in peer.engine.members(peer.clock_ms)]


def test_join_attempts_double_the_number_of_seeds() -> None:
    cluster = Cluster()
    newcomer = cluster.start("late", *(f"n{number}" for number in range(20)))
    counts = [len(cluster.said(SyncMembers))]
    for _ in range(4):
        said = sum(counts)
        cluster.until(lambda said=said: len(cluster.said(SyncMembers)) > said)
        counts.append(len(cluster.said(SyncMembers)) - said)
    assert counts == [2, 4, 8, 16, 20]
    assert not newcomer.engine.has_joined


def test_node_with_older_local_node_delays_bootstrapping() -> None:
    """Otherwise slow replies would make many nodes that start together form separate clusters."""
    cluster = Cluster()
    cluster.start("eldest")
    busy = cluster.start("busy", "eldest", has_elder=True)
    cluster.cut("eldest", "busy")
    younger = cluster.start("younger", "busy", has_elder=True)
    cluster.run(3 * BOOTSTRAP_DELAY_MS)
    assert not busy.engine.has_joined
    assert not younger.engine.has_joined
    cluster.heal()
    cluster.run(4_000)
    assert busy.told(Joined)[0].join_number > 1
    assert busy.view == ["eldest", "busy", "younger"]


def test_nodes_with_silent_older_node_form_one_cluster() -> None:
    cluster = Cluster()
    cluster.start("mute").stopped = True
    one = cluster.start("one", "mute", has_elder=True)
    two = cluster.start("two", "mute", "one", has_elder=True)
    cluster.run(SOLO_AFTER_MS - 100)
    assert one.view == two.view == ["one", "two"]


def test_new_nodes_wait_for_a_slow_seed_instead_of_founding_a_second_cluster() -> None:
    cluster = formed("old")
    for name in ("one", "two"):
        cluster.start(name, "old", "one", "two")
        cluster.cut(name, "old")
    cluster.run(1_000)
    assert not any(cluster.peers[name].owns for name in ("one", "two"))
    cluster.heal()
    cluster.run(2_000)
    assert all(peer.engine.owner == cluster.peers["old"].life for peer in cluster.peers.values())
