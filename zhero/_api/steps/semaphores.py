"""Let the branches that have saved calls pass a semaphore before those with new calls.

Branches can reach a semaphore in another order in each run. A new call waits until the saved calls of its step are
replayed, so it must not keep the permit that their branches need.
"""

import asyncio
from collections.abc import Collection
from typing import Any

from .branches import JobTasks, shield_from_anyio


def release_contended(tasks: JobTasks, branches: Collection[object]) -> dict[object, object]:
    """Release a semaphore of each of some branches, if another task waits for it. Return those semaphores by branch."""
    released: dict[object, object] = {}
    for semaphore, holders in tasks.contended:
        if len(holders) < 2:  # It may be a mutex, whose block no other branch may enter.
            continue
        for task in [task for task in holders if task in branches and task not in released]:
            if hasattr(semaphore, "release_on_behalf_of"):  # AnyIO's `CapacityLimiter`
                semaphore.release_on_behalf_of(task)
            else:
                semaphore.release()
            released[task] = semaphore
    return released


async def acquire_again(semaphore: Any) -> None:
    """Acquire a semaphore even if the caller is cancelled, because its `async with` block will release it."""
    cancellation = None
    while True:
        try:
            with shield_from_anyio():
                await semaphore.acquire()
            break
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
