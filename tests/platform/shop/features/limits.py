"""Concurrency limits, rate limits, ordering and pauses. Jobs arrive in bursts, so that each limit has work to do."""

import asyncio
import os
from typing import Annotated

import zhero

from ..recording import accepting, record, running
from ..routes import route

SHARED = zhero.Limit("shared", running=2)
LIMITS_CHANGED = os.environ.get("SHOP_LIMITS") == "changed"
"""Whether this instance belongs to the release that a deploy has installed."""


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


@zhero.task(max_running=1 if LIMITS_CHANGED else None)
async def tightened(key: str) -> None:
    """A deploy adds a limit. Until then, the jobs postpone themselves, so that every node has some that wait."""
    if not LIMITS_CHANGED and zhero.current().attempt <= 6:
        raise zhero.Snooze(run_in=0.5)
    with running("tightened", key, **({"limit": ["tightened", 1]} if LIMITS_CHANGED else {})):
        await asyncio.sleep(0.1)


@zhero.task(in_order=True, **({"rate": "50/s", "version": 2} if LIMITS_CHANGED else {"rate": "1/h"}))
async def loosened(key: str) -> None:
    """A deploy raises a rate. The jobs of the new release can run only after the whole backlog of the old one."""
    with running("loosened", key, limit=["loosened", 1]):
        pass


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


@route(every_s=1.5)
async def send_tightened(node, key):
    await send_burst(node, tightened, key, 4)


@route(every_s=2)
async def send_loosened(node, key):
    await send_burst(node, loosened, key, 1, in_order=True, expect="run" if LIMITS_CHANGED else "anything")


@route(every_s=0)
async def send_paused(node, key):
    await node.pause("paused")
    record("paused", task="paused")
    with accepting("paused", key, expect="stored"):
        await node.enqueue(paused, {"key": key})
