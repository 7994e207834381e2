"""Fencing rejects the messages of a superseded primary, and that primary steps down."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from tests.support.seeds import variants
from zhero._core.failover.owner import SUPERSEDE_AFTER_MS
from zhero._core.replication.roles import Role
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import ShardId
from zhero._model.schema.messages import (
    AppendEntries,
    CheckAssignments,
    Frame,
    OwnerAnnouncement,
    QueryAssignments,
    ShardMoved,
    StartReplica,
)


def receive(receiver: Peer, sender: Peer, message) -> None:
    receiver.do(lambda now_ms: receiver.engine.receive(Frame(sender.incarnation, None, [message]), now_ms))


def replace_leader(cluster: Cluster) -> tuple[Peer, ShardId]:
    """Let a backup replace the leader, which then returns. Return the old leader and its old shard id."""
    old = cluster.peers["a"]
    shard_id = old.engine.status.shards.delayed.id
    old.blocked_since_ms = cluster.now_ms
    cluster.run(SUPERSEDE_AFTER_MS + 3_000)
    old.blocked_since_ms = None
    cluster.run(3_000)
    assert not old.is_owner
    return old, shard_id


@pytest.mark.parametrize(
    "make_message",
    variants(
        [
            OwnerAnnouncement,
            lambda shard_id: StartReplica(shard_id, 0),
            lambda shard_id: AppendEntries(shard_id, 1, []),
            lambda shard_id: CheckAssignments(shard_id, [7]),
        ],
        in_ci=[OwnerAnnouncement],
    ),
)
def test_message_of_a_superseded_primary_is_answered_only_with_the_new_shard(make_message) -> None:
    cluster = form_cluster("a", "b", "c")
    old, shard_id = replace_leader(cluster)
    member, leader = cluster.peers["c"], cluster.peers["b"]
    cluster.frames.clear()
    receive(member, old, make_message(shard_id))
    assert [message for frame in cluster.frames for message in frame.reliable] == [
        ShardMoved(shard_id, leader.engine.status.shards.delayed.id)
    ]
    assert shard_id not in member.engine.status.replicas
    assert member.engine.status.owner == leader.incarnation


def test_member_cannot_send_messages_for_the_shard_of_another_primary() -> None:
    cluster = form_cluster("a", "b", "c")
    shard_id = ShardId("own", cluster.peers["a"].incarnation, 9)
    receive(cluster.peers["c"], cluster.peers["b"], StartReplica(shard_id, 0))
    assert shard_id not in cluster.peers["c"].engine.status.replicas


def test_primary_that_learns_of_its_successor_steps_down_and_hands_its_jobs_over() -> None:
    cluster = form_cluster("a", "b", slots=0)
    old, new = cluster.peers["a"], cluster.peers["b"]
    (job,) = old.put("t")
    log = old.engine.status.shards.own
    receive(old, new, ShardMoved(log.id, new.engine.status.shards.own.id))
    assert log.role is Role.HANDING_OFF
    cluster.until(lambda: job in new.engine.status.shards.own.shard and log.role is Role.RETIRED)


def test_primary_that_answers_a_takeover_query_stops_serving_until_it_has_verified_its_role() -> None:
    cluster = form_cluster("a", "b", "c")
    leader = cluster.peers["a"]
    log = leader.engine.status.shards.delayed
    receive(leader, cluster.peers["b"], QueryAssignments(99, log.id, 1))
    assert log.role is Role.VERIFYING
    cluster.until(lambda: log.role is Role.SERVING, 100)


def test_query_that_waits_for_the_death_of_a_primary_ends_with_its_takeover() -> None:
    cluster = form_cluster("a", "b", "c", limits=Limits(majority=True))
    owner, backup, third = cluster.peers.values()
    shard_id = owner.engine.status.shards.delayed.id
    cluster.until(lambda: not third.engine.status.is_failover_pending)
    receive(third, backup, QueryAssignments(99, shard_id, 1))
    assert third.engine.status.is_failover_pending
    receive(third, backup, ShardMoved(shard_id, shard_id))
    assert not third.engine.status.is_failover_pending


def test_owner_waits_for_the_blocked_backup_that_has_replaced_it(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = form_cluster("a", "b", "c")
    old, backup, third = cluster.peers.values()
    jobs = old.put("t", 10, delay_ms=6_000)
    cluster.run(100)
    deliver = cluster.deliver

    def lose_messages_to_old_leader(sender, endpoint, frame):
        deliver(sender, endpoint, replace(frame, reliable=[]) if frame.to == old.incarnation else frame)

    monkeypatch.setattr(cluster, "deliver", lose_messages_to_old_leader)
    old.blocked_since_ms = cluster.now_ms
    cluster.run(9_000)
    assert backup.is_owner
    assert cluster.runs_of(jobs)
    backup.blocked_since_ms = third.blocked_since_ms = cluster.now_ms
    cluster.run(2_000)
    monkeypatch.undo()
    old.blocked_since_ms = None
    cluster.run(15_000)
    backup.blocked_since_ms = third.blocked_since_ms = None
    cluster.run(15_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs
