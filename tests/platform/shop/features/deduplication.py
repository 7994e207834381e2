"""Unique jobs and jobs with their own id. Each is enqueued twice, on different nodes, and must run once."""

import zhero

from ..recording import PlannedFailure, accepting, running
from ..routes import follow_up, route


@zhero.task(unique=zhero.Unique("key", per=3600))
async def unique(key: str) -> None:
    with running("unique", key):
        pass


@zhero.task(unique=zhero.Unique("page", then="again"), retries=1, backoff=0.1)
async def newest(page: str, key: str) -> None:
    """Enqueue a newer job and fail. The newer job must run in place of the retry."""
    job = zhero.current()
    with running("newest", key):
        if key == page:
            assert job.tries == 1, "a superseded job was retried"
            with accepting("newest", f"{page} {job.attempt}", expect="anything"):
                await job.node.enqueue(newest, {"page": page, "key": f"{page} {job.attempt}"})
            raise PlannedFailure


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


@route(every_s=2)
async def send_newest(node, key):
    await node.enqueue(newest, {"page": key, "key": key})


@route(every_s=1.5)
async def send_identified(node, key):
    await repeat_identified(node, key)
    return follow_up(repeat_identified, key, after_s=1)


@route()
async def repeat_identified(node, key):
    with accepting("identified", key):
        await node.enqueue(identified, {"key": key}, id=f"identified-{key}")
