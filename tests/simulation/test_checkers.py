"""The checkers can fail: they detect an engine with one broken method within a few seeds."""

from __future__ import annotations

import pytest

from tests.mutations.lines import OutdatedMutation
from tests.mutations.methods import ENGINE_MUTATIONS, MEMBERSHIP_MUTATIONS, METHODS, PAUSE_MUTATION, scenario_of, wrap
from tests.mutations.scenarios import ROUGH, SCENARIOS
from tests.mutations.trial import reject_outdated_mutation
from tests.sim.simulation import Simulation
from tests.sim.trace import InvariantViolation
from zhero._core.shard.queue import JobQueue

pytestmark = pytest.mark.release

SEEDS_MAX = 12
"""The number of seeds within which each engine mutation must be detected."""

MEMBERSHIP_SEEDS_MAX = 24
"""The number of seeds within which each membership mutation must be detected."""

RARE_SEEDS = {PAUSE_MUTATION: [*range(71, 100), *range(71)], "lower priorities starve": range(14, 44)}
"""The seeds for the mutations that only a few seeds detect. Each list begins with such a seed, to save time."""


def is_detected(name: str, seed: int) -> bool:
    """Return whether a checker fails for this seed when the named mutation is applied."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        METHODS[name](monkeypatch)
        try:
            Simulation(seed, scenario=SCENARIOS[scenario_of(name)]).run()
        except InvariantViolation as violation:
            reject_outdated_mutation(violation)
            return True
    return False


@pytest.mark.parametrize("name", ENGINE_MUTATIONS)
def test_simulation_detects_each_bug_injected_into_the_engine(name: str) -> None:
    seeds = RARE_SEEDS.get(name, range(SEEDS_MAX))
    assert any(is_detected(name, seed) for seed in seeds), f"{len(seeds)} seeds did not detect: {name}"


@pytest.mark.parametrize("name", MEMBERSHIP_MUTATIONS)
def test_simulation_detects_each_bug_injected_into_the_membership_protocol(name: str) -> None:
    seeds = RARE_SEEDS.get(name, range(MEMBERSHIP_SEEDS_MAX, 2 * MEMBERSHIP_SEEDS_MAX))
    assert any(is_detected(name, seed) for seed in seeds), f"{len(seeds)} seeds did not detect: {name}"


def test_injecting_a_bug_raises_an_error_if_the_patch_is_outdated(monkeypatch) -> None:
    for table in (ENGINE_MUTATIONS, METHODS):
        monkeypatch.setitem(table, "outdated", wrap(JobQueue, "take_due", lambda original, queue: []))
    with pytest.raises(OutdatedMutation, match="TypeError"):
        is_detected("outdated", 0)


def test_unmodified_membership_code_passes_under_faults() -> None:
    for seed in range(MEMBERSHIP_SEEDS_MAX):
        Simulation(seed, scenario=ROUGH).run()
