"""The last check of a simulation detects an engine that stays busy, or that keeps something it no longer needs."""

from __future__ import annotations

from typing import Any

import pytest

from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from tests.sim.trace import InvariantViolation
from zhero._core.engine.ports.status import EngineStatus
from zhero._core.replication.backup import Replica
from zhero._core.shard.shard import Shard
from zhero._model.schema.members import ShardId
from zhero._model.schema.requests import Enqueue

pytestmark = pytest.mark.slow


@pytest.fixture
def simulation() -> Simulation:
    """A healthy cluster of two nodes that has finished one job."""
    simulation = Simulation(0, generates_load=False, scenario=Scenario(nodes=2, hosts=2, profile="fast"))
    simulation.start()
    simulation.run_until(10_000_000)
    simulation.local_caller.call(Enqueue("quick", [(simulation.local_caller.ids().take(), b"\x80")]))
    simulation.run_until(11_000_000)
    return simulation


def keep_in_engine(simulation: Simulation, leftover: Any) -> None:
    vars(simulation.node.engine)["forgotten"] = {"key": [leftover]}


def new_shard(simulation: Simulation) -> Shard:
    return Shard("own", simulation.node.incarnation, 1, simulation.options.limits)


def test_healthy_cluster_has_no_leftovers(simulation: Simulation) -> None:
    simulation.check_liveness()


@pytest.mark.release
def test_finished_job_outside_a_shard_is_a_leftover(simulation: Simulation) -> None:
    assert simulation.cluster_checker is not None
    (history,) = simulation.cluster_checker.histories.enqueued_jobs()
    keep_in_engine(simulation, history.job)
    with pytest.raises(InvariantViolation, match=r"web-1 keeps the finished job \w+ in Engine.forgotten"):
        simulation.check_liveness()


@pytest.mark.release
def test_shard_that_is_neither_served_nor_a_replica_is_a_leftover(simulation: Simulation) -> None:
    keep_in_engine(simulation, new_shard(simulation))
    with pytest.raises(InvariantViolation, match="web-1 keeps an unused copy of a shard"):
        simulation.check_liveness()


@pytest.mark.release
def test_replica_of_a_shard_that_no_node_serves_is_a_leftover(simulation: Simulation) -> None:
    shard_id = ShardId("own", simulation.live_nodes[1].incarnation, 7)
    simulation.node.engine.status.replicas.restore(shard_id, Replica(new_shard(simulation), 0, 0))
    with pytest.raises(InvariantViolation, match="which no node serves"):
        simulation.check_liveness()


@pytest.mark.release
def test_engine_that_never_becomes_idle_is_detected(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EngineStatus, "is_stable", property(lambda engine: False))
    with pytest.raises(InvariantViolation, match="web-1 is still busy"):
        simulation.check_liveness()
