"""Follow the state and the progress of one job."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import FindJob
from zhero._model.views.models import JobView
from zhero._runtime.channel import Channel
from zhero._system.errors import JobNotFound, NotReached

from ..queries.changes import Changes
from ..queries.jobs import look_up_view

INTERVAL_S = 0.1
"""The shortest time between two views."""


async def each_view(channel: Channel, job: JobId, ended: asyncio.Future[Any]) -> AsyncGenerator[JobView]:
    """Yield the view of an unfinished job now and after each change, and end with the job.

    Args:
        ended: The caller's wait for the job's outcome, from which the caller then builds the final view.
    """
    previous: JobView | None = None
    names: dict[Incarnation, str] = {}
    changes = Changes(channel, job, ended, INTERVAL_S)
    while not ended.done():
        info, view = None, previous
        with suppress(JobNotFound, NotReached):  # The job is just finishing, or is moving to another node.
            info, view = await look_up_view(channel, FindJob(job), names)
        if view != previous and view is not None and view.state != "dead" and not ended.done():
            yield view
        previous = view
        await changes.wait(info)
