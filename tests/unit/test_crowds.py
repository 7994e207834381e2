"""Many members: nobody does for each of them what can be done for all, or the cost grows with their square."""

from __future__ import annotations

import pytest

from tests.unit.cluster import Cluster, Peer, formed
from zhero.core.limits import PROFILES, SOLO_AFTER_MS
from zhero.core.membership.joining import FOUND_AFTER_MS
from zhero.core.membership.roster import CROWD_COUNT, HEARD_COUNT, beat_times
from zhero.core.schema.facts import Joined, PeerDied
from zhero.core.schema.gossip import AskTasks, Sync, Tasks
from zhero.core.schema.values import TaskSpec

LAN = PROFILES["lan"]


def crowd(count: int, *specs: TaskSpec) -> tuple[Cluster, list[Peer]]:
    """So many that start one after another, all with the same tasks, and know the first two."""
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
def test_a_node_hears_about_as_many_beats_however_many_members_there_are(members: int, times: int) -> None:
    assert beat_times(members) == times
    assert (members - 1) / times <= HEARD_COUNT


def test_members_of_a_crowd_beat_less_often_and_are_given_up_for_a_refused_connect_as_soon_as_ever() -> None:
    cluster, peers = crowd(30)
    assert {len(peer.view) for peer in peers} == {30}
    assert {peer.engine.beat_ms for peer in peers} == {2 * LAN.beat_ms}
    for peer in peers:
        peer.facts.clear()
    cluster.run(20_000)
    assert not any(peer.facts for peer in peers), "nobody is missed in between"
    cluster.kill("n7")
    cluster.run(500)
    assert {len(peer.view) for peer in peers if peer.running} == {29}
    assert {len(peer.told(PeerDied)) for peer in peers if peer.running} == {1}


def test_in_a_crowd_tasks_that_another_has_too_are_known_by_their_hash() -> None:
    cluster, peers = crowd(40, TaskSpec("hello"))
    for peer in peers:
        assert {tuple(it.tasks) for it in peer.engine.members(peer.clock_ms)} == {("hello",)}
    assert len(cluster.said(AskTasks)) < 5 * len(peers)
    assert len(cluster.said(Tasks)) < 2 * CROWD_COUNT * len(peers)  # each would have told each


def test_a_newcomer_to_a_crowd_is_told_of_what_only_it_can_run_when_asked() -> None:
    cluster, peers = crowd(40, TaskSpec("hello"))
    odd = cluster.start("odd", "n0", has_elder=True)
    odd.define(TaskSpec("only-here"))
    cluster.run(2_000)
    for peer in peers:
        assert ["only-here"] in [it.tasks for it in peer.engine.members(peer.clock_ms)]


def test_a_newcomer_asks_two_seeds_first_and_then_more() -> None:
    cluster = Cluster()
    newcomer = cluster.start("late", *(f"n{number}" for number in range(20)))
    counts = [len(cluster.said(Sync))]
    for _ in range(4):
        said = sum(counts)
        cluster.until(lambda said=said: len(cluster.said(Sync)) > said)
        counts.append(len(cluster.said(Sync)) - said)
    assert counts == [2, 4, 8, 16, 20]
    assert not newcomer.engine.joined


def test_who_knows_an_elder_does_not_soon_begin_the_cluster_for_those_who_ask() -> None:
    """Else of many that start at once many begin, as answers take long: then there are as many clusters to merge."""
    cluster = Cluster()
    cluster.start("eldest")
    busy = cluster.start("busy", "eldest", has_elder=True)
    cluster.cut("eldest", "busy")
    younger = cluster.start("younger", "busy", has_elder=True)
    cluster.run(3 * FOUND_AFTER_MS)
    assert not busy.engine.joined
    assert not younger.engine.joined
    cluster.heal()
    cluster.run(4_000)
    assert busy.told(Joined)[0].joined > 1
    assert busy.view == ["eldest", "busy", "younger"]


def test_those_whose_elder_is_mute_are_one_cluster_before_either_gives_up() -> None:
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
