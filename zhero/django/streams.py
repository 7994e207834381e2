"""A Django view that streams the output of a job as server-sent events."""

import inspect
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from importlib import import_module
from typing import Any

from ..channel import channel_of
from ..concurrency.greenlets import has_gevent_threads
from ..concurrency.iteration import iterate
from ..concurrency.stop_signals import watch_stop_signals
from ..errors import NotRunning
from ..streams.events import EVENT_HEADERS, open_events
from .backend import get_hub

RESPONSE_MAX_S = 20.0
"""The time after which a response ends and the browser reconnects. gunicorn kills a worker after 30 seconds."""

_http: Any = import_module("django.http")
_async_to_sync: Any = import_module("asgiref.sync").async_to_sync


def stream_view(may_see: Callable[[Any, str], bool | Awaitable[bool]], *, alias: str = "default") -> Callable[..., Any]:
    """Return a view that streams a job's output as server-sent events, and continues after `Last-Event-ID`.

    The view works under ASGI and WSGI. Under WSGI, each open stream occupies a thread of the server.
    `docs/reference/streams.md` lists the events and the status codes.

    Example:
        ```python
        urlpatterns = [path("jobs/<str:job_id>/stream", zhero.django.stream_view(may_see))]
        ```

    Args:
        may_see: A function, sync or async, that takes the request and a job id, and returns whether the request may
            read that job's output. Knowing an id does not grant access.
        alias: The name of the backend in the `TASKS` setting.

    Raises:
        TypeError: `may_see` is not callable.
    """
    if not callable(may_see):
        raise TypeError(f"stream_view takes a function of the request and a job id, not {may_see!r}")

    def stream(request: Any, job_id: str) -> Any:
        if request.method != "GET":
            return _http.HttpResponseNotAllowed(["GET"])
        allowed = may_see(request, job_id)
        if not (_async_to_sync(_result_of)(allowed) if inspect.isawaitable(allowed) else allowed):
            return _http.JsonResponse({"detail": "no such job"}, status=404)
        return _respond(request, job_id, alias)

    return stream


async def _result_of(allowed: Awaitable[bool]) -> bool:
    return await allowed


def _respond(request: Any, job_id: str, alias: str) -> Any:
    if has_gevent_threads():  # The event loop of this response would appear to run in every greenlet.
        raise NotRunning("stream_view does not work under gevent: serve it with threads or with ASGI")
    channel, is_asgi = channel_of(get_hub(alias)), hasattr(request, "scope")
    after = request.headers.get("Last-Event-ID") or request.GET.get("after", "")
    opened = open_events(channel, job_id, after, _end_of_response(is_asgi))
    response = channel.run_query(opened, needs_loop=True)
    if response.problem:
        return _http.JsonResponse({"detail": response.problem}, status=response.status)
    if response.events is None:
        return _http.HttpResponse(status=response.status)
    events = response.events if is_asgi else iterate(response.events, nullcontext)
    return _http.StreamingHttpResponse(events, content_type="text/event-stream", headers=EVENT_HEADERS)


def _end_of_response(is_asgi: bool) -> Callable[[], bool]:
    """Return a function that tells whether a response must end, because the server may be waiting to stop."""
    ends_at_s = time.monotonic() + RESPONSE_MAX_S
    # The view runs in a thread, but only the server's event loop can watch signals.
    has_signal = _async_to_sync(_watch_signals)() if is_asgi else None
    return lambda: time.monotonic() >= ends_at_s or (has_signal is not None and has_signal())


async def _watch_signals() -> Callable[[], bool] | None:
    return watch_stop_signals()
