"""Bulk actions on dead letters, for the command line and the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ..errors import JobNotFound
from ..hub import Hub

PAGE_COUNT = 100
"""The number of dead letters that are fetched and processed concurrently."""


async def for_each_dead_letter(
    hub: Hub, task: str | None, action: Callable[[str], Awaitable[bool]], text: str = ""
) -> int:
    """Apply an action to each matching dead letter, and return the number of times that it succeeded.

    Args:
        hub: The node or client to use.
        task: Match only dead letters of this task. None matches all tasks.
        action: A function that takes a job id and returns whether it succeeded, such as `hub.retry`.
        text: Match only dead letters whose arguments or error contain this text.
    """

    async def apply(job_id: str) -> bool:
        try:
            return await action(job_id)
        except JobNotFound:  # another caller has already retried or discarded it
            return False

    count, cursor = 0, None
    while True:
        page = await hub.failed_jobs(task, text=text, limit=PAGE_COUNT, after=cursor)
        count += sum(await asyncio.gather(*map(apply, page)))
        cursor = page.more
        if cursor is None:
            return count
