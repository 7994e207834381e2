"""Tests of the adapters that convert annotated arguments and results to plain data and back."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import InitVar, dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import Enum, Flag, StrEnum, auto
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Literal, NamedTuple, NewType, Optional, TypedDict
from uuid import UUID

import pytest

from zhero._model.codec.adapter import AnnotationMismatch
from zhero._model.codec.annotations import AnnotationScope, adapter_for
from zhero._model.codec.values import decode, encode


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


class Size(StrEnum):
    SMALL = "small"


class Rights(Flag):
    READ = auto()
    WRITE = auto()


class Point(NamedTuple):
    x: int
    colour: Colour = Colour.RED


class Hit(TypedDict):
    at: Point
    score: int


class Plain(TypedDict):
    score: int


class Email(str): ...


@dataclass(frozen=True)
class Item:
    sku: str
    price: Decimal
    colour: Colour = Colour.RED


@dataclass
class Order:
    id: UUID
    items: list[Item] = field(default_factory=list)
    parent: Optional[Order] = None  # noqa: UP045  # a common spelling
    file: Path = None  # type: ignore[assignment]
    total: Decimal = field(init=False, default=Decimal(0))

    def __post_init__(self) -> None:
        self.total = sum((item.price for item in self.items), Decimal(0))


@dataclass
class RushOrder(Order): ...


@dataclass
class Circle:
    radius: int


@dataclass
class Square:
    side: int


@dataclass
class Cube:
    side: int


@dataclass
class Sealed:
    name: str
    key: InitVar[str]


@dataclass
class Positive:
    n: int

    def __post_init__(self) -> None:
        if self.n < 1:
            raise ValueError("must be positive")


AN_ID = UUID(int=5)
ITEM = Item("a", Decimal("1.10"), Colour.BLUE)
ORDER = Order(AN_ID, [ITEM], Order(UUID(int=6)), Path("a/b"))
OrderId = NewType("OrderId", UUID)
Tint = NewType("Tint", Colour)


def adapter(hint: Any) -> Any:
    found = adapter_for(hint, AnnotationScope(__name__))
    assert found is not None
    return found


def round_trip(hint: Any, value: Any) -> Any:
    """Return the value after a round trip through its adapter and the codec."""
    hint_adapter = adapter(hint)
    return hint_adapter.load(decode(encode(hint_adapter.dump(value), "params")))


@pytest.mark.parametrize(
    ("hint", "value", "plain"),
    [
        (Colour, Colour.RED, "red"),
        (Size, Size.SMALL, "small"),
        (Rights, Rights.READ | Rights.WRITE, 3),
        (Path, Path("a/b"), "a/b"),
        (PurePosixPath, PurePosixPath("/a"), "/a"),
        (Email, Email("ann@example.com"), "ann@example.com"),
        (Point, Point(1, Colour.BLUE), (1, "blue")),
        (Item, ITEM, {"sku": "a", "price": Decimal("1.10"), "colour": "blue"}),
        (Positive, Positive(1), {"n": 1}),
        (Hit, {"at": Point(1), "score": 2}, {"at": (1, "red"), "score": 2}),
        (Tint, Colour.RED, "red"),
        (Annotated[Colour, "warm"], Colour.RED, "red"),
        (Colour | None, None, None),
        (Item | None, ITEM, {"sku": "a", "price": Decimal("1.10"), "colour": "blue"}),
        (Circle | Square, Square(2), {"side": 2}),
        (Square | Cube, Cube(1), {"side": 1, "__zhero_class__": "Cube"}),
        (Colour | int, 5, 5),
        (Size | str, "large", "large"),
        (list[Colour], [Colour.RED], ["red"]),
        (set[Colour], {Colour.RED}, {"red"}),
        (frozenset[Item], frozenset((ITEM,)), [{"sku": "a", "price": Decimal("1.10"), "colour": "blue"}]),
        (tuple[Colour, int], (Colour.RED, 1), ("red", 1)),
        (tuple[Colour, ...], (Colour.RED, Colour.BLUE), ("red", "blue")),
        (dict[str, Point], {"a": Point(1)}, {"a": (1, "red")}),
        (dict[Colour, int], {Colour.RED: 1}, {"red": 1}),
        (dict[Point, int], {Point(1): 1}, {(1, "red"): 1}),
        (Mapping[str, list[Colour | None]], {"a": [None, Colour.RED]}, {"a": [None, "red"]}),
        (OrderedDict[str, Colour], OrderedDict(a=Colour.RED), {"a": "red"}),
        (Sequence[Colour], (Colour.RED,), ("red",)),
        (Iterable[Colour], [Colour.RED], ["red"]),
        ("Colour", Colour.RED, "red"),
        ("list[Colour] | None", [Colour.RED], ["red"]),
    ],
    ids=str,
)
def test_annotated_value_round_trips_through_plain_data(hint: Any, value: Any, plain: Any) -> None:
    sent = adapter(hint).dump(value)
    assert sent == plain
    assert type(decode(encode(sent, "params"))) is type(plain)
    decoded = round_trip(hint, value)
    assert decoded == value
    assert type(decoded) is type(value)


def test_recursive_dataclass_round_trips() -> None:
    decoded = round_trip(Order, ORDER)
    assert decoded == ORDER
    assert (type(decoded.parent), type(decoded.items[0]), type(decoded.file)) == (Order, Item, type(Path()))
    assert decoded.total == Decimal("1.10")


@pytest.mark.parametrize(
    "hint",
    [
        *(int, str, dict, list, None, Any, object, datetime, Decimal, UUID, OrderId, "int", type, Plain),
        *(list[int], dict[str, Any], int | None, tuple[int, ...], tuple[int, str], Literal["a"], Callable[[int], int]),
        *(Sequence[str], Optional[datetime], set[UUID]),  # noqa: UP045
    ],
    ids=str,
)
def test_natively_supported_type_needs_no_adapter(hint: Any) -> None:
    assert adapter_for(hint, AnnotationScope(__name__)) is None


@pytest.mark.parametrize(
    ("hint", "given", "value"),
    [
        (Colour, "red", Colour.RED),
        (Path, "a/b", Path("a/b")),
        (Item, {"sku": "a", "price": 1}, Item("a", 1)),  # type: ignore[arg-type]
        (Order, {"id": AN_ID, "items": [{"sku": "a", "price": Decimal(1)}]}, Order(AN_ID, [Item("a", Decimal(1))])),
        (Point, [1], Point(1)),
        (Point, {"x": 1, "colour": "blue"}, Point(1, Colour.BLUE)),
        (tuple[Colour, int], ["red", 1], (Colour.RED, 1)),
        (list[Colour], ("red",), [Colour.RED]),
    ],
    ids=str,
)
def test_plain_data_is_converted_to_the_annotated_type(hint: Any, given: Any, value: Any) -> None:
    assert round_trip(hint, given) == value


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Colour, "green", "params: no member of Colour has this value; valid values are 'red', 'blue'"),
        (Path, 5, "params: expected a path or a string, got int"),
        (Item, 5, "params: expected a Item or a dict of its fields"),
        (Item, {"sku": "a"}, "params: Item needs the field 'price'"),
        (Item, {"sku": "a", "price": 1, "color": 1}, "params: Item has no field 'color'; did you mean 'colour'?"),
        (
            Order,
            {"id": 1, "items": [ITEM, {"sku": "b", "price": 1, "colour": "x"}]},
            "params.items[1].colour: no member",
        ),
        (Order, RushOrder(AN_ID), "params: this RushOrder would arrive as a Order in the job: annotate the"),
        (Colour | str, Colour.RED, "params: this Colour would arrive as a str"),
        (Sealed, Sealed("a", "b"), "params: a Sealed cannot be rebuilt: it does not store 'key'"),
        (Positive, {"n": 0}, "params: Positive rejected these fields: ValueError: must be positive"),
        (Point, [1, "red", 3], "params: expected a Point, or a list of its 2 values"),
        (tuple[Colour, int], ("red",), "params: expected a tuple of length 2"),
        (list[Colour], "red", "params: expected a list, got str"),
        (dict[str, Colour], [], "params: expected a dict, got list"),
        (dict[str, Colour], {"a": "green"}, "params['a']: no member"),
        (dict[Item, int], {ITEM: 1}, "params: a key of this dict would itself be sent as a dict"),
        (Hit, {"at": 5}, "params['at']: expected a Point"),
        ("Missing", ITEM, "params: this Item cannot be sent, because its annotation 'Missing' cannot be resolved"),
    ],
    ids=str,
)
def test_type_mismatch_error_includes_the_path_and_the_reason(hint: Any, value: Any, expected: str) -> None:
    with pytest.raises(AnnotationMismatch) as caught:
        round_trip(hint, value)
    assert caught.value.describe("params").startswith(expected)


def test_plain_data_is_accepted_if_the_annotation_cannot_be_resolved() -> None:
    assert round_trip("Missing", [1]) == [1]


# --- optional third-party libraries -----------------------------------------------------------------------------------


def test_attrs_class_round_trips() -> None:
    attrs = pytest.importorskip("attrs")
    model_class = attrs.make_class("Made", {"_hidden": attrs.field(type=Colour), "n": attrs.field(type=int, default=1)})
    assert adapter(model_class).dump(model_class(hidden=Colour.RED)) == {"hidden": "red", "n": 1}
    assert round_trip(model_class, model_class(hidden=Colour.RED)) == model_class(hidden=Colour.RED)


def test_msgspec_struct_round_trips() -> None:
    msgspec = pytest.importorskip("msgspec")
    model_class = msgspec.defstruct("Made", [("colour", Colour), ("n", int, 1)])
    assert round_trip(model_class, model_class(Colour.RED)) == model_class(Colour.RED)


def test_pydantic_model_round_trips() -> None:
    pydantic = pytest.importorskip("pydantic")
    one = pydantic.create_model(
        "One",
        __config__=pydantic.ConfigDict(strict=True),
        colour=(Colour, ...),
        file=(Path, Path("a")),
        secret=(pydantic.SecretStr, ...),
        at=(datetime, ...),
        size=(int, pydantic.Field(1, alias="Size")),
        point=(Point, Point(1)),
    )
    other = pydantic.create_model("Other", size=(int, 1))
    value = one(colour=Colour.RED, secret=pydantic.SecretStr("hunter2"), at=datetime(2026, 1, 1), Size=5)
    for hint, given in (
        (one, value),
        (one | None, value),
        (list[one], [value]),
        (dict[str, one | other], {"a": value, "b": other()}),
    ):
        assert round_trip(hint, given) == given
    assert adapter(one).dump(value)["secret"] == "hunter2"
    assert round_trip(other, {"size": "5"}) == other(size=5)


def test_pydantic_error_names_the_field_but_not_the_value() -> None:
    pydantic = pytest.importorskip("pydantic")
    model = pydantic.create_model("Model", size=(int, ...), name=(str, ...))
    derived = pydantic.create_model("Derived", __base__=model)
    with pytest.raises(AnnotationMismatch, match=r"^size: .*valid integer.*; name: Field required$") as caught:
        adapter(model).dump({"size": "hunter2"})
    assert "hunter2" not in str(caught.value)
    with pytest.raises(AnnotationMismatch, match="this Derived would arrive as a Model"):
        adapter(list[model]).dump([derived(size=1, name="a")])


def test_optional_libraries_are_not_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("pydantic", "attrs", "attr", "msgspec"):
        monkeypatch.setitem(sys.modules, name, None)  # an import raises
        monkeypatch.delitem(sys.modules, name)
    assert round_trip(Item, ITEM) == ITEM
    assert not {"pydantic", "attrs", "attr", "msgspec"} & sys.modules.keys()
