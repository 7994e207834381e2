"""Tests of the text search in encoded job arguments."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pytest

from zhero._model.codec.search import DECODED_MAX_BYTES, ParamsSearch
from zhero._model.codec.values import encode

ORDER = UUID("550e8400-e29b-41d4-a716-446655440000")
LARGE = "x" * DECODED_MAX_BYTES


def is_found(text: str, params: object, *sensitive: str) -> bool:
    search, data = ParamsSearch(text), encode(params, "params")
    return search.may_match(data) and search.matches(data, sensitive)


@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
@pytest.mark.parametrize(
    ("text", "value"),
    [
        *[(str(number), number) for number in (0, 7, -3, 4711, 2**40, 10**30, 19.99)],
        ("4711", 4711.0),
        ("4711.0", 4711),
        ("4711", "order-4711"),
        ("ANN@", "ann@Example.com"),
        ("müller", "MÜLLER"),
        ("4711", {"lines": [(1, {4711})]}),
        (str(ORDER), ORDER),
        ("e29b-41d4", ORDER),
        ("19.9", Decimal("19.90")),
        ("2030-01-31 12:00", datetime(2030, 1, 31, 12, tzinfo=UTC)),
        ("2030-01-31T12:00", datetime(2030, 1, 31, 12, tzinfo=UTC)),
        ("True", True),
        ("pdf", b"\xff%PDF"),
    ],
)
def test_value_is_found_by_its_text(text: str, value: object, padding: str) -> None:
    assert is_found(text, {"padding": padding, "value": value})


@pytest.mark.parametrize(
    ("text", "value"), [("471", 4711), ("4711", 47110), ("1", True), ("7", "\x07"), ("value", 1), ("none", None)]
)
def test_parts_of_numbers_and_names_of_arguments_do_not_match(text: str, value: object) -> None:
    assert not is_found(text, {"value": value})


@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
def test_only_sensitive_arguments_are_skipped(padding: str) -> None:
    params = {"order": 4711, "card": "secret", "schedule": {"card": "secret", "padding": padding}}
    assert is_found("secret", params)
    assert is_found("4711", params, "card")
    assert not is_found("secret", params, "card")


def test_start_of_a_large_argument_is_searched() -> None:
    assert is_found("invoice", {"document": f"Invoice {LARGE}"})
    assert not is_found("invoice", {"document": f"{LARGE} Invoice"})


@pytest.mark.parametrize("size", [1, DECODED_MAX_BYTES])
def test_invalid_bytes_match_nothing(size: int) -> None:
    assert not ParamsSearch("ann").matches(b"\xc1ann" * size, ())
