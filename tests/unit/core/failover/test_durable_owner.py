"""Tests of nodes with durable disks: they own the delayed shard, and carry all jobs through restarts of the others."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer
from tests.support.pods import add_node, backups_of, job_count, settle
from tests.support.seeds import seeds_by_tier, variants
from zhero._core.failover.durable_owner import FULL_DISK_WAIT_MS
from zhero._model.schema.events import AwaitingSuccessor, JobsLeftBehind, OwnerChanged
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.limits import SUCCESSOR_WAIT_MS, Limits
from zhero._model.schema.requests import Accepted, Leave, LeaveResult

HOUR_MS = 3_600_000
DRAIN_MS = 25_000
WEB, DISKS = ("web-a", "web-b", "web-c"), ("disk-a", "disk-b")


def deployment(*, web_has_journal: bool) -> Cluster:
    """Return three web nodes with 30 jobs in total, and two nodes with durable disks that joined later."""
    cluster = Cluster()
    for name in WEB:
        add_node(cluster, name, zone=name[-1], has_disk=web_has_journal, durable_disk=False)
    for name in DISKS:
        add_node(cluster, name, zone=name[-1], has_disk=True)
    for name in WEB:
        cluster.peers[name].put("t", 5)
        cluster.peers[name].put("t", 5, HOUR_MS)
    settle(cluster)
    assert job_count(cluster) == 30
    return cluster


def stop(cluster: Cluster, *names: str, gap_ms: int = 0, within_ms: int = DRAIN_MS) -> int:
    """Stop nodes gracefully, `gap_ms` apart, and return the time that this took."""
    started_at_ms, refs = cluster.now_ms, dict[Peer, int]()

    def have_exited() -> bool:
        for peer, ref in refs.items():
            peer.running = ref not in peer.replies
        return not any(peer.running for peer in refs)

    for name in names:
        refs[cluster.peers[name]] = cluster.peers[name].ask(Leave(within_ms))
        for _ in range(gap_ms):
            cluster.run(1)
            have_exited()
    cluster.until(have_exited, within_ms + 100)
    return cluster.now_ms - started_at_ms


def restart_disks(cluster: Cluster) -> None:
    for name in DISKS:
        peer = cluster.restart(name, *DISKS)
        peer.do(partial(peer.engine.executor.set_capacity, 0))
    settle(cluster)
    settle(cluster)


def left_behind(cluster: Cluster) -> int:
    return sum(event.jobs for peer in cluster.peers.values() for event in peer.events_of(JobsLeftBehind))


# --- the owner --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("backups", variants([0, 1, 2], in_ci=[1]))
def test_delayed_shard_moves_once_to_a_durable_node_that_joins(backups: int) -> None:
    cluster = Cluster(Limits(backups=backups))
    web = add_node(cluster, "web")
    web.put("t", 2_000, HOUR_MS)
    disks = [add_node(cluster, name, has_disk=True) for name in DISKS]
    settle(cluster)
    (owner,) = [peer for peer in disks if peer.is_owner]
    assert [event.owner.name for event in web.events_of(OwnerChanged)] == ["web", owner.name]
    assert owner.engine.status.shards.jobs_count == job_count(cluster) == 2_000


def test_delayed_shard_returns_to_a_durable_node_after_its_crash() -> None:
    cluster = Cluster()
    web, disk = add_node(cluster, "web"), add_node(cluster, "disk", has_disk=True)
    web.put("t", 5, HOUR_MS)
    cluster.until(lambda: disk.is_owner)
    settle(cluster)
    cluster.kill("disk")
    cluster.until(lambda: web.is_owner)
    web.put("t", 5, HOUR_MS)
    disk = cluster.restart("disk", "web")
    settle(cluster)
    assert disk.is_owner
    assert backups_of(disk, "delayed") == ["web"]
    assert job_count(cluster) == 10


def test_durable_node_whose_disk_is_full_does_not_become_the_owner_until_it_has_space() -> None:
    cluster = Cluster()
    web, disk = add_node(cluster, "web"), cluster.start("disk", "web", slots=0, has_disk=True)
    disk.do(partial(disk.engine.disk.handle_persist_failed, DiskFault.FULL, "no space"))
    settle(cluster)
    assert web.is_owner
    disk.do(disk.engine.disk.handle_disk_space)
    cluster.run(FULL_DISK_WAIT_MS - 10)
    assert web.is_owner
    cluster.until(lambda: disk.is_owner)


def fill_disk(peer: Peer) -> None:
    peer.can_write = False
    peer.do(partial(peer.engine.disk.handle_persist_failed, DiskFault.FULL, "no space"))


@pytest.mark.release
@pytest.mark.parametrize("full_count", variants([1, 2], in_ci=[2]))
def test_owner_whose_disk_is_full_hands_off_to_a_member_with_space(full_count: int) -> None:
    cluster = deployment(web_has_journal=True)
    full = sorted([cluster.peers[name] for name in DISKS], key=lambda peer: not peer.is_owner)[:full_count]
    for peer in full:
        fill_disk(peer)
    cluster.run(4_000)
    (owner,) = [peer for peer in cluster.peers.values() if peer.is_owner]
    assert owner not in full
    assert (owner.name in DISKS) is (full_count == 1)
    web = cluster.peers["web-c"]
    web.put("t", 5, HOUR_MS)
    cluster.until(lambda: isinstance(web.answer, Accepted))
    assert job_count(cluster) == 35
    assert not {peer.name for peer in full} & {*backups_of(owner, "delayed"), *backups_of(web)}


def test_owner_keeps_the_delayed_shard_if_every_disk_is_full() -> None:
    cluster = Cluster()
    first, second = [add_node(cluster, name, has_disk=True) for name in DISKS]
    fill_disk(second)
    cluster.run(1_000)
    fill_disk(first)
    settle(cluster)
    assert [event.owner.name for event in first.events_of(OwnerChanged)] == [first.name]


# --- a journal that fails ---------------------------------------------------------------------------------------------


def cluster_with_delayed_jobs() -> Cluster:
    cluster = Cluster(Limits(keeps_ready_jobs=False))
    for name in DISKS:
        add_node(cluster, name, has_disk=True).put("t", 10, HOUR_MS)
    settle(cluster)
    return cluster


def break_journal(peer: Peer) -> None:
    peer.can_write = False
    peer.do(partial(peer.engine.disk.handle_persist_failed, DiskFault.FAILED, "I/O error"))


def test_delayed_shard_leaves_a_node_whose_journal_has_failed() -> None:
    cluster = cluster_with_delayed_jobs()
    first, second = cluster.peers.values()
    assert first.is_owner
    break_journal(first)
    settle(cluster)
    assert second.is_owner


# --- restarts of the whole deployment ---------------------------------------------------------------------------------


@pytest.mark.parametrize("web_has_journal", variants([False, True], in_ci=[False]))
@pytest.mark.parametrize("gap_ms", seeds_by_tier([3, 0, 1_000], slow=1))
@pytest.mark.parametrize("order", [(*WEB, *DISKS), (*DISKS, *WEB)], ids=["web first", "disks first"])
def test_durable_nodes_keep_all_jobs_when_all_nodes_stop(
    order: tuple[str, ...], gap_ms: int, web_has_journal: bool
) -> None:
    cluster = deployment(web_has_journal=web_has_journal)
    stop(cluster, *order, gap_ms=gap_ms)
    restart_disks(cluster)
    assert job_count(cluster) == 30


def test_nodes_that_stop_together_with_durable_nodes_do_not_wait_for_a_successor() -> None:
    cluster = deployment(web_has_journal=True)
    assert stop(cluster, *DISKS, *WEB) < SUCCESSOR_WAIT_MS
    assert left_behind(cluster) == 0


@pytest.mark.release
def test_durable_nodes_keep_all_jobs_when_the_others_scale_to_zero() -> None:
    cluster = deployment(web_has_journal=True)
    stop(cluster, *WEB)
    assert (job_count(cluster), left_behind(cluster)) == (30, 0)


@pytest.mark.release
def test_durable_nodes_keep_all_jobs_through_a_crash_loop() -> None:
    cluster = deployment(web_has_journal=False)
    for name in (*WEB, *DISKS):
        cluster.kill(name)
    for uptime_ms in (50, 2_000, 6_000):
        for name in DISKS:
            peer = cluster.restart(name, *DISKS)
            peer.do(partial(peer.engine.executor.set_capacity, 0))
        cluster.run(uptime_ms)
        for name in DISKS:
            cluster.kill(name)
    restart_disks(cluster)
    assert job_count(cluster) == 30


# --- a disk that may vanish -------------------------------------------------------------------------------------------


def lone_node_with_jobs(*, durable_disk: bool) -> Cluster:
    cluster = Cluster()
    add_node(cluster, "old", has_disk=True, durable_disk=durable_disk).put("t", 20, HOUR_MS)
    settle(cluster)
    return cluster


def test_node_without_a_durable_disk_waits_for_a_successor() -> None:
    cluster = lone_node_with_jobs(durable_disk=False)
    old = cluster.peers["old"]
    old.ask(Leave(DRAIN_MS))
    cluster.run(4_000)
    assert old.events_of(AwaitingSuccessor) == [AwaitingSuccessor(20, SUCCESSOR_WAIT_MS)]
    new = add_node(cluster, "new", has_disk=True, durable_disk=False)
    cluster.until(lambda: old.answer == LeaveResult(0), 1_000)
    assert (new.engine.status.shards.jobs_count, left_behind(cluster)) == (20, 0)


def test_node_without_a_successor_stops_in_time_and_reports_the_jobs_in_its_journal() -> None:
    cluster = lone_node_with_jobs(durable_disk=False)
    assert stop(cluster, "old", within_ms=3_000) == 3_000
    assert (cluster.peers["old"].answer, left_behind(cluster)) == (LeaveResult(0), 20)
    cluster.restart("old")
    settle(cluster)
    assert job_count(cluster) == 20


@pytest.mark.release
def test_nodes_with_undeclared_lasting_journals_keep_their_jobs_when_all_stop() -> None:
    cluster = Cluster()
    add_node(cluster, "no-journal")
    for name in DISKS:
        add_node(cluster, name, has_disk=True, durable_disk=False).put("t", 10)
    settle(cluster)
    stop(cluster, "no-journal", *DISKS, gap_ms=3)
    assert left_behind(cluster) == 20
    restart_disks(cluster)
    assert job_count(cluster) == 20


def test_node_with_a_durable_disk_stops_at_once() -> None:
    cluster = lone_node_with_jobs(durable_disk=True)
    assert stop(cluster, "old") < SUCCESSOR_WAIT_MS
    assert left_behind(cluster) == 0
