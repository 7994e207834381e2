"""Simulations in which every event loop is blocked repeatedly, each time for less than a minute.

The owner is replaced, and then so is its replacement. Two owners exist for a while, which is not an exemption here.
"""

from __future__ import annotations

import pytest

from tests.mutations.scenarios import BLOCKED_LOOPS
from tests.sim.simulation import Simulation

pytestmark = pytest.mark.release


@pytest.mark.parametrize("seed", [15, 22, 23, 38])
def test_blocking_the_event_loop_briefly_violates_no_invariant(seed: int) -> None:
    coverage = Simulation(seed, scenario=BLOCKED_LOOPS).run()
    assert coverage["loop blocked"]
    assert not coverage["loop blocked too long"]
