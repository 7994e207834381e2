"""Clusters of engines in which a test follows one primary and its backups."""

from __future__ import annotations

from functools import partial
from typing import Any

from tests.support.engine_cluster import Cluster, Peer, form_cluster


def backup_names(peer: Peer) -> list[str]:
    """Return the names of the members that have an in-sync replica of the peer's own shard."""
    names = {item.incarnation: item.name for item in peer.cluster.peers.values()}
    return sorted(
        names[incarnation]
        for incarnation, item in peer.engine.status.shards.own.backups.items()
        if item.acked_index >= 0
    )


def backup_of(cluster: Cluster, peer: Peer) -> Peer:
    (name,) = backup_names(peer)
    return cluster.peers[name]


def cluster_with_slotless_primary(*names: str, **options: Any) -> tuple[Cluster, Peer, Peer]:
    """Form a cluster whose first node has no slots, and return the cluster and its first two nodes."""
    cluster = form_cluster(*names, **options)
    a, b, *_ = cluster.peers.values()
    a.do(partial(a.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    return cluster, a, b
