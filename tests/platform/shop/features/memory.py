"""A job that uses up the memory of its pod. It only announces that; the scenario then kills the pod."""

import asyncio

import zhero

from ..recording import accepting, record, running
from ..routes import route


@zhero.task
async def hog(key: str) -> None:
    with running("hog", key):
        record("out_of_memory")
        await asyncio.sleep(3600)


@route()
async def send_hog(node, key):
    with accepting("hog", key, expect="anything"):
        await node.enqueue(hog, {"key": key})
