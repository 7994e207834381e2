"""Tasks that get a new argument in version 2 of the application, one with a higher `version` and one without."""

import os

import zhero

from ..recording import accepting, running
from ..routes import route

VERSION = int(os.environ.get("SHOP_VERSION", "1"))

if VERSION == 1:

    @zhero.task
    async def versioned(key: str) -> None:
        with running("versioned", key):
            pass

    @zhero.task
    async def unversioned(key: str) -> None:
        with running("unversioned", key):
            pass

else:

    @zhero.task(version=2)
    async def versioned(key: str, colour: str = "red") -> None:
        with running("versioned", key):
            pass

    @zhero.task
    async def unversioned(key: str, colour: str = "red") -> None:
        with running("unversioned", key):
            pass


@route(every_s=0.7)
async def send_changed(node, key):
    for task in (versioned, unversioned):
        with accepting(task.name, key):
            await node.enqueue(task, {"key": key} if VERSION == 1 else {"key": key, "colour": "blue"})
