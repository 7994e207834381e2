"""Reports of shards that have died with their primaries."""

from __future__ import annotations

import logging
from dataclasses import replace
from itertools import permutations

import pytest

from tests.support.engine_cluster import Cluster, Peer, T
from tests.support.losses import DEAD, LOSS, NO_BACKUPS, idle_cluster, lose
from tests.support.seeds import variants
from zhero._core.failover import loss_detection
from zhero._core.membership.losses import LossList
from zhero._core.membership.membership import Membership
from zhero._model.schema.events import PeerDied, ShardLost
from zhero._model.schema.limits import LOSS_TTL_MS, LOSSES_MAX_COUNT, Limits
from zhero._model.schema.members import ShardId
from zhero._model.schema.requests import ClusterStatus, GetStats, GetStatus, Leave, Stats
from zhero._model.views.event_table import format_event

HOUR_MS = 3_600_000


def reports(cluster: Cluster) -> list[tuple[str, str, int | None]]:
    events = [event for peer in cluster.peers.values() for event in peer.events_of(ShardLost)]
    return sorted((event.loss.name, event.loss.shard_id.name, event.loss.jobs) for event in events)


def shown_by(peer: Peer) -> list[str]:
    status = peer.ask_and_wait(GetStatus())
    assert isinstance(status, ClusterStatus)
    return [loss.name for loss in status.losses]


def test_one_node_reports_a_shard_without_a_replica() -> None:
    cluster = idle_cluster("abcd", NO_BACKUPS)
    lose(cluster, "c")
    assert reports(cluster) == [("c", "own", 3)]
    for name in "abd":
        stats = cluster.peers[name].ask_and_wait(GetStats())
        assert isinstance(stats, Stats)
        assert (stats.lost_shards, shown_by(cluster.peers[name])) == (1, ["c"])
        assert cluster.peers[name].engine.status.is_stable


def test_delayed_queue_that_dies_with_its_backup_is_reported() -> None:
    cluster = idle_cluster("abcd")
    (owner,) = [peer for peer in cluster.peers.values() if peer.is_owner]
    owner.put("t", 5, delay_ms=HOUR_MS)
    cluster.run(1_000)
    assert owner.engine.status.shards.delayed is not None
    for peer in [
        peer for peer in cluster.peers.values() if peer.incarnation in owner.engine.status.shards.delayed.backups
    ]:
        cluster.kill(peer.name)
    cluster.kill(owner.name)
    cluster.run(20_000)
    assert [report for report in reports(cluster) if report[2]] == [(owner.name, "delayed", 5)]


def test_loss_is_reported_if_the_oldest_member_dies_before_it_reports() -> None:
    cluster = idle_cluster("abcd", NO_BACKUPS)
    oldest, *_, youngest = cluster.peers["a"].member_names
    cluster.peers[youngest].put("t", 2)
    cluster.run(1_000)
    cluster.kill(youngest)
    cluster.run(1_000)
    cluster.kill(oldest)
    cluster.run(20_000)
    assert [report for report in reports(cluster) if report[0] == youngest] == [(youngest, "own", 2)]


def test_jobs_that_were_just_taken_over_count_for_their_new_primary() -> None:
    cluster = idle_cluster("abc")
    a = cluster.peers["a"]
    jobs = a.put("t", 4)
    cluster.run(1_000)
    (backup,) = [peer for peer in cluster.peers.values() if peer.incarnation in a.engine.status.shards.own.backups]
    (other,) = [peer for peer in cluster.peers.values() if peer not in (a, backup)]
    cluster.kill("a")
    while backup.engine.status.shards.find_job(jobs[0]) is None:
        cluster.run(1)
    cluster.kill(backup.name)
    cluster.run(20_000)
    assert bool(reports(cluster)) is (other.engine.status.shards.find_job(jobs[0]) is None)


@pytest.mark.parametrize("count", variants([0, 3], in_ci=[3]))
def test_replicated_shard_is_not_reported(count: int) -> None:
    cluster = idle_cluster("abc")
    lose(cluster, next(name for name, peer in cluster.peers.items() if peer.is_owner), count)
    assert reports(cluster) == []


@pytest.mark.parametrize("backups", variants([0, 1], in_ci=[1]))
def test_jobs_that_were_accepted_after_the_last_heartbeat_are_reported(backups: int) -> None:
    cluster = idle_cluster("abcd", Limits(backups=backups))
    cluster.run(1_000)
    primary = next(peer for peer in cluster.peers.values() if not peer.is_owner)
    primary.put("t", 3)
    for peer in cluster.peers.values():
        if peer is primary or peer.incarnation in primary.engine.status.shards.own.backups:
            cluster.kill(peer.name)
    cluster.run(30_000)
    assert (primary.name, "own", 0) in reports(cluster)


def test_graceful_stop_whose_leave_message_is_lost_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = idle_cluster("abc")
    cluster.run(1_000)
    leaver = next(peer for peer in cluster.peers.values() if not peer.is_owner)
    monkeypatch.setattr(Membership, "leave", lambda membership, report: None)
    leaver.ask_and_wait(Leave(5_000))
    cluster.kill(leaver.name)
    cluster.run(30_000)
    assert any(peer.events_of(PeerDied) for peer in cluster.peers.values())
    assert reports(cluster) == []


def test_replica_on_a_blocked_backup_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loss_detection, "CALM_WAIT_MAX_MS", 1_000)
    cluster = idle_cluster("abc")
    primary = next(peer for peer in cluster.peers.values() if not peer.is_owner)
    (job,) = primary.put("t")
    cluster.run(1_000)
    (backup,) = [
        peer for peer in cluster.peers.values() if peer.incarnation in primary.engine.status.shards.own.backups
    ]
    backup.blocked_since_ms = cluster.now_ms
    cluster.kill(primary.name)
    cluster.run(20_000)
    backup.blocked_since_ms = None
    cluster.run(20_000)
    assert backup.engine.status.shards.find_job(job) is not None
    assert reports(cluster) == []


def test_one_node_reports_a_loss_although_a_blocked_member_delays_every_query() -> None:
    cluster = idle_cluster("abcd", NO_BACKUPS)
    *_, blocked, youngest = cluster.peers["a"].member_names
    cluster.peers[youngest].put("t", 2)
    cluster.run(1_000)
    cluster.kill(youngest)
    cluster.run(1_500)
    cluster.peers[blocked].blocked_since_ms = cluster.now_ms
    cluster.run(9_000)
    cluster.peers[blocked].blocked_since_ms = None
    cluster.run(20_000)
    assert reports(cluster) == [(youngest, "own", 2)]


def test_graceful_stop_is_not_reported() -> None:
    cluster = idle_cluster("abc", NO_BACKUPS)
    cluster.peers["b"].put("t", 3)
    cluster.run(1_000)
    cluster.peers["b"].ask_and_wait(Leave(5_000))
    cluster.kill("b")
    cluster.run(20_000)
    assert reports(cluster) == []


def test_report_outlives_the_replacement_of_all_nodes() -> None:
    cluster = idle_cluster("abc", NO_BACKUPS)
    lose(cluster, "c")
    for old, new in ("ax", "by"):
        cluster.start(new, old).define(T)
        cluster.run(2_000)
        cluster.peers[old].ask_and_wait(Leave(5_000))
        cluster.kill(old)
    assert shown_by(cluster.peers["y"]) == ["c"]
    assert len(reports(cluster)) == 1


def test_shard_on_a_durable_disk_waits_for_its_journal() -> None:
    cluster = idle_cluster("abc", NO_BACKUPS, disks=True)
    a, c = cluster.peers["a"], cluster.peers["c"]
    for peer in cluster.peers.values():
        for member in peer.engine.status.members(peer.clock_ms):
            object.__setattr__(member.member, "durable_disk", True)
    lose(cluster, c.name)
    (event,) = [event for peer in cluster.peers.values() for event in peer.events_of(ShardLost)]
    stats = a.ask_and_wait(GetStats())
    assert isinstance(stats, Stats)
    assert (event.loss.awaits_journal, stats.lost_shards, shown_by(a)) == (True, 0, ["c"])
    returned = cluster.restart("c", "a")
    cluster.run(5_000)
    assert shown_by(a) == shown_by(returned) == []


@pytest.mark.release
def test_report_is_withdrawn_when_a_partition_heals() -> None:
    cluster = idle_cluster("abc", NO_BACKUPS)
    for peer in cluster.peers.values():
        peer.put("t", 3)
    cluster.run(1_000)
    for name in "ab":
        cluster.cut(name, "c")
    cluster.until(lambda: {name for name, _, _ in reports(cluster)} == {"a", "b", "c"}, 60_000)
    cluster.heal()
    cluster.run(45_000)
    assert [shown_by(peer) for peer in cluster.peers.values()] == [[], [], []]


def test_loss_is_an_error_unless_a_journal_is_expected() -> None:
    delayed = replace(LOSS, shard_id=LOSS.shard_id._replace(name="delayed"), jobs=None, awaits_journal=True)
    lost, waiting = format_event(ShardLost(LOSS)), format_event(ShardLost(delayed))
    assert lost is not None
    assert waiting is not None
    assert (lost[0], waiting[0]) == (logging.ERROR, logging.WARNING)
    assert lost[1].startswith("! shard lost node=web-1 node_id=00000000 shard=own jobs=3: ")
    assert "shard=delayed jobs=unknown" in waiting[1]
    assert "starts empty" in waiting[1]


def test_lists_of_losses_merge_in_any_order() -> None:
    records = [LOSS, replace(LOSS, at_ms=900), replace(LOSS, is_recovered=True), LOSS]
    for order in permutations(records):
        losses = LossList()
        for record in order:
            losses.merge([record], 2_000)
        assert (losses.known, losses.current(2_000)) == ([records[2]], [])


def test_list_of_losses_is_bounded_in_size_and_time() -> None:
    losses = LossList()
    losses.merge([replace(LOSS, shard_id=ShardId("own", DEAD, term)) for term in range(2 * LOSSES_MAX_COUNT)], 1_000)
    assert len(losses.current(LOSS_TTL_MS)) == LOSSES_MAX_COUNT
    assert losses.current(LOSS_TTL_MS + 1_000) == []


def test_new_member_reports_the_shards_of_a_node_that_dies_before_its_first_heartbeat() -> None:
    cluster = idle_cluster("a", NO_BACKUPS)
    old = cluster.peers["a"]
    old.put("t", 3)
    old.put("t", 3, HOUR_MS)
    cluster.run(1_100)
    new = cluster.start("b", "a", slots=0)
    cluster.until(lambda: new.engine.status.owner is not None)
    old.running = False
    cluster.run(60_000)
    assert reports(cluster) == [("a", "delayed", None), ("a", "own", None)]
