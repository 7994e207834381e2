"""Tasks and steps that record their calls, for the tests of durable steps."""

import zhero
from zhero.testing import TestNode

DAY = 86_400


def recording_step(calls, name="note", **options):
    """Return a step that appends its argument to `calls`, and returns how many calls there have been."""

    @zhero.step(name=name, key="text", **options)
    async def note(text):
        calls.append(text)
        return len(calls)

    return note


def job_task(function, **options):
    """Return a task with a fixed name and fixed parameters, so that a test can deploy another `function`."""

    async def run():
        return await function()

    return zhero.task(name="job", **options)(run)


async def run_job(function, *, replay=False, **options):
    """Run a coroutine function as a job, skip up to a month of waits, and return the job's result."""
    async with TestNode([job_task(function, **options)], replay=replay) as node:
        job = await node.enqueue("job")
        await node.advance(30 * DAY, timeout=60)
        return await job.result(timeout=10)


async def run_across_deploy(before, after):
    """Run `before` until it is suspended, and finish the job with `after`."""
    async with TestNode([job_task(before)]) as node:
        job = await node.enqueue("job")
        await node.advance()
        node.set_tasks([job_task(after)])
        await node.advance(30 * DAY)
        return await job.result(timeout=10)


async def finished_after_days(node, limit=400):
    """Advance a day at a time, and return after how many days a job has finished."""
    for day in range(limit):
        if await node.advance(DAY if day else 0):
            return day
    return None
