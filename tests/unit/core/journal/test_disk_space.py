"""After a measurement of the disk, the journal drops outdated data, but writes nothing that would not fit."""

from __future__ import annotations

import os
import pickle
from functools import partial

from msgpack import packb

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from zhero.core.limits import MIB, Limits
from zhero.core.schema.ids import JobId
from zhero.core.schema.journal import DiskFault, DiskUsage
from zhero.core.schema.requests import Accepted, Refusal

JOB_BYTES = 20_000
LATER_MS = 20_000


def single_node(journal_wait_ms: int = 0) -> tuple[Cluster, Peer]:
    cluster = form_cluster("a", run_duration_ms=5, limits=Limits(journal_wait_ms=journal_wait_ms), disks=True)
    return cluster, cluster.peers["a"]


def put(node: Peer, count: int, delay_ms: int = 0) -> list[JobId]:
    return [job for _ in range(count) for job in node.put("t", 1, delay_ms, params=packb({"x": os.urandom(JOB_BYTES)}))]


def measure(cluster: Cluster, node: Peer, free_bytes: int) -> int:
    """Report a measurement of the disk, and return the size of the journal afterwards, in jobs."""
    node.do(partial(node.engine.handle_disk_usage, DiskUsage(free_bytes, 0)))
    cluster.run(20)
    return len(pickle.dumps(node.disk.read())) // JOB_BYTES


def restart(cluster: Cluster) -> Peer:
    cluster.peers["a"].running = False
    node = cluster.restart("a")
    node.run_duration_ms = 5
    node.define(T)
    return node


def test_idle_journal_drops_finished_jobs_once_the_rest_fits() -> None:
    cluster, node = single_node()
    finished, waiting = put(node, 200, 10), put(node, 40, LATER_MS)
    assert node.outcomes(finished) == {"succeeded": 200}
    assert measure(cluster, node, MIB) >= 240
    assert measure(cluster, node, 20 * MIB) < 45
    assert restart(cluster).outcomes(waiting, 2 * LATER_MS) == {"succeeded": 40}
    assert cluster.repeated_jobs([*finished, *waiting]) == set()


def test_call_that_would_fill_the_disk_is_refused() -> None:
    cluster, node = single_node()
    measure(cluster, node, 4 * MIB)
    node.put("t", 60, LATER_MS, params=packb({"x": bytes(JOB_BYTES)}))
    assert node.answer.reason is Refusal.DISK_FULL
    put(node, 50, LATER_MS)
    cluster.until(lambda: node.answer is not None)
    assert isinstance(node.answer, Accepted)


def test_full_best_effort_journal_writes_what_fits() -> None:
    cluster, node = single_node(journal_wait_ms=1_000)
    node.do(partial(node.engine.handle_persist_failed, DiskFault.FULL, "full"))
    waiting = put(node, 40, LATER_MS)
    assert measure(cluster, node, MIB) == 0
    assert measure(cluster, node, 10 * MIB) == 40
    put(node, 10, LATER_MS)
    assert measure(cluster, node, MIB) == 40
    assert restart(cluster).outcomes(waiting, 2 * LATER_MS) == {"succeeded": 40}
