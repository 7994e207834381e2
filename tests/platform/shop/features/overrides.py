"""Limits that exist, or are strict enough, only through overrides.

Each override is set once, and the jobs are delayed. If a deploy or a fault loses an override but keeps the jobs, they
exceed their limit.
"""

import asyncio
import os
from pathlib import Path
from typing import Annotated

import zhero

from ..recording import accepting, running
from ..routes import route

TRIAL_CUSTOMER = 7
DELAY_S = 3


@zhero.task
async def throttled(key: str) -> None:
    with running("throttled", key, limit=["throttled", 1]):
        await asyncio.sleep(0.2)


@zhero.task
async def tiered(key: str, customer: Annotated[int, zhero.Limit(running=3)]) -> None:
    with running("tiered", key, limit=[f"tier of {customer}", 1 if customer == TRIAL_CUSTOMER else 3]):
        await asyncio.sleep(0.2)


@route(every_s=2)
async def send_overridden(node, key):
    status, marker = await node.status(), Path(f"{os.environ['SHOP_EVENTS']}.overridden")
    if not (marker.exists() or any(member.version.startswith("0.4.") for member in status.members)):
        await node.set_limit(throttled, running=1)
        await node.set_limit("tiered", key=TRIAL_CUSTOMER, running=1)
        marker.touch()
    elif status.limit_overrides == 2:  # Some scenarios destroy all state on purpose.
        for index, customer in enumerate((TRIAL_CUSTOMER, TRIAL_CUSTOMER, 8)):
            await send_delayed(node, throttled, {"key": f"{key}.{index}"})
            await send_delayed(node, tiered, {"key": f"{key}.{index}", "customer": customer})


async def send_delayed(node, task, params):
    with accepting(task.name, params["key"], delay_s=DELAY_S):
        await node.enqueue(task, params, run_in=DELAY_S)
