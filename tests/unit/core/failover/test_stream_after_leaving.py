"""A node that has left starts no replica, and so must ignore the entries that would have continued it."""

from tests.support.engine_cluster import form_cluster
from zhero._model.schema.events import PeerMisbehaved
from zhero._model.schema.messages import AppendEntries, Frame, StartReplica
from zhero._model.schema.requests import Leave


def test_node_that_has_left_ignores_the_stream_of_a_new_replica():
    cluster = form_cluster("a", "b", disks=True)
    primary, backup = cluster.peers.values()
    shard_id = next(
        item.shard_id for item in cluster.sent(StartReplica) if item.shard_id.primary == primary.incarnation
    )
    backup.write_duration_ms = 10_000  # The node stays until its last write has ended.
    backup.ask(Leave(0))
    cluster.run(3_000)
    stream = [StartReplica(shard_id, 90, cluster.now_ms), AppendEntries(shard_id, 91, [], cluster.now_ms)]
    backup.do(lambda now_ms: backup.engine.receive(Frame(primary.incarnation, backup.incarnation, stream), now_ms))
    assert not backup.events_of(PeerMisbehaved)
