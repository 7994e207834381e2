"""Tests of verdicts: a few members announce each suspicion and each death, whichever members reach it."""

from __future__ import annotations

from tests.support.engine_cluster import Cluster, form_cluster
from zhero._core.membership.verdicts import ANNOUNCER_COUNT
from zhero._model.schema.events import PeerDied
from zhero._model.schema.gossip import IndirectPing, MemberUpdates
from zhero._model.schema.limits import PROFILES
from zhero._model.schema.members import MemberState, MemberUpdate
from zhero._model.schema.messages import Frame

LAN = PROFILES["lan"]
DETECTION_MS = LAN.silence_ms + LAN.ping_ms + LAN.suspicion_ms


def ten_members() -> tuple[Cluster, list[str]]:
    """Return a cluster and the names of its members, oldest first."""
    cluster = form_cluster(*"abcdefghij")
    cluster.frames.clear()
    return cluster, cluster.peers["a"].member_names


def announcers(cluster: Cluster, subject: str, state: MemberState) -> set[str]:
    """Return the members that have sent a verdict about `subject` to any other member."""
    names = {peer.incarnation: peer.name for peer in cluster.peers.values()}
    return {
        names[frame.sender]
        for frame in cluster.frames
        for message in frame.messages
        if isinstance(message, MemberUpdates) and frame.to is not None and names.get(frame.to, subject) != subject
        if any((update.member.name, update.state) == (subject, state) for update in message.updates)
    }


def witnesses(cluster: Cluster, subject: str) -> set[str]:
    """Return the members that have declared `subject` dead."""
    peers = cluster.peers.values()
    return {peer.name for peer in peers if any(event.member.name == subject for event in peer.events_of(PeerDied))}


def test_only_the_oldest_members_announce_a_kill() -> None:
    cluster, names = ten_members()
    cluster.kill(names[5])
    cluster.run(10)
    assert len(witnesses(cluster, names[5])) == 9
    cluster.run(5_000)
    assert announcers(cluster, names[5], MemberState.DEAD) == set(names[:ANNOUNCER_COUNT])


def test_vanished_member_is_dead_on_time_although_few_members_announce_the_suspicion() -> None:
    cluster, names = ten_members()
    cluster.peers[names[5]].stopped = True
    cluster.run(DETECTION_MS + 10)
    assert len(witnesses(cluster, names[5])) == 9
    assert len(announcers(cluster, names[5], MemberState.SUSPECT)) == ANNOUNCER_COUNT
    assert len(announcers(cluster, names[5], MemberState.DEAD)) <= ANNOUNCER_COUNT


def test_younger_members_confirm_a_suspicion_if_the_oldest_have_vanished_too() -> None:
    cluster, names = ten_members()
    for name in names[:5]:
        cluster.peers[name].stopped = True
    cluster.run(DETECTION_MS + 10)
    for name in names[:5]:
        assert witnesses(cluster, name) == set(names[5:])


def test_members_that_have_missed_a_refutation_still_confirm_a_suspicion() -> None:
    cluster, names = ten_members()
    oldest, victim = cluster.peers[names[0]], cluster.peers[names[5]]
    for name in names[1:]:
        cluster.cut(victim.name, name, both=False)
    suspicion = MemberUpdates([MemberUpdate(victim.engine.status.me, MemberState.SUSPECT, 5, 6)])
    cluster.deliver(oldest, victim.endpoint, Frame(oldest.incarnation, victim.incarnation, [suspicion]))
    cluster.run(5)
    cluster.heal()
    cluster.latency_ms = 5  # All members reach their verdicts before the first announcement arrives.
    cluster.run(LAN.heartbeat_ms)
    victim.stopped = True
    cluster.run(DETECTION_MS + 10)
    assert len(witnesses(cluster, victim.name)) == 9


def test_youngest_member_announces_a_death_that_no_other_has_noticed() -> None:
    cluster, names = ten_members()
    victim, youngest = cluster.peers[names[5]], cluster.peers[names[-1]]
    victim.running = False
    youngest.report_connection_lost(victim.incarnation)
    cluster.run(LAN.heartbeat_ms // 2)
    assert len(witnesses(cluster, victim.name)) == 9


def test_confirmed_suspect_is_pinged_only_directly() -> None:
    cluster, names = ten_members()
    victim = cluster.peers[names[5]]
    victim.stopped = True
    cluster.run(DETECTION_MS - 2_000)
    assert cluster.sent(IndirectPing)
    cluster.frames.clear()
    cluster.run(1_400)
    assert not cluster.sent(IndirectPing)
    victim.stopped = False
    cluster.run(10_000)
    assert not witnesses(cluster, victim.name)
