"""Owner election: the delayed shard has one owner that all members know, however members come and go."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest

from tests.support.engine_cluster import TICK, Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.dispatch.shard_moves import ShardMoves
from zhero._core.effects.buffer import EffectBuffer
from zhero._core.failover.owner import Ownership
from zhero._core.membership.member_list import MemberList
from zhero._core.replication.log import LocalShards, ShardLog
from zhero._core.shard.shard import Shard
from zhero._model.schema.events import OwnerChanged
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate, ShardId
from zhero._model.schema.messages import OwnerAnnouncement, ShardMoved, SnapshotChunk
from zhero._model.schema.requests import ClusterStatus, GetStatus, Leave


def owners(cluster: Cluster) -> set[str]:
    """Return the names of the nodes that the running members consider the owner."""
    names = {peer.incarnation: name for name, peer in cluster.peers.items()}
    living = [peer for peer in cluster.peers.values() if peer.running]
    return {"none" if peer.engine.status.owner is None else names[peer.engine.status.owner] for peer in living}


def term(peer: Peer) -> int:
    log = peer.engine.status.shards.delayed
    assert log is not None
    return log.term


def test_single_node_becomes_the_owner_at_startup() -> None:
    cluster = Cluster()
    a = cluster.start("a")
    assert a.is_owner
    assert [(event.epoch, event.is_self) for event in a.events_of(OwnerChanged)] == [(1, True)]


def test_node_does_not_become_owner_while_it_looks_for_seeds() -> None:
    cluster = Cluster()
    a = cluster.start("a", "b")
    cluster.run(4_000)
    assert a.engine.status.owner is None
    cluster.run(2_000)  # past `solo_after_ms`
    assert a.is_owner


def test_owner_does_not_change_when_new_nodes_join() -> None:
    cluster = form_cluster("a", "b")
    for name in "cde":
        cluster.start(name, "a")
        cluster.run(1_000)
        assert owners(cluster) == {"a"}
    assert term(cluster.peers["a"]) == 1


def test_nodes_that_start_together_elect_one_owner() -> None:
    cluster = Cluster()
    names = "abcdef"
    for name in names:
        cluster.start(name, *(other for other in names if other != name))
    cluster.run(8_000)
    assert len(owners(cluster)) == 1
    assert sum(peer.engine.status.shards.delayed is not None for peer in cluster.peers.values()) == 1


@pytest.mark.parametrize("names", variants(["ab", "abc", "abcde"], in_ci=["abcde"]))
def test_backup_replaces_a_dead_owner_and_starts_the_next_term(names: str) -> None:
    cluster = form_cluster(*names)
    for number in range(2, len(names) + 1):
        (before,) = owners(cluster)
        cluster.kill(before)
        cluster.run(4_000)
        (now,) = owners(cluster)
        assert now != before
        assert term(cluster.peers[now]) == number


def test_leaving_owner_hands_the_delayed_queue_to_the_oldest_member() -> None:
    cluster = form_cluster("a", "b", "c", specs=(TICK,))
    a = cluster.peers["a"]
    ref = a.ask(Leave(5_000))
    cluster.until(lambda: ref in a.replies)
    cluster.kill("a")
    cluster.run(500)
    assert owners(cluster) == {"b"}


def test_oldest_member_becomes_the_owner_when_no_replica_survives() -> None:
    cluster = form_cluster("a", "b", "c", "d")
    cluster.kill("a")
    cluster.kill("b")  # the owner and its only backup
    cluster.run(6_000)
    assert owners(cluster) == {"c"}
    assert term(cluster.peers["c"]) >= 2
    (job,) = cluster.peers["d"].put("t", delay_ms=100)
    cluster.run(1_000)
    assert len(cluster.runs_of([job])) == 1


def test_new_owner_follows_the_silent_loss_of_all_replicas_before_an_enqueue_times_out() -> None:
    cluster = form_cluster("a", "b", "c", "d", specs=(TICK,))
    for name in "ab":
        cluster.peers[name].stopped = True
    # A busy process detects the deaths up to a second later than this cluster does.
    cluster.run(Limits().accept_timeout_ms - 1_000)
    assert cluster.peers["c"].is_owner


@pytest.mark.release
def test_two_owners_merge_their_delayed_jobs_after_a_partition_heals() -> None:
    cluster = form_cluster("a", "b", "c", "d")
    for one in "ab":
        for other in "cd":
            cluster.cut(one, other)
    cluster.run(20_000)
    assert owners(cluster) == {"a", "c"}
    jobs = cluster.peers["b"].put("t", 4, delay_ms=60_000) + cluster.peers["d"].put("t", 4, delay_ms=60_000)
    cluster.run(500)
    cluster.heal()
    cluster.run(45_000)
    (name,) = owners(cluster)
    log = cluster.peers[name].engine.status.shards.delayed
    assert log is not None
    assert all(job in log.shard for job in jobs)
    assert sum(peer.engine.status.shards.delayed is not None for peer in cluster.peers.values()) == 1
    cluster.run(30_000)
    assert len(cluster.runs_of(jobs)) == 8


@pytest.mark.slow
def test_merged_clusters_have_one_owner_and_one_schedule() -> None:
    cluster = Cluster()
    for name, seed in (("a", "a"), ("b", "a"), ("c", "c"), ("d", "c")):
        peer = cluster.start(name, *([seed] if seed != name else []))
        peer.run_duration_ms = 10
        cluster.run(200)
        peer.define(T, TICK)
    cluster.run(5_000)
    assert len(owners(cluster)) == 2
    a, c = cluster.peers["a"], cluster.peers["c"]
    a.do(lambda now_ms: a.engine.network.set_seeds(["tcp://c:1"], now_ms))
    cluster.run(40_000)
    assert a.member_names == c.member_names
    assert len(owners(cluster)) == 1
    began_ms = cluster.now_ms
    cluster.run(10_000)
    ticks = [started.run.number for started in cluster.started_runs if started.at_ms > began_ms]
    assert len(set(ticks)) == len(ticks)
    assert 8 <= len(ticks) <= 10


def test_joining_node_hands_its_delayed_jobs_to_the_owner() -> None:
    cluster = form_cluster("a", "b")
    late = cluster.start("c")
    late.define(T)
    late.run_duration_ms = 5
    assert late.is_owner
    (job,) = late.put("t", delay_ms=40_000)
    late.do(lambda now_ms: late.engine.network.set_seeds(["tcp://a:1"], now_ms))
    cluster.run(35_000)
    assert owners(cluster) == {"a"}
    log = cluster.peers["a"].engine.status.shards.delayed
    assert log is not None
    assert job in log.shard
    cluster.run(10_000)
    assert len(cluster.runs_of([job])) == 1


def test_new_member_is_informed_that_two_delayed_queues_were_merged() -> None:
    """When many nodes start together, a new member may know only the owner of a shard that no longer exists."""
    cluster = Cluster()
    a, b = cluster.start("a"), cluster.start("b")
    (loser,) = (peer for peer in (a, b) if peer.incarnation == max(a.incarnation, b.incarnation))
    queue = loser.engine.status.shards.delayed
    assert queue is not None
    b.do(partial(b.engine.network.set_seeds, [a.engine.status.me.endpoint]))
    cluster.until(lambda: loser.engine.status.shards.delayed is None)
    cluster.run(100)
    cluster.frames.clear()
    cluster.start("c", "a")
    cluster.run(100)
    assert queue.id in [
        sent_message.shard_id for sent_message in cluster.sent(ShardMoved) if isinstance(sent_message, ShardMoved)
    ]


def test_next_oldest_member_is_the_backup_of_the_delayed_queue() -> None:
    cluster = form_cluster("a", "b", "c", "d")
    log = cluster.peers["a"].engine.status.shards.delayed
    assert log is not None
    assert list(log.backups) == [cluster.peers["b"].incarnation]
    cluster.kill("b")
    cluster.run(4_000)
    assert list(log.backups) == [cluster.peers["c"].incarnation]
    assert cluster.sent(SnapshotChunk)


def test_all_members_report_the_same_owner() -> None:
    cluster = form_cluster("a", "b", "c")
    for peer in cluster.peers.values():
        status = peer.ask_and_wait(GetStatus())
        assert isinstance(status, ClusterStatus)
        assert [status.member.name for status in status.members if status.owner] == ["a"]


def ownership_with(*others: MemberInfo) -> tuple[MemberList, dict[ShardId, ShardId], Ownership]:
    """Return the ownership state of a member that knows the given members and is not the owner."""
    member_list = MemberList(member(1))
    for info in others:
        member_list.add(MemberUpdate(info, MemberState.ALIVE, 1, 1), 0)
    shards = LocalShards(ShardLog(Shard("own", member_list.local.incarnation, 1, Limits())))
    member_list.local.join_number = 9
    context = SimpleNamespace(members=member_list, shards=shards, moves=ShardMoves(), effects=EffectBuffer())
    return member_list, context.moves.destinations, Ownership(context, lambda now_ms: None)


def member(n: int) -> MemberInfo:
    return MemberInfo(Incarnation(NodeId(bytes([n]) * 16), 1, 0), f"n{n}", f"tcp://n{n}:1", n, "0", "")


def test_member_follows_the_remaining_owner_when_one_of_two_competing_owners_dies() -> None:
    """The loser announced itself only once, while the winner was alive, so members must remember that."""
    best, other = member(2), member(3)
    member_list, _, ownership = ownership_with(best, other)
    ownership.handle_announcement(best.incarnation, OwnerAnnouncement(ShardId("delayed", best.incarnation, 2)), 1)
    ownership.handle_announcement(other.incarnation, OwnerAnnouncement(ShardId("delayed", other.incarnation, 1)), 2)
    assert ownership.owner == best.incarnation
    entry = member_list.get(best.incarnation)
    assert entry is not None
    member_list.remove(entry, MemberState.DEAD, 3)
    ownership.handle_member_removed(best.incarnation, 3)
    assert ownership.owner == other.incarnation


@pytest.mark.release
def test_backup_that_returns_late_gives_the_old_delayed_queue_to_the_new_owner() -> None:
    cluster = form_cluster("a", "b", "c", disks=True)
    jobs = cluster.peers["a"].put("t", 3, delay_ms=30_000)
    cluster.run(100)
    for peer in cluster.peers.values():
        peer.running = False
    for name, seeds in (("c", ()), ("b", ("c",))):  # Only "b" has a replica, and the old leader never returns.
        peer = cluster.restart(name, *seeds)
        peer.run_duration_ms = 5
        peer.define(T)
        cluster.run(10_000)
    assert [event.owner.name for event in peer.events_of(OwnerChanged)] == ["c"]
    cluster.run(20_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs
