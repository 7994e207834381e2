"""Kill all nodes at once and restart them from their journals, twice.

For a longer run, use `python -m tests.chaos.blackouts --rounds 50`.
"""

from __future__ import annotations

import asyncio

import pytest

from .blackouts import darken

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(240)]


@pytest.mark.parametrize("durability", ["process", "power"])
def test_killing_all_nodes_loses_no_job_and_repeats_no_finished_one(durability: str) -> None:
    done = asyncio.run(darken(2, durability=durability))
    print(done.line())
    assert not done.wrong, done.line()
    assert done.accepted > 0
    assert done.heard > 0
