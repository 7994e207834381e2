"""Division of a test's seeds and variants among the tiers."""

from __future__ import annotations

from collections.abc import Collection, Iterable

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


def variants(values: Iterable[object], *, in_ci: Collection[object]) -> list[object]:
    """Return test parameters, of which all but those in `in_ci` belong to the release tier.

    A tuple holds the values of several parameters.
    """
    values = list(values)
    assert all(value in values for value in in_ci), f"{in_ci} has a value that is not a variant"
    return [
        pytest.param(
            *(value if isinstance(value, tuple) else (value,)), marks=() if value in in_ci else pytest.mark.release
        )
        for value in values
    ]
