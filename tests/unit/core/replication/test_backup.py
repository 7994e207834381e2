"""Tests of diverged replicas: an invalid message from a primary drops the replica and raises no exception."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from zhero._core.replication.roles import BackupRole
from zhero._model.schema.entries import Assigned, Done, Due, Entry, Put, RetryAt, ScheduleStopped, Unassigned
from zhero._model.schema.events import PeerMisbehaved
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import AppendEntries, Frame, Message, ReplicaAck, ShardMoved, SnapshotChunk
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import SUCCEEDED, Header

T = Header("t")
J = JobId(9 << 64)
NEW = Put(T, [(J, NO_PARAMS)], 1_000_000)


def corrupt_next_entries(cluster: Cluster, replacement: Callable[[AppendEntries], Message]) -> None:
    """Replace the next `AppendEntries` message from node "b" with the result of `by`."""
    b, deliver = cluster.peers["b"], cluster.deliver

    def corrupt(sender: Peer, endpoint: str, frame: Frame) -> None:
        for position, message in enumerate(frame.reliable):
            if sender is b and isinstance(message, AppendEntries):
                frame.reliable[position] = replacement(message)
                cluster.deliver = deliver  # type: ignore[method-assign]
        deliver(sender, endpoint, frame)

    cluster.faulty.add("b")
    cluster.deliver = corrupt  # type: ignore[method-assign]


def entries(*replacements: Entry) -> Callable[[AppendEntries], Message]:
    return lambda message: AppendEntries(message.shard_id, message.first_index, list(replacements))


@pytest.mark.parametrize(
    "replacement",
    [
        lambda message: AppendEntries(message.shard_id, message.first_index + 7, message.entries),
        lambda message: AppendEntries(message.shard_id, -1, message.entries),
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
def test_backup_drops_its_replica_and_resynchronizes_after_invalid_entries(
    replacement: Callable[[AppendEntries], Message],
) -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    corrupt_next_entries(cluster, replacement)
    jobs = b.put("t", 3)
    cluster.run(5_000)
    assert len(a.events_of(PeerMisbehaved)) == 1
    assert b.outcomes(jobs) == {"succeeded": 3}
    assert all(
        message.acked_index == b.engine.status.shards.own.last_index
        for message in b.engine.status.shards.own.backups.values()
    )
    cluster.kill("b")
    assert a.outcomes(a.put("t", 3)) == {"succeeded": 3}


def test_message_that_names_an_unknown_node_as_the_new_primary_is_ignored() -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    unknown_shard = ShardId("own", Incarnation(NodeId(b"n" * 16), 1, 0), 1)
    for shard_id in (a.engine.status.shards.own.id, ShardId("delayed", a.incarnation, 1)):
        b.engine._parts.effects.send_reliable(a.incarnation, ShardMoved(shard_id, unknown_shard))  # pyright: ignore[reportPrivateUsage]
    b.do(b.engine.tick)
    cluster.run(1_000)
    assert a.outcomes([*a.put("t", 3), *a.put("t", 3, delay_ms=50)]) == {"succeeded": 6}
    assert b.outcomes([*b.put("t", 3), *b.put("t", 3, delay_ms=50)]) == {"succeeded": 6}


def test_backup_resynchronizes_less_often_while_the_primary_sends_invalid_data() -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    deliver = cluster.deliver

    def corrupt(sender: Peer, endpoint: str, frame: Frame) -> None:
        for position, message in enumerate(frame.reliable):
            if sender is b and isinstance(message, AppendEntries | SnapshotChunk):
                invalid_chunk = Chunk(occurrences=[(J, "nothing", 1)])
                frame.reliable[position] = SnapshotChunk(message.shard_id, invalid_chunk, True)
        deliver(sender, endpoint, frame)

    cluster.faulty.add("b")
    cluster.deliver = corrupt  # type: ignore[method-assign]
    b.put("t")
    acks_before = len(cluster.sent(ReplicaAck))
    cluster.run(60_000)
    assert len(cluster.sent(ReplicaAck)) - acks_before < 20
    assert len(a.events_of(PeerMisbehaved)) < 10
    assert a.outcomes(a.put("t", 3)) == {"succeeded": 3}


def test_offered_replica_acknowledges_what_its_journal_has_stored() -> None:
    cluster = form_cluster("a", "b", disks=True)
    a, b = cluster.peers.values()
    b.put("t", 1)
    cluster.run(1_000)
    log = b.engine.status.shards.own
    replica = a.engine.status.replicas.get(log.id)
    replica.become(BackupRole.OFFERED)  # A refused handoff lets it follow again, so its primary must not forget it.
    cluster.frames.clear()
    a.engine.status.replicas.handle_journaled(replica, log.last_index)
    a.do(a.engine.process_pending)
    cluster.run(100)
    acks = cluster.sent(ReplicaAck)
    assert [(ack.shard_id, ack.last_index) for ack in acks] == [(log.id, log.last_index)]
