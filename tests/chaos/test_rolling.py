"""The secret of a cluster can be rotated under load."""

from __future__ import annotations

import asyncio

import pytest

from .rolling import rotate_secret

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.timeout(240)]


def test_rotating_the_secret_does_not_lose_repeat_or_refuse_jobs() -> None:
    result = asyncio.run(rotate_secret(1, nodes=3))
    print(result.summary())
    assert not result.violations, result.summary()
    assert result.accepted > 0
    assert not result.refused, result.summary()
