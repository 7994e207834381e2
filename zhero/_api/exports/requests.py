"""Sending the calls of an export or an import, which must outlast a failover."""

import asyncio
from collections.abc import Awaitable, Callable

from zhero._model.schema.requests import Answer, Call, Refusal, Refused
from zhero._model.views.refusals import error_from_refusal
from zhero._system.errors import Bug, JobNotFound, NotReached, QueueFull

Ask = Callable[[Call], Awaitable[Answer]]
"""The `ask` method of a node or a client."""

PATIENCE_S = 30.0
"""How long a call is repeated, and how long an export waits for jobs to stop moving. A failover takes less time."""
RETRY_PAUSE_S = 0.25
_TEMPORARY = (Refusal.NOT_ACCEPTED, Refusal.NOT_PRIMARY, Refusal.LEAVING)


async def request[A](ask: Ask, call: Call, kind: type[A]) -> A:
    """Send an idempotent call, and repeat it while the cluster cannot answer.

    Raises:
        NotReached: The cluster did not answer within `PATIENCE_S`.
        JobNotFound: The owner does not have all parts of the upload.
        ZheroError: The cluster has refused the call for another reason.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + PATIENCE_S
    while True:
        try:
            answer = await ask(call)
        except NotReached as error:
            answer = Refused(Refusal.NOT_ACCEPTED, str(error))
        if isinstance(answer, kind):
            return answer
        if not isinstance(answer, Refused):
            raise Bug(f"the request {type(call).__name__} got an unexpected reply of type {type(answer).__name__}")
        if answer.reason in (Refusal.QUEUE_FULL, Refusal.DISK_FULL):
            raise QueueFull(f"the owner has no capacity for the export: {answer.detail}; nothing was imported")
        if answer.reason is Refusal.UNKNOWN_JOB:
            raise JobNotFound(answer.detail)
        if answer.reason not in _TEMPORARY:
            raise error_from_refusal(answer)
        if loop.time() >= until_s:
            raise NotReached(f"the cluster does not answer: {answer.detail}")
        await asyncio.sleep(RETRY_PAUSE_S)
