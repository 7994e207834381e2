"""Keep the id of a `TaskResult` usable if its job, enqueued after a commit, turns out to be a duplicate.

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
    """Return the id of the existing job that a duplicate job was merged into.

    This task is enqueued under the id of the duplicate. A lookup of that id then leads to the existing job.
    """
    return {TARGET: duplicate_of}


async def add_redirect(hub: Hub, source: JobId, target: str) -> None:
    await enqueue_all(hub, REDIRECT, [{TARGET: target}], JobOptions(job=source))


def target_in(returned: object) -> str | None:
    """Return the original job's id if `returned` is the result of the `redirect` task, and otherwise None."""
    match returned:
        case {"duplicate_of": str(target)}:
            return target
        case _:
            return None
