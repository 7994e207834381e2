"""Plain, delayed, woken and cancelled jobs, and results that are read on another node."""

import asyncio
import contextlib

import zhero

from ..recording import accepting, record, running
from ..routes import follow_up, route

DAY_S = 86_400


@zhero.task(result_ttl=3600)
async def plain(key: str) -> str:
    with running("plain", key):
        await asyncio.sleep(0.02)
    return key


@zhero.task
async def delayed(key: str) -> None:
    with running("delayed", key):
        pass


@zhero.task
async def distant(key: str) -> None:
    with running("distant", key):
        pass


@route(every_s=0.25)
async def send_plain(node, key):
    with accepting("plain", key):
        await node.enqueue(plain, {"key": key})


@route(every_s=0.5)
async def send_delayed(node, key):
    with accepting("delayed", key, delay_s=4):
        await node.enqueue(delayed, {"key": key}, run_in=4)


@route(every_s=1)
async def send_distant(node, key):
    with accepting("distant", key, expect="stored", delay_s=DAY_S):
        await node.enqueue(distant, {"key": key}, run_in=DAY_S)


@route(every_s=1.5)
async def send_cancelled(node, key):
    with accepting("delayed", key, delay_s=4):
        job = await node.enqueue(delayed, {"key": key}, run_in=4)
    return follow_up(cancel, f"{key},{job.id}")


@route()
async def cancel(node, argument):
    key, job_id = argument.split(",")
    record("cancelling", task="delayed", key=key)
    if await node.cancel(job_id):
        record("cancelled", task="delayed", key=key)


@route(every_s=2)
async def send_woken(node, key):
    job = await node.enqueue(delayed, {"key": key}, run_in=DAY_S)
    with accepting("delayed", key):  # The job counts as lost unless it runs now.
        await job.wake()


@route(every_s=2)
async def send_cancelled_by_filter(node, key):
    key = f"{key}-unwanted"
    with accepting("delayed", key, delay_s=4):
        await node.enqueue(delayed, {"key": key}, run_in=4)
    record("cancelling", task="delayed", key=key)
    with contextlib.suppress(zhero.NotReached):  # It names the members that are down.
        if await node.cancel_waiting(delayed, text=f"key={key}"):
            record("cancelled", task="delayed", key=key)


@route(every_s=1)
async def send_for_result(node, key):
    with accepting("plain", key):
        job = await node.enqueue(plain, {"key": key})
    # Every other result is read late, when the node that ran the job may have been replaced.
    return follow_up(read_result, f"{key},{job.id}", after_s=4 * (int(key) % 2))


@route()
async def read_result(node, argument):
    key, job_id = argument.split(",")
    result = await node.result(job_id, timeout=25)
    if result != key:
        raise ValueError(f"job {key} returned {result!r}")
