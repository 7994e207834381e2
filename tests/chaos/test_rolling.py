"""The secret of a cluster can be rotated under load."""

from __future__ import annotations

import asyncio

import pytest

from .rolling import roll

STALL_MAX_S = 2.0
"""Maximum time during which no job starts while the secret is rotated."""
pytestmark = [pytest.mark.chaos, pytest.mark.timeout(240)]


def test_secret_rotation_causes_no_loss_repeat_or_long_stall() -> None:
    rolled = asyncio.run(roll(1, nodes=3))
    print(rolled.line())
    assert not rolled.wrong, rolled.line()
    assert rolled.accepted > 0
    assert not rolled.refused, rolled.line()
    assert rolled.stall_s < STALL_MAX_S, rolled.line()
