"""Dividing the seeds of a parametrized test among the test tiers."""

from __future__ import annotations

from collections.abc import Iterable

import pytest


def seeds_by_tier(seeds: Iterable[int], *others: object, quick: int = 0, slow: int = 0) -> list[object]:
    """Return test parameters: `quick` seeds without a marker, then `slow` seeds for CI, then the release seeds.

    Each seed is followed by `others`, for a test that has more parameters.
    """
    marks = [*[()] * quick, *[pytest.mark.slow] * slow]
    return [
        pytest.param(seed, *others, marks=marks[index] if index < len(marks) else pytest.mark.release)
        for index, seed in enumerate(seeds)
    ]
