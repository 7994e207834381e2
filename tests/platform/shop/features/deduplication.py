"""Unique jobs and jobs with their own id. Each is enqueued twice, on different nodes, and must run once."""

import zhero

from ..recording import accepting, running
from ..routes import follow_up, route


@zhero.task(unique=zhero.Unique("key", per=3600))
async def unique(key: str) -> None:
    with running("unique", key):
        pass


@zhero.task
async def identified(key: str) -> None:
    with running("identified", key):
        pass


@route(every_s=1.5)
async def send_unique(node, key):
    await repeat_unique(node, key)
    return follow_up(repeat_unique, key, after_s=1)


@route()
async def repeat_unique(node, key):
    with accepting("unique", key, delay_s=2):
        await node.enqueue(unique, {"key": key}, run_in=2)


@route(every_s=1.5)
async def send_identified(node, key):
    await repeat_identified(node, key)
    return follow_up(repeat_identified, key, after_s=1)


@route()
async def repeat_identified(node, key):
    with accepting("identified", key):
        await node.enqueue(identified, {"key": key}, id=f"identified-{key}")
