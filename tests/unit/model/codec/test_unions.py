"""Tests that the alternatives of a union keep their classes in a round trip."""

from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from enum import Enum
from typing import Annotated, Any, Literal, NewType

import pytest
from pydantic import BaseModel, Discriminator, Field, RootModel, Tag, create_model
from pydantic_core import core_schema
from typing_extensions import TypedDict

from tests.support.adapters import adapter_of, assert_round_trip
from zhero._model.codec.adapter import CLASS_TAG, AnnotationMismatch


class Kind(Enum):
    ON = "on"
    OFF = "off"


@dataclass(frozen=True)
class Square:
    side: int


@dataclass(frozen=True)
class Cube:
    side: int


@dataclass
class Text:
    content: str
    kind: Literal["text"] = "text"


@dataclass
class Thought:
    content: str
    kind: Literal["thought"] = "thought"


@dataclass
class On:
    kind: Literal[Kind.ON] = Kind.ON


@dataclass
class Off:
    kind: Literal[Kind.OFF] = Kind.OFF


class Cat(BaseModel, extra="forbid"):
    name: str


class Dog(BaseModel, extra="forbid"):
    name: str


class Query(TypedDict):
    text: str


class Drawing(TypedDict):
    shape: Square


class Switch(TypedDict):
    state: Kind


def kind_of(part: Any) -> Any:
    return part["kind"] if isinstance(part, dict) else part.kind


Part = Annotated[Annotated[Text, Tag("text")] | Annotated[Thought, Tag("thought")], Discriminator(kind_of)]
Count = NewType("Count", int)

UNIONS: dict[str, tuple[Any, list[Any]]] = {
    "equal dataclasses": (Square | Cube, [Square(1), Cube(1)]),
    "equal models": (Cat | Dog, [Cat(name="a"), Dog(name="a")]),
    "literals": (Text | Thought, [Text("a"), Thought("a")]),
    "discriminating field": (Annotated[Text | Thought, Field(discriminator="kind")], [Text("a"), Thought("a")]),
    "discriminating function": (Part, [Text("a"), Thought("a")]),
    "dataclass or dict": (Square | dict[str, int], [Square(1), {"other": 1}]),
    "model or dict": (Cat | dict[str, str], [Cat(name="a"), {"other": "a"}]),
    "lists": (list[Square] | list[Cube] | list[int], [[Square(1)], [Cube(1)], [1]]),
    "typed dicts": (Query | Drawing | Switch, [{"text": "a"}, {"shape": Square(1)}, {"state": Kind.ON}]),
    "new type": (Count | Square, [1, Square(1)]),
}


@pytest.mark.parametrize("name", UNIONS)
def test_alternative_keeps_its_class_at_any_depth(name: str) -> None:
    hint, values = UNIONS[name]
    record = make_dataclass("Record", [("parts", Sequence[hint])])
    model = create_model("Model", parts=(list[hint], ...))
    for value in values:
        assert_round_trip(hint, value)
    assert_round_trip(record, record(values))
    assert_round_trip(model, model(parts=values))
    assert_round_trip(RootModel[list[hint]], RootModel[list[hint]](values))


def test_model_follows_a_mapping_of_models() -> None:
    for value in (Square(1), {"a": Square(1)}):
        assert_round_trip(dict[str, Square] | Square, value)


def test_enum_member_discriminates_dataclasses() -> None:
    assert_round_trip(list[On | Off], [Off(), On()])


@pytest.mark.parametrize(
    ("hint", "value", "plain"),
    [
        (Square | Cube, Square(1), {"side": 1}),
        (Square | Cube, Cube(1), {"side": 1, "__zhero_class__": "Cube"}),
        (Cat | Dog, Cat(name="a"), {"name": "a"}),
        (Text | Thought, Thought("a"), {"content": "a", "kind": "thought"}),
    ],
)
def test_only_ambiguous_data_names_its_class(hint: Any, value: Any, plain: Any) -> None:
    assert adapter_of(hint).dump(value) == plain


@pytest.mark.parametrize(("hint", "fields"), [(Square | Cube, {"side": 1}), (Cat | Dog, {"name": "a"})])
def test_tag_cannot_select_a_class_outside_the_annotation(hint: Any, fields: dict[str, Any]) -> None:
    with pytest.raises(AnnotationMismatch, match="Text"):
        adapter_of(hint).load({**fields, CLASS_TAG: "Text"})


def test_discriminated_dataclass_may_have_a_value_that_pydantic_refuses() -> None:
    assert_round_trip(Part, Text(None))  # type: ignore[arg-type]


@dataclass(init=False)
class Usage:
    """A record that accepts any counters, like the `RequestUsage` of Pydantic AI."""

    tokens: int = 0

    def __init__(self, **counters: int) -> None:
        vars(self).update(counters)

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        return core_schema.no_info_plain_validator_function(
            lambda value: value if isinstance(value, cls) else cls(**value),
            serialization=core_schema.plain_serializer_function_ser_schema(vars),
        )


def test_record_with_its_own_schema_keeps_undeclared_attributes() -> None:
    adapter = adapter_of(Usage | Text)
    assert vars(adapter.load(adapter.dump(Usage(tokens=1, images=2)))) == {"tokens": 1, "images": 2}
