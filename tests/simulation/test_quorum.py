"""Worlds in which only the larger side of a split works: the smaller one starts nothing, or it is found out."""

from __future__ import annotations

import pytest

from zhero.core.membership.majority import Majority
from zhero.sim.judges.sides import MAJORITY_FROM, draw_partition
from zhero.sim.scene import Scene
from zhero.sim.seeds import live
from zhero.sim.workload import Options
from zhero.sim.world import World

SPLIT = (100004, 100498, 100593)
"""Worlds with a quorum and splits."""
BOTH = 100004
"""One in which the larger side has work to do."""


@pytest.mark.parametrize("seed", SPLIT)
def test_the_smaller_side_starts_nothing_and_the_larger_one_goes_on(seed: int) -> None:
    lived = live(seed)
    assert lived.story == ""
    assert lived.seen["refused: no_majority"]
    assert lived.seen["run on the larger side"] or seed != BOTH


def test_a_node_that_goes_on_without_a_licence_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Majority, "holds", property(lambda self: True, lambda self, holds: None), raising=False)
    assert any("which sees" in live(seed).story for seed in SPLIT)


def test_no_seed_below_has_it() -> None:
    options, scene = World(MAJORITY_FROM - 1).options, Scene(nodes=5)
    for seed in range(200):
        assert draw_partition(seed, options, scene) == (options, scene)


def test_some_seeds_have_it_and_whoever_is_gone_comes_back_there() -> None:
    options, scene = World(1).options, Scene(nodes=5)
    drawn: list[tuple[Options, Scene]] = [
        draw_partition(seed, options, scene) for seed in range(MAJORITY_FROM, MAJORITY_FROM + 100)
    ]
    modes = {(it.limits.majority, it.limits.quorum) for it, _ in drawn}
    assert modes == {(False, 0), (True, 0), (True, 3)}
    assert all(scene.returns == 1.0 for it, scene in drawn if it.limits.majority)
