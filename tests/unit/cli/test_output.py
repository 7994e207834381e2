"""Tests of the formatting of durations, tables and untrusted text."""

from __future__ import annotations

import sys

import pytest

from zhero.cli import output

Capture = pytest.CaptureFixture[str]


def test_long_cells_are_truncated(capsys: Capture) -> None:
    output.show_table(("A",), [("x" * 1000,)])
    assert capsys.readouterr().out.splitlines()[1] == "x" * (output.CELL_MAX_LENGTH - 3) + "..."


def test_invalid_unicode_is_escaped() -> None:
    assert output.printable("a\ud800\n") == r"a\ud800\n"


@pytest.mark.parametrize("is_terminal", [False, True])
def test_table_shows_whole_ids(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    ids = [f"{'a' * 31}{number}" for number in range(2)] + ([] if is_terminal else [f"{'order-' * 12}17"])
    output.show_table(("ID", "TASK", "ERROR", "PARAMS"), [(job, "t" * 30, "e" * 50, "p" * 50) for job in ids])
    printed = capsys.readouterr().out
    assert [job for job in ids if job not in printed] == []
