"""`unique`, limits, overrides and filters agree on which values are equal."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

import zhero
from zhero._api.tasks.template import definition_of
from zhero._model.codec.matching import convert_key, earlier_unique_keys, matches, read_param, unique_key
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.limits import SHAPE_MAX_BYTES
from zhero._runtime.history.arguments import argument_hashes, wanted_hashes

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
ID = UUID(int=0xABC)


@dataclass
class Order:
    customer: int
    note: str


class Point(NamedTuple):
    x: int
    label: str


def shape_for(annotation):
    def function(value): ...

    function.__annotations__ = {"value": annotation}
    return definition_of(zhero.task(function)).spec.shape


def keys_of(value, shape):
    params = encode({"value": value}, "params")
    limit_key = read_param(params, "value", shape)
    assert convert_key(encode(value, "key"), "value", shape) == convert_key(limit_key, "value", shape) == limit_key
    return (
        limit_key,
        unique_key("t", params, UniqueRule(), shape),
        unique_key("t", params, UniqueRule(("value",)), shape),
    )


@pytest.mark.parametrize(
    ("annotation", "values"),
    [
        (int, [7, "7", 7.0, Decimal("7.00"), "07"]),
        (int | None, [1, "1", True]),
        (int, [2**70 + 1, str(2**70 + 1)]),
        *[(kind, [2**70, float(2**70), Decimal(2**70), str(2**70)]) for kind in (int, float, Decimal, str)],
        (Any, [2**70, float(2**70), Decimal(2**70)]),
        (float, [2**70 + 1, Decimal(2**70 + 1), str(2**70 + 1)]),
        (float, [1e23, "1e23"]),
        (float, [0.1, "0.1", Decimal("0.10")]),
        (Decimal, [Decimal("9.5"), Decimal("9.50"), 9.5, "9.500"]),
        (Decimal, [Decimal("1E+2"), 100, Decimal("100.0")]),
        (str, ["7", 7]),
        (str, [str(ID), ID]),
        (bool, [True, 1, "true"]),
        (UUID, [ID, str(ID), ID.hex.upper()]),
        (date, [date(2030, 1, 1), "2030-01-01"]),
        (datetime, [NOON, NOON.astimezone(ZoneInfo("Asia/Tokyo")), "2030-01-01T13:00+01:00"]),
        (timedelta, [timedelta(minutes=1), 60]),
        (list[int], [[1, 2], ("1", 2.0)]),
        (set[int], [{1, 2}, ["2", 1, 1], frozenset((1.0, 2))]),
        (tuple[int, str], [(1, "2"), ["1", 2]]),
        (dict[str, int], [{"a": 1, "b": 2}, {"b": "2", "a": 1}]),
        (Order, [{"customer": 7, "note": "1"}, {"note": 1, "customer": "7"}]),
        (Point, [(1, "2"), ("1", 2)]),
        (Any, [7, 7.0, Decimal("7.0")]),
        (Any, [9.5, Decimal("9.50")]),
        (time, [time(1, tzinfo=UTC), time(2, tzinfo=timezone(timedelta(hours=1)))]),
        (Sequence[int], [[1], ("1",)]),
        (Any, [[NOON], [NOON.astimezone(timezone(timedelta(hours=1)))]]),
    ],
)
def test_equal_values_have_one_key(annotation, values):
    assert len({keys_of(value, shape_for(annotation)) for value in values}) == 1
    where = encode({"value": values[0]}, "params")
    assert all(matches(encode({"value": value}, "params"), where) for value in values)


@pytest.mark.parametrize(
    ("annotation", "values"),
    [
        (int, [7, 8, 7.5, "seven", "", None, 2**70, 2**70 + 1, "1e999999999", "NaN"]),
        (int, [1e23, 10**23]),
        (float, [2**70, 2**70 + 1, 0.1, float("inf")]),
        (Decimal, [Decimal("0.1"), Decimal("0.1000000000000000000000000000000001"), Decimal("sNaN")]),
        (str, ["7", "07", "7.0", "None", None]),
        (
            datetime,
            [NOON, NOON.replace(tzinfo=None), NOON + timedelta(microseconds=1), datetime.max.replace(tzinfo=UTC)],
        ),
        (list[int], [[1, 2], [2, 1], "12", {"1": 2}]),
        (int | str, [7, "7"]),
        (Any, [7, "7", True, 1]),
    ],
)
def test_different_values_have_different_keys(annotation, values):
    for keys in zip(*[keys_of(value, shape_for(annotation)) for value in values], strict=True):
        assert len(set(keys)) == len(values)


def test_repeated_hour_has_two_instants():
    first = datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    assert keys_of(first, b"") != keys_of(second := first.replace(fold=1), b"")
    assert not matches(encode({"value": first}, "params"), encode({"value": second}, "params"))


def test_field_is_converted_by_its_own_annotation():
    params = encode({"value": {"customer": "7", "note": 7}}, "params")
    keys = [read_param(params, f"value.{field}", shape_for(Order)) for field in ("customer", "note")]
    assert keys == [encode(7, "key"), encode("7", "key")]


def test_key_of_the_previous_release_is_among_the_earlier_keys():
    params, rule, shape = encode({"value": Decimal("9.50")}, "params"), UniqueRule(), shape_for(Decimal)
    stored = unique_key("t", params, rule, None)
    assert stored != unique_key("t", params, rule, shape)
    assert stored in earlier_unique_keys("t", params, rule, shape)


@pytest.mark.parametrize("annotation", [int, float, Decimal, Any])
@pytest.mark.parametrize("value", [2**70, float(2**70), 1e23, 10**23])
def test_large_number_keeps_the_key_of_earlier_releases(annotation, value):
    assert keys_of(value, shape_for(annotation)) == keys_of(value, None)


def test_history_finds_a_whole_float_by_its_integer():
    assert any(wanted in argument_hashes("value", float(2**70)) for wanted in wanted_hashes("value", 2**70))


def test_shape_of_a_large_model_keeps_the_parameters():
    large = dataclass(type("Large", (), {"__annotations__": {f"field_{number}": int for number in range(500)}}))

    @zhero.task
    def store(account: int, record: large): ...

    shape = definition_of(store).spec.shape
    assert len(shape) <= SHAPE_MAX_BYTES
    assert read_param(encode({"account": "7"}, "params"), "account", shape) == encode(7, "key")
