"""Kill all nodes at once and restart them from their journals, twice.

For a longer run, use `python -m tests.chaos.blackouts --rounds 50`.
"""

from __future__ import annotations

import asyncio

import pytest

from .blackouts import run_blackouts

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.timeout(240)]


@pytest.mark.parametrize("durability", ["process", "power"])
def test_killing_all_nodes_loses_no_job_and_repeats_no_finished_job(durability: str) -> None:
    result = asyncio.run(run_blackouts(2, durability=durability))
    print(result.summary())
    assert not result.violations, result.summary()
    assert result.accepted > 0
    assert result.result_count > 0
