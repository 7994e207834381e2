"""Tests of limits inside unions, aliases and models."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple, NewType, NotRequired, Optional, TypeAliasType, TypedDict

import attrs
import msgspec
import pydantic
import pytest

import zhero
from tests.support.seeds import variants
from zhero._api.tasks.template import definition_of
from zhero._model.codec.matching import read_param
from zhero._model.codec.values import encode
from zhero.testing import TestNode

ONE = zhero.Limit(running=1)
Customer = Annotated[int, ONE]
CustomerAlias = TypeAliasType("CustomerAlias", Customer)
CustomerId = NewType("CustomerId", Customer)


@dataclass(frozen=True)
class Order:
    customer: Customer
    number: int = 0
    parent: Order | None = None


@dataclass
class Refund:
    customer: Annotated[int, zhero.Limit(running=1)]
    reason: str


@dataclass
class Shipment:
    order: Order | None


@attrs.define
class AttrsOrder:
    _customer: Customer


class StructOrder(msgspec.Struct):
    customer: Customer


class ModelOrder(pydantic.BaseModel):
    customer: Customer
    partner: Customer | None = None


class DictOrder(TypedDict):
    customer: NotRequired[Customer]


class TupleOrder(NamedTuple):
    number: int
    customer: Customer


def task_with(annotation: Any, **options: Any) -> Any:
    async def sync(value: Any) -> None: ...

    sync.__annotations__["value"] = annotation
    return zhero.task(**options)(sync)


@pytest.mark.parametrize(
    ("annotation", "value", "paths"),
    variants(
        [
            (Customer | None, 7, ["value"]),
            (Optional[Customer], 7, ["value"]),  # noqa: UP045
            (CustomerAlias, 7, ["value"]),
            (CustomerId, 7, ["value"]),
            (Order, Order(7), ["value.customer"]),
            (Order | Refund, Refund(7, "late"), ["value.customer"]),
            (Shipment, Shipment(Order(7)), ["value.order.customer"]),
            (AttrsOrder, AttrsOrder(7), ["value.customer"]),
            (StructOrder, StructOrder(7), ["value.customer"]),
            (ModelOrder, ModelOrder(customer=7, partner=7), ["value.customer", "value.partner"]),
            (DictOrder, {"customer": 7}, ["value.customer"]),
            (TupleOrder, TupleOrder(1, 7), ["value.1"]),
        ],
        in_ci=[(Customer | None, 7, ["value"])],
    ),
)
def test_nested_limit_applies_to_the_annotated_value(annotation: Any, value: object, paths: list[str]) -> None:
    task = task_with(annotation)
    assert [(limit.name, limit.by) for limit in definition_of(task).spec.limits] == [
        (f"sync({path})", path) for path in paths
    ]

    async def scenario() -> None:
        async with TestNode([task], workers=0) as node:
            await task.enqueue(value)
            await task.enqueue(value)
            await node.advance()
            assert sum((await node.status()).limited.values()) == 1
            params = encode(dict(next(iter((await node.all_jobs()).values())).params), "params")
            assert {read_param(params, path) for path in paths} == {encode(7, "key")}

    asyncio.run(scenario())


def test_limit_is_found_in_a_default_value_and_in_a_dict_of_all_arguments() -> None:
    def by_default(customer: int = ONE) -> None: ...  # type: ignore[assignment]

    def by_dict(params: DictOrder) -> None: ...

    assert [
        limit.by for function in (by_default, by_dict) for limit in definition_of(zhero.task(function)).spec.limits
    ] == [
        "customer",
        "customer",
    ]


def test_omitted_model_counts_with_the_field_of_its_default() -> None:
    def sync(order: Order = Order(7)) -> None: ...

    assert [limit.default for limit in definition_of(zhero.task(sync)).spec.limits] == [encode(7, "key")]


@pytest.mark.parametrize(
    ("annotation", "options", "reason"),
    [(list[Customer], {}, "one value per job"), (Order, {"scope": "all"}, "cannot be combined with scope='all'")],
)
def test_nested_limit_that_cannot_apply_is_refused(annotation: Any, options: dict[str, Any], reason: str) -> None:
    with pytest.raises(zhero.TaskInvalid, match=reason):
        task_with(annotation, **options)


@pytest.mark.parametrize(("first", "second"), [(7, 7.0), ({"a": 1, "b": 2}, {"b": 2.0, "a": 1})])
def test_keys_compare_as_they_do_for_deduplication(first: object, second: object) -> None:
    assert len({read_param(encode({"key": value}, "params"), "key") for value in (first, second, "other")}) == 2


@pytest.mark.parametrize("order", [None, 7, "text", [], {}])
def test_missing_field_has_no_key(order: object) -> None:
    assert read_param(encode({"order": order}, "params"), "order.customer") is None
