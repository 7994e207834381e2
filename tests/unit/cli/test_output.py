"""Tests of the formatting of durations, tables and untrusted text."""

from __future__ import annotations

import pytest

from zhero.cli import output

Capture = pytest.CaptureFixture[str]


@pytest.mark.parametrize(
    ("ms", "expected"),
    [(0, "0ms"), (999, "999ms"), (1500, "1.5s"), (90_000, "1.5m"), (7_200_000, "2h"), (86_400_000, "1d")],
)
def test_duration_is_formatted_in_the_largest_suitable_unit(ms: int, expected: str) -> None:
    assert output.format_duration(ms) == expected


def test_long_cells_are_truncated(capsys: Capture) -> None:
    output.show_table(("A",), [("x" * 1000,)])
    assert capsys.readouterr().out.splitlines()[1] == "x" * (output.CELL_MAX_LENGTH - 3) + "..."


def test_invalid_unicode_is_escaped() -> None:
    assert output.printable("a\ud800\n") == r"a\ud800\n"
