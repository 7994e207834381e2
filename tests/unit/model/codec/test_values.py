"""Tests of the encoding of arguments and results: round trips, unsupported values and malformed bytes."""

from __future__ import annotations

import signal
import threading
import time as time_of_host
import tracemalloc
from collections import Counter, OrderedDict, defaultdict, namedtuple
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo, available_timezones

import pytest
from msgpack import ExtType, packb

from zhero._model.codec.values import (
    CONTAINER_MAX_DEPTH,
    EXTENSION_MAX_DEPTH,
    SAME_HASH_MAX_COUNT,
    decode,
    encode,
    encode_all,
)
from zhero._model.schema.payloads import ENCODED_NONE, NO_PARAMS
from zhero._system.errors import ParamsInvalid

BERLIN = "Europe/Berlin"
HOUR = timedelta(hours=1)
CET = timezone(HOUR, "CET")

needs_zones = pytest.mark.skipif(BERLIN not in available_timezones(), reason="no time zone data on this system")


def nested(wrap: Callable[[Any], Any], depth: int) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = wrap(value)
    return value


# --- round trips ------------------------------------------------------------------------------------------------------

SUPPORTED_VALUES: list[Any] = [
    None,
    *(True, False, 0, 1, -1, 2**63 - 1, -(2**63), 2**64 - 1),
    *(2**64, -(2**63) - 1, 10**100, -(10**100), 2**71, -(2**71), 2**71 - 1),
    *(0.0, -0.0, 1.5, float("inf"), float("-inf"), float("nan"), 5e-324),
    *("", "text", "\x00", "Grüße 😀", b"", b"\x00\xff", bytes(range(256))),
    *([], [1, "a", [None]], (), (1,), ((1, [2]), "x"), [(1,)]),
    *(set(), {1}, frozenset(), frozenset({(1, 2)}), {frozenset({1})}),
    *({}, {"a": 1}, {1: "a", b"b": 2, (1, ("x",)): 3, None: 4, True is None: 5, 1.5: 6, frozenset({1}): 7}),
    {"z": 1, "a": 2},
    *(datetime(2026, 3, 4, 5, 6, 7, 8), datetime(2026, 10, 25, 2, 30, fold=1), datetime.min, datetime.max),
    datetime(2026, 3, 4, 5, 6, 7, 800000, UTC),
    datetime(2026, 3, 4, tzinfo=timezone(timedelta(hours=-3, minutes=-30))),
    datetime(2026, 3, 4, tzinfo=timezone(timedelta(hours=1, seconds=2, microseconds=3))),
    datetime(2026, 3, 4, fold=1, tzinfo=CET),
    datetime(2026, 3, 4, tzinfo=timezone(timedelta(microseconds=1))),  # fromisoformat would take it for UTC
    *(date(2026, 3, 4), date.min, date.max),
    *(time(1, 2, 3, 4), time(1, 2, fold=1), time(1, tzinfo=UTC), time(1, tzinfo=CET)),
    *(timedelta(0), timedelta(days=-1, microseconds=1), timedelta.min, timedelta.max),
    *(Decimal("0.10"), Decimal("-0"), Decimal("1E+1000"), Decimal("Infinity"), Decimal("sNaN12")),
    UUID("12345678-1234-5678-1234-567812345678"),
]


@pytest.mark.parametrize("value", SUPPORTED_VALUES, ids=lambda value: repr(value)[:40])
def test_supported_value_round_trips_exactly(value: Any) -> None:
    decoded = decode(encode(value, "params"))
    assert type(decoded) is type(value)
    # Distinguishes tuples from lists, 1 from True, -0.0 from 0.0, and NaN payloads.
    assert repr(decoded) == repr(value)


@needs_zones
@pytest.mark.parametrize("fold", [0, 1])
def test_datetime_keeps_its_time_zone_and_fold(fold: int) -> None:
    timestamp = datetime(2026, 10, 25, 2, 30, fold=fold, tzinfo=ZoneInfo(BERLIN))
    decoded = decode(encode(timestamp, "params"))
    assert decoded.tzinfo is timestamp.tzinfo
    assert decoded.fold == fold
    assert decoded.utcoffset() == timestamp.utcoffset() == HOUR * (2 - fold)


@needs_zones
def test_time_keeps_its_time_zone() -> None:
    decoded = decode(encode(time(2, 30, tzinfo=ZoneInfo(BERLIN)), "params"))
    assert decoded == time(2, 30, tzinfo=ZoneInfo(BERLIN))
    assert decoded.tzinfo is ZoneInfo(BERLIN)


@needs_zones
def test_datetime_keeps_its_utc_time_if_the_time_zone_rules_differ() -> None:
    data = encode(datetime(2026, 7, 1, 12, tzinfo=ZoneInfo(BERLIN)), "params")
    hour_us = HOUR // timedelta(microseconds=1)
    decoded = decode(data.replace(packb(2 * hour_us), packb(3 * hour_us)))
    assert decoded == datetime(2026, 7, 1, 9, tzinfo=UTC)
    assert decoded.utcoffset() == 3 * HOUR


@needs_zones
def test_datetime_keeps_its_utc_time_if_the_time_zone_is_unknown() -> None:
    timestamp = datetime(2026, 7, 1, 12, tzinfo=ZoneInfo(BERLIN))
    decoded = decode(encode(timestamp, "params").replace(BERLIN.encode(), b"Europe/Utopia"))
    assert decoded == timestamp
    assert decoded.tzinfo == timezone(2 * HOUR)


class ThirdPartyZone(tzinfo):
    """A third-party tzinfo with a fixed offset. An offset of zero makes it raise."""

    def __init__(self, offset: timedelta | None) -> None:
        self.offset = offset

    def utcoffset(self, dt: datetime | None) -> timedelta | None:
        if self.offset == timedelta(0):
            raise RuntimeError("out of order")
        return self.offset

    def tzname(self, dt: datetime | None) -> str:
        return "FOREIGN"

    def dst(self, dt: datetime | None) -> timedelta | None:
        return None


class DaylightSavingZone(ThirdPartyZone):
    """A third-party tzinfo with daylight saving time and no IANA key."""

    def utcoffset(self, dt: datetime | None) -> timedelta | None:
        return None if dt is None else HOUR * (2 if 4 <= dt.month <= 9 else 1)


def test_unidentifiable_time_zone_is_rejected() -> None:
    with pytest.raises(ParamsInvalid, match=r"^params: this datetime cannot be sent: .* use a ZoneInfo"):
        encode(datetime(2026, 7, 1, tzinfo=DaylightSavingZone(None)), "params")


@needs_zones
@pytest.mark.parametrize("library", ["pytz", "dateutil", "dateutil_local", "pendulum"])
def test_third_party_zones_keep_daylight_saving_rules(library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if library == "pytz":
        eve = pytest.importorskip("pytz").timezone(BERLIN).localize(datetime(2026, 3, 28, 12))
    elif library == "pendulum":
        eve = pytest.importorskip("pendulum").datetime(2026, 3, 28, 12, tz=BERLIN)
    else:
        zones_of = pytest.importorskip("dateutil.tz")
        monkeypatch.setenv("TZ", BERLIN)
        time_of_host.tzset()
        eve = datetime(2026, 3, 28, 12, tzinfo=zones_of.tzlocal() if "local" in library else zones_of.gettz(BERLIN))
    decoded = decode(encode(eve, "params"))
    monkeypatch.undo()
    time_of_host.tzset()
    assert decoded == eve
    assert decoded + 24 * HOUR == datetime(2026, 3, 29, 12, tzinfo=ZoneInfo(BERLIN))


@pytest.mark.parametrize("database", ["/usr/share/zoneinfo", "/usr/share/zoneinfo.default"])
def test_time_zone_is_named_after_its_file(database: str) -> None:
    zone = type("FileZone", (ThirdPartyZone,), {"_filename": f"{database}/{BERLIN}"})(2 * HOUR)
    assert decode(encode(datetime(2026, 7, 1, 12, tzinfo=zone), "params")).tzinfo == ZoneInfo(BERLIN)


def test_third_party_fixed_time_zone_keeps_its_offset_and_name() -> None:
    timestamp = datetime(2026, 7, 1, 12, tzinfo=ThirdPartyZone(3 * HOUR))
    decoded = decode(encode(timestamp, "params"))
    assert decoded == timestamp
    assert repr(decoded.tzinfo) == repr(timezone(3 * HOUR, "FOREIGN"))


@pytest.mark.parametrize("elements", [[f"name-{number}" for number in range(50)], [1, "1", b"1", 1.5, None, (1,)]])
def test_equal_sets_have_equal_bytes(elements: list[Any]) -> None:
    backwards = elements[::-1]
    assert encode(set(elements), "params") == encode(set(backwards), "params")
    assert encode(frozenset(elements), "params") == encode(frozenset(backwards), "params")


def test_later_mutation_does_not_change_encoded_value() -> None:
    params = {"tags": ["a"]}
    data = encode(params, "params")
    params["tags"].append("b")
    assert decode(data) == {"tags": ["a"]}


def test_precomputed_bytes_for_none_and_an_empty_dict_match_the_encoder_output() -> None:
    assert encode(None, "result") == ENCODED_NONE
    assert encode({}, "params") == NO_PARAMS


@pytest.mark.parametrize(
    ("value", "data"),
    [
        (2**64, "c70901010000000000000000"),
        ((1, 2), "c70302920102"),
        ({2, 1}, "c70303920102"),
        (frozenset((2, 1)), "c70304920102"),
        (datetime(2026, 1, 2, 3, 4), "c7190595b3323032362d30312d30325430333a30343a303000c0c0c0"),
        (date(2026, 1, 2), "c70a06323032362d30312d3032"),
        (time(3, 4), "c70e0795a830333a30343a303000c0c0c0"),
        (timedelta(1, 2, 3), "d60893010203"),
        (Decimal("1.0"), "c70309312e30"),
        (UUID(int=1), "d80a00000000000000000000000000000001"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_extension_types_have_stable_bytes(value: Any, data: str) -> None:
    assert encode(value, "params").hex() == data
    assert decode(bytes.fromhex(data)) == value


def test_msgpack_timestamp_decodes_as_datetime() -> None:
    timestamp = datetime(2026, 1, 2, tzinfo=UTC)
    assert decode(packb(timestamp, datetime=True)) == timestamp


def test_encoding_is_thread_safe() -> None:
    params = {"pairs": [(number, {number, str(number)}, 2**70 + number) for number in range(200)]}
    expected = encode(params, "params")
    wrong: list[int] = []

    def work() -> None:
        for iteration in range(20):
            if encode(params, "params") != expected:
                wrong.append(iteration)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert wrong == []


# --- subclasses and unsupported values --------------------------------------------------------------------------------


class Foo: ...


class Colour(Enum):
    RED = 1


class Level(IntEnum):
    LOW = 1


class Text(str): ...


class Count(int): ...


class Ratio(float): ...


class DatetimeSubclass(datetime): ...


class TimedeltaSubclass(timedelta): ...


@dataclass
class Box:
    size: int = 1


@dataclass
class Secret:
    text: str


class Flavour(StrEnum):
    SWEET = "sweet"


class Page(dict[str, Any]): ...


class Row(list[Any]): ...


class Raw(bytes): ...


class Tags(set[str]): ...


class Price(Decimal): ...


class Key(UUID): ...


class Day(date): ...


class Hour(time): ...


Pair = namedtuple("Pair", "one two")


@pytest.mark.parametrize(
    "value",
    [
        *(Text("a"), Count(1), Count(2**70), Ratio(1.5), Raw(b"a"), Level.LOW, Flavour.SWEET),
        *(OrderedDict(a=1), defaultdict(list, a=[1]), Counter("aab"), Page(a=Row([Text("b")]))),
        *(Row([1]), Pair(1, 2), Tags("a")),
        *(Day(2026, 1, 1), Hour(1, 2, fold=1), TimedeltaSubclass(1, 2, 3), Price("1.10"), Key(int=5)),
        *(DatetimeSubclass(2026, 1, 1), DatetimeSubclass(2026, 10, 25, 2, 30, fold=1, tzinfo=UTC)),
        {Text("key"): {Flavour.SWEET: (Pair(Count(1), Row()),)}},
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_subclass_round_trips_as_its_base_type(value: Any) -> None:
    decoded = decode(encode({"given": value}, "params"))["given"]
    assert decoded == value
    assert type(decoded) in type(value).__mro__
    assert type(decoded).__module__ in ("builtins", "datetime", "decimal", "uuid")


class Exact(datetime):
    """A datetime that is more precise than its base class, like a pandas timestamp."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Exact)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = datetime.__hash__


def test_subclass_that_would_lose_precision_is_rejected() -> None:
    with pytest.raises(ParamsInvalid, match=r"^params\['at'\]: this Exact cannot be sent: the value has sub-micro"):
        encode({"at": Exact(2026, 1, 1)}, "params")


def test_datetimes_round_trip_under_freezegun() -> None:
    """freezegun replaces `datetime` and `date` with its own types in every module."""
    moments = [datetime(2026, 1, 1, tzinfo=UTC), date(2026, 1, 1), time(1, tzinfo=UTC)]
    with pytest.importorskip("freezegun").freeze_time("2026-01-01"):
        frozen = [datetime.now(UTC), date.today(), time(1, tzinfo=UTC)]
        assert type(frozen[0]) is not type(moments[0])
        assert decode(encode([*frozen, *moments], "params")) == 2 * moments


REFUSED: list[Any] = [
    *(Foo(), Foo, Colour.RED, Box(), range(3), iter([]), 1j, lambda: None, len, NotImplemented, ...),
    *(bytearray(b"a"), memoryview(b"a"), ExtType(2, b"\x90"), {"a": 1}.keys(), ValueError("a")),
]


@pytest.mark.parametrize("value", REFUSED, ids=lambda value: type(value).__name__)
def test_unsupported_type_is_rejected(value: Any) -> None:
    with pytest.raises(ParamsInvalid) as caught:
        encode({"user": {"tags": ["a", b"b", (1,), value]}}, "params")
    kind = type(value).__qualname__
    path = "params['user']['tags'][3]"
    assert str(caught.value).startswith(f"{path}: a value of type {kind} cannot be sent; the supported")
    assert "datetime" in str(caught.value)


@pytest.mark.parametrize(
    ("value", "path"),
    [
        (Foo(), "params"),
        ([1, Foo()], "params[1]"),
        (("a", [Foo()]), "params[1][0]"),
        ({1: {b"b": Foo()}}, "params[1][b'b']"),
        ({"k" * 100: Foo()}, f"params['{'k' * 39}...]"),
        ({Foo: 1}, "params (a key)"),
        ({"a": {(1, Foo): 1}}, "params['a'] (a key)[1]"),
        ({"a": {(1, Foo)}}, "params['a'] (an element)[1]"),
        ({"a": Foo(), "b": Colour.RED}, "params['a']"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_error_has_the_path_to_the_first_unsupported_value(value: Any, path: str) -> None:
    with pytest.raises(ParamsInvalid) as caught:
        encode(value, "params")
    assert str(caught.value).split(":")[0] == path


def test_encoding_error_hides_the_traceback_of_msgpack() -> None:
    with pytest.raises(ParamsInvalid) as caught:
        encode([Foo()], "params")
    assert caught.value.__suppress_context__


def test_long_error_path_is_truncated() -> None:
    with pytest.raises(ParamsInvalid, match=r"^params(\['step'\]){11}\.\.\.: a value of type Foo"):
        encode(nested(lambda value: {"step": value if value != 1 else Foo()}, 100), "params")
    with pytest.raises(ParamsInvalid, match=r"^params.{190,210}: a value of type Foo"):
        encode(nested(lambda value: {"step" * 8: value if value != 1 else Foo()}, 10), "params")


def test_error_does_not_show_values() -> None:
    with pytest.raises(ParamsInvalid) as caught:
        encode({"password": Secret("hunter2"), "pair": Pair("hunter2", 1)}, "params")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("value", ["\ud800", {"a\udcff": 1}, [("ok", "\ud800")]], ids=ascii)
def test_lone_surrogates_are_rejected(value: Any) -> None:
    with pytest.raises(ParamsInvalid, match="text with lone surrogates"):
        encode(value, "params")


@pytest.mark.parametrize("offset", [None, timedelta(0)], ids=["has none", "raises"])
def test_tzinfo_without_offset_is_rejected(offset: timedelta | None) -> None:
    with pytest.raises(ParamsInvalid, match=r"^params\['at'\]: this datetime cannot be sent: "):
        encode({"at": datetime(2026, 1, 1, tzinfo=ThirdPartyZone(offset))}, "params")


def test_cyclic_value_is_rejected() -> None:
    list_in_itself: list[Any] = [1]
    list_in_itself.append(list_in_itself)
    dict_in_itself: dict[str, Any] = {}
    dict_in_itself["me"] = {"again": dict_in_itself}
    tuple_in_itself: tuple[list[Any]] = ([],)
    tuple_in_itself[0].append(tuple_in_itself)
    for value, path in (
        (list_in_itself, r"params\[1\]"),
        (dict_in_itself, r"params\['me'\]\['again'\]"),
        (tuple_in_itself, r"params\[0\]\[0\]"),
    ):
        with pytest.raises(ParamsInvalid, match=f"^{path}: contains itself$"):
            encode(value, "params")


@pytest.mark.parametrize(
    ("wrap", "max_depth", "message"),
    [
        (lambda value: [value], CONTAINER_MAX_DEPTH, f"nested deeper than {CONTAINER_MAX_DEPTH}"),
        (lambda value: {"k": value}, CONTAINER_MAX_DEPTH, f"nested deeper than {CONTAINER_MAX_DEPTH}"),
        (lambda value: (value,), EXTENSION_MAX_DEPTH, f"nested deeper than {EXTENSION_MAX_DEPTH}"),
        (lambda value: frozenset((value,)), EXTENSION_MAX_DEPTH, f"nested deeper than {EXTENSION_MAX_DEPTH}"),
    ],
    ids=["list", "dict", "tuple", "frozenset"],
)
def test_nesting_is_accepted_only_up_to_the_limit(wrap: Callable[[Any], Any], max_depth: int, message: str) -> None:
    data = encode(nested(wrap, max_depth), "params")
    assert encode(decode(data), "params") == data
    with pytest.raises(ParamsInvalid, match=message):
        encode(nested(wrap, max_depth + 1), "params")
    with pytest.raises(ParamsInvalid, match=message):
        encode(nested(wrap, 20 * max_depth), "params")


MODULUS = 2**61 - 1
"""The modulus of Python's hash function for numbers."""

SAME_HASHES: list[Callable[[int], Any]] = [
    lambda number: (number << 70) * MODULUS,
    lambda number: Decimal((number << 70) * MODULUS),
    lambda number: UUID(int=number * MODULUS),
    lambda number: tuple(-1 - (number >> bit & 1) for bit in range(16)),  # hash(-1) == hash(-2)
]


@pytest.mark.parametrize("make", SAME_HASHES, ids=["int", "Decimal", "UUID", "tuple"])
@pytest.mark.parametrize("kind", [dict.fromkeys, set, frozenset], ids=["dict", "set", "frozenset"])
def test_collection_with_too_many_keys_of_the_same_hash_is_rejected(
    make: Callable[[int], Any], kind: Callable[[list[Any]], Any]
) -> None:
    few = kind([make(number) for number in range(SAME_HASH_MAX_COUNT)])
    assert decode(encode(few, "params")) == few
    many = [make(number) for number in range(1_000)]
    with pytest.raises(ParamsInvalid, match="the same hash"):
        encode({"all": kind(many)}, "params")
    elements = encode(many, "params")
    payload = packb(ExtType(3, elements))
    if kind == dict.fromkeys:
        payload = b"\xde" + len(many).to_bytes(2) + b"".join(encode(key, "params") + b"\xc0" for key in many)
    with pytest.raises(ParamsInvalid, match="the same hash"):
        decode(payload)


def test_dict_with_many_similar_keys_can_be_encoded_and_decoded() -> None:
    value = {(x, y): Decimal(x) for x in range(-50, 50) for y in range(-50, 50)}
    assert decode(encode(value, "params")) == value


def test_value_at_the_maximum_nesting_depth_does_not_overflow_the_thread_stack() -> None:
    value = nested(lambda value: (nested_lists(value),), EXTENSION_MAX_DEPTH)
    sizes: list[int] = []
    thread = threading.Thread(target=lambda: sizes.append(len(decode(encode(value, "params")))))
    thread.start()
    thread.join()
    assert sizes == [1]


def nested_lists(value: Any) -> Any:
    for _ in range(CONTAINER_MAX_DEPTH - 2):
        value = [value]
    return value


# --- malformed bytes --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",  # a code that msgpack never uses
        b"\x01\x01",  # more than one value
        b"\xa1",  # truncated
        b"\xa1\xff",  # invalid UTF-8
        b"\x81\x90\x01",  # an unhashable key
        b"\xdd\xff\xff\xff\xff",  # an array of 4 Gi
        b"\xdf\xff\xff\xff\xff",
        b"\xdb\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        b"\xc9\xff\xff\xff\xff\x02",
        b"\x91" * 5_000,
        b"\x91" * 5_000 + b"\x01",
        packb(ExtType(99, b"")),
        packb(ExtType(2, b"")),
        packb(ExtType(2, b"\x01")),
        packb(ExtType(2, b"\x91")),
        packb(ExtType(2, b"\x90\x90")),
        packb(ExtType(3, b"\x91\x90")),  # a list in a set
        packb(ExtType(5, packb("2026-01-01"))),
        packb(ExtType(5, packb(["no date", 0, None, None, None]))),
        packb(ExtType(5, packb(["2026-01-01T00:00:00", 2, None, None, None]))),
        packb(ExtType(5, packb(["2026-01-01T00:00:00", 0, 10**12, None, None]))),
        packb(ExtType(5, packb(["2026-01-01T00:00:00", 0, 0, None, 1]))),
        packb(ExtType(5, packb(["2026-01-01T00:00:00", 0, None, "No/Where", None]))),
        packb(ExtType(5, packb(["2026-01-01T00:00:00", 0, None, "../../etc/passwd", None]))),
        packb(ExtType(5, packb(["2026-01-01T00:00:00", 0, None, 5, None]))),
        packb(ExtType(6, b"2026-13-01")),
        packb(ExtType(7, packb(["25:00", 0, None, None, None]))),
        packb(ExtType(8, packb([10**10, 0, 0]))),
        packb(ExtType(8, packb([1, 2]))),
        packb(ExtType(9, b"one")),
        packb(ExtType(10, b"short")),
        b"\xc7\x0c\xff" + b"\xff" * 12,  # a timestamp out of range
        b"\xc7\x00\xff",
    ],
    ids=lambda data: data[:16].hex() or "empty",
)
def test_malformed_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(ParamsInvalid, match="not a valid encoded value"):
        decode(data)


def test_too_deeply_nested_bytes_are_rejected() -> None:
    data = b"\x90"
    for _ in range(EXTENSION_MAX_DEPTH + 1):
        data = b"\x91" + packb(ExtType(2, data))
    with pytest.raises(ParamsInvalid, match="not a valid encoded value"):
        decode(data)


def test_huge_length_fields_in_the_input_cannot_exhaust_memory() -> None:
    """Each of 1,000 nested arrays claims to have as many elements as the input has bytes."""
    size = 1024 * 1024
    data = ((b"\xdd" + (size - 1).to_bytes(4)) * 1_000).ljust(size, b"\x00")
    tracemalloc.start()
    try:
        with pytest.raises(ParamsInvalid):
            decode(data)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 128 * size


@pytest.mark.parametrize("function", [lambda value: encode(value, "params"), lambda value: encode_all([value] * 2, "")])
def test_exception_of_a_signal_handler_reaches_the_caller(function: Any) -> None:
    pending = [signal.SIGINT]

    class Zone(tzinfo):
        def utcoffset(self, moment: object) -> timedelta:
            while pending:
                signal.raise_signal(pending.pop())
            return timedelta(0)

        def dst(self, moment: object) -> None:
            return None

        def tzname(self, moment: object) -> None:
            return None

    def time_out(*arguments: object) -> None:
        raise TimeoutError

    previous = signal.signal(signal.SIGINT, time_out)
    try:
        with pytest.raises(TimeoutError):
            function(datetime(2027, 1, 1, tzinfo=Zone()))
    finally:
        signal.signal(signal.SIGINT, previous)


def test_frozendict_is_sent_as_a_dict_unless_it_is_hashed() -> None:
    assert decode(encode([frozendict(a=1), (2,)], "params")) == [{"a": 1}, (2,)]
    with pytest.raises(ParamsInvalid, match=r"params \(an element\): a mapping is sent as a dict"):
        encode({frozendict(a=1)}, "params")
