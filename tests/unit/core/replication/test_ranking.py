"""Tests of replica placement: zones, hosts and durable disks, and the replacement of silent backups."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, Peer, T
from tests.support.pods import add_node, backups_of, job_count, settle
from tests.support.seeds import variants
from zhero._core.replication.ranking import AVOID_MS, SILENT_MS, STALLED_MS
from zhero._model.schema.events import PeerDied
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import StartReplica
from zhero._model.schema.requests import Accepted

HOUR_MS = 3_600_000


def two_hosts(workers: int = 2) -> Cluster:
    """Return a cluster with the nodes a1, a2, ... on one host, and then b1, b2, ... on another host."""
    cluster = Cluster()
    for host in "ab":
        for number in range(1, workers + 1):
            add_node(cluster, f"{host}{number}", host=host)
    settle(cluster)
    return cluster


def freeze(cluster: Cluster, prefix: str) -> None:
    for name, peer in cluster.peers.items():
        peer.stopped = peer.stopped or name.startswith(prefix)


def degraded(peer: Peer) -> int:
    return next(item.degraded for item in peer.engine.status.members(peer.clock_ms) if item.member.name == peer.name)


# --- zones and hosts --------------------------------------------------------------------------------------------------


def test_backups_of_all_shards_move_to_a_host_that_joins_later() -> None:
    cluster = two_hosts()
    for name, peer in cluster.peers.items():
        for log in peer.engine.status.shards:
            (backup,) = backups_of(peer, log.name)
            assert backup[0] != name[0]


def test_jobs_survive_the_loss_of_the_owners_host() -> None:
    cluster = two_hosts()
    a1 = cluster.peers["a1"]
    assert a1.is_owner
    a1.put("t", 10)
    a1.put("t", 10, HOUR_MS)
    cluster.until(lambda: isinstance(a1.answer, Accepted))
    cluster.kill("a1")
    cluster.kill("a2")
    settle(cluster)
    assert job_count(cluster) == 20


def test_another_zone_is_preferred_to_another_host() -> None:
    cluster = Cluster()
    for name in ("a", "b", "c", "d"):
        add_node(cluster, name, zone="east")
    add_node(cluster, "west", zone="west")
    settle(cluster)
    assert {tuple(backups_of(cluster.peers[name])) for name in "abcd"} == {("west",)}
    assert backups_of(cluster.peers["a"], "delayed") == ["west"]


def test_two_backups_are_in_different_zones() -> None:
    cluster = Cluster(Limits(backups=2))
    for name in ("a1", "a2", "b1", "b2", "b3", "c1"):
        add_node(cluster, name, zone=name[0])
    settle(cluster)
    for name, peer in cluster.peers.items():
        assert {backup[0] for backup in (name, *backups_of(peer))} == {"a", "b", "c"}


def test_equally_good_member_does_not_move_a_backup() -> None:
    cluster = two_hosts()
    before = {name: backups_of(peer) for name, peer in cluster.peers.items()}
    for name in ("c", "d", "e"):
        add_node(cluster, name)
    settle(cluster)
    assert {name: backups_of(cluster.peers[name]) for name in before} == before


def test_backup_moves_under_constant_load() -> None:
    cluster = Cluster()
    a1 = add_node(cluster, "a1", host="a")
    add_node(cluster, "a2", host="a")
    add_node(cluster, "b", has_disk=True, durable_disk=False).write_duration_ms = 30
    for _ in range(300):
        a1.put("t")
        cluster.run(10)
    assert backups_of(a1) == ["b"]


def test_copies_on_one_host_are_degraded_only_while_another_host_exists() -> None:
    cluster = Cluster()
    a1 = add_node(cluster, "a1", host="a")
    add_node(cluster, "a2", host="a")
    a1.put("t", 3)
    settle(cluster)
    assert degraded(a1) == 0
    b = add_node(cluster, "b")
    b.blocked_since_ms = cluster.now_ms
    a1.put("t", 4)
    settle(cluster)
    assert (backups_of(a1), degraded(a1)) == (["a2"], 7)
    b.blocked_since_ms = None
    cluster.until(lambda: degraded(a1) == 0)
    assert "b" in backups_of(a1)


def test_job_with_one_backup_waits_for_the_other_host_if_the_shard_has_two() -> None:
    cluster = Cluster()
    a1 = add_node(cluster, "a1", host="a")
    add_node(cluster, "a2", host="a")
    b = add_node(cluster, "b")
    a1.define(T, replace(T, name="precious", backups=2))
    a1.put("precious")
    settle(cluster)
    assert backups_of(a1) == ["a2", "b"]
    b.stopped = True
    a1.put("t")
    cluster.run(STALLED_MS - 10)
    assert a1.answer is None


# --- durable disks ----------------------------------------------------------------------------------------------------


def test_durable_member_in_another_zone_is_the_only_backup() -> None:
    cluster = Cluster()
    for name in ("web-a", "web-b"):
        add_node(cluster, name, zone=name[-1])
    for name in ("disk-a", "disk-b"):
        add_node(cluster, name, zone=name[-1], has_disk=True)
    settle(cluster)
    assert {name: backups_of(peer) for name, peer in cluster.peers.items()} == {
        "web-a": ["disk-b"],
        "web-b": ["disk-a"],
        "disk-a": ["disk-b"],
        "disk-b": ["disk-a"],
    }


def test_durable_member_in_the_same_zone_gets_an_additional_replica_that_commits_nothing() -> None:
    cluster = Cluster()
    web = add_node(cluster, "web-a", zone="a")
    add_node(cluster, "disk-a", zone="a", has_disk=True)
    remote = add_node(cluster, "web-b", zone="b")
    settle(cluster)
    assert backups_of(web) == ["disk-a", "web-b"]
    remote.stopped = True
    web.put("t")
    cluster.run(STALLED_MS - 10)
    assert web.answer is None


def test_member_that_needs_seconds_to_store_a_snapshot_becomes_the_backup() -> None:
    cluster = Cluster()
    web = add_node(cluster, "web")
    add_node(cluster, "other")
    settle(cluster)
    disk = cluster.start("disk", "web", slots=0, has_disk=True)
    disk.write_duration_ms = 2 * STALLED_MS
    cluster.frames.clear()
    settle(cluster)
    assert backups_of(web) == ["disk"]
    assert len([item for item in cluster.sent(StartReplica) if item.shard_id == web.engine.status.shards.own.id]) == 1


# --- silent backups ---------------------------------------------------------------------------------------------------


def test_slow_backup_of_an_unused_shard_is_replaced_only_when_a_job_waits() -> None:
    cluster = Cluster()
    for name in ("a", "b1", "b2"):
        add_node(cluster, name, host=name)
    settle(cluster)
    freeze(cluster, "b")
    late = add_node(cluster, "late", host="a")
    cluster.run(2 * SILENT_MS)
    (slow,) = [peer for peer in cluster.peers.values() if peer.incarnation in late.engine.status.shards.own.backups]
    cluster.peers[{"b1": "b2", "b2": "b1"}[slow.name]].stopped = False
    late.put("t")
    cluster.run(SILENT_MS // 2)
    assert isinstance(late.answer, Accepted)


def test_enqueue_goes_to_a_third_host_when_the_backups_host_is_silent() -> None:
    cluster = two_hosts(workers=4)
    add_node(cluster, "c1")
    settle(cluster)
    a1 = cluster.peers["a1"]
    freeze(cluster, "b")
    a1.put("t")
    cluster.run(SILENT_MS + 20)
    assert isinstance(a1.answer, Accepted)
    assert "c1" in backups_of(a1)


def test_copy_on_the_same_host_commits_only_after_the_other_host_has_stalled() -> None:
    cluster = two_hosts(workers=5)
    a1 = cluster.peers["a1"]
    freeze(cluster, "b")
    a1.put("t")
    cluster.run(STALLED_MS - 10)
    assert a1.answer is None
    cluster.until(lambda: isinstance(a1.answer, Accepted), STALLED_MS)
    assert not a1.events_of(PeerDied)


def test_copy_in_the_same_zone_commits_nothing_while_a_silent_backup_is_being_replaced() -> None:
    cluster = Cluster()
    web = add_node(cluster, "web-a", zone="a")
    add_node(cluster, "disk-a", zone="a", has_disk=True)
    add_node(cluster, "web-b1", zone="b")
    add_node(cluster, "web-b2", zone="b")
    settle(cluster)
    freeze(cluster, "web-b")
    web.put("t")
    cluster.run(STALLED_MS - 10)
    assert web.answer is None
    cluster.until(lambda: isinstance(web.answer, Accepted), STALLED_MS)


def test_slow_network_does_not_cause_a_snapshot_for_each_enqueue() -> None:
    cluster = two_hosts()
    a1 = cluster.peers["a1"]
    before = backups_of(a1)
    cluster.latency_ms = SILENT_MS
    cluster.frames.clear()
    for _ in range(20):
        a1.put("t")
        cluster.run(1_000)
    assert len(cluster.sent(StartReplica)) == 1
    assert len(backups_of(a1)) == len(before)


def test_stalled_member_gets_its_replica_back_once_it_responds_again() -> None:
    cluster = Cluster()
    web = add_node(cluster, "web")
    add_node(cluster, "other")
    disk = add_node(cluster, "disk", has_disk=True)
    settle(cluster)
    disk.blocked_since_ms = cluster.now_ms
    cluster.frames.clear()
    web.put("t")
    cluster.run(4 * AVOID_MS)
    assert backups_of(web) == ["other"]
    assert len([item for item in cluster.sent(StartReplica) if item.shard_id == web.engine.status.shards.own.id]) == 1
    disk.blocked_since_ms = None
    cluster.until(lambda: backups_of(web) == ["disk"])


@pytest.mark.parametrize("workers", variants([1, 2, 4], in_ci=[2]))
@pytest.mark.parametrize("phase_ms", variants([0, 170, 340], in_ci=[170]))
def test_one_of_two_hosts_is_declared_dead_within_the_time_of_the_profile(workers: int, phase_ms: int) -> None:
    cluster = two_hosts(workers)
    cluster.run(phase_ms)
    freeze(cluster, "b")
    cluster.run(5_900)
    assert not cluster.peers["a1"].events_of(PeerDied)
    cluster.run(610)
    assert len(cluster.peers["a1"].member_names) == workers
