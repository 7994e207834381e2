"""Django views that stream the output or the progress of a job as server-sent events."""

import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing
from importlib import import_module
from typing import Any

from zhero._api.streams.events import (
    NO_SUCH_JOB,
    EventRequest,
    EventResponse,
    Source,
    output_source,
    progress_source,
    respond_asgi,
    respond_wsgi,
)

from .backend import get_hub

MaySee = Callable[[Any, str], bool | Awaitable[bool]]

_db: Any = import_module("django.db")
_http: Any = import_module("django.http")
_asgiref: Any = import_module("asgiref.sync")


def stream_view(may_see: MaySee, *, alias: str = "default") -> Callable[..., Any]:
    """Return a view that streams a job's output as server-sent events, and continues after `Last-Event-ID`.

    The view works under ASGI and WSGI. Under WSGI, each open stream occupies a thread of the server.
    `docs/guides/streams.md` lists the events and the status codes.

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
    return _event_view(output_source, may_see, alias)


def progress_view(may_see: MaySee, *, alias: str = "default") -> Callable[..., Any]:
    """Return a view that streams each change of a job's state or progress as a server-sent event.

    It has the arguments of `stream_view`.
    """
    return _event_view(progress_source, may_see, alias)


def _event_view(source: Source, may_see: MaySee, alias: str) -> Callable[..., Any]:
    if not callable(may_see):
        raise TypeError(f"may_see must be a function of the request and a job id, not {may_see!r}")

    def stream(request: Any, job_id: str) -> Any:
        if request.method != "GET":
            return _http.HttpResponseNotAllowed(["GET"])
        allowed = may_see(request, job_id)
        if not (_asgiref.async_to_sync(_result_of)(allowed) if inspect.isawaitable(allowed) else allowed):
            return _to_django(NO_SUCH_JOB)
        respond = _asgiref.async_to_sync(respond_asgi) if hasattr(request, "scope") else respond_wsgi
        event_request = EventRequest(job_id, request.headers.get, request.GET.get("after", ""))
        return _to_django(respond(source, get_hub(alias), event_request))

    return stream


async def _result_of(allowed: Awaitable[bool]) -> bool:
    return await allowed


def _to_django(response: EventResponse[Any]) -> Any:
    status, headers, body = response
    if isinstance(body, str):
        return _http.HttpResponse(body, status=status, headers=headers)
    # Django releases a request's resources only after the last byte. The body releases them before its first one,
    # and not the view, because middleware can still use the database after the view has returned.
    content = _asgi_content(body) if hasattr(body, "__anext__") else _wsgi_content(body)
    return _http.StreamingHttpResponse(content, status=status, headers=headers)


def _wsgi_content(body: Iterator[str]) -> Iterator[str]:
    _close_connections()
    yield from body


async def _asgi_content(body: AsyncGenerator[str]) -> AsyncIterator[str]:
    await _asgiref.sync_to_async(_close_connections)()
    _end_request_thread()
    async with aclosing(body):
        async for text in body:
            yield text


def _close_connections() -> None:
    for connection in _db.connections.all(initialized_only=True):
        if not connection.in_atomic_block:  # Only a test's transaction is still open here.
            connection.close()


def _end_request_thread() -> None:
    """End the thread that asgiref keeps for the request's synchronous code. asgiref starts another if it needs one."""
    context = _asgiref.SyncToAsync.thread_sensitive_context.get(None)
    if context is None or getattr(context, "_executor", None) is not None:  # The application owns such an executor.
        return
    if (executor := _asgiref.SyncToAsync.context_to_thread_executor.pop(context, None)) is not None:
        executor.shutdown(wait=False)
