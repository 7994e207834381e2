"""What no node sees alone is found: homes that wait for one another, and jobs with two homes."""

from __future__ import annotations

import pytest

from tests.unit.journals import A, B, journal_of, slice_of
from zhero.core.failover.takeover import Takeover
from zhero.sim.scene import Disks, Scene
from zhero.sim.story import BrokenPromise
from zhero.sim.surroundings.disk import Disk
from zhero.sim.world import World


def begun_from(*disks: Disk) -> World:
    """A world whose nodes come back from these journals, and know one another; nobody can run what they had."""
    world = World(0, loaded=False, scene=Scene(nodes=len(disks), hosts=len(disks)), disks=Disks())
    for place, disk in zip(world.places, disks, strict=False):
        place.disk = disk
    world.start()
    return world


def longer_of_one_another() -> World:
    """Each home has less of its shard than the other one."""
    return begun_from(
        journal_of(A, slice_of(A, 1, 1), slice_of(B, 11, 3)), journal_of(B, slice_of(B, 11, 1), slice_of(A, 1, 3))
    )


def test_homes_that_wait_for_one_another_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Takeover, "_return", lambda self, shard_id, home, now_ms: self.begin(shard_id, now_ms))
    world = longer_of_one_another()
    with pytest.raises(BrokenPromise, match="P6: homes wait for one another: web-1 web-2"):
        world.run_until(30_000_000)


def test_homes_that_do_not_are_not() -> None:
    world = longer_of_one_another()
    world.run_until(30_000_000)
    assert [node.engine.shards.jobs_count for node in world.living] == [3, 3]


def test_a_job_with_two_homes_is_found() -> None:
    world = begun_from(
        journal_of(A, slice_of(A, 1, 3), slice_of(B, 11, 1)), journal_of(B, slice_of(B, 3, 3), slice_of(A, 21, 1))
    )
    with pytest.raises(BrokenPromise, match="P2: a job has two homes: web-1 web-2"):
        world.run_until(30_000_000)
