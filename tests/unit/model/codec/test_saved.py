"""Tests that a saved value is equal at every load."""

import zlib
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from enum import Enum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Self
from uuid import UUID, uuid4

import attrs
import pydantic
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    FutureDate,
    FutureDatetime,
    PlainValidator,
    PrivateAttr,
    RootModel,
    WrapValidator,
    create_model,
    model_validator,
)

from tests.support.adapters import adapter_of, load, save
from zhero._model.codec.adapter import AnnotationMismatch
from zhero._model.codec.saved import load_saved
from zhero._model.codec.values import encode

DEADLINE = datetime(2020, 1, 2)
DAY = timedelta(days=1)


class Clock:
    now = DEADLINE - DAY


class Expired(Exception): ...


def in_future(at: datetime) -> datetime:
    if at < Clock.now:
        raise ValueError("expired")
    return at


class Offer(BaseModel, strict=True):
    until: Annotated[datetime, AfterValidator(in_future)]
    file: Path = Field(default=Path("a"), alias="File")


class OldOffer(BaseModel):
    until: datetime


class Token(BaseModel, extra="allow"):
    until: datetime
    _year: int = 0

    @model_validator(mode="after")
    def check(self) -> Self:
        self._year = self.until.year
        if self.until < Clock.now:
            raise Expired
        return self


class Invoice(BaseModel):
    until: datetime
    is_overdue: bool = False

    def model_post_init(self, context: Any) -> None:
        self.is_overdue = self.until < Clock.now


@dataclass(frozen=True, slots=True)
class Lease:
    until: datetime

    def __post_init__(self) -> None:
        in_future(self.until)


@dataclass
class OldLease:
    until: datetime


@pydantic.dataclasses.dataclass(slots=True)
class Permit:
    until: Annotated[datetime, AfterValidator(in_future)]


@attrs.define
class Ticket:
    until: datetime = attrs.field(validator=lambda _, __, at: in_future(at))


def model_with(hint: Any) -> Any:
    return create_model("Model", until=(hint, ...))


EXPIRING: dict[str, Any] = {
    **{model.__name__: model for model in (Offer, Token, Invoice, Lease, Permit, Ticket)},
    "before": model_with(Annotated[datetime, BeforeValidator(in_future)]),
    "plain": model_with(Annotated[datetime, PlainValidator(in_future)]),
    "wrap": model_with(Annotated[datetime, WrapValidator(lambda at, handler: in_future(handler(at)))]),
    "clamp": model_with(Annotated[datetime, AfterValidator(lambda at: max(at, Clock.now))]),
    "root": RootModel[Offer],
    "dataclass in a model": RootModel[Lease],
    "union of models": Offer | OldOffer,
    "union of dataclasses": Lease | OldLease,
}


@pytest.mark.parametrize("name", EXPIRING)
def test_value_is_equal_after_its_time_has_passed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    element = EXPIRING[name]
    hint = list[element]
    data = save(hint, [{"until": DEADLINE}])
    first = load(hint, data)
    monkeypatch.setattr(Clock, "now", DEADLINE + DAY)
    assert load(hint, data) == first


@pytest.mark.parametrize(("hint", "until"), [(FutureDatetime, DEADLINE), (FutureDate, date(2020, 1, 2))])
def test_future_time_is_checked_only_before_it_is_saved(hint: Any, until: date) -> None:
    model, plain = model_with(model_with(hint)), {"until": {"until": until}}
    assert load(model, encode(plain, "result")).until.until == until
    with pytest.raises(AnnotationMismatch, match="in the future"):
        save(model, plain)
    with pytest.raises(AnnotationMismatch, match="in the future"):
        adapter_of(model).load(plain)


@pytest.mark.parametrize("model", [Offer, Token, Lease])
def test_model_that_expires_before_it_is_returned_is_saved(model: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    value = model(until=DEADLINE)
    monkeypatch.setattr(Clock, "now", DEADLINE + DAY)
    assert load(model, save(model, value)) == value


@pytest.mark.parametrize(
    ("hint", "plain"),
    [
        (Offer, {}),
        (Offer, {"until": "soon"}),
        (Offer, {"until": DEADLINE, "File": 5}),
        (Lease, {"until": "soon"}),
        (Lease, {"end": DEADLINE}),
        (EXPIRING["wrap"], {"until": []}),
        (model_with(IPv4Address), {"until": DEADLINE}),
        (model_with(Annotated[int, Field(gt=0)]), {"until": 0}),
    ],
)
def test_value_with_another_structure_is_refused(hint: Any, plain: Any) -> None:
    with pytest.raises(AnnotationMismatch):
        load(hint, encode(plain, "result"))


@pytest.mark.parametrize(("hint", "expected"), [(Offer | OldOffer, OldOffer), (Lease | OldLease, OldLease)])
def test_validators_choose_the_class_of_untagged_data(hint: Any, expected: type) -> None:
    assert type(load(hint, encode({"until": DEADLINE - 2 * DAY}, "result"))) is expected


class Event(BaseModel, frozen=True, extra="forbid"):
    id: UUID = Field(default_factory=uuid4)
    trace: UUID = Field(default_factory=uuid4, exclude=True)
    password: str = Field(default_factory=lambda: "hunter2", exclude=True)
    _nonce: UUID = PrivateAttr(default_factory=uuid4)


@dataclass(frozen=True)
class Entry:
    event: Event = field(default_factory=Event)
    id: str = field(init=False, default_factory=lambda: uuid4().hex)


@attrs.frozen
class Note:
    id: UUID = attrs.field(init=False, factory=uuid4)


@pytest.mark.parametrize("model", [Event, Entry, Note])
def test_default_factory_has_one_value_in_all_loads(model: Any) -> None:
    value, data = model(), save(model, {})
    assert load(model, data) == load(model, data)
    assert load(model, save(model, value)) == value
    assert b"hunter2" not in data.data + zlib.decompress(data.corrections)


def test_ordinary_model_is_saved_as_its_fields() -> None:
    assert save(OldOffer, OldOffer(until=DEADLINE)) == (encode({"until": DEADLINE}, "result"), b"", None)


class Colour(Enum):
    RED = "red"


def test_enum_member_and_its_value_stay_distinct() -> None:
    hint, value = list[Colour | str], [Colour.RED, "red"]
    assert load(hint, save(hint, value)) == value


class Price(BaseModel, frozen=True):
    cents: Annotated[int, AfterValidator(lambda euros: 100 * euros)]
    note: str | None = None


@dataclass
class Fee:
    cents: int
    label: str = field(init=False)

    def __post_init__(self) -> None:
        self.cents *= 100
        self.label = f"{self.cents} cents"


@attrs.frozen
class Tax:
    _cents: int = attrs.field(converter=lambda euros: 100 * euros)


@pytest.mark.parametrize("model", [Price, Fee, Tax])
def test_conversion_applies_once(model: Any) -> None:
    hint, value = dict[str, tuple[model, ...]], {"a": (model(cents=1), model(cents=2))}
    saved = save(hint, value)
    assert (load(hint, saved), saved.difference) == (value, None)
    saved = save(model, {"cents": 1})
    assert (load(model, saved), saved.difference) == (model(cents=1), None)


def test_data_without_corrections_loads_as_released() -> None:
    assert load(Price, encode({"cents": 100}, "result")).cents == 10_000


def test_unset_fields_stay_unset() -> None:
    assert load(Price, save(Price, Price(cents=1))).model_fields_set == {"cents"}


def test_field_is_still_converted_to_its_annotation() -> None:
    @dataclass
    class Upload:
        file: Path
        lease: OldLease

    fields: Any = "a", {"until": DEADLINE}
    assert load(Upload, save(Upload, Upload(*fields))) == Upload(Path("a"), OldLease(DEADLINE))


def test_correction_skips_a_field_whose_type_has_changed() -> None:
    assert type(load(create_model("Price", cents=(float, ...)), save(Price, Price(cents=1))).cents) is float


def test_class_tag_that_0_5_0_has_stored_beside_the_data_is_applied() -> None:
    data = bytes.fromhex("81a5756e74696cc7190595b3323032302d30312d30325430303a30303a303000c0c0c0")
    corrections = bytes.fromhex("789c9bd4c8b0d42735b13875020016c20433")
    assert load_saved(adapter_of(Lease | OldLease), data, corrections) == Lease(DEADLINE)


class LongOffer(OldOffer):
    days: int = 1


@pytest.mark.parametrize(
    ("hint", "value", "difference"),
    [
        (RootModel[OldOffer], RootModel[OldOffer](LongOffer(until=DEADLINE)), ".root"),
        (dict[str, Event], {"secret": Event(password="secret")}, "[...].password"),
        (dict[str, Fee], defaultdict(list), None),
        (RootModel[float], RootModel[float](float("nan")), None),
    ],
)
def test_remaining_difference_is_named(hint: Any, value: Any, difference: str | None) -> None:
    assert save(hint, value).difference == difference
