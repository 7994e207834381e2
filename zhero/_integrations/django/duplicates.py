"""Redirection from the id of a duplicate job to the job that already existed.

Inside a transaction, the application receives a job id before the job is enqueued, and might store that id. The
cluster can later drop the job as a duplicate (see the `unique` option). To keep the stored id usable, the backend then
enqueues a small *redirect job* with that id. The result of the redirect job is the id of the existing job.
"""

from dataclasses import replace

from zhero._api.hub import Hub
from zhero._api.tasks.decorator import task
from zhero._api.tasks.enqueue import prepare, submit
from zhero._api.tasks.template import JobTemplate
from zhero._model.schema.ids import JobId

REDIRECT = "zhero.django.redirect"
REDIRECT_TTL_S = 7 * 86_400
TARGET = "duplicate_of"


@task(name=REDIRECT, announce=False, result_ttl=REDIRECT_TTL_S)
async def redirect(duplicate_of: str) -> dict[str, str]:
    """Return the id of the job that already existed when a duplicate of it was enqueued.

    A job of this task takes the id of the dropped duplicate. The backend reads that job's result to find the existing
    job.
    """
    return {TARGET: duplicate_of}


async def add_redirect(hub: Hub, source: JobId, target: str) -> None:
    await submit(hub, replace(prepare(hub, JobTemplate(REDIRECT), [{TARGET: target}]), ids=[source]))


def target_in(returned: object) -> str | None:
    """If `returned` is the result of a `redirect` job, return the job id that it points to. Otherwise return None."""
    match returned:
        case {"duplicate_of": str(target)}:
            return target
        case _:
            return None
