"""Keep the id of a deferred duplicate usable.

With `enqueue_on_commit`, the application has a result's id before the cluster has seen the job, and may store it. If
the job turns out to be a duplicate (`unique`), a small *redirect job* takes that id and points to the earlier job.
"""

from __future__ import annotations

from ..core.schema.ids import JobId
from ..hub import Hub
from ..tasks.decorator import task
from ..tasks.job import JobOptions, enqueue_all

REDIRECT = "zhero.django.redirect"
REDIRECT_TTL_S = 7 * 86_400
TARGET = "duplicate_of"


@task(name=REDIRECT, announce=False, result_ttl=REDIRECT_TTL_S)
async def redirect(duplicate_of: str) -> dict[str, str]:
    """Point from the id of a duplicate to the job that runs in its place."""
    return {TARGET: duplicate_of}


async def add_redirect(hub: Hub, source: JobId, target: str) -> None:
    await enqueue_all(hub, REDIRECT, [{TARGET: target}], JobOptions(job=source))


def target_in(returned: object) -> str | None:
    """Return the id that the result of a redirect job points to, or None for any other result."""
    match returned:
        case {"duplicate_of": str(target)}:
            return target
        case _:
            return None
