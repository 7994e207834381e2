"""Helpers for clusters of engines whose nodes differ in host, zone and disk, like the pods of a container platform."""

from __future__ import annotations

from tests.sim.environment.disk import SimDisk
from tests.support.engine_cluster import Cluster, Peer, T
from zhero._model.schema.members import ShardName


def add_node(
    cluster: Cluster,
    name: str,
    *,
    host: str | None = None,
    zone: str = "",
    has_disk: bool = False,
    durable_disk: bool = True,
    disk: SimDisk | None = None,
) -> Peer:
    """Start a node without workers, and wait until it has joined the running nodes."""
    seeds = [other.name for other in cluster.peers.values() if other.running][:1]
    peer = cluster.start(
        name, *seeds, slots=0, host=host, zone=zone, has_disk=has_disk, durable_disk=durable_disk, disk=disk
    )
    peer.define(T)
    cluster.until(lambda: peer.engine.status.has_joined)
    return peer


def settle(cluster: Cluster) -> None:
    """Run for long enough that all failovers and moves of replicas are complete."""
    cluster.run(12_000)


def backups_of(peer: Peer, shard: ShardName = "own") -> list[str]:
    """Return the names of the members that have an in-sync replica of one of the peer's shards."""
    log = peer.engine.status.shards.of_kind(shard)
    assert log is not None
    names = {other.incarnation: other.name for other in peer.cluster.peers.values()}
    return sorted(names[incarnation] for incarnation, backup in log.backups.items() if backup.acked_index >= 0)


def job_count(cluster: Cluster) -> int:
    """Count the unfinished jobs in the shards of the running nodes."""
    return sum(peer.engine.status.shards.jobs_count for peer in cluster.peers.values() if peer.running)
