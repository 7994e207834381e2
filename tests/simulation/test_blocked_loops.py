"""Worlds in which nothing is wrong but loops that do not turn, all of them again and again, none for a minute.

The owner is superseded, and so is whoever did that: there are two for a while, and that excuses nothing here.
"""

from __future__ import annotations

import pytest

from tests.mutations.scenes import LATE
from zhero.sim.world import World

OPEN = pytest.mark.xfail(
    reason="two owners for a moment: see docs/internals/faults.md, what does not hold yet", strict=False
)


@pytest.mark.parametrize("seed", [15, pytest.param(22, marks=OPEN), 23, 38])
def test_no_promise_is_broken(seed: int) -> None:
    seen = World(seed, scene=LATE).run()
    assert seen["loop blocked"]
    assert not seen["loop blocked too long"]
