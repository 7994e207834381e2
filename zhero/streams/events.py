"""The output of a job as server-sent events, for the routes of FastAPI and Django.

A browser's `EventSource` reconnects after a response with status 200 has ended, and sends the id of its last event.
It gives up after any other status. So a passing fault only ends the response, and the status 204 ends the stream.
"""

import time
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import NamedTuple

from ..channel import Channel
from ..codec.output import parse_cursor
from ..errors import JobFailed, JobNotFound, JobOutOfReach, NotReached, NotRunning, OutputTruncated, ParamsInvalid
from .part import Part
from .reader import Batches, Target, find_target, read_batches
from .texts import to_json

EVENT_HEADERS = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # nginx would hold the events back
STATES_WITHOUT_FAILURE = ("succeeded", "cancelled", "expired", "skipped")
KEEP_ALIVE_S = 10.0
"""The time without events after which a comment is sent, so that no proxy closes the connection."""
END_ID = "end"
"""The id of the last event."""
_RECONNECT_SOON = "retry: 500\n\n"


class EventResponse(NamedTuple):
    """The response to a request for a stream. It has either `events`, or a `problem`, or the status 204."""

    status: int
    problem: str = ""
    events: AsyncGenerator[str] | None = None


async def open_events(channel: Channel, job_id: str, after: str, must_end: Callable[[], bool]) -> EventResponse:
    """Look up a job, and return the response that streams its output. Any event loop can iterate over its events.

    Args:
        after: The id of the last event that the caller has received, or "".
        must_end: Returns whether the response must end now, for example because the server is stopping.
    """
    if after == END_ID:
        return EventResponse(204)
    if parse_cursor(after) is None:
        return EventResponse(400, "the cursor is invalid")
    try:
        target = await find_target(channel, job_id)
    except JobNotFound:
        return EventResponse(404, "no such job")
    except JobOutOfReach:  # That can last for hours.
        return EventResponse(503, "the job cannot be looked up now")
    except ParamsInvalid:  # The message lists jobs that the caller may not see.
        return EventResponse(400, "the id does not identify one job")
    except NotReached, NotRunning:
        return EventResponse(200, events=_events(None, must_end))

    async def find() -> Target:
        return target

    return EventResponse(200, events=_events(read_batches(channel, find, after), must_end))


async def _events(batches: Batches | None, must_end: Callable[[], bool]) -> AsyncGenerator[str]:
    yield _RECONNECT_SOON
    if batches is None:
        return
    state, is_truncated, sent_at = "succeeded", False, time.monotonic()
    try:
        async with aclosing(batches):
            async for parts in batches:
                if parts or time.monotonic() - sent_at >= KEEP_ALIVE_S:
                    yield "".join(map(_format_part, parts)) or ":\n\n"
                    sent_at = time.monotonic()
                if must_end():
                    return
    except JobFailed as error:  # Its text can be confidential.
        state = error.status if error.status in STATES_WITHOUT_FAILURE else "failed"
    except OutputTruncated:
        is_truncated = True
    except JobNotFound, NotReached, NotRunning:  # The next request continues, or gets the matching status.
        return
    yield f"event: end\nid: {END_ID}\ndata: {to_json({'state': state, 'truncated': is_truncated})}\n\n"


def _format_part(part: Part) -> str:
    kind = "event: reset\n" if part.reset else ""
    return f"{kind}id: {part.cursor}\ndata: {to_json(part.value)}\n\n"
