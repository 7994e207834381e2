"""Tests of argument and result types, across annotations, executors, and inline or queued runs.

Each combination must either round-trip correctly or be rejected with advice before anything is queued. Each task
returns the `repr` of the value that it received, together with the value.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from pathlib import Path
from typing import Any, NamedTuple, TypedDict
from uuid import UUID

import pytest

import zhero
from tests.support.fake_hub import enqueue_all
from tests.support.seeds import variants
from zhero._api.tasks.enqueue import prepare_texts, submit
from zhero._api.tasks.template import JobTemplate

TIMEOUT_S = 30


class Colour(Enum):
    RED = "red"


class Size(StrEnum):
    SMALL = "small"


class Point(NamedTuple):
    x: int
    colour: Colour


class Hit(TypedDict):
    at: Point
    score: int


class Email(str): ...


class FrozenDatetime(datetime):
    """A subclass like those of libraries that freeze time."""


@dataclass
class Item:
    price: Decimal
    colour: Colour


@dataclass
class Order:
    id: UUID
    items: list[Item]
    file: Path


TIMESTAMP = datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC)
ORDER = Order(UUID(int=1), [Item(Decimal("1.10"), Colour.RED)], Path("a/b"))

VALUES: dict[str, tuple[Any, Any]] = {
    "int": (int, 5),
    "str": (str, "ann"),
    "bytes": (bytes, b"\x00"),
    "tuple": (tuple[int, str], (1, "a")),
    "set": (set[int], {1}),
    "datetime": (datetime, TIMESTAMP),
    "date": (date, date(2026, 1, 2)),
    "time": (time, time(1, 2)),
    "timedelta": (timedelta, timedelta(days=1)),
    "Decimal": (Decimal, Decimal("1.10")),
    "UUID": (UUID, UUID(int=5)),
    "Path": (Path, Path("a/b")),
    "Enum": (Colour, Colour.RED),
    "StrEnum": (Size, Size.SMALL),
    "NamedTuple": (Point, Point(1, Colour.RED)),
    "TypedDict": (Hit, {"at": Point(1, Colour.RED), "score": 2}),
    "dataclass": (Order, ORDER),
    "a class that derives from str": (Email, Email("ann@example.com")),
    "OrderedDict": (OrderedDict[str, int], OrderedDict(a=1)),
    "a frozen datetime": (FrozenDatetime, FrozenDatetime(2026, 1, 2, tzinfo=UTC)),
}
"""The annotation and an example value of each type."""

try:
    import pydantic

    class Model(pydantic.BaseModel):
        colour: Colour
        file: Path
        at: datetime

    VALUES["pydantic"] = (Model, Model(colour=Colour.RED, file=Path("a"), at=TIMESTAMP))
except ImportError:
    pass

try:
    import attrs

    @attrs.define
    class Parcel:
        colour: Colour
        weight: Decimal

    VALUES["attrs"] = (Parcel, Parcel(Colour.RED, Decimal(1)))
except ImportError:
    pass

CONTAINERS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "itself": (lambda hint: hint, lambda value: value),
    "list": (lambda hint: list[hint], lambda value: [value, value]),
    "dict": (lambda hint: dict[str, hint], lambda value: {"a": value}),
    "optional": (lambda hint: hint | None, lambda value: value),
    "union": (lambda hint: hint | float | list[bool], lambda value: value),
}
"""For each container: a function that wraps the annotation, and one that wraps the value."""


def make_task(name: str, hint: Any, executor: str) -> zhero.Task:
    """Return a task whose parameter and result have the annotation `hint`."""
    if executor == "async":

        async def echo(value: Any) -> Any:
            return describe(value), value

    else:

        def echo(value: Any) -> Any:
            return describe(value), value

    echo.__annotations__ = {"value": hint, "return": tuple[str, hint]}
    echo.__qualname__ = echo.__name__ = name
    return zhero.task(name=name, executor=executor)(echo)  # type: ignore[call-overload]


def describe(value: object) -> str:
    return repr(value)


# Child processes import their tasks from this module by name, so all tasks are created at import time.
TASKS = {
    (kind, container, executor): make_task(f"{kind}, {container}, {executor}".replace(" ", "_"), wrap(hint), executor)
    for kind, (hint, _) in VALUES.items()
    for container, (wrap, _) in CONTAINERS.items()
    for executor in ("async", "thread", "process")
}
globals().update({task.name: task for task in TASKS.values()})


@pytest.mark.anyio
@pytest.mark.parametrize("executor", variants(["async", "thread", "process"], in_ci=["async"]))
async def test_annotated_values_round_trip(executor: str) -> None:
    combinations = {key: task for key, task in TASKS.items() if key[2] == executor}
    async with zhero.Node(tasks=list(combinations.values())) as node:
        wrong: list[str] = []
        for (kind, container, _), task in combinations.items():
            value = CONTAINERS[container][1](VALUES[kind][1])
            inline = task.run(value)
            enqueue_methods = {
                "inline": await inline if executor == "async" else inline,
                "queued": await (await task.enqueue(value)).result(TIMEOUT_S),
                "by name": await (await node.enqueue(task.name, {"value": value})).result(TIMEOUT_S),
            }
            wrong += [
                f"{kind}, {container}, {method}: {result}"
                for method, result in enqueue_methods.items()
                if result != (describe(value), value)
            ]
        assert not wrong, "\n".join(wrong)


REFUSED = {"Path", "Enum", "dataclass", "pydantic", "attrs", "NamedTuple", "TypedDict"}
"""Types that do not equal their plain-data form, so that they can be restored only with an annotation."""


@zhero.task
async def unannotated(value):  # type: ignore[no-untyped-def]
    return value


@zhero.task
async def of_anything(value: Any, **more: object) -> Any:
    return value


@pytest.mark.anyio
@pytest.mark.parametrize("kind", variants(VALUES, in_ci=["int"]))
async def test_unannotated_value_either_arrives_unchanged_or_is_rejected(kind: str) -> None:
    value = VALUES[kind][1]
    async with zhero.Node(tasks=[unannotated, of_anything]) as node:
        for task in (unannotated, of_anything):
            enqueue_methods = (
                lambda task=task: task.run([value]),
                lambda task=task: task.enqueue([value]),
                lambda task=task: node.enqueue(task.name, {"value": [value]}),
            )
            for method in enqueue_methods:
                if kind in REFUSED:
                    with pytest.raises(zhero.ParamsInvalid, match=r"params\['value'\]\[0\].* annotations name them"):
                        await method()
                else:
                    result = await method()
                    assert (await result.result(TIMEOUT_S) if isinstance(result, zhero.Job) else result) == [value]


@zhero.task(retries=3)
async def order_of(order: Order) -> Order:
    return order


@pytest.mark.anyio
async def test_job_whose_arguments_do_not_match_their_type_annotations_becomes_a_failed_job() -> None:
    """A member with an older model may enqueue such a job. The error names the field."""

    async with zhero.Node(tasks=[order_of], cluster="types") as node:
        (sent,) = await enqueue_all(node, "order_of", [{"order": {"id": UUID(int=1), "file": "a"}}])
        with pytest.raises(zhero.JobFailed, match=r"params\['order'\]: Order needs the field 'items'"):
            await node.result(sent.id, TIMEOUT_S)
        (dead,) = (await node.failed_jobs()).values()
        assert dead.attempt == 1


@zhero.task
async def deploy(version: str, count: int, at: date | None = None, tags: list[str] = []) -> str:  # noqa: B006  # only read
    return repr((version, count, at, tags))


@pytest.mark.anyio
async def test_command_line_arguments_are_converted_to_the_annotated_parameter_types() -> None:
    texts = {"version": "2", "count": "3", "at": "2026-01-02", "tags": '["a"]'}
    async with zhero.Node(tasks=[deploy], cluster="typed"), zhero.Client("typed") as client:
        (job,) = await submit(client, prepare_texts(client, JobTemplate("deploy"), {}, texts))
        assert await job.result(TIMEOUT_S) == repr(("2", 3, date(2026, 1, 2), ["a"]))
        with pytest.raises(zhero.ParamsInvalid, match="deploy: argument 'count': 'three' cannot be parsed as int"):
            await submit(client, prepare_texts(client, JobTemplate("deploy"), {}, {**texts, "count": "three"}))
