"""Kill real processes in each role. No job is lost, and only the killed runs are repeated.

`python -m bench.kills` repeats these trials and prints their measurements.
"""

from __future__ import annotations

import asyncio

import pytest

from . import kills

FAST = "fast"

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(240)]


def test_ready_jobs_survive_killed_primary() -> None:
    deaths = asyncio.run(kills.kill_homes(1, 3_000, FAST))
    assert (len(deaths.elsewhere_s), deaths.accepted) == (1, 3_001)


def test_primary_keeps_accepting_jobs_when_backup_is_killed() -> None:
    deaths = asyncio.run(kills.kill_backups(1, 1.0, FAST))
    assert deaths.accepted > 100


def test_jobs_of_killed_worker_run_again() -> None:
    deaths = asyncio.run(kills.kill_executors(1, FAST))
    assert deaths.accepted == 100
    assert 0 < deaths.repeated <= 8


def test_delayed_jobs_survive_killed_owner() -> None:
    deaths = asyncio.run(kills.kill_owners(1, 300, FAST))
    assert deaths.accepted == 300


def test_periodic_task_survives_repeated_owner_kills() -> None:
    deaths = asyncio.run(kills.kill_owner_every(2, 3, FAST))
    assert len(deaths.elsewhere_s) >= 2


def test_two_node_cluster_recovers_from_a_kill() -> None:
    deaths = asyncio.run(kills.two_one_two(1, FAST))
    assert len(deaths.elsewhere_s) == 1


def test_random_kills_under_load_lose_no_job() -> None:
    deaths = asyncio.run(kills.kill_any(3, seed=7, profile=FAST))
    assert deaths.accepted > 100
