"""Worlds in which callers enqueue flows, too: a step begins after those that it needs, and no flow is stuck."""

from __future__ import annotations

import pytest

from zhero.sim.__main__ import main
from zhero.sim.seeds import live
from zhero.sim.world import Draw


@pytest.mark.parametrize("seed", [2, 105, 219, 224, 232])
def test_no_promise_is_broken(seed: int) -> None:
    lived = live(seed, more=("flows",))
    assert not lived.story, lived.failure()
    assert lived.jobs_count > 100


def test_the_command_runs_such_worlds() -> None:
    assert main(["--seeds", "2", "--jobs", "1", "--flows"]) == 0


@pytest.mark.parametrize(("seed", "disks"), [(91280008, "some"), (91290051, "all"), (91290095, "all")])
def test_nor_together_with_limits_and_journals(seed: int, disks: Draw) -> None:
    lived = live(seed, disks, more=("limits", "flows", "cron"))
    assert not lived.story, lived.failure()
