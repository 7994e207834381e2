"""Tests of annotations with generic classes, aliases and the forms of `typing_extensions`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Generic, NamedTuple, NotRequired, ReadOnly, TypeAliasType, TypeVar

import pytest
from pydantic import BaseModel
from typing_extensions import TypedDict

from tests.support.adapters import assert_round_trip

T = TypeVar("T")
FILE = Path("a")


class Upload(TypedDict):
    file: ReadOnly[Path]
    copy: NotRequired[ReadOnly[Path]]


class User(BaseModel):
    name: str


class Order(TypedDict):
    buyer: NotRequired[User]
    seller: Annotated[ReadOnly[User], "text"]


@dataclass
class Page(Generic[T]):
    items: list[T]
    next: Page[T] | None = None


@dataclass
class FilePage(Page[Path], Generic[T]):
    extra: T | None = None


class Pair(NamedTuple, Generic[T]):
    first: T


class Reply(TypedDict, Generic[T]):
    data: T


class FileReply(Reply[Path]): ...


Several = TypeAliasType("Several", list[T], type_params=(T,))
Tree = TypeAliasType("Tree", "Path | list[Tree]")
Team = TypeAliasType("Team", User | list["Team"])


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Upload, {"file": FILE, "copy": FILE}),
        (Order, {"buyer": User(name="a"), "seller": User(name="b")}),
        (Path | Upload, {"file": FILE}),
        (Page[Path], Page([FILE], Page([FILE]))),
        (Page[User], Page([User(name="a")])),
        (Page, Page([1])),
        (tuple[Page[Path], Page[str]], (Page([FILE]), Page(["a"]))),
        (Page[Page[Path]], Page([Page([FILE])])),
        (FilePage[User], FilePage([], extra=User(name="a"))),
        (FilePage[str], FilePage([FILE], extra="a")),
        (Pair[Path], Pair(FILE)),
        (Reply[Path], {"data": FILE}),
        (FileReply, {"data": FILE}),
        (Several[Path], [FILE]),
        (Tree, [FILE, [[FILE]]]),
        (Team, [[User(name="a")]]),
    ],
)
def test_value_round_trips(hint: Any, value: Any) -> None:
    assert_round_trip(hint, value)


def test_frozendict_is_restored_from_its_annotation() -> None:
    assert_round_trip(frozendict[str, int], frozendict(a=1))
    assert_round_trip(frozendict[str, Path], frozendict(a=Path("b")))
