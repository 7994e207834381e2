"""Retries and failed jobs."""

import zhero

from ..recording import PlannedFailure, accepting, running
from ..routes import route


@zhero.task(retries=1, backoff=1)
async def flaky(key: str) -> None:
    """Fail once. The single retry is needed, so a deploy that uses it up causes a failed job."""
    with running("flaky", key):
        if zhero.current().attempt == 1:
            raise PlannedFailure


@zhero.task
async def broken(key: str) -> None:
    with running("broken", key):
        raise PlannedFailure


@route(every_s=1)
async def send_flaky(node, key):
    with accepting("flaky", key):
        await node.enqueue(flaky, {"key": key})


@route(every_s=0)
async def send_broken(node, key):
    with accepting("broken", key, expect="dead"):
        await node.enqueue(broken, {"key": key})
