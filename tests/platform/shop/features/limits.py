"""Concurrency limits, rate limits, ordering and pauses. Jobs arrive in bursts, so that each limit has work to do."""

import asyncio
from typing import Annotated

import zhero

from ..recording import accepting, record, running
from ..routes import route

SHARED = zhero.Limit("shared", running=2)


@zhero.task(max_running=2)
async def limited(key: str) -> None:
    with running("limited", key, limit=["limited", 2]):
        await asyncio.sleep(0.4)


@zhero.task(limits=[SHARED])
async def keyed(key: str, customer: Annotated[int, zhero.Limit(running=1)]) -> None:
    with running("keyed", key, limit=[f"customer {customer}", 1]), running("shared", key, limit=["shared", 2]):
        await asyncio.sleep(0.3)


@zhero.task(rate="2/s")
async def rated(key: str) -> None:
    with running("rated", key, rate=2):
        pass


@zhero.task(in_order=True)
async def ordered(key: str) -> None:
    with running("ordered", key, limit=["ordered", 1]):
        await asyncio.sleep(0.1)


@zhero.task
async def paused(key: str) -> None:
    with running("paused", key):
        pass


async def send_burst(node, task, key, count, **rules):
    for index in range(count):
        with accepting(task.name, f"{key}.{index}", **rules):
            await node.enqueue(task, {"key": f"{key}.{index}"})


@route(every_s=1.5)
async def send_limited(node, key):
    await send_burst(node, limited, key, 4)


@route(every_s=1.5)
async def send_keyed(node, key):
    for index, customer in enumerate((0, 0, 1, 2)):
        with accepting("keyed", f"{key}.{index}"):
            await node.enqueue(keyed, {"key": f"{key}.{index}", "customer": customer})


@route(every_s=5)
async def send_rated(node, key):
    await send_burst(node, rated, key, 8)


@route(every_s=1)
async def send_ordered(node, key):
    await send_burst(node, ordered, key, 4, in_order=True)


@route(every_s=0)
async def send_paused(node, key):
    await node.pause("paused")
    record("paused", task="paused")
    with accepting("paused", key, expect="stored"):
        await node.enqueue(paused, {"key": key})
