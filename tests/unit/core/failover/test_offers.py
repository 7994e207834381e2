"""A successor does not accept a handoff that has become outdated while the successor was paused."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from zhero._core.draining.remaining_jobs import Successors
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import HandoffChunk, ShardMoved
from zhero._model.schema.requests import Leave


def leave_to_paused_member(cluster: Cluster, source: Peer, successor: Peer) -> None:
    successor.stopped = True
    ref = source.ask(Leave(200))
    cluster.until(lambda: ref in source.replies)
    assert any(isinstance(message, HandoffChunk) for _, frame in successor.inbox for message in frame.reliable)
    source.running = False


def set_slots(peer: Peer, count: int) -> None:
    peer.do(lambda now_ms: peer.engine.executor.set_capacity(count, now_ms))


def test_paused_successor_refuses_a_shard_that_a_backup_has_taken_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Successors, "_caught_up_backup", lambda self, log: None)  # The oldest member gets the offer.
    cluster = form_cluster("a", "b", "c", "d", slots=0)
    successor, *others = cluster.peers.values()
    source, backup = next(
        (peer, other)
        for peer in others
        for other in others
        if other.incarnation in peer.engine.status.shards.own.backups
    )
    jobs = source.put("once", 5)
    cluster.run(100)
    leave_to_paused_member(cluster, source, successor)
    set_slots(backup, 4)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == len(jobs))
    cluster.run(100)
    # The successor reads the offer first, and the messages of the backup only later.
    from_source = [item for item in successor.inbox if item[1].sender == source.incarnation]
    others = [(cluster.now_ms + 50, frame) for _, frame in successor.inbox if frame.sender != source.incarnation]
    successor.inbox.clear()
    successor.inbox.extend(from_source + others)
    successor.stopped = False
    cluster.run(1)
    assert not any(job in successor.engine.status.shards.own.shard for job in jobs)
    set_slots(successor, 4)
    cluster.run(10_000)
    assert successor.incarnation not in {message.into.primary for message in cluster.sent(ShardMoved)}
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def test_paused_successor_accepts_the_only_copy_of_a_shard_after_its_source_has_left() -> None:
    cluster = form_cluster("a", "b", limits=Limits(backups=0), slots=0)
    successor, source = cluster.peers["a"], cluster.peers["b"]
    jobs = source.put("t", 5)
    leave_to_paused_member(cluster, source, successor)
    cluster.run(2_000)
    successor.stopped = False
    cluster.run(10)
    set_slots(successor, 4)
    cluster.run(5_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs
