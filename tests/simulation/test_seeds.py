"""Worlds from seeds: no promise is broken, everything that matters happens, and a seed is the same world again."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache

import pytest

from zhero.core.dispatch.waiters import Waiters
from zhero.sim import __main__ as command
from zhero.sim.__main__ import main
from zhero.sim.failed import FAILED
from zhero.sim.judges.members import disagreement
from zhero.sim.scene import Scene
from zhero.sim.seeds import Lived, Summary, live, live_all
from zhero.sim.world import LOAD_SHARED_US, World

SEEDS = range(60)
FIXED = FAILED["none"][:41]
"""Seeds that once broke a promise; `make sim` runs all there are."""


@cache
def lived(seed: int) -> Lived:
    return live(seed, "none")  # those with disks: test_disks.py


@pytest.mark.parametrize("seed", [*SEEDS, *FIXED])
def test_no_promise_is_broken(seed: int) -> None:
    assert lived(seed).story == ""


@pytest.mark.xfail(reason="a paused node accepts an outdated handoff: see docs/internals/faults.md", strict=True)
def test_handoff_to_a_paused_node_repeats_no_at_most_once_job() -> None:
    assert lived(1381).story == ""


def test_everything_that_matters_happens_in_some_seed() -> None:
    summary = Summary()
    for seed in (*SEEDS, *FIXED):
        summary.add(lived(seed))
    assert summary.never == []


def test_a_world_is_long_and_busy_enough() -> None:
    least_s = LOAD_SHARED_US[0] / 1_000_000  # many nodes have done much in that time
    assert all(lived(seed).virtual_s >= least_s for seed in SEEDS)
    busy = [lived(seed).jobs_count for seed in SEEDS if not lived(seed).seen["idle"]]
    assert min(busy) >= 75  # where members leave early and one client asks for little
    assert sum(busy) >= 200 * len(busy)


def test_fifty_nodes_that_start_at_once_agree_within_seconds() -> None:
    world = World(0, loaded=False, scene=Scene(nodes=50, hosts=10))
    world.start()
    world.run_until(5_000_000)
    assert len(world.living) == 50
    assert disagreement(world.living) == ""


def test_a_seed_is_the_same_world_in_each_process() -> None:
    traces = {
        subprocess.run(
            [sys.executable, "-m", "zhero.sim", "--seed", "24", "--trace"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONIOENCODING": "utf-8"},
            capture_output=True,
            check=True,
            timeout=60,
        ).stdout
        for hash_seed in ("1", "2")
    }
    (trace,) = traces
    assert len(trace.splitlines()) > 1000


def test_seeds_run_in_several_processes_as_they_do_in_one() -> None:
    several = {other.seed: other for other in live_all(range(2), processes=2, disks="none")}
    assert all(several[seed].seen == lived(seed).seen for seed in range(2))


def test_the_summary_tells_how_to_replay_what_broke(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Waiters, "on_ended", lambda *args: None)
    assert main(["--seeds", "1", "--from", "5", "--jobs", "1", "--disks", "none"]) == 1
    told = capsys.readouterr().out
    assert "python -m zhero.sim --seed 5 --trace" in told
    assert "is never told" in told
    assert main(["--seed", "5", "--disks", "none"]) == 1
    assert "is never told" in capsys.readouterr().out


def test_seeds_that_keep_every_promise_end_well(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "1", "--jobs", "1"]) == 0
    assert "1 seeds, 0 broken" in capsys.readouterr().out


def test_all_that_ever_failed_run_again_as_they_did(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "FAILED", {"none": (5,), "all": (3,)})
    assert main(["--failed", "--jobs", "1"]) == 0
    assert "2 seeds, 0 broken" in capsys.readouterr().out
    monkeypatch.setattr(Waiters, "on_ended", lambda *args: None)
    monkeypatch.setattr(command, "FAILED", {"none": (5,)})
    assert main(["--failed", "--jobs", "1"]) == 1
    assert "python -m zhero.sim --seed 5 --trace --disks none" in capsys.readouterr().out


def test_a_soak_runs_new_seeds_until_its_time_is_over(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "ROUND_SEEDS", 1)
    assert main(["--soak", "--minutes", "0", "--from", "3", "--jobs", "1"]) == 0
    assert capsys.readouterr().out.startswith("from 3: 1 seeds, 0 broken")


def test_a_hole_in_the_workload_fails_a_run_of_many_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero.sim.seeds.ENOUGH_SEEDS", 1)
    summary = Summary()
    summary.add(Lived(seed=1))
    assert not summary.is_good
    assert "! never happened: retry" in "\n".join(summary.lines())
