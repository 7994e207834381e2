"""Worlds whose tasks have limits: they hold under faults, and everybody has a turn."""

from __future__ import annotations

from collections import Counter

from zhero.sim.__main__ import main
from zhero.sim.seeds import live

SEEDS = (2, 18, 29, 510, 92530013)
"""All but the first broke a promise once."""


def test_limits_hold_under_faults() -> None:
    seen: Counter[str] = Counter()
    for seed in SEEDS:
        lived = live(seed, more=("limits",))
        assert not lived.story, lived.failure()
        seen.update(lived.seen)
    assert seen["limit: all permits taken"]
    assert seen["limit: rate-limited start"]


def test_the_command_runs_such_worlds() -> None:
    assert main(["--seeds", "2", "--jobs", "1", "--limits"]) == 0
