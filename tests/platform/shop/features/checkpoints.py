"""A job that saves checkpoints and runs until the load ends, so that every stop of its node interrupts it."""

import asyncio
import os

import zhero

from ..recording import accepting, record, running
from ..routes import route


@zhero.task
async def export(key: str) -> None:
    job = zhero.current()
    page = job.saved or 0
    with running("export", key, resumed_from=page):
        while not os.path.exists(os.environ["SHOP_FINISH"]):
            page += 1
            await job.save(page)
            record("saved", task="export", key=key, checkpoint=page)
            await asyncio.sleep(0.3)


@route(every_s=0)
async def send_export(node, key):
    with accepting("export", key):
        await node.enqueue(export, {"key": key})
