"""Requests with which the rig looks at the cluster."""

from ..recording import record
from ..routes import route


@route()
async def members(node, key):
    return [member.name for member in node.members() if member.standing == "alive"]


@route()
async def owner(node, key):
    return getattr(node.owner, "name", None)


@route()
async def record_state(node, key):
    """Record what the cluster still holds. A job that must not run leaves no other evidence that it exists."""
    stored = [job for task in ("distant", "paused") for job in (await node.all_jobs(task, limit=1000)).values()]
    dead = (await node.failed_jobs(limit=1000)).values()
    record(
        "state",
        stored=[[job.name, job.params.get("key")] for job in stored],
        dead=[[job.name, job.params.get("key", job.params.get("flow")), str(job.error)] for job in dead],
        # The previous release reports no losses.
        losses=[loss.node for loss in getattr(await node.status(), "losses", ())],
        lost_shards=getattr(await node.stats(), "lost_shards", 0),
    )
    return True
