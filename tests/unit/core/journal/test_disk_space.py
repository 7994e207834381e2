"""After a measurement of the disk, the journal drops outdated data, but writes nothing that would not fit."""

from __future__ import annotations

import os
import pickle
from functools import partial

from msgpack import packb

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from zhero._core.journal import compaction, writer
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import DiskFault, DiskUsage
from zhero._model.schema.limits import MIB
from zhero._model.schema.requests import Accepted, Refusal

JOB_BYTES = 20_000
LATER_MS = 20_000


def single_node() -> tuple[Cluster, Peer]:
    cluster = form_cluster("a", run_duration_ms=5, disks=True)
    return cluster, cluster.peers["a"]


def put(node: Peer, count: int, delay_ms: int = 0) -> list[JobId]:
    return [job for _ in range(count) for job in node.put("t", 1, delay_ms, params=packb({"x": os.urandom(JOB_BYTES)}))]


def measure(cluster: Cluster, node: Peer, free_bytes: int) -> int:
    """Report a measurement of the disk, and return the size of the journal afterwards, in jobs."""
    node.do(partial(node.engine.disk.handle_disk_usage, DiskUsage(free_bytes, 0)))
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


def test_full_disk_drops_finished_jobs_that_are_fewer_than_the_waiting_jobs() -> None:
    cluster, node = single_node()
    finished, waiting = put(node, 100, LATER_MS // 2), put(node, 300, LATER_MS)
    assert node.outcomes(finished, LATER_MS) == {"succeeded": 100}
    assert measure(cluster, node, 30 * MIB) >= 400
    node.do(partial(node.engine.disk.handle_persist_failed, DiskFault.FULL, "full"))
    assert min(measure(cluster, node, 30 * MIB) for _ in range(5)) < 305
    assert restart(cluster).outcomes(waiting, 2 * LATER_MS) == {"succeeded": 300}
    assert cluster.repeated_jobs([*finished, *waiting]) == set()


def test_full_disk_does_not_rewrite_a_backlog_that_is_draining() -> None:
    cluster, node = single_node()
    batches = [put(node, 50, LATER_MS + 1_000 * number) for number in range(8)]
    measure(cluster, node, 30 * MIB)
    node.do(partial(node.engine.disk.handle_persist_failed, DiskFault.FULL, "full"))
    for batch in batches[:3]:
        assert node.outcomes(batch, 2 * LATER_MS) == {"succeeded": 50}
        assert measure(cluster, node, 30 * MIB) >= 400


def test_compactions_that_wait_for_a_slow_disk_fit_together(monkeypatch) -> None:
    monkeypatch.setattr(compaction, "REWRITE_STEP_BYTES", 30 * JOB_BYTES)
    monkeypatch.setattr(compaction, "BATCH_COUNT", 5)
    monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 250)
    cluster, node = single_node()
    finished, waiting = put(node, 150, LATER_MS // 2), put(node, 100, 2 * LATER_MS)
    assert node.outcomes(finished, LATER_MS) == {"succeeded": 150}
    measure(cluster, node, 500 * JOB_BYTES)
    write, written = node.disk.write, []
    monkeypatch.setattr(node.disk, "write", lambda writes: written.append(len(pickle.dumps(writes))) or write(writes))
    node.write_duration_ms = 1_000
    for _ in range(3):
        measure(cluster, node, 230 * JOB_BYTES)
    cluster.run(4_000)
    assert 30 <= sum(written) // JOB_BYTES < 40
    node.write_duration_ms = 1
    assert min(measure(cluster, node, 230 * JOB_BYTES) for _ in range(5)) < 105
    assert restart(cluster).outcomes(waiting, 3 * LATER_MS) == {"succeeded": 100}


def test_call_that_would_fill_the_disk_is_refused() -> None:
    cluster, node = single_node()
    measure(cluster, node, 4 * MIB)
    node.put("t", 60, LATER_MS, params=packb({"x": bytes(JOB_BYTES)}))
    assert node.answer.reason is Refusal.DISK_FULL
    put(node, 50, LATER_MS)
    cluster.until(lambda: node.answer is not None)
    assert isinstance(node.answer, Accepted)
