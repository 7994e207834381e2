"""Annotations in a module without `from __future__ import annotations`, which Python evaluates when they are read."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import pytest

import zhero
from zhero.testing import TestNode

if TYPE_CHECKING:
    from collections.abc import Sized

pytestmark = pytest.mark.anyio


@zhero.step
async def weigh(order: Order, note: Sized) -> Order:
    return Order(order.weight + len(note))


@zhero.task(unique=True)
async def ship(order: Order | None, note: Sized, account: Annotated[int, zhero.Limit(running=1)] = 0) -> Order:
    assert isinstance(order, Order)
    return await weigh(order, note)


@zhero.batch(size=2, wait=0.01)
async def index(orders: list[Order]) -> list[Order]:
    return [Order(order.weight * 2) for order in orders]


@dataclass
class Order:
    weight: int


async def test_task_and_step_may_use_later_names_and_names_for_type_checkers():
    async with TestNode([ship]) as node:
        job = await ship.enqueue(Order(1), "abc")
        await node.advance()
        assert await job.result() == Order(4)


async def test_batch_task_may_use_a_later_name():
    async with TestNode([index]) as node:
        jobs = await index.enqueue_many([Order(1), Order(2)])
        await node.advance(1)
        assert [await job.result() for job in jobs] == [Order(2), Order(4)]
