"""Tasks that wait in memory, on the event loop, in a thread and in a child process."""

import asyncio
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import zhero

approval = zhero.Message("approval", int)


async def poll_status():
    await asyncio.sleep(3600)


async def in_memory(awaitable):
    """Await something beside an asyncio task that prevents a suspension."""
    sibling = asyncio.create_task(poll_status())
    try:
        return await awaitable
    finally:
        sibling.cancel()


async def sleep_and_receive(seconds):
    await in_memory(zhero.sleep(seconds))
    return [await in_memory(approval.receive()), zhero.current().attempt, zhero.current().tries]


@zhero.task
async def on_loop(seconds: float = 0):
    return await sleep_and_receive(seconds)


@zhero.task(delivery="at_most_once")
async def at_most_once():
    return await sleep_and_receive(0)


@zhero.task
def in_thread(seconds: float = 0):
    return asyncio.run(sleep_and_receive(seconds))


@zhero.task(executor="process")
async def in_child(seconds: float = 0):
    return await sleep_and_receive(seconds)


@zhero.task
async def in_own_thread(seconds: float = 0):
    await in_memory(asyncio.to_thread(zhero.sleep_sync, seconds))
    return [await in_memory(asyncio.to_thread(approval.receive_sync)), zhero.current().attempt, zhero.current().tries]


@zhero.task
async def quick():
    return "done"


@zhero.task
async def parent_on_loop(levels: int):
    return await in_memory(parent_on_loop.invoke(levels - 1) if levels else quick.invoke())


def invoke_in_memory(task, levels):
    with tempfile.TemporaryDirectory():
        return task.invoke_sync(levels - 1) if levels else quick.invoke_sync()


@zhero.task
def parent_in_thread(levels: int):
    return invoke_in_memory(parent_in_thread, levels)


@zhero.task
def parent_with_pool(levels: int):
    with ThreadPoolExecutor() as pool:
        return pool.submit(copy_context().run, invoke_in_memory, parent_with_pool, levels).result()


@zhero.task(executor="process")
def parent_in_child(levels: int):
    return invoke_in_memory(parent_in_child, levels)


async def waits_in_memory(job):
    view = await job.view()
    return view.state == "running" and view.reason is not None
