"""A short-lived program that enqueues a few jobs and exits: `python -m shop.visitor client|node`."""

import asyncio
import sys

import zhero

from .node import make_node
from .recording import process, record_up
from .routes import HANDLERS


async def visit(kind):
    node = make_node()
    async with node if kind == "node" else zhero.Client() as hub:
        record_up()
        for name in ("send_plain", "send_delayed", "send_distant", "send_limited"):
            await HANDLERS[name](hub, f"{process()}-0")


if __name__ == "__main__":
    asyncio.run(visit(sys.argv[1]))
