"""Tests of the hash that identifies the arguments of a step."""

import enum
import functools
from dataclasses import dataclass, field
from datetime import date
from pathlib import PurePosixPath

import pydantic
import pytest

from zhero._api.steps.arguments import ArgumentHasher


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Item:
    colour: Colour
    tags: frozenset


class Order(pydantic.BaseModel):
    day: date
    token: pydantic.SecretStr


def pay(order, note="", *rest, **extra): ...


def with_added_default(order, added=3): ...


def digest(*args, function=pay, key=None, is_old=False, **kwargs):
    return ArgumentHasher("pay", function, key).read(args, kwargs, is_old=is_old).digest.hex()


def test_hash_never_changes_because_stored_records_depend_on_it():
    order = Order(day=date(2026, 1, 2), token="secret")
    values = [Item(Colour.RED, frozenset("abc")), order, PurePosixPath("/a"), {2: 1.5}]
    assert digest(values, note=b"x", is_old=True) == "f1d3ec2ba9ea51dd"
    assert digest(values, note=b"x") == "df22cb448c593d12"


def test_equal_calls_have_one_hash():
    assert digest(1) == digest(order=1.0) == digest(1, "") == digest(1, function=with_added_default)
    assert digest({"a": 1, "b": {2, 3}}, x=1, y=2) == digest({"b": {3, 2}, "a": 1}, y=2, x=1)
    assert (
        digest(1)
        == digest(object(), 1, function=lambda self, order: None, is_old=True)
        == digest(1, object(), key=("order",))
    )


@pytest.mark.parametrize("define", [dataclass, pydantic.dataclasses.dataclass, None])
def test_model_can_gain_fields_with_defaults(define):
    class Old(object if define else pydantic.BaseModel):
        number: int

    class New(Old):
        number: int
        note: str = ""
        tags: list = field(default_factory=list) if define else pydantic.Field(default_factory=list)

    New.__name__ = Old.__name__
    old, new = (define(Old), define(New)) if define else (Old, New)
    assert digest(old(number=1)) == digest(new(number=1)) != digest(new(number=1, tags=["a"]))


def test_different_calls_have_different_hashes():
    orders = [Order(day=date(2026, 1, 2), token=token) for token in "ab"]
    calls = [(1,), ("1",), (True,), (None,), (1, "a"), (1, "", 2), ([1],), ([[1]],), *[(order,) for order in orders]]
    assert len({*[digest(*call) for call in calls], digest(1, x=2)}) == len(calls) + 1


def test_call_that_does_not_fit_the_function_names_the_step():
    with pytest.raises(TypeError, match="step pay: missing a required argument"):
        digest()


def with_session(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(object(), *args, **kwargs)

    return wrapper


def with_unreadable_session(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs, **{"session": object()}))


@pytest.mark.parametrize("key", [None, ("order",)])
@pytest.mark.parametrize(
    "function", [with_session(lambda session, order: None), with_unreadable_session(lambda order, session: None)]
)
def test_argument_that_a_decorator_supplies_is_ignored(function, key):
    assert digest(7, function=function, key=key) == digest(order=7, function=function, key=key) == digest(7)


def test_key_names_the_parameters_that_the_caller_passes():
    function = with_session(lambda session, order=0, at=None: None)
    assert digest(7, "noon", function=function, key=("order",)) == digest(7)
