"""Tests of what happens to the schedule of a periodic task when two owners meet."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import TICK, Cluster, Peer, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.requests import ActionResult, StartTask, StopTask
from zhero._model.schema.values import TaskSpec

SLOW = replace(TICK, frequency_ms=600_000)
FAST = replace(TICK, version=1)


def owner_and_other(cluster: Cluster) -> tuple[Peer, Peer]:
    other, owner = sorted(cluster.peers.values(), key=lambda peer: peer.is_owner)
    return owner, other


def restart(cluster: Cluster, name: str, seed: str, spec: TaskSpec) -> None:
    peer = cluster.restart(name, seed)
    peer.run_duration_ms = 5
    peer.define(spec)
    cluster.run(10_000)


def count_runs(cluster: Cluster, duration_ms: int) -> int:
    before = len(cluster.started_runs)
    cluster.run(duration_ms)
    return len(cluster.started_runs) - before


def test_restart_of_the_former_owner_does_not_undo_a_change_of_schedule_interval() -> None:
    cluster = form_cluster("a", "b", specs=(SLOW,), disks=True)
    owner, other = owner_and_other(cluster)
    cluster.kill(owner.name)
    cluster.until(lambda: other.is_owner)
    other.define(FAST)
    restart(cluster, owner.name, other.name, FAST)
    assert count_runs(cluster, 5_000) in (4, 5)


@pytest.mark.parametrize("is_started_last", variants([True, False], in_ci=[True]))
def test_restart_of_the_former_owner_does_not_undo_starting_or_stopping_a_schedule(is_started_last: bool) -> None:
    cluster = form_cluster("a", "b", specs=(TICK,), disks=True)
    owner, other = owner_and_other(cluster)
    assert owner.ask_and_wait(StopTask("tick")) == ActionResult(True)
    if not is_started_last:
        assert owner.ask_and_wait(StartTask("tick")) == ActionResult(True)
    cluster.kill(owner.name)
    assert other.ask_and_wait(StartTask("tick") if is_started_last else StopTask("tick")) == ActionResult(True)
    restart(cluster, owner.name, other.name, TICK)
    assert count_runs(cluster, 5_000) in ((4, 5) if is_started_last else (0,))


@pytest.mark.release
@pytest.mark.parametrize("side", variants([0, 1], in_ci=[1]))
def test_changes_on_one_side_of_a_partition_survive_the_merge(side: int) -> None:
    cluster = form_cluster("a", "b", specs=(SLOW,))
    peer = owner_and_other(cluster)[side]
    assert peer.ask_and_wait(StopTask("tick")) == ActionResult(True)
    cluster.cut("a", "b")
    cluster.until(lambda: all(peer.is_owner for peer in cluster.peers.values()), 60_000)
    peer.define(FAST)
    assert peer.ask_and_wait(StartTask("tick"), 60_000) == ActionResult(True)
    cluster.heal()
    cluster.run(40_000)
    assert count_runs(cluster, 5_000) in (4, 5)
