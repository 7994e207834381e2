"""Bulk actions on dead letters and held jobs, for the command line and the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from ..errors import JobNotFound
from ..hub import Hub
from ..views.models import JobViews

PAGE_COUNT = 100
"""The number of jobs that are fetched and processed concurrently."""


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
    return await _for_each(partial(hub.failed_jobs, task, text=text), action, state=None)


async def for_each_held_job(hub: Hub, action: Callable[[str], Awaitable[bool]]) -> int:
    """Apply an action to each job that waits for an operator's decision, and return how often it succeeded."""
    return await _for_each(hub.all_jobs, action, state="doubtful")


async def _for_each(
    list_page: Callable[..., Awaitable[JobViews]], action: Callable[[str], Awaitable[bool]], *, state: str | None
) -> int:
    async def apply(job_id: str) -> bool:
        try:
            return await action(job_id)
        except JobNotFound:  # another caller has already retried or discarded it
            return False

    count, cursor = 0, None
    while True:
        page = await list_page(limit=PAGE_COUNT, after=cursor)
        jobs = [job_id for job_id, job in page.items() if state in (None, job.state)]
        count += sum(await asyncio.gather(*map(apply, jobs)))
        cursor = page.more
        if cursor is None:
            return count
