"""The checkers can fail: an engine that is broken in one line is caught within a few seeds, and by a promise."""

from __future__ import annotations

import pytest

from zhero.core.jobs.shard import Shard
from zhero.sim.story import BrokenPromise
from zhero.sim.world import World

from ..mutations.lines import NoLonger
from ..mutations.methods import BROKEN, MEMBERS_BROKEN, METHODS, scene_of, wrap
from ..mutations.scenes import ROUGH, SCENES
from ..mutations.trial import refuse_misfit

SEEDS_MAX = 12
"""Within so many seeds each has to be caught."""

ROUGH_SEEDS_MAX = 24
"""The same, of worlds in which members have a hard time."""


def notices(what: str, seed: int) -> bool:
    """Whether a promise is broken in the world of this seed, with that broken in the code."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        METHODS[what](monkeypatch)
        try:
            World(seed, scene=SCENES[scene_of(what)]).run()
        except BrokenPromise as broken:
            refuse_misfit(broken)
            return True
    return False


@pytest.mark.parametrize("what", BROKEN)
def test_an_engine_that_is_broken_in_one_line_is_caught(what: str) -> None:
    assert any(notices(what, seed) for seed in range(SEEDS_MAX)), f"{SEEDS_MAX} seeds have not noticed that {what}"


@pytest.mark.parametrize("what", MEMBERS_BROKEN)
def test_members_that_are_broken_in_one_line_are_caught(what: str) -> None:
    seeds = range(ROUGH_SEEDS_MAX, 2 * ROUGH_SEEDS_MAX)
    assert any(notices(what, seed) for seed in seeds), f"{len(seeds)} seeds have not noticed that {what}"


def test_a_mutation_that_no_longer_fits_does_not_count_as_caught(monkeypatch) -> None:
    for table in (BROKEN, METHODS):
        monkeypatch.setitem(table, "outdated", wrap(Shard, "due", lambda due, shard: []))
    with pytest.raises(NoLonger, match="TypeError"):
        notices("outdated", 0)


def test_members_that_are_whole_are_not() -> None:
    for seed in range(ROUGH_SEEDS_MAX):
        World(seed, scene=ROUGH).run()
