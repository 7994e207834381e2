"""Bulk actions on dead letters, for the command line and the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from .errors import JobNotFound
from .hub import Hub

TOGETHER_COUNT = 100
"""The number of dead letters that are fetched and processed concurrently."""


async def each_failed(hub: Hub, task: str | None, act: Callable[[str], Awaitable[bool]], text: str = "") -> int:
    """Apply an action to each matching dead letter, and return the number of times that it succeeded.

    Args:
        hub: The node or client to use.
        task: Match only dead letters of this task. None matches all tasks.
        action: A function that takes a job id and returns whether it succeeded, such as `hub.retry`.
        text: Match only dead letters whose arguments or error contain this text.
    """

    async def one(job_id: str) -> bool:
        try:
            return await act(job_id)
        except JobNotFound:  # another caller has already retried or discarded it
            return False

    count, more = 0, None
    while True:
        found = await hub.failed_jobs(task, text=text, limit=TOGETHER_COUNT, after=more)
        count += sum(await asyncio.gather(*map(one, found)))
        more = found.more
        if more is None:
            return count
