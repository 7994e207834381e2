"""The cluster's record of revoked task ids and stamps, for messages that do not exist yet when they are revoked.

Such messages are the later steps of a chain, the body of a chord, and retries. The record of an id is the outcome of
a job whose custom id is derived from it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..errors import JobFailed, JobNotFound
from ..hub import Hub
from ..tasks.decorator import task
from .connection import wait_in_slot
from .contract import maybe_list

REMEMBERED_S = 3 * 3_600
"""How long a revoked id is remembered. Celery's workers remember it for the same time."""


@task(name="celery.revoked", announce=False, history=False, result_ttl=REMEMBERED_S)
async def revoked() -> None:
    """Record that a Celery task id has been revoked."""


def stamp_keys(stamps: Mapping[str, Any]) -> set[str]:
    """Return the key under which each value of each stamp is recorded. The key of a task id is the id itself."""
    return {f"{header}={value!r}" for header, values in stamps.items() for value in maybe_list(values) or ()}


def record(hub: Hub, key: str) -> None:
    # Any outcome will do, so the job expires at once unless a slot is free.
    hub.enqueue_sync(revoked.name, id=f"revoked {key}", expires=0.001)


def is_revoked(hub: Hub, key: str) -> bool:
    try:
        wait_in_slot(hub, hub.result(f"revoked {key}"), needs_loop=True)
    except JobNotFound:
        return False
    except JobFailed:
        pass
    return True
