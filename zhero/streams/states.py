"""Follow the state and the progress of one job."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

from ..channel import Channel
from ..core.schema.ids import JobId
from ..core.schema.members import Incarnation
from ..errors import JobNotFound, NotReached
from ..queries.jobs import queued_view
from ..views.models import JobView

POLL_S = 0.3
"""The interval at which the job is looked up."""


async def each_view(channel: Channel, job: JobId, ended: asyncio.Future[Any]) -> AsyncGenerator[JobView]:
    """Yield the view of an unfinished job now and after each change, and end with the job.

    Args:
        ended: The caller's wait for the job's outcome, from which the caller then builds the final view.
    """
    previous: JobView | None = None
    names: dict[Incarnation, str] = {}
    while not ended.done():
        view = previous
        with suppress(JobNotFound, NotReached):  # The job is just finishing, or is moving to another node.
            view = await queued_view(channel, job, names)
        if view != previous and view is not None and view.state != "dead" and not ended.done():
            yield view
        previous = view
        await asyncio.wait([ended], timeout=POLL_S)
