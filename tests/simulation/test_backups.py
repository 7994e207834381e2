"""An operator exports a simulated cluster under load and faults, and imports the export into the same cluster.

The operator runs the real code of `zhero/_api/exports/`. The export must have every job that outlasts it. The import
must bring back no job that has finished since, which the cluster checkers would report as a second run.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

from tests.sim.processes.address import SimAddress
from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from tests.sim.trace import InvariantViolation
from zhero._api.exports import requests, restore
from zhero._api.exports.contents import Contents, no_progress
from zhero._api.exports.file_format import export_lines, parse_export
from zhero._api.exports.from_cluster import contents_of_cluster
from zhero._core.calls import exports
from zhero._core.shard.shard import Shard
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Answer, Call
from zhero._system.errors import NotReached, QueueFull

pytestmark = pytest.mark.release

START_US = 7_000_000
"""When the operator begins. By then, all initial nodes have started."""
PATIENCE_US = 4_000_000
CALL_INTERVAL_US = 15_000
IMPORT_DELAY_US = 500_000
CALM = Scenario(nodes=3, hosts=3, profile="fast", calm=True)
FAULTY_SEEDS = (1, 3, 14, 17, 20, 23, 24, 35)
"""Seeds that have two to five nodes, and faults."""


class GaveUp(Exception):
    """The operator's node has exited, or the operation has taken too long."""


class Operator:
    """Exports and imports through the node at one address. The simulation continues while it waits for a reply."""

    def __init__(self, simulation: Simulation, address: SimAddress) -> None:
        assert address.node is not None
        assert address.local_caller is not None
        self._simulation, self._node, self._caller = simulation, address.node, address.local_caller
        self._until_us = simulation.now_us + PATIENCE_US

    def export_and_import(self) -> None:
        simulation, before = self._simulation, self._stored_jobs()
        contents = asyncio.run(contents_of_cluster(self._ask, no_progress))
        contents = parse_export(export_lines(contents, no_progress), "export", no_progress)
        if missing := (before & self._stored_jobs()) - contents.jobs.keys():
            raise InvariantViolation("P1: an export lacks a job that the cluster had all the time", min(missing))
        simulation.coverage["exported job"] += len(contents.jobs)
        self._wait(IMPORT_DELAY_US)
        asyncio.run(restore.restore(self._ask, contents, no_progress, paused=False))
        simulation.coverage["import"] += 1

    def _stored_jobs(self) -> set[JobId]:
        """Return the jobs and failed jobs of the nodes that the operator's node lists as members."""
        members = {status.member.incarnation for status in self._node.engine.status.members(self._node.clock.now_ms())}
        nodes = [node for node in self._simulation.live_nodes if node.incarnation in members]
        return {job for node in nodes for log in node.engine.status.shards for job in exportable_jobs(log.shard)}

    async def _ask(self, call: Call) -> Answer:
        self._wait(CALL_INTERVAL_US)
        ref = self._caller.call(call)
        while ref not in self._caller.answers:
            self._wait(1_000)
        return self._caller.answers[ref]

    def _wait(self, duration_us: int) -> None:
        self._simulation.run_until(self._simulation.now_us + duration_us)
        if self._node.has_exited or self._simulation.now_us > self._until_us:
            raise GaveUp


def exportable_jobs(shard: Shard) -> list[JobId]:
    records = {job: shard.jobs.peek_record(job) for job in (*shard.jobs.live(), *shard.dead)}
    return [job for job, record in records.items() if record is None or not (record.parent or record.cancel_requested)]


def run_with_operator(simulation: Simulation) -> Counter[str]:
    def operate() -> None:
        with suppress(GaveUp, NotReached, QueueFull):
            for address in [address for address in simulation.addresses if address.live_node is not None][-1:]:
                Operator(simulation, address).export_and_import()

    simulation.call_later(START_US, operate)
    return simulation.run()


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exports, "PAGE_BYTES", 8_000)
    monkeypatch.setattr(restore, "POLL_S", 0)
    monkeypatch.setattr(requests, "RETRY_PAUSE_S", 0)


def test_export_and_import_under_faults_violate_no_invariant() -> None:
    coverage = sum((run_with_operator(Simulation(seed)) for seed in FAULTY_SEEDS), Counter[str]())
    assert coverage["exported job"]
    assert coverage["import"]


def run_calm_seeds() -> None:
    for seed in range(10):
        run_with_operator(Simulation(seed, scenario=CALM))


def test_export_that_lacks_jobs_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Contents, "add", lambda contents, chunk: None)
    with pytest.raises(InvariantViolation, match="an export lacks a job"):
        run_calm_seeds()


def test_import_that_brings_back_finished_jobs_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._api.exports.restore._ClusterContents.has_had", lambda cluster, job: False)
    with pytest.raises(InvariantViolation, match=r"P[29]"):
        run_calm_seeds()
