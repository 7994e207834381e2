"""Each seed draws its own features, and the command line can restrict them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.__main__ import main
from tests.sim.faults.absences import ABSENCES_MS
from tests.sim.features import ALL_FEATURES
from tests.sim.profiles import create_simulation
from tests.sim.scenario import DiskScenario, Scenario
from tests.sim.simulation import Simulation
from tests.support.seeds import seeds_by_tier
from zhero._model.schema.limits import Limits


@pytest.mark.slow
def test_seeds_use_every_feature_without_a_flag() -> None:
    drawn = [Simulation(seed).features for seed in range(200)]
    assert {feature for features in drawn for feature in features} == set(ALL_FEATURES)
    assert () in drawn


def test_features_do_not_change_the_cluster_or_the_faults_of_a_seed() -> None:
    for seed in range(20):
        plain, full = Simulation(seed, features=()), Simulation(seed, features=ALL_FEATURES)
        disks = plain.disks if plain.disks is None or plain.scenario.idle else plain.disks.with_syncs()
        assert (plain.scenario, plain.options, disks) == (full.scenario, full.options, full.disks)


def test_required_feature_is_added_to_the_drawn_features() -> None:
    for seed in range(20):
        drawn, extended = Simulation(seed), Simulation(seed, required_features=("cron",))
        assert drawn.scenario.idle or set(extended.features) == {*drawn.features, "cron"}


@pytest.mark.slow
def test_command_line_uses_exactly_the_given_features(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--seed", "5", "--disks", "none", "--features", "unique,cron"])
    assert "features: cron,unique\n" in capsys.readouterr().out


def test_command_line_refuses_an_unknown_feature(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--seed", "5", "--features", "uniq"])
    assert "unknown feature 'uniq'" in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize("seed", seeds_by_tier(range(3), slow=1))
def test_node_returns_after_hours_to_a_cluster_of_new_nodes(seed: int) -> None:
    scenario = Scenario(nodes=3, hosts=3, profile="fast", calm=True)
    simulation = Simulation(seed, scenario=scenario, disks=DiskScenario(), features=("unique", "absences"))
    coverage = simulation.run()
    assert coverage["node replaced during an absence"] == 2
    assert coverage["node returned after hours"] == 1
    assert simulation.now_us > 1000 * min(ABSENCES_MS)


def test_small_profile_draws_shared_directories_limits_and_deploys() -> None:
    drawn = [create_simulation(seed, "some", None, (), "small").features for seed in range(120)]
    assert {feature for features in drawn for feature in features} == {
        "shared",
        "limits",
        "deploys",
        "steps",
        "messages",
        "children",
        "syncs",
    }
    assert () in drawn


@pytest.mark.release
def test_no_node_stays_away_in_majority_mode() -> None:
    options = replace(Simulation(0).options, limits=Limits(majority=True), load_ms=100, is_small=True)
    simulation = Simulation(0, options=options, scenario=Scenario(nodes=3), disks=DiskScenario(), features=["absences"])
    assert not simulation.run()["node returned after hours"]
