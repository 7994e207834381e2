"""Durations in text are readable."""

import pytest

from zhero._system.diagnostics.durations import format_duration


@pytest.mark.parametrize(
    ("ms", "expected"),
    [
        (0, "0ms"),
        (999, "999ms"),
        (1500, "1.5s"),
        (59_990, "1m"),
        (90_000, "1m30s"),
        (3_599_900, "1h"),
        (50_842_119, "14h7m"),
        (1e11, "1157d10h"),
    ],
)
def test_duration_is_formatted_in_up_to_two_units(ms: int, expected: str) -> None:
    assert format_duration(ms) == expected
