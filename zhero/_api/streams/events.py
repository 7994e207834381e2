"""The output and the progress of a job as server-sent events, for the routes of FastAPI, Django and Flask.

A browser's `EventSource` reconnects after a response with status 200 has ended, and sends the id of its last event.
It gives up after any other status. So a passing fault only ends the response, and the status 204 ends the stream.
"""

import asyncio
import json
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, nullcontext, suppress
from typing import NamedTuple

from zhero._model.codec.output import parse_cursor
from zhero._runtime.channel import channel_of
from zhero._system.concurrency.greenlets import has_gevent_threads
from zhero._system.concurrency.iteration import TimedIterator, iterate
from zhero._system.concurrency.server_exit import watch_stop_signals
from zhero._system.errors import (
    JobFailed,
    JobNotFound,
    JobOutOfReach,
    NotReached,
    NotRunning,
    OutputTruncated,
    ParamsInvalid,
)

from .emit import Part
from .progress import FINAL_STATES, ResultSource, State, each_state, find_state, state_after
from .reader import Batches, Target, find_target, read_batches
from .texts import to_browser_json

KEEP_ALIVE_S = 10.0
"""The time without events after which a comment is sent, so that no proxy closes the connection."""
WSGI_KEEP_ALIVE_S = 2.0
"""The shorter time under WSGI, where only a failed write shows that the reader has left, and frees its thread."""
RESPONSE_MAX_S = 60.0
"""The time after which a response ends, because a server that is stopping may be waiting for it."""
WSGI_RESPONSE_MAX_S = 20.0
"""The shorter time under WSGI. gunicorn kills a worker after 30 seconds."""
END_ID = "end"
"""The id of the last event."""

_EVENT_HEADERS = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-store, no-transform",
    "Content-Encoding": "identity",  # Middleware that compresses would hold the events back, but skips this response.
    "X-Accel-Buffering": "no",  # nginx would hold them back too.
}
_RECONNECT_SOON = "retry: 500\n\n"
_KEEP_ALIVE = ":\n\n"

Events = AsyncGenerator[str]
Source = Callable[[ResultSource, str, str], Awaitable["Events | EventResponse[str]"]]
"""A function of a hub, a job id and the reader's last event id. It returns the events, or else a whole response."""


class EventRequest(NamedTuple):
    """The parts of a request for a stream.

    Attributes:
        header: Returns the value of a header, or None.
        after: The query parameter that applies if there is no header `Last-Event-ID`.
    """

    job_id: str
    header: Callable[[str], str | None]
    after: str


class EventResponse[Body](NamedTuple):
    """A response, whose body is a text or yields the events."""

    status: int
    headers: dict[str, str]
    body: Body


async def respond_asgi(
    source: Source, hub: ResultSource, request: EventRequest
) -> EventResponse[Events] | EventResponse[str]:
    """Look up a job, and return the response for an ASGI server. Call this on the server's event loop."""
    stop_signal = watch_stop_signals()
    if isinstance(events := await _open(source, hub, request), EventResponse):
        return events
    # A server can also stop without a signal, for example after a number of requests. But a client that just reads the
    # response does not reconnect, and would miss the end of the job.
    reconnects = "text/event-stream" in (request.header("Accept") or "")
    max_s = RESPONSE_MAX_S if reconnects or stop_signal is None else math.inf
    return EventResponse(200, _EVENT_HEADERS, _body(events, KEEP_ALIVE_S, max_s, stop_signal))


def respond_wsgi(
    source: Source, hub: ResultSource, request: EventRequest
) -> EventResponse[Generator[str]] | EventResponse[str]:
    """Look up a job, and return the response for a WSGI server.

    Raises:
        NotRunning: gevent has replaced threads with greenlets.
    """
    if has_gevent_threads():  # The event loop of this response would appear to run in every greenlet.
        raise NotRunning("event streams do not work under gevent: run gunicorn with `-k gthread`, or use ASGI")
    if isinstance(events := channel_of(hub).run_query(_open(source, hub, request), needs_loop=True), EventResponse):
        return events
    body = _body(events, WSGI_KEEP_ALIVE_S, WSGI_RESPONSE_MAX_S, None)
    return EventResponse(200, _EVENT_HEADERS, iterate(body, nullcontext))


def _problem(status: int, detail: str) -> EventResponse[str]:
    return EventResponse(status, {"Content-Type": "application/json"}, json.dumps({"detail": detail}))


NO_SUCH_JOB = _problem(404, "no such job")
_NO_EVENTS = EventResponse(204, {}, "")


async def _open(source: Source, hub: ResultSource, request: EventRequest) -> Events | EventResponse[str]:
    after = request.header("Last-Event-ID") or request.after
    if after == END_ID:
        return _NO_EVENTS
    try:
        return await source(hub, request.job_id, after)
    except JobOutOfReach:  # That can last for hours.
        return _problem(503, "the job cannot be looked up now")
    except ParamsInvalid:  # The message lists jobs that the caller may not see.
        return _problem(400, "the id does not identify one job")
    except NotReached, NotRunning, TimeoutError:
        return EventResponse(200, _EVENT_HEADERS, _RECONNECT_SOON)


async def _body(events: Events, keep_alive_s: float, max_s: float, stop_signal: asyncio.Future[None] | None) -> Events:
    """Yield the events with keep-alives between them, until they end or the response must end."""
    ends_at_s, stops = time.monotonic() + max_s, [] if stop_signal is None else [stop_signal]
    async with aclosing(TimedIterator(events)) as iterator:
        yield _RECONNECT_SOON
        # After an error, the next request continues, or gets the matching status.
        with suppress(StopAsyncIteration, JobNotFound, NotReached, NotRunning, ParamsInvalid):
            while (left_s := ends_at_s - time.monotonic()) > 0 and not any(stop.done() for stop in stops):
                yield await iterator.next(min(keep_alive_s, left_s), *stops) or _KEEP_ALIVE


# --- output -------------------------------------------------------------------------------------------------------


async def output_source(hub: ResultSource, job_id: str, after: str) -> Events | EventResponse[str]:
    if parse_cursor(after) is None:
        return _problem(400, "the cursor is invalid")
    try:
        target = await find_target(channel_of(hub), job_id)
    except JobNotFound:
        return NO_SUCH_JOB

    async def find() -> Target:
        return target

    return _output_events(read_batches(channel_of(hub), find, after))


async def _output_events(batches: Batches) -> Events:
    state, is_truncated = "succeeded", False
    try:
        async with aclosing(batches):
            async for parts in batches:
                yield "".join(map(_format_part, parts))
    except JobFailed as error:  # Its text can be confidential.
        state = state_after(error)
    except OutputTruncated:
        is_truncated = True
    yield _format_event({"state": state, "truncated": is_truncated}, END_ID, "end")


def _format_part(part: Part) -> str:
    return _format_event(part.value, part.cursor, "reset" if part.reset else "")


def _format_event(value: object, event_id: str, kind: str = "") -> str:
    fields = {"event": kind, "id": event_id, "data": to_browser_json(value)}
    return "".join(f"{name}: {text}\n" for name, text in fields.items() if text) + "\n"


# --- progress -----------------------------------------------------------------------------------------------------


async def progress_source(hub: ResultSource, job_id: str, after: str) -> Events | EventResponse[str]:
    try:
        return _progress_events(each_state(hub, *await find_state(hub, job_id)))
    except JobNotFound:
        return _NO_EVENTS


async def _progress_events(states: AsyncGenerator[State]) -> Events:
    async with aclosing(states):
        async for state in states:
            yield _format_event(state, END_ID if state["state"] in FINAL_STATES else "")
