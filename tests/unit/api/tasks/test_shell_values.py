"""Tests of the parsing of command-line arguments, with and without annotations."""

from __future__ import annotations

from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum, IntEnum
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from zhero._api.tasks.shell_values import guess_value, parse_as
from zhero._model.codec.annotations import AnnotationScope


class Colour(Enum):
    RED = "red"


class Level(IntEnum):
    LOW = 1


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *(("5", 5), ("1.5", 1.5), ("true", True), ("null", None), ('"5"', "5"), ("[1.10, 2]", [1.1, 2])),
        ('{"a": 1}', {"a": 1}),
        *((same, same) for same in ("1.10", "1e5", "007", "-0", "0x10", "1_000", " 5", "NaN", "ann", "", "[1", "5.")),
        ("12345678901234567890", 12345678901234567890),
        ("0.1234567890123456789", "0.1234567890123456789"),
    ],
)  # fmt: skip
def test_argument_without_a_type_is_parsed_as_json_or_kept_as_text(text: str, value: Any) -> None:
    got = guess_value(text)
    assert (type(got), got) == (type(value), value)


@pytest.mark.parametrize(
    ("hint", "text", "value"),
    [
        (str, "1.10", "1.10"),
        (str, "5", "5"),
        (str, '"5"', '"5"'),
        (str, "null", "null"),
        ("str", "true", "true"),
        (str | None, "5", "5"),
        (str | None, "null", None),
        (int, "5", 5),
        (int, "1_000", 1000),
        (float, "5", 5.0),
        (float, "1e5", 100_000.0),
        (int | str, "5", 5),
        (int | str, "five", "five"),
        (bool, "yes", True),
        (Decimal, "1.10", Decimal("1.10")),
        (UUID, "00000000-0000-0000-0000-000000000005", UUID(int=5)),
        (datetime, "2026-01-02T03:04:05Z", datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)),
        (date, "2026-01-02", date(2026, 1, 2)),
        (bytes, "5", b"5"),
        (Any, "1.10", "1.10"),
        ("Missing", "5", 5),
        (list[int], "[1, 2]", [1, 2]),
        (dict[str, int], '{"a": 1}', {"a": 1}),
        (Colour, "red", "red"),
        (Colour, "RED", "red"),
        (Level | None, "1", 1),
        (Path, "5", "5"),
    ],
)
def test_command_line_argument_is_converted_to_the_annotated_type(hint: Any, text: str, value: Any) -> None:
    got = parse_as(hint, AnnotationScope(__name__), text)
    assert (type(got), got) == (type(value), value)


@pytest.mark.parametrize(
    ("hint", "text", "kinds"),
    [(int, "1.10", "int"), (int, "five", "int"), (int | None, "", "int or null"), (date, "tomorrow", "date")],
)
def test_text_that_does_not_match_its_annotation_is_rejected(hint: Any, text: str, kinds: str) -> None:
    with pytest.raises(ValueError, match=f"{text!r} cannot be parsed as {kinds}"):
        parse_as(hint, AnnotationScope(__name__), text)
