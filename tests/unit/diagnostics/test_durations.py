"""Durations in text are readable."""

import pytest

from zhero.diagnostics.durations import format_duration


@pytest.mark.parametrize(
    ("ms", "expected"),
    [(0, "0ms"), (999, "999ms"), (1500, "1.5s"), (90_000, "1.5m"), (50_842_119, "14.1h"), (1e11, "1157d")],
)
def test_duration_is_formatted_in_the_largest_suitable_unit(ms: int, expected: str) -> None:
    assert format_duration(ms) == expected
