"""Tests of the formatting of durations, tables and untrusted text."""

from __future__ import annotations

import json

import pytest

from zhero._cli import output
from zhero._cli.job_text import format_value

Capture = pytest.CaptureFixture[str]


def test_long_cells_are_truncated(capsys: Capture) -> None:
    output.show_table(("A",), [("x" * 1000,)])
    assert capsys.readouterr().out.splitlines()[1] == "x" * (output.CELL_MAX_LENGTH - 3) + "..."


@pytest.mark.parametrize("text", ["a\tb", "100\xa0€", "山田\u3000太郎", "می\u200cخری", "👩\u200d💻", "שלום\u200f!"])
def test_ordinary_text_is_printed_as_it_is(text: str, capsys: Capture) -> None:
    output.show_fields([("error", text), ("result", format_value({"key": [text]}))])
    output.show_json(text, indent=None)
    as_json = text.replace("\t", r"\t")
    assert capsys.readouterr().out == f"error   {text}\nresult  {{'key': ['{text}']}}\n\"{as_json}\"\n"


@pytest.mark.parametrize("character", "\x00\x08\r\x1b\x7f\x85\x9b\u2028\u202e\u2066\udc80", ids=ascii)
def test_terminal_controls_are_escaped(character: str, capsys: Capture) -> None:
    output.show_json([character])
    assert capsys.readouterr().out == json.dumps([character], indent=2) + "\n"
    assert output.printable(character) == format_value(character)[1:-1] == ascii(character)[1:-1]


def test_backslashes_and_bytes_in_a_value_keep_their_escapes() -> None:
    value = [r"C:\temp\xa0", b"\t\xa0'", "it's \"\n", b"\xa0"]
    assert format_value([*value, "\xa0"]) == f"{repr(value)[:-1]}, '\xa0']"


def test_columns_are_aligned_after_wide_and_combining_characters() -> None:
    rows = [("日本", 1), ("e\u0301", 2), ("a\tb", 3)]
    assert output.format_table(("A", "B"), rows) == ["A      B", "日本   1", "e\u0301      2", "a   b  3"]


def test_invalid_unicode_is_escaped() -> None:
    assert output.printable("a\ud800\n") == r"a\ud800\n"


def test_table_shows_whole_ids(capsys: Capture) -> None:
    ids = [f"{'a' * 31}{number}" for number in range(2)] + [f"{'order-' * 12}17"]
    output.show_table(("ID", "TASK", "ERROR", "PARAMS"), [(job, "t" * 30, "e" * 50, "p" * 50) for job in ids])
    printed = capsys.readouterr().out
    assert [job for job in ids if job not in printed] == []
