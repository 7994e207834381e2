"""Clusters of engines that lose a shard."""

from __future__ import annotations

from tests.support.engine_cluster import Cluster, form_cluster
from zhero._model.schema.health import ShardLoss
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardId

NO_BACKUPS = Limits(backups=0)

DEAD = Incarnation(NodeId(bytes(16)), 1, 0)
LOSS = ShardLoss(ShardId("own", DEAD, 1), DEAD, "web-1", 3, 1_000, awaits_journal=False)


def idle_cluster(names: str, limits: Limits | None = None, *, disks: bool = False) -> Cluster:
    """Return a cluster in which no job starts."""
    return form_cluster(*names, slots=0, limits=limits, disks=disks)


def lose(cluster: Cluster, name: str, count: int = 3) -> None:
    cluster.peers[name].put("t", count)
    cluster.run(1_000)
    cluster.kill(name)
    cluster.run(20_000)
