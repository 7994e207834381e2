"""Named queues, limits per host, jobs that expire and failure handlers."""

import asyncio
import socket

import zhero

from ..recording import PlannedFailure, accepting, process, running
from ..routes import route

VIDEO_SLOTS = 1
EXPIRES_S = 1.5


@zhero.task(queue="video", expires=3600)
async def transcode(key: str) -> None:
    """Run in the slots of the queue. The deadline is far away, so every job must run."""
    with running("transcode", key, limit=[f"video slots of {process()}", VIDEO_SLOTS]):
        await asyncio.sleep(0.15)


@zhero.task(limits=[zhero.Limit("gpu", running=1, per="host")])
async def infer(key: str) -> None:
    with running("infer", key, limit=[f"gpu of {socket.gethostname()}", 1]):
        await asyncio.sleep(0.15)


@zhero.task(expires=EXPIRES_S, max_running=1)
async def send_code(key: str) -> None:
    with running("send_code", key):
        await asyncio.sleep(0.7)


@zhero.task
async def notify_declined(arguments: dict[str, str], error: str) -> None:
    with running("notify_declined", arguments["key"], handles="charge"):
        if "PlannedFailure" not in error:
            raise ValueError(f"the failure handler received the error {error!r}")


@zhero.task(on_failure=notify_declined)
async def charge(key: str) -> None:
    with running("charge", key):
        if key.endswith(".declined"):
            raise PlannedFailure


async def send_at_once(node, task, key, count, **rules):
    keys = [f"{key}.{index}" for index in range(count)]
    with accepting(task.name, *keys, **rules):
        await node.enqueue_many(task, [{"key": key} for key in keys])


@route(every_s=3)
async def send_videos(node, key):
    """Send more jobs than most clusters have processes, so that some must wait for a slot of the queue."""
    await send_at_once(node, transcode, key, 8)


@route(every_s=3)
async def send_inferences(node, key):
    await send_at_once(node, infer, key, 5)


@route(every_s=5)
async def send_codes(node, key):
    """Send so many jobs that the last one would start long after its deadline."""
    await send_at_once(node, send_code, key, 12, expect="anything", expires_s=EXPIRES_S)


@route(every_s=2)
async def send_charges(node, key):
    paid, declined = f"{key}.paid", f"{key}.declined"
    with accepting("charge", paid):
        await node.enqueue(charge, {"key": paid})
    with accepting("charge", declined, expect="dead"), accepting("notify_declined", declined):
        await node.enqueue(charge, {"key": declined})
