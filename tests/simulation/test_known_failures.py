"""Defects and accepted limits. Each test asserts the right behaviour, and is a strict expected failure.

When a defect is fixed, remove its marker, move the test to `test_scripted.py`, and delete its entry from
"Known defects" in docs/internals/faults.md.
"""

from __future__ import annotations

import pytest

from tests.simulation.test_hidden_bugs import await_a_peer_that_is_gone
from tests.simulation.test_stop_orders import RandomOrder
from tests.support.scripts import Script, known_failure
from zhero.sim.runner import create_simulation
from zhero.sim.simulation import Simulation


@known_failure("P6: a job is held", reason="only a node that takes a shard over records the answers of leaving peers")
def test_hold_ends_without_backups_although_a_peer_has_retired() -> None:
    await_a_peer_that_is_gone(Script.stop)


@pytest.mark.release
@known_failure("P6: a job is held", reason="only a node that takes a shard over records the answers of leaving peers")
def test_hold_ends_without_backups_although_a_deploy_has_replaced_every_peer() -> None:
    Simulation(2, disks="all").run()


@known_failure("P3: the limit all() is exceeded", reason="a merge releases the permit of a run that is in progress")
def test_limit_holds_when_a_merge_finishes_a_running_job() -> None:
    RandomOrder(1742, 2).run(RandomOrder.with_a_new_limit)


@pytest.mark.release
@known_failure("P1: a job started again too soon", reason="the takeover requeues the run without counting the death")
def test_death_is_counted_when_a_job_kills_its_own_primary() -> None:
    create_simulation(1105000046, "some", None, ["flows"], "default").run()
