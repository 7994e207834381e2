"""Tests of the detection of annotations whose values cannot be serialized."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import InitVar, dataclass
from typing import Any, Generic, Literal, NotRequired, TypedDict, TypeVar

import pytest
from pydantic import BaseModel, create_model

from zhero._model.codec.annotations import AnnotationScope
from zhero._model.codec.obstacles import find_obstacle

T = TypeVar("T")


class Connection: ...


@dataclass(frozen=True)
class Box(Generic[T]):
    item: T


@dataclass
class Sealed:
    key: InitVar[str]


class Open(TypedDict):
    connection: Connection


class Closed(TypedDict):
    connection: NotRequired[Connection]


class Client(BaseModel, arbitrary_types_allowed=True):
    connection: Connection


class IdleClient(BaseModel, arbitrary_types_allowed=True):
    connection: Connection | None = None


class Early(BaseModel):
    late: Late


class Late(BaseModel, defer_build=True): ...


@dataclass
class Mixed:
    either: Late | Connection


Unfinished = create_model("Unfinished", part=("Missing", ...))


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        ("list[Connection]", "Connection cannot be serialized"),
        ("dict[str, list[Connection]] | None", "Connection cannot be serialized"),
        ("tuple[int, Connection]", "Connection cannot be serialized"),
        ("Box[Box[Connection]]", "Box.item: Box.item: Connection cannot be serialized"),
        (Box[Callable[[], int]], "Box.item: Callable cannot be serialized"),
        ("Open", "Open.connection: Connection cannot be serialized"),
        ("Box[Sealed]", "Sealed does not store 'key'"),
        ("dict[Box[int], int]", "a model cannot be the key of a dict"),
        ("Client", "Connection cannot be serialized"),
        ("Client | None", "Connection cannot be serialized"),
        ("list[Client]", "Connection cannot be serialized"),
        ("Mixed", "Mixed.either: Unable to generate"),
        ("Unfinished", "defined"),
    ],
)
def test_certain_failure_is_reported(hint: Any, expected: str) -> None:
    assert expected in str(find_obstacle(hint, AnnotationScope(__name__)))


@pytest.mark.parametrize(
    "hint",
    [
        *(None, Any, object, T, Literal["a"], Sequence[int], tuple[int, ...], tuple[()], dict[str, Any], list[object]),
        *("Missing", "list['Missing']", "Box[Connection | None]", "Box[list[Connection]]", "list[Connection | int]"),
        *("Closed", "IdleClient", "Early", "Late", "list[Early]", "list[Exception]", "Mixed | int"),
    ],
    ids=str,
)
def test_annotation_that_can_work_is_accepted(hint: Any) -> None:
    assert find_obstacle(hint, AnnotationScope(__name__)) is None
