"""The loss of a whole zone loses no job, even in the middle of a handoff between two nodes of that zone."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster
from tests.support.pods import add_node, job_count, settle
from tests.support.seeds import variants
from zhero._model.schema.events import OwnerChanged
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Leave

HOUR_MS = 3_600_000


def cluster_with_jobs() -> Cluster:
    cluster = Cluster(Limits(at_once_count=2, chunk_bytes=64))  # so that a snapshot takes several milliseconds
    for name in ("a1", "a2", "b1", "c1"):
        add_node(cluster, name, zone=name[0])
    settle(cluster)
    cluster.peers["a1"].put("t", 30)
    cluster.peers["a1"].put("t", 30, HOUR_MS)
    cluster.run(1_000)
    return cluster


def lose_zone_a(cluster: Cluster) -> None:
    for name, peer in cluster.peers.items():
        if name.startswith("a"):
            peer.running = False
    cluster.run(40_000)


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", variants(range(0, 60, 6), in_ci=[12]))
def test_zone_is_lost_while_one_of_its_nodes_leaves(after_ms: int) -> None:
    cluster = cluster_with_jobs()
    cluster.peers["a1"].ask(Leave(25_000))
    cluster.run(after_ms)
    lose_zone_a(cluster)
    assert job_count(cluster) == 60


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", variants(range(0, 60, 6), in_ci=[12]))
def test_zone_is_lost_while_its_durable_node_becomes_the_owner(after_ms: int) -> None:
    cluster = cluster_with_jobs()
    store = add_node(cluster, "a3", zone="a", has_disk=True)
    cluster.until(lambda: store.is_owner)
    cluster.run(after_ms)
    lose_zone_a(cluster)
    assert job_count(cluster) == 60


def test_oldest_member_creates_no_empty_queue_while_a_younger_backup_takes_over() -> None:
    cluster = Cluster(Limits(majority=True))
    owner, oldest, backup, _ = (add_node(cluster, name, zone=name[0]) for name in ("a1", "a2", "b1", "b2"))
    settle(cluster)
    owner.put("t", 3, HOUR_MS)
    cluster.run(1_000)
    cluster.kill("a1")
    cluster.run(30_000)
    assert not any(event.is_self for event in oldest.events_of(OwnerChanged))
    assert (backup.is_owner, job_count(cluster)) == (True, 3)
