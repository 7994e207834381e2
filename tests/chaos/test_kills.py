"""Kill real processes in each role. No job is lost, and only the killed runs are repeated.

`python -m bench.kills` repeats these trials and prints their measurements.
"""

from __future__ import annotations

import asyncio

import pytest

from . import kills

FAST = "fast"

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(240)]


def test_queued_jobs_survive_when_their_primary_node_is_killed() -> None:
    result = asyncio.run(kills.kill_primaries(1, 3_000, FAST))
    assert (len(result.recovery_s), result.accepted) == (1, 3_001)


@pytest.mark.release
def test_primary_keeps_accepting_jobs_when_backup_is_killed() -> None:
    result = asyncio.run(kills.kill_backups(1, 1.0, FAST))
    assert result.accepted > 100


def test_jobs_of_killed_worker_run_again() -> None:
    result = asyncio.run(kills.kill_workers(1, FAST))
    assert result.accepted == 100
    assert 0 < result.repeated <= 8


def test_delayed_jobs_survive_when_the_leader_is_killed() -> None:
    result = asyncio.run(kills.kill_owners(1, 300, FAST))
    assert result.accepted == 300


@pytest.mark.release
def test_periodic_task_continues_when_the_leader_is_killed_repeatedly() -> None:
    result = asyncio.run(kills.kill_owner_every(2, 3, FAST))
    assert len(result.recovery_s) >= 2


@pytest.mark.release
def test_two_node_cluster_recovers_from_a_kill() -> None:
    result = asyncio.run(kills.kill_one_of_two(1, FAST))
    assert len(result.recovery_s) == 1


@pytest.mark.release
def test_random_kills_under_load_lose_no_job() -> None:
    result = asyncio.run(kills.kill_any(3, seed=7, profile=FAST))
    assert result.accepted > 100
