"""Tests of jobs on a Python whose new threads inherit the context variables."""

import subprocess
import sys

PROGRAM = """
import asyncio, concurrent.futures, zhero
from zhero.testing import TestNode

pool = concurrent.futures.ThreadPoolExecutor(1)

def has_job():
    try:
        return bool(zhero.current())
    except zhero.NotRunning:
        return False

@zhero.task
async def job():
    return [await asyncio.wrap_future(pool.submit(has_job)), await asyncio.to_thread(has_job)]

step = zhero.step(has_job)

@zhero.task
async def with_step():
    await asyncio.wrap_future(pool.submit(step))

async def main():
    async with TestNode([job, with_step]):
        print([await (await job.enqueue()).result() for _ in range(2)])
        (error,) = await asyncio.gather((await with_step.enqueue()).result(), return_exceptions=True)
        assert error.kind == "TaskInvalid"

asyncio.run(main())
"""


def test_thread_of_a_shared_pool_belongs_to_no_job():
    command = [sys.executable, "-X", "thread_inherit_context=1", "-c", PROGRAM]
    assert subprocess.check_output(command, text=True) == "[[False, True], [False, True]]\n"
