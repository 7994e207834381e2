"""Tests of diverged replicas: an invalid message from a primary drops the replica and raises no exception."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.cluster import Cluster, Peer, formed
from zhero.core.schema.entries import Assigned, Done, Due, Entry, Put, RetryAt, ScheduleStopped, Unassigned
from zhero.core.schema.facts import PeerMisbehaved
from zhero.core.schema.messages import AppendEntries, Frame, Message, ReplicaAck, ShardMoved, SnapshotChunk
from zhero.core.schema.records import Chunk
from zhero.core.schema.values import NO_PARAMS, SUCCEEDED, Header, Incarnation, JobId, NodeId, ShardId

T = Header("t")
J = JobId(9 << 64)
NEW = Put(T, [(J, NO_PARAMS)], 1_000_000)


def replaced(cluster: Cluster, by: Callable[[AppendEntries], Message]) -> None:
    """Replace the next `AppendEntries` message from node "b" with the result of `by`."""
    b, carry = cluster.peers["b"], cluster.carry

    def lie(sender: Peer, endpoint: str, frame: Frame) -> None:
        for place, message in enumerate(frame.reliable):
            if sender is b and isinstance(message, AppendEntries):
                frame.reliable[place] = by(message)
                cluster.carry = carry  # type: ignore[method-assign]
        carry(sender, endpoint, frame)

    cluster.mad.add("b")
    cluster.carry = lie  # type: ignore[method-assign]


def entries(*said: Entry) -> Callable[[AppendEntries], Message]:
    return lambda it: AppendEntries(it.shard_id, it.first_index, list(said))


@pytest.mark.parametrize(
    "by",
    [
        lambda it: AppendEntries(it.shard_id, it.first_index + 7, it.entries),
        lambda it: AppendEntries(it.shard_id, -1, it.entries),
        entries(Due([J])),
        entries(NEW, NEW),
        entries(Put(T, [(J, NO_PARAMS)], -1)),
        entries(Put(T, [(J, NO_PARAMS)], 2**63)),
        entries(Put(Header("t", backups=-7), [(J, NO_PARAMS)], 1)),
        entries(NEW, Assigned([J], Incarnation(NodeId(b"x" * 16), 1, 0)), RetryAt(J, SUCCEEDED, 2**63, True)),  # type: ignore[arg-type]
        entries(NEW, Done([J], [], 5)),
        entries(Unassigned([J])),
        entries(ScheduleStopped("nothing")),
    ],
)
def test_invalid_entries_drop_the_replica_and_cause_a_resync(by: Callable[[AppendEntries], Message]) -> None:
    cluster = formed("a", "b")
    a, b = cluster.peers.values()
    replaced(cluster, by)
    jobs = b.put("t", 3)
    cluster.run(5_000)
    assert len(a.told(PeerMisbehaved)) == 1
    assert b.outcomes(jobs) == {"succeeded": 3}
    assert all(it.acked_index == b.engine.shards.own.last_index for it in b.engine.shards.own.backups.values())
    cluster.kill("b")
    assert a.outcomes(a.put("t", 3)) == {"succeeded": 3}


def test_shard_move_to_unknown_member_is_ignored() -> None:
    cluster = formed("a", "b")
    a, b = cluster.peers.values()
    nobody = ShardId("own", Incarnation(NodeId(b"n" * 16), 1, 0), 1)
    for shard_id in (a.engine.shards.own.id, ShardId("delayed", a.life, 1)):
        b.engine._outbox.send_reliable(a.life, ShardMoved(shard_id, nobody))  # pyright: ignore[reportPrivateUsage]
    b.do(b.engine.tick)
    cluster.run(1_000)
    assert a.outcomes([*a.put("t", 3), *a.put("t", 3, delay_ms=50)]) == {"succeeded": 6}
    assert b.outcomes([*b.put("t", 3), *b.put("t", 3, delay_ms=50)]) == {"succeeded": 6}


def test_resync_backs_off_while_primary_sends_invalid_data() -> None:
    cluster = formed("a", "b")
    a, b = cluster.peers.values()
    carry = cluster.carry

    def lie(sender: Peer, endpoint: str, frame: Frame) -> None:
        for place, message in enumerate(frame.reliable):
            if sender is b and isinstance(message, AppendEntries | SnapshotChunk):
                rounds = Chunk(occurrences=[(J, "nothing", 1)])
                frame.reliable[place] = SnapshotChunk(message.shard_id, rounds, True)
        carry(sender, endpoint, frame)

    cluster.mad.add("b")
    cluster.carry = lie  # type: ignore[method-assign]
    b.put("t")
    said = len(cluster.said(ReplicaAck))
    cluster.run(60_000)
    assert len(cluster.said(ReplicaAck)) - said < 20
    assert len(a.told(PeerMisbehaved)) < 10
    assert a.outcomes(a.put("t", 3)) == {"succeeded": 3}
