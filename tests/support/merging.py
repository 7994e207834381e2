"""Clusters of engines in which a node returns with outdated state."""

from __future__ import annotations

from tests.support.engine_cluster import Cluster, Peer
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.requests import (
    Leave,
)
from zhero._model.schema.values import TaskSpec

MAIL = TaskSpec("mail", result_ttl_ms=0)
INDEX = TaskSpec("index", unique=UniqueRule(("page",), "replace"))
SPECS = (MAIL, INDEX)


def prepared(peer: Peer, run_duration_ms: int = 5) -> Peer:
    peer.run_duration_ms = run_duration_ms
    peer.define(*SPECS)
    return peer


def replace_node(cluster: Cluster, old: Peer, name: str, *specs: TaskSpec) -> Peer:
    """Start a node with an empty disk, and let `old` hand everything over to it."""
    new = prepared(cluster.start(name, old.name, has_disk=True))
    new.define(*SPECS, *specs)
    cluster.run(3_000)
    old.ask_and_wait(Leave(5_000), 10_000)
    cluster.kill(old.name)
    cluster.run(3_000)
    return new


def live_jobs(*peers: Peer) -> int:
    return sum(peer.engine.status.shards.jobs_count for peer in peers)
