"""Scenarios for ordinary jobs, their options and workflows."""

import asyncio
from collections.abc import Callable
from typing import Any

import zhero

from .rig import Rig, finish, scenario
from .tasks import add_up, book, index, list_orders, orders, refresh, ship, ship_in_thread


@scenario(70)
async def round_trips(rig: Rig) -> None:
    def run_blocking() -> None:
        for order in orders(rig.count):
            ship_in_thread.enqueue_sync(**order).result_sync()

    async with rig.row("Enqueue and result, one at a time"):
        for order in orders(rig.count):
            await (await ship.enqueue(**order)).result()
    async with rig.row("Enqueue and result, blocking"):
        await asyncio.to_thread(run_blocking)
    async with zhero.Client() as client, rig.row("Enqueue and result, in a client"):
        for order in orders(rig.count):
            await (await client.enqueue(ship, order)).result()


@scenario(330)
async def job_options(rig: Rig) -> None:
    options: dict[str, Callable[[int], dict[str, Any]]] = {
        "plain": lambda order: {},
        "custom id": lambda order: {"id": f"order-{order}"},
        "priority": lambda order: {"priority": order % 41 - 20},
        "tags": lambda order: {"tags": {"tenant": f"t{order % 53}"}},
    }
    for name, options_of in options.items():
        async with rig.row(f"Job: {name}"):
            for order in orders(rig.count):
                await ship.options(**options_of(order["order"])).enqueue(**order)
            await rig.until_drained()
    async with rig.row("Job: `in_order` limit"):
        await finish(await book.enqueue_many(orders(rig.count)))
    async with rig.row("Job: item of a batch"):
        await finish([await index.enqueue(order) for order in range(rig.count)])
    async with rig.row("Enqueue: debounced"):
        for order in orders(rig.count):
            await refresh.options(run_in="1h").enqueue(**order)


@scenario(90)
async def workflows(rig: Rig) -> None:
    async with rig.row("Flow: chain"):
        flow = zhero.Flow("chain")
        step = flow.add(ship, 0)
        for _ in range(rig.count - 1):
            step = flow.add(ship, step)
        await finish([await flow.enqueue()])
    async with rig.row("Flow: map"):
        flow = zhero.Flow("map")
        flow.add(add_up, flow.map(ship, flow.add(list_orders, rig.count)))
        await finish([await flow.enqueue()])
