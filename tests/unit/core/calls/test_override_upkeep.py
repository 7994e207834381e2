"""Tests that many overrides cost the other jobs nothing. They count the executed lines and the allocated memory."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import zhero
from tests.support.engine_cluster import Cluster, form_cluster, owner_of
from tests.support.exports import other_than_owner
from tests.support.limits import params_for
from tests.support.overrides import CHARGE, SYNC, key, stored
from tests.support.seeds import variants
from zhero._model.schema.effects import Persist
from zhero._model.schema.journal import StoreOverrides
from zhero._model.schema.messages import Frame
from zhero._model.schema.overrides import LimitOverride, OverrideUpdates, SetLimit
from zhero._model.schema.requests import GetStatus, PauseJobs

CORE = tuple(str(Path(zhero.__file__).parent / name) for name in ("_core", "_model/schema", "_model/rules"))
FEW, MANY = 10, 10_000


def cluster_with(count: int) -> Cluster:
    """Return a cluster with journals in which `count` customers have an override that expires in a day."""
    cluster = form_cluster("a", "b", specs=(SYNC, CHARGE), disks=True)
    until_ms = cluster.now_ms + 86_400_000
    records = [LimitOverride("customers", key(number), 5, at_ms=1, until_ms=until_ms) for number in range(count)]
    a, b = cluster.peers.values()
    for sender, peer in ((a, b), (b, a)):
        peer.do(partial(peer.engine.receive, Frame(sender.incarnation, peer.incarnation, [OverrideUpdates(records)])))
    cluster.run(3_000)
    assert len(stored(a)) == len(stored(b)) == count
    return cluster


def work_of(action: Callable[[], None]) -> tuple[int, int]:
    """Return how many lines of the core an action executes, and its peak memory, which shows a copy of the table."""
    count = 0

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal count
        count += event == "line"
        return trace if frame.f_code.co_filename.startswith(CORE) else None

    previous = sys.gettrace()
    tracemalloc.start()
    sys.settrace(trace)
    try:
        action()
        return count, tracemalloc.get_traced_memory()[1]
    finally:
        sys.settrace(previous)
        tracemalloc.stop()


def run_jobs(cluster: Cluster) -> None:
    peer = other_than_owner(cluster)
    jobs = [*peer.put("t", 5), *peer.put("charge", 5)]
    jobs += [job for customer in (1, -1) for job in peer.put("sync", 3, params=params_for(customer))]
    cluster.until(lambda: len(cluster.runs_of(jobs)) == len(jobs))


def be_idle(cluster: Cluster) -> None:
    cluster.run(2_000)


def ask_for_status(cluster: Cluster) -> None:
    other_than_owner(cluster).ask_and_wait(GetStatus())


def pause_and_deploy(cluster: Cluster) -> None:
    owner_of(cluster).ask_and_wait(PauseJobs("t", for_ms=5))
    owner_of(cluster).define(SYNC, CHARGE)
    cluster.run(10)


def change_one_key(cluster: Cluster) -> None:
    other_than_owner(cluster).ask_and_wait(SetLimit("customers", key(1), running=2, for_ms=5))
    cluster.run(10)


@pytest.fixture(scope="module")
def clusters() -> tuple[Cluster, Cluster]:
    return cluster_with(FEW), cluster_with(MANY)


@pytest.mark.slow
@pytest.mark.parametrize(
    "action", variants([run_jobs, be_idle, ask_for_status, pause_and_deploy, change_one_key], in_ci=[run_jobs])
)
def test_work_does_not_grow_with_the_number_of_overrides(
    clusters: tuple[Cluster, Cluster], action: Callable[[Cluster], None]
) -> None:
    (few_lines, few_bytes), (many_lines, many_bytes) = (work_of(partial(action, cluster)) for cluster in clusters)
    assert 100 < many_lines < few_lines + MANY // 20
    assert many_bytes < few_bytes + 4 * MANY  # A list of the overrides takes 8 bytes for each.


def test_change_of_one_key_sends_and_writes_one_record(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cluster_with(1_000)
    cluster.frames.clear()
    writes: list[Persist] = []
    for peer in cluster.peers.values():
        monkeypatch.setattr(peer.disk, "write", writes.extend)
    other_than_owner(cluster).ask_and_wait(SetLimit("customers", key(1), running=2))
    cluster.run(5_000)
    assert [len(item.overrides) for item in cluster.sent(OverrideUpdates) if isinstance(item, OverrideUpdates)] == [1]
    assert [len(op.overrides) for write in writes for op in write.ops if isinstance(op, StoreOverrides)] == [1, 1]


def test_change_of_one_key_ignores_the_pools_of_other_keys() -> None:
    def lines_with(pool_count: int) -> int:
        cluster = form_cluster("a", specs=(SYNC,), slots=0)
        for customer in range(pool_count):
            cluster.peers["a"].put("sync", params=params_for(customer))
        return work_of(lambda: (cluster.peers["a"].engine.call(99_999, call, cluster.now_ms), None)[1])[0]

    call = SetLimit("customers", key(1), running=2)
    assert lines_with(200) == pytest.approx(lines_with(5), abs=50)
