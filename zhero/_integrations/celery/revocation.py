"""The cluster's record of revoked task ids and stamps, for messages that do not exist yet when they are revoked.

Such messages are the later steps of a chain, the body of a chord, and retries. The record of a first revocation is the
outcome of a job whose custom id is derived from the key. That id stays in use for longer than the outcome
(`id_ttl`), so a repeated revocation takes one further id for each hour in which it applies.
"""

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import chain
from typing import Any

from zhero._api.hub import Hub
from zhero._api.tasks.decorator import task
from zhero._system.errors import JobFailed, JobNotFound, JobOutOfReach

from .connection import wait_in_slot
from .contract import maybe_list

REMEMBERED_S = 3 * 3_600
"""How long a revoked id is remembered. Celery's workers remember it for the same time."""
_HOUR_S = 3_600
_CLOCK_DIFFERENCE_S = 300
"""How far the clock of a node may be behind that of the process that repeats a revocation."""


@task(name="celery.revoked", announce=False, history=False, result_ttl=REMEMBERED_S)
async def revoked() -> None:
    """Record that a Celery task id has been revoked."""


def stamp_keys(stamps: Mapping[str, Any]) -> set[str]:
    """Return the key under which each value of each stamp is recorded. The key of a task id is the id itself."""
    return {f"{header}={value!r}" for header, values in stamps.items() for value in maybe_list(values) or ()}


def record(hub: Hub, key: str) -> None:
    """Remember that a task id or a stamp is revoked, for at least `REMEMBERED_S` from now."""
    if _use_id(hub, f"revoked {key}"):
        return
    now_s = int(time.time())
    for hour in range((now_s - _CLOCK_DIFFERENCE_S) // _HOUR_S, (now_s + REMEMBERED_S) // _HOUR_S + 1):
        _use_id(hub, _id_in_hour(key, hour))


def is_revoked(hub: Hub, keys: Iterable[str]) -> bool:
    """Return whether a task's id or one of its stamps is revoked."""
    ids = [(f"revoked {key}", _id_in_hour(key, int(time.time()) // _HOUR_S)) for key in keys]
    # Every task asks this, and the lookup of an unused id takes two rounds to all members.
    if wait_in_slot(hub, hub._are_ids_unused(revoked.name, chain(*ids))):  # pyright: ignore[reportPrivateUsage]
        return False
    return any(wait_in_slot(hub, _has_record(hub, first, repeated), needs_loop=True) for first, repeated in ids)


def _use_id(hub: Hub, job_id: str) -> bool:
    """Enqueue a job with this id, and return whether the id was free."""
    if wait_in_slot(hub, _is_used(hub, job_id)):  # An expired job frees its id, but the next would last for `id_ttl`.
        return False
    # Any outcome will do, so the job expires at once unless a slot is free.
    return not hub.enqueue_sync(revoked.name, id=job_id, expires=0.001, enqueue_on_commit=False).existed


async def _is_used(hub: Hub, job_id: str) -> bool:
    try:
        await hub.cancel(job_id)  # Any outcome will do for a record. This raises only if the id is unused.
    except JobNotFound, JobOutOfReach:
        return False
    return True


def _id_in_hour(key: str, hour: int) -> str:
    return f"revoked-{hour} {key}"


async def _has_record(hub: Hub, first: str, repeated: str) -> bool:
    has_first, has_repeated = await _is_used(hub, first), await _is_used(hub, repeated)
    if has_first and not has_repeated:  # Only a first revocation ends when its outcome expires.
        with suppress(JobNotFound, JobOutOfReach):
            # This call has no effect. It raises for an expired outcome, which `result` would look up in the history.
            await hub.wake(first)
            with suppress(JobFailed):
                await hub.result(first)
            return True
    return has_repeated
