"""Flows, and jobs that enqueue other jobs and wait for them."""

import asyncio

import zhero

from ..recording import accepting, running
from ..routes import route


@zhero.task
async def step(key: str) -> str:
    with running("step", key):
        return key


@zhero.task
async def total(parts: list[str], key: str) -> None:
    with running("total", key):
        if parts != [f"{key}.0", f"{key}.1"]:
            raise ValueError(f"the steps of flow {key} returned {parts}")


@zhero.task
async def parent(api: zhero.Node, key: str) -> None:
    """Work long enough to be running when a drain begins, then use the cluster."""
    with running("parent", key):
        await asyncio.sleep(0.8)
        child = f"{key}.{zhero.current().attempt}.child"
        with accepting("step", child):
            job = await api.enqueue(step, {"key": child})
        await job.result()
        await send_flow(api, f"{child}.flow")


@route(every_s=2)
async def send_flow(node, key):
    keys = [f"{key}.0", f"{key}.1"]
    flow = zhero.Flow("shop").on(node)
    flow.add(total, [flow.add(step, keys[0]), flow.add(step.options(run_in=1), keys[1])], key)
    with accepting("total", key), accepting("step", *keys):
        await flow.enqueue()


@route(every_s=0.7)
async def send_parent(node, key):
    with accepting("parent", key):
        await node.enqueue(parent, {"key": key})
