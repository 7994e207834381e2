"""Tests that lazy dataclasses behave like those of the standard library."""

from __future__ import annotations

import dataclasses
import inspect
import pickle
from dataclasses import field
from typing import Any

import pytest

from zhero._model.schema.values import TaskSpec
from zhero._system.lazy_dataclass import dataclass


@pytest.fixture(params=[dataclass, dataclasses.dataclass], ids=["lazy", "standard"])
def decorate(request: pytest.FixtureRequest) -> Any:
    return request.param


def make_parcel_class(decorate: Any, *, frozen: bool) -> Any:
    """Return a new dataclass that has not been used yet."""

    class Parcel:
        to: str
        sender: str = field(repr=False)
        grams: int = 1
        note: str = field(default="", repr=False)
        items: list[str] = field(default_factory=list[str])

    return decorate(slots=True, frozen=frozen)(Parcel)


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize("is_described_first", [False, True])
def test_fields_are_set_from_arguments_or_from_their_defaults(
    decorate: Any, frozen: bool, is_described_first: bool
) -> None:
    cls = make_parcel_class(decorate, frozen=frozen)
    if is_described_first:
        assert len(dataclasses.fields(cls)) == 5
    first, second = cls("ann", sender="bob"), cls("ann", "bob")
    assert first == second
    assert first.items is not second.items
    assert dataclasses.astuple(first) == ("ann", "bob", 1, "", [])
    assert dataclasses.replace(first, grams=2, items=["tea"]) == cls("ann", "bob", 2, "", ["tea"])
    assert str(inspect.signature(cls).parameters["grams"]) == "grams: 'int' = 1"


def test_missing_argument_error_names_the_class(decorate: Any) -> None:
    with pytest.raises(TypeError, match=r"Parcel.__init__\(\) missing 1 required positional argument: 'sender'"):
        make_parcel_class(decorate, frozen=False)("ann")


def test_frozen_instance_rejects_assignment(decorate: Any) -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        make_parcel_class(decorate, frozen=True)("ann", "bob").to = "eve"


def test_fields_can_be_left_out_of_comparisons_and_the_repr(decorate: Any) -> None:
    @decorate(slots=True, frozen=True)
    class Login:
        name: str
        secret: str = field(default="", repr=False)
        at_ms: int = field(default=0, compare=False)

    assert len({Login("a", "x", 1), Login("a", "x", 2), Login("a", "y", 1)}) == 2
    assert repr(Login("a", "x", 1)).endswith("Login(name='a', at_ms=1)")


def test_class_without_fields_works(decorate: Any) -> None:
    cls = decorate(slots=True)(type("Empty", (), {}))
    assert cls() == cls()


def test_required_field_cannot_follow_a_default(decorate: Any) -> None:
    class Wrong:
        grams: int = 1
        to: str

    with pytest.raises(TypeError, match="non-default argument 'to'"):
        decorate(slots=True)(Wrong)(1, "ann")


def test_instance_can_be_pickled() -> None:
    assert pickle.loads(pickle.dumps(TaskSpec("hello"))) == TaskSpec("hello")
