"""Backups, assignments and ownership avoid a slow member while a responsive one exists."""

from __future__ import annotations

from functools import partial

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster, owner_of
from zhero._core.failover.durable_owner import SLOW_OWNER_MAX_JOBS, SLOW_OWNER_MIN_MS
from zhero._model.schema.events import OwnerChanged
from zhero._model.schema.messages import StartReplica
from zhero._model.schema.requests import GetStatus, Leave


def set_slow(peer: Peer, is_slow: bool = True, task: str = "") -> None:
    peer.do(partial(peer.engine.process.set_slow, is_slow, task))
    peer.cluster.run(1_500)


def backups(cluster: Cluster) -> set[str]:
    names = {peer.incarnation: name for name, peer in cluster.peers.items()}
    return {names[key] for peer in cluster.peers.values() for log in peer.engine.status.shards for key in log.backups}


def test_replicas_and_ownership_leave_a_slow_member_and_do_not_return():
    cluster = form_cluster("a", "b", "c")
    a = cluster.peers["a"]
    jobs = a.put("t", 3, 20_000)
    assert (a.is_owner, "a" in backups(cluster)) == (True, True)
    set_slow(a)
    assert (a.is_owner, "a" in backups(cluster)) == (False, False)
    cluster.frames.clear()
    a.events.clear()
    set_slow(a, is_slow=False)
    cluster.run(20_000)
    assert (cluster.sent(StartReplica), a.events_of(OwnerChanged)) == ([], [])
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def test_nothing_moves_if_all_members_are_slow():
    cluster = form_cluster("a", "b", "c")
    cluster.frames.clear()
    for name in "cb":
        cluster.peers[name].do(partial(cluster.peers[name].engine.process.set_slow, True, ""))
    cluster.run(1_500)
    set_slow(cluster.peers["a"])
    cluster.frames.clear()
    cluster.run(30_000)
    assert (cluster.peers["a"].is_owner, cluster.sent(StartReplica)) == (True, [])


def test_ownership_does_not_circulate_among_members_that_become_slow_in_turn():
    cluster = form_cluster("a", "b", "c")
    set_slow(cluster.peers["a"])
    second = owner_of(cluster)
    for _ in range(10):
        set_slow(second)
    assert second.is_owner
    cluster.run(SLOW_OWNER_MIN_MS)
    set_slow(second)
    assert not second.is_owner


def test_slow_owner_keeps_a_large_delayed_queue_until_it_has_shrunk():
    cluster = form_cluster("a", "b")
    a = cluster.peers["a"]
    a.put("t", SLOW_OWNER_MAX_JOBS, 3_600_000)
    a.put("t", 1, 10_000)
    set_slow(a)
    assert a.is_owner
    cluster.run(10_000)
    set_slow(a)
    assert not a.is_owner


def test_safety_comes_before_speed():
    cluster = Cluster()
    a = cluster.start("a", has_disk=True, zone="east")
    cluster.run(6_000)
    b = cluster.start("b", "a", zone="east")
    c = cluster.start("c", "a", zone="west")
    for peer in (a, b, c):
        peer.define(T)
    cluster.run(3_000)
    set_slow(c)
    assert a.engine.status.backups_of("own") == [c.incarnation]
    set_slow(c, is_slow=False)
    set_slow(a)
    cluster.run(5_000)
    assert a.is_owner


def test_slow_member_gets_only_the_jobs_that_no_other_member_can_take():
    cluster = form_cluster("a", "b", "c", slots=2)
    a, b, _ = cluster.peers.values()
    set_slow(b)
    singles = []
    for _ in range(20):
        singles += a.put("t")
        cluster.run(100)
    assert set(cluster.runs_by_peer(singles)) == {"a", "c"}
    for peer in cluster.peers.values():
        peer.run_duration_ms = 5_000
    backlog = a.put("t", 6)
    cluster.run(1_000)
    assert cluster.runs_by_peer(backlog) == {"a": 2, "b": 2, "c": 2}


def test_leaving_owner_passes_over_a_slow_successor():
    cluster = form_cluster("a", "b", "c")
    a, b, c = cluster.peers.values()
    set_slow(b)
    a.ask_and_wait(Leave(5_000))
    assert (c.is_owner, [event for event in b.events_of(OwnerChanged) if event.is_self]) == (True, [])


def test_status_names_the_slow_member_and_its_task():
    cluster = form_cluster("a", "b")
    set_slow(cluster.peers["b"], task="resize")
    members = cluster.peers["a"].ask_and_wait(GetStatus()).members
    assert {item.member.name: (item.slow, item.slow_task) for item in members} == {
        "a": (False, ""),
        "b": (True, "resize"),
    }
