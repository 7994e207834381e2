"""The number of a cluster's jobs by state."""

from __future__ import annotations

from typing import Any


async def job_count(hub: Any, state: str) -> int:
    """Count the jobs that are "global" (ready), "local" (assigned), "delayed" or "processing"."""
    count: int = (await hub.status()).queues[state]
    return count
