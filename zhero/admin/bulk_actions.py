"""Bulk actions on held jobs, for the command line and the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ..errors import JobNotFound
from ..hub import Hub

PAGE_COUNT = 100
"""The number of jobs that are fetched and processed concurrently."""


async def for_each_held_job(hub: Hub, action: Callable[[str], Awaitable[bool]]) -> int:
    """Apply an action to each job that waits for an operator's decision, and return how often it succeeded."""

    async def apply(job_id: str) -> bool:
        try:
            return await action(job_id)
        except JobNotFound:  # another caller has already retried or discarded it
            return False

    count, cursor = 0, None
    while True:
        page = await hub.all_jobs(limit=PAGE_COUNT, after=cursor)
        jobs = [job_id for job_id, job in page.items() if job.state == "doubtful"]
        count += sum(await asyncio.gather(*map(apply, jobs)))
        cursor = page.more
        if cursor is None:
            return count
