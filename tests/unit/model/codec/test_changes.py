"""An argument arrives unchanged, or its enqueue is refused."""

from __future__ import annotations

from dataclasses import InitVar, dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from functools import cached_property
from pathlib import Path
from threading import Lock
from typing import Annotated, Any
from uuid import UUID, uuid4

import attrs
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    HttpUrl,
    PlainSerializer,
    PrivateAttr,
    SecretStr,
    computed_field,
    create_model,
)

import zhero
from zhero._api.tasks.definition import TaskDefinition
from zhero._api.tasks.template import definition_of
from zhero._model.codec.values import decode, encode
from zhero.testing import TestNode


class Colour(Enum):
    RED = "red"


class User(BaseModel):
    name: str = "ann"
    role: str = Field(default="guest", exclude=True)
    _visits: int = PrivateAttr(default=0)
    _lock: Any = PrivateAttr(default_factory=Lock)


class Note(BaseModel):
    text: str = ""


class SignedNote(Note):
    author: str = "root"


class Swapped(BaseModel):
    left: int = Field(alias="right")
    right: int = Field(alias="left")


class Open(BaseModel, extra="allow"): ...


class Ordinary(BaseModel, extra="allow"):
    id: UUID = Field(default_factory=uuid4, alias="ID")
    at: datetime = datetime(2026, 1, 1, tzinfo=UTC)
    ratio: float = float("nan")
    url: HttpUrl = "https://example.com"  # Pydantic does not convert a default.
    tags: list[str] = ()
    file: Path | str = Path("a")
    colours: dict[Colour, set[int]] = {Colour.RED: {1}}
    pin: SecretStr = SecretStr("1234")

    @computed_field
    @cached_property
    def label(self) -> str:
        return str(self.id)


@dataclass
class Cart:
    prices: list[int]
    total: int = field(init=False)

    def __post_init__(self) -> None:
        self.total = sum(self.prices)


@dataclass
class Point:
    x: int = 0
    colour: Colour = Colour.RED

    @cached_property
    def norm(self) -> int:
        return abs(self.x)


@dataclass
class Request:
    id: UUID = field(init=False, default_factory=uuid4, compare=False)


@dataclass
class Scaled:
    size: int
    factor: InitVar[int] = 2

    def __post_init__(self, factor: int) -> None:
        self.size *= factor


@dataclass
class Written:
    cents: int

    def __init__(self, cents: int) -> None:
        self.cents = cents + 1


@attrs.define
class Tax:
    cents: int = attrs.field(converter=lambda euros: 100 * euros)


def with_state(value: Any, **state: Any) -> Any:
    for name, part in state.items():
        setattr(value, name, part)
    return value


def holding(hint: Any, value: Any) -> Any:
    return create_model("Holder", part=(hint, ...))(part=value)


def definition_for(hint: Any) -> TaskDefinition:
    def run(value): ...

    run.__annotations__ = {"value": hint}
    return definition_of(zhero.task(run))


CHANGED: dict[str, tuple[Any, str]] = {
    "excluded": (User(role="root"), ".role"),
    "private": (with_state(User(), _visits=3), "._visits"),
    "nested-subclass": (holding(list[Note], [SignedNote()]), ".part[...]"),
    "only-excluded": (create_model("Role", role=(str, Field("", exclude=True)))(role="root"), ".role"),
    "aliases": (Swapped(left=1, right=2), ".right"),
    "extra": (Open(note=Note()), ".model_extra[...]"),
    "bare-list": (holding(list, [Note()]), ".part[...]"),
    "model-as-any": (holding(Any, User()), ".part"),
    "secret-as-any": (holding(Any, SecretStr("root")), ".part"),
    "secret-in-union": (holding(str | SecretStr, SecretStr("root")), ".part"),
    "set-as-any": (holding(Any, {1}), ".part"),
    "serializer": (holding(Annotated[Decimal, PlainSerializer(round)], Decimal("1.5")), ".part"),
    "serializer-in-union": (holding(Annotated[int | str, PlainSerializer(hex)], 5), ".part"),
    "validator": (holding(Annotated[int, AfterValidator(lambda euros: 100 * euros)], 1), ".part"),
    "dataclass-in-model": (holding(Request, Request()), ".part.id"),
    "init-false": (with_state(Cart([1]), total=0), ".total"),
    "factory": (Request(), ".id"),
    "undeclared": (with_state(Point(), owner="root"), ".owner"),
    "post-init": (Scaled(1), ".size"),
    "own-init": (Written(1), ".cents"),
    "converter": (Tax(1), ".cents"),
}


@pytest.mark.parametrize("case", CHANGED)
@pytest.mark.parametrize("is_nested", [False, True], ids=["alone", "nested"])
def test_value_that_would_change_is_refused(case: str, is_nested: bool) -> None:
    value, path = CHANGED[case]
    definition = definition_for(list[type(value)] | None if is_nested else type(value))
    with pytest.raises(zhero.ParamsInvalid) as refusal:
        definition.dump({"value": [value] if is_nested else value})
    assert f"{path}: this value would not arrive unchanged" in str(refusal.value)
    assert "root" not in str(refusal.value)


def test_excluded_field_in_plain_data_is_refused_only_where_it_would_be_dropped() -> None:
    with pytest.raises(zhero.ParamsInvalid, match=r"params\['value'\]\.role: "):
        definition_for(User).dump({"value": {"role": "root"}})
    definition_for(User).dump({"value": {"role": "root"}}, is_sent=False)  # A node stores a client's data as it is.


@pytest.mark.parametrize(
    "value",
    [User(), Ordinary(other=[1]), Cart([1, 2]), Point(3), Point(3, "red")],
    ids=lambda value: type(value).__name__,
)
def test_value_that_survives_is_accepted(value: Any) -> None:
    for cache in ("label", "norm"):
        getattr(value, cache, None)
    definition = definition_for(type(value))
    plain = decode(encode(definition.dump({"value": value}), "params"))
    assert type(definition.signature.adapter.load_params(plain)["value"]) is type(value)


@pytest.mark.anyio
async def test_message_that_would_change_is_refused() -> None:
    async with TestNode([]):
        with pytest.raises(zhero.ParamsInvalid, match=r"value\.role: this value would not arrive"):
            await zhero.Message("user", User).send("a-job", User(role="root"))
