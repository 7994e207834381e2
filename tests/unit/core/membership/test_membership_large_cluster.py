"""Large clusters: the number of messages must not grow with the square of the number of members."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from zhero._core.membership.founding import BOOTSTRAP_DELAY_MS
from zhero._core.membership.member_list import HEARTBEATS_PER_INTERVAL_COUNT, LARGE_CLUSTER_COUNT, heartbeat_scale
from zhero._model.schema.events import Joined, PeerDied
from zhero._model.schema.gossip import GetTaskTable, MemberUpdates, SyncMembers, TaskTable
from zhero._model.schema.limits import PROFILES, SOLO_AFTER_MS
from zhero._model.schema.requests import Accepted
from zhero._model.schema.values import TaskSpec

LAN = PROFILES["lan"]


def large_cluster(count: int, *specs: TaskSpec) -> tuple[Cluster, list[Peer]]:
    """Start `count` nodes one after another, with the same tasks and with the first two as seeds."""
    cluster = Cluster()
    peers: list[Peer] = []
    for number in range(count):
        peer = cluster.start(
            f"n{number}", *(candidate.name for candidate in peers[:2]), has_older_local_node=number > 0
        )
        if specs:
            peer.define(*specs)
        peers.append(peer)
        cluster.run(10)
    cluster.run(5_000)
    return cluster, peers


@pytest.mark.parametrize(("members", "times"), [(1, 1), (25, 1), (26, 2), (50, 2), (51, 3), (1_000, 40)])
def test_number_of_heartbeats_received_per_interval_is_bounded(members: int, times: int) -> None:
    assert heartbeat_scale(members) == times
    assert (members - 1) / times <= HEARTBEATS_PER_INTERVAL_COUNT


@pytest.mark.release
def test_large_cluster_detects_a_killed_node_quickly_despite_less_frequent_heartbeats() -> None:
    cluster, peers = large_cluster(30)
    assert {len(peer.member_names) for peer in peers} == {30}
    assert {peer.engine.network.heartbeat_ms for peer in peers} == {2 * LAN.heartbeat_ms}
    for peer in peers:
        peer.events.clear()
    cluster.run(20_000)
    assert not any(peer.events for peer in peers), "no member may be suspected between heartbeats"
    cluster.kill("n7")
    cluster.run(500)
    assert {len(peer.member_names) for peer in peers if peer.running} == {29}
    assert {len(peer.events_of(PeerDied)) for peer in peers if peer.running} == {1}


@pytest.mark.release
def test_members_of_a_large_cluster_rarely_exchange_identical_task_lists() -> None:
    cluster, peers = large_cluster(40, TaskSpec("hello"))
    for peer in peers:
        assert {tuple(status.tasks) for status in peer.engine.status.members(peer.clock_ms)} == {("hello",)}
    assert len(cluster.sent(GetTaskTable)) < 5 * len(peers)
    assert len(cluster.sent(TaskTable)) < 2 * LARGE_CLUSTER_COUNT * len(peers)  # far fewer than one per pair of members


@pytest.mark.slow
def test_large_cluster_requests_the_unknown_task_table_of_a_new_member() -> None:
    cluster, peers = large_cluster(40, TaskSpec("hello"))
    odd = cluster.start("odd", "n0", has_older_local_node=True)
    odd.define(TaskSpec("only-here"))
    cluster.run(2_000)
    for peer in peers:
        assert ["only-here"] in [status.tasks for status in peer.engine.status.members(peer.clock_ms)]


def test_nodes_that_join_a_large_cluster_together_are_announced_together() -> None:
    cluster, peers = large_cluster(20)
    cluster.frames.clear()
    peers += [cluster.start(f"new{number}", "n0", has_older_local_node=True) for number in range(10)]
    cluster.run(LAN.sync_ms // 2)
    assert {len(peer.member_names) for peer in peers} == {30}
    assert len(cluster.sent(MemberUpdates)) <= 2 * len(peers)


def test_new_member_of_a_large_cluster_sends_to_few_members() -> None:
    cluster, _ = large_cluster(20)
    cluster.frames.clear()
    new = cluster.start("new", "n0", has_older_local_node=True, zone="east")
    cluster.run(2_000)
    assert len(new.member_names) == 21
    assert len({frame.to for frame in cluster.frames if frame.sender == new.incarnation and frame.to}) <= 3


def test_new_member_can_enqueue_before_it_is_announced() -> None:
    cluster, _ = large_cluster(20, TaskSpec("t"))
    joiners = [cluster.start(f"new{number}", "n0", has_older_local_node=True) for number in range(5)]
    for peer in joiners:
        peer.define(TaskSpec("t"))
        peer.put("t")
    cluster.run(50)
    assert [type(peer.answer) for peer in joiners] == [Accepted] * len(joiners)


def test_each_join_attempt_contacts_twice_as_many_seeds() -> None:
    cluster = Cluster()
    newcomer = cluster.start("late", *(f"n{number}" for number in range(20)))
    counts = [len(cluster.sent(SyncMembers))]
    for _ in range(4):
        sent_count = sum(counts)
        cluster.until(lambda sent_count=sent_count: len(cluster.sent(SyncMembers)) > sent_count)
        counts.append(len(cluster.sent(SyncMembers)) - sent_count)
    assert counts == [2, 4, 8, 16, 20]
    assert not newcomer.engine.status.has_joined


def test_node_waits_to_join_an_older_node_on_the_same_host() -> None:
    """Otherwise slow replies would make many nodes that start together form separate clusters."""
    cluster = Cluster()
    cluster.start("eldest")
    busy = cluster.start("busy", "eldest", has_older_local_node=True)
    cluster.cut("eldest", "busy")
    younger = cluster.start("younger", "busy", has_older_local_node=True)
    cluster.run(3 * BOOTSTRAP_DELAY_MS)
    assert not busy.engine.status.has_joined
    assert not younger.engine.status.has_joined
    cluster.heal()
    cluster.run(4_000)
    assert busy.events_of(Joined)[0].join_number > 1
    assert busy.member_names == ["eldest", "busy", "younger"]


def test_nodes_form_one_cluster_even_if_the_older_node_is_unresponsive() -> None:
    cluster = Cluster()
    cluster.start("mute").stopped = True
    one = cluster.start("one", "mute", has_older_local_node=True)
    two = cluster.start("two", "mute", "one", has_older_local_node=True)
    cluster.run(SOLO_AFTER_MS - 100)
    assert one.member_names == two.member_names == ["one", "two"]


def test_new_nodes_wait_for_a_slow_seed_before_starting_their_own_cluster() -> None:
    cluster = form_cluster("old")
    for name in ("one", "two"):
        cluster.start(name, "old", "one", "two")
        cluster.cut(name, "old")
    cluster.run(1_000)
    assert not any(cluster.peers[name].is_owner for name in ("one", "two"))
    cluster.heal()
    cluster.run(2_000)
    assert all(peer.engine.status.owner == cluster.peers["old"].incarnation for peer in cluster.peers.values())
