"""Killing and restarting the peers of a cluster of engines."""

from __future__ import annotations

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T
from zhero._model.schema.values import TaskSpec


def crash(cluster: Cluster, *names: str) -> None:
    """Kill these peers at the same moment."""
    for name in names:
        cluster.peers[name].running = False


def restart(
    cluster: Cluster, name: str, *seeds: str, run_duration_ms: int | None = 5, specs: tuple[TaskSpec, ...] = ()
) -> Peer:
    peer = cluster.restart(name, *seeds)
    peer.run_duration_ms = run_duration_ms
    peer.define(T, ONCE, ALL, *specs)
    return peer
