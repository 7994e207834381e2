"""The secret of a cluster can be rotated under load."""

from __future__ import annotations

import asyncio

import pytest

from .rolling import rotate_secret

STALL_MAX_S = 2.0
"""Maximum time during which no job starts while the secret is rotated."""
pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.timeout(240)]


def test_rotating_the_secret_does_not_lose_repeat_or_stall_jobs() -> None:
    result = asyncio.run(rotate_secret(1, nodes=3))
    print(result.summary())
    assert not result.violations, result.summary()
    assert result.accepted > 0
    assert not result.refused, result.summary()
    assert result.stall_s < STALL_MAX_S, result.summary()
