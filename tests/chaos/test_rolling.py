"""The secret of a cluster can be rotated under load."""

from __future__ import annotations

import asyncio

import pytest

from .rolling import roll

STALL_MAX_S = 2.0
"""What a change of secret may hold up at most."""
pytestmark = [pytest.mark.chaos, pytest.mark.timeout(240)]


def test_the_secret_is_changed_with_nothing_lost_or_repeated_and_no_stall_above_two_seconds() -> None:
    rolled = asyncio.run(roll(1, nodes=3))
    print(rolled.line())
    assert not rolled.wrong, rolled.line()
    assert rolled.accepted > 0
    assert not rolled.refused, rolled.line()
    assert rolled.stall_s < STALL_MAX_S, rolled.line()
