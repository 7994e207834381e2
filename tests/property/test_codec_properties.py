"""Properties of the value codec: supported values round-trip, and invalid bytes raise only `ParamsInvalid`."""

from __future__ import annotations

from datetime import datetime, time, timezone
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.examples import search_settings
from zhero._model.codec.values import decode, encode
from zhero._system.errors import ParamsInvalid

# --- strategies ---------------------------------------------------------------------------------------------------


def fixed_zones() -> st.SearchStrategy[timezone]:
    offsets = st.timedeltas(-timezone.max.utcoffset(None), timezone.max.utcoffset(None))
    return st.builds(timezone, offsets) | st.builds(timezone, offsets, st.text(max_size=5))


def hashable_scalars(*, nan: bool) -> st.SearchStrategy[Any]:
    """Return a strategy for hashable scalars. Without NaN they are comparable, and can be keys."""
    zones = st.none() | fixed_zones() | st.timezones()
    return st.one_of(
        st.none(),
        st.booleans(),
        st.integers(),
        st.integers(-(2**200), 2**200),
        st.floats(allow_nan=nan),
        st.text(),
        st.binary(),
        st.datetimes(timezones=zones),
        st.datetimes(timezones=zones).map(lambda value: value.replace(fold=1)),
        st.dates(),
        st.times(timezones=zones),
        st.timedeltas(),
        st.decimals(allow_nan=nan),
        st.uuids(),
    )


SCALARS = hashable_scalars(nan=True)
HASHABLES = st.recursive(
    hashable_scalars(nan=False),
    lambda inner: st.lists(inner, max_size=3).map(tuple) | st.frozensets(inner, max_size=3),
    max_leaves=5,
)
VALUES = st.recursive(
    SCALARS | HASHABLES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.lists(inner, max_size=4).map(tuple),
        st.dictionaries(HASHABLES, inner, max_size=4),
        st.sets(HASHABLES, max_size=4),
        st.frozensets(HASHABLES, max_size=4),
    ),
    max_leaves=15,
)


def is_identical(first: Any, second: Any) -> bool:
    """Return whether two values are equal and have the same types at every level."""
    if type(first) is not type(second):
        return False
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(map(is_identical, first, second, strict=False))
    if isinstance(first, dict):
        return is_identical(list(first.items()), list(second.items()))  # The order must match too.
    if isinstance(first, set | frozenset):
        return len(first) == len(second) and all(any(is_identical(a, b) for b in second) for a in first)
    if isinstance(first, float | Decimal):
        return repr(first) == repr(second)  # This distinguishes -0.0 from 0.0, and different NaNs.
    if isinstance(first, datetime | time) and first.tzinfo is not None:
        return (
            first.replace(tzinfo=None) == second.replace(tzinfo=None)
            and first.fold == second.fold
            and first.utcoffset() == second.utcoffset()
            and same_zone(first.tzinfo, second.tzinfo)
        )
    return bool(first == second) and getattr(first, "fold", 0) == getattr(second, "fold", 0)


def same_zone(first: Any, second: Any) -> bool:
    if isinstance(first, ZoneInfo):
        return first is second
    return type(first) is type(second) and repr(first) == repr(second)


# --- properties ---------------------------------------------------------------------------------------------------


@pytest.mark.release
@given(VALUES)
def test_value_round_trips_with_its_types(value: Any) -> None:
    data = encode(value, "params")
    back = decode(data)
    assert is_identical(back, value)
    assert encode(back, "params") == data


@given(st.binary(max_size=200))
def test_random_bytes_are_either_decoded_or_refused(data: bytes) -> None:
    decode_or_refuse(data)


@given(VALUES, st.data())
@search_settings(300)
def test_damaged_bytes_are_either_decoded_or_refused(value: Any, draw: st.DataObject) -> None:
    data = bytearray(encode(value, "params"))
    for _ in range(draw.draw(st.integers(1, 3))):
        index = draw.draw(st.integers(0, max(0, len(data) - 1)))
        match draw.draw(st.sampled_from(["flip", "cut", "insert", "put"])):
            case "flip" if data:
                data[index] ^= 1 << draw.draw(st.integers(0, 7))
            case "cut":
                del data[index:]
            case "insert":
                data[index:index] = draw.draw(st.binary(max_size=4))
            case _:
                data[index : index + 1] = bytes([draw.draw(st.integers(0xC0, 0xDF))])
    decode_or_refuse(bytes(data))


def decode_or_refuse(data: bytes) -> None:
    """Assert that the bytes are refused, or decode to a value that round-trips."""
    try:
        value = decode(data)
    except ParamsInvalid:
        return
    assert is_identical(decode(encode(value, "params")), value)


@given(VALUES)
def test_truncated_value_is_refused(value: Any) -> None:
    data = encode(value, "params")
    for length in range(len(data)):
        try:
            decode(data[:length])
        except ParamsInvalid:
            continue
        raise AssertionError(f"{data[:length]!r} was accepted")
