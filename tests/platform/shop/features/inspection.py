"""Requests with which the rig looks at the cluster."""

import asyncio
import time

from ..recording import record
from ..routes import route
from .carts import UNREAD_TASK

LAST_CARTS_S = 10


@route()
async def members(node, key):
    return [member.name for member in node.members() if member.standing == "alive"]


@route()
async def owner(node, key):
    return getattr(node.owner, "name", None)


@route()
async def record_state(node, key):
    """Record what the cluster still holds. A job that must not run leaves no other evidence that it exists."""
    parents = await unfinished_carts(node)
    stored = [job for task in ("distant", "paused") for job in (await node.all_jobs(task, limit=1000)).values()]
    dead = (await node.failed_jobs(limit=1000)).values()
    await record_job_history(node)
    record(
        "state",
        stored=[[job.name, job.params.get("key")] for job in stored],
        dead=[[job.name, job.params.get("key", job.params.get("flow")), str(job.error)] for job in dead],
        parents=[[job.id, job.reason.text if job.reason else job.stage] for job in parents],
        losses=[loss.node for loss in (await node.status()).losses],
        lost_shards=(await node.stats()).lost_shards,
    )
    return True


async def unfinished_carts(node):
    """Wait until the carts have ended after their last steps, and their unread messages are reported."""
    until = time.monotonic() + LAST_CARTS_S
    while True:
        jobs = [job for task in ("cart", UNREAD_TASK) for job in (await node.all_jobs(task, limit=1000)).values()]
        if not jobs or time.monotonic() > until:
            return jobs
        await asyncio.sleep(0.2)


async def record_job_history(node):
    asked_at, keys, after = time.monotonic(), [], None
    while True:
        page = await node.history("step", status="succeeded", limit=1000, after=after)
        keys += [job.params["key"] for job in page]
        if (after := page.more) is None:
            break
    record("job_history", asked_at=asked_at, keys=keys)
