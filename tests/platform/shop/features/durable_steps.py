"""A job with durable steps, which waits for a message and then sleeps.

Each step is recorded like a job of its own. A step may therefore run again only if its process was killed or frozen.
"""

import asyncio
import time

import zhero

from ..recording import accepting, record, running
from ..routes import follow_up, route

PARTS = 3
SLEEP_S = 2

approval = zhero.Message("approval", str)


@zhero.step
async def reserve(key: str) -> str:
    with running("reserve", key):
        await asyncio.sleep(0.3)  # Some stops begin between two of these steps.
    return key


@zhero.step
async def pay_back(key: str) -> None:
    with running("pay_back", key), accepting("survey", key, delay_s=SLEEP_S):
        pass


@zhero.step
async def survey(key: str) -> None:
    with running("survey", key):
        pass


@zhero.task
async def return_order(key: str) -> None:
    first, *others = parts_of(key)
    results = [await reserve(first), *await asyncio.gather(*map(reserve, others))]
    # Half of the jobs have a branch that keeps them in memory. The others are suspended with their deadline.
    async with asyncio.timeout(3_600), asyncio.TaskGroup() as group:
        branch = group.create_task(asyncio.sleep(3_600 * (int(zhero.current().job_id, 16) % 2)))
        results.append(await approval.receive())
        branch.cancel()
    if results != [*parts_of(key), key]:
        raise ValueError(f"the steps and the message of order {key} returned {results}")
    await pay_back(key)
    await zhero.sleep(SLEEP_S)
    await survey(key)


def parts_of(key):
    return [f"{key}.{number}" for number in range(PARTS)]


@route(every_s=2)
async def send_return(node, key):
    with accepting("reserve", *parts_of(key)):
        job = await node.enqueue(return_order, {"key": key})
    # The message arrives before the job waits for it, around its suspension, or after it.
    return follow_up(approve_return, f"{job.id}/{key}", after_s=int(job.id, 16) % 4)


@route()
async def approve_return(node, argument):
    job_id, _, key = argument.partition("/")
    await approval.send(job_id, key, hub=node)
    # The step may have started already. Unlike an enqueue, `send` may wait for a failover, so it is not timed.
    record("accepted", task="pay_back", key=key, expect="run", sent=time.monotonic(), due=0)
