"""Let the branches that have saved calls pass a semaphore before those with new calls.

Branches can reach a semaphore in another order in each run. A new call waits until the saved calls of its step are
replayed, so it must not keep the permit that their branches need.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from .branches import JobTasks


def find_contended(tasks: JobTasks, branches: Collection[object]) -> dict[object, asyncio.Semaphore]:
    """Return, for each of some branches, a semaphore that it holds and that another task of the job waits for."""
    stacks = {task: tasks.stack_of(task) for task in tasks.all}
    found: dict[object, asyncio.Semaphore] = {}
    for semaphore in {stack.lock for stack in stacks.values() if isinstance(stack.lock, asyncio.Semaphore)}:
        holders = [task for task, stack in stacks.items() if any(item is semaphore for item in stack.managers)]
        if len(holders) > 1:  # Otherwise it may be a mutex, whose block no other branch may enter.
            found |= {task: semaphore for task in holders if task in branches}
    return found


async def acquire_again(semaphore: asyncio.Semaphore) -> None:
    """Acquire a semaphore even if the caller is cancelled, because its `async with` block will release it."""
    cancellation = None
    while True:
        try:
            await semaphore.acquire()
            break
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
