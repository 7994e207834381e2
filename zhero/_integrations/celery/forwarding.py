"""The built-in task that keeps a message until a node has its task, as a broker would."""

import time
from typing import Any

from zhero._api.tasks.decorator import task
from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.context import current
from zhero._system.errors import Retry, TaskNotFound

from .contract import OperationalError, exceptions, find_app
from .messages import MESSAGE, TaskMessage
from .sending import FORWARD_TASK, JOB_ID, send

WAIT_S = 24 * 3_600
"""How long a message waits for a node that has its task."""


@task(
    name=FORWARD_TASK,
    retries=10**9,
    backoff=Backoff(first_ms=500, max_ms=30_000),
    retry_on=OperationalError,
    sensitive=[MESSAGE],
)
def forward(**values: Any) -> None:
    """Send a Celery task that no node had when it was called."""
    job, message = current(), TaskMessage.unpack(values[MESSAGE])
    JOB_ID.set(job.job_id)
    try:
        send(message.properties["queue"], message, may_wait=False)
    except TaskNotFound:
        name = message.headers["task"]
        if time.time() < job.enqueued_at_ms / 1000 + WAIT_S:
            raise Retry(f"no node has the task {name}") from None
        find_app().backend.mark_as_failure(message.headers["id"], exceptions.NotRegistered(name))
        raise
