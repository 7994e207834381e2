"""One short round of each load distribution trial. `python -m bench.distribution` runs more and prints figures."""

from __future__ import annotations

import asyncio

import pytest

from . import distribution

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.timeout(240)]

FAST = "fast"


@pytest.mark.parametrize("full", [False, True])
@pytest.mark.parametrize("workers", [(8, 8, 8), (1, 2, 4)])
def test_each_node_runs_a_share_of_jobs_proportional_to_its_worker_count(workers: tuple[int, ...], full: bool) -> None:
    found = asyncio.run(distribution.shares(1, workers, full=full, profile=FAST))
    assert (found.jobs, found.out_of_bounds) == (distribution.JOBS, 0), found.values


def test_periodic_task_does_not_always_run_on_the_same_node() -> None:
    assert asyncio.run(distribution.single_periodic_task(FAST)).jobs == distribution.OCCURRENCES_COUNT


def test_flood_of_jobs_does_not_delay_other_jobs() -> None:
    assert asyncio.run(distribution.flood(1, profile=FAST)).overtaken < distribution.FLOOD_JOBS // 4


def test_each_job_runs_once_while_nodes_join_and_leave() -> None:
    assert asyncio.run(distribution.joins_and_leaves(3_000, 0.7, profile=FAST)).jobs == 3_000


def test_broadcast_reports_the_outcome_on_each_member() -> None:
    assert asyncio.run(distribution.everywhere(1, FAST)).jobs == 1
