"""Jobs that run once on every node."""

import zhero

from ..recording import accepting, process, running
from ..routes import route


@zhero.task(scope="all")
async def broadcast(key: str) -> None:
    with running("broadcast", f"{key}@{process()}"):
        pass


@route(every_s=2)
async def send_broadcast(node, key):
    targets = [
        member.name
        for member in node.members()
        if member.standing == "alive" and member.slots and "broadcast" in member.tasks
    ]
    with accepting("broadcast", key, expect="everywhere", targets=targets):
        await node.enqueue(broadcast, {"key": key})
