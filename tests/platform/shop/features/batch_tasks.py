"""Batch tasks on the event loop and in child processes."""

import asyncio
from contextlib import ExitStack

import zhero

from ..recording import accepting, running
from ..routes import route

ITEM_COUNT = 12


@zhero.batch(size=5, wait=0.3, key=lambda key: int(key.rpartition(".")[2]) % 2)
async def index_pages(keys: list[str]) -> list[str]:
    with ExitStack() as stack:
        for key in keys:
            stack.enter_context(running("index_pages", key))
        if len(keys) > 5 or len({int(key.rpartition(".")[2]) % 2 for key in keys}) > 1:
            raise ValueError(f"these items must not share a call: {keys}")
        await asyncio.sleep(0.1)
    return keys


@zhero.batch(size=5, wait=0.3, executor="process", unique=True)
def embed_pages(keys: list[str]) -> None:
    with ExitStack() as stack:
        for key in keys:
            stack.enter_context(running("embed_pages", key, in_child=True))


@route(every_s=4)
async def send_pages(node, key):
    for task in (index_pages, embed_pages):
        for number in range(ITEM_COUNT):
            with accepting(task.name, f"{key}.{number}"):
                await node.enqueue(task, {"item": f"{key}.{number}"})
