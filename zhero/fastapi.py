"""FastAPI integration: a lifespan, a `Node` dependency, job routes, and durable `BackgroundTasks`.

Example:
    ```python
    app = FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[send_email]))

    @app.post("/signup/{email}")
    async def signup(email: str, background: zhero.fastapi.BackgroundTasks):
        background.add_task(greet, email)
    ```

`docs/frameworks/fastapi.md` has the rules.
"""

# No `from __future__ import annotations`, because FastAPI must evaluate the annotations of nested functions.
import asyncio
import inspect
import json
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import lru_cache, partial
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Annotated, Any, Unpack, cast
from urllib.parse import unquote

from zhero._system.integrations import require_version

require_version("fastapi")

from fastapi import APIRouter, Depends, HTTPException, Query, Request
from fastapi.requests import HTTPConnection
from fastapi.responses import Response, StreamingResponse
from fastapi.routing import APIRoute
from pydantic import ConfigDict, TypeAdapter
from starlette.routing import Match
from starlette.types import Scope

from zhero._api.commits.after_commit import ask_or_keep, submit_or_keep
from zhero._api.hosting.keywords import NodeKeywords
from zhero._api.hosting.startup import StartupNode
from zhero._api.node import node as nodes
from zhero._api.streams.events import EventRequest, Source, output_source, progress_source, respond_asgi
from zhero._api.streams.progress import FINAL_STATES, RESULT_TIMEOUT_S, find_state, members_of, state_after
from zhero._api.tasks.decorator import task
from zhero._api.tasks.enqueue import Prepared, prepare, submit
from zhero._api.tasks.function_names import function_name
from zhero._api.tasks.loader import integration_tasks, load
from zhero._api.tasks.overrides import running_applications
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import definition_of
from zhero._model.codec.sensitive import OWN_MARKS, RESULT, is_secret_name
from zhero._runtime.channel import parent_node
from zhero._runtime.discovery.project import find_project
from zhero._runtime.executor.context import current
from zhero._runtime.settings.process_kind import is_test_runner
from zhero._system.concurrency.server_exit import watch_stop_signals
from zhero._system.diagnostics.logger import LOG
from zhero._system.diagnostics.private_names import warn_of_change
from zhero._system.errors import (
    JobFailed,
    JobNotFound,
    NotAccepted,
    NotReached,
    NotRunning,
    ParamsInvalid,
    QueueFull,
    ResultExpired,
)

__all__ = ["BackgroundTasks", "Node", "lifespan", "router"]

Lifespan = Callable[[Any], AbstractAsyncContextManager[Any]]
MaySee = Callable[[Request, str], bool | Awaitable[bool]]

WAIT_MAX_S = 60.0
"""The longest wait for a result."""
_JSON = TypeAdapter(dict[str, Any])
_JSON_WITH_BASE64 = TypeAdapter(dict[str, Any], config=ConfigDict(ser_json_bytes="base64"))
# The folders matter because a virtual environment can be inside the project's folder.
INSTALL_FOLDERS = {"site-packages", "dist-packages"}
"""The names of the folders that hold installed packages. Modules in these folders never count as project code."""
# The public way to use this stack is `Depends(scope="function")`. But with that scope, FastAPI would reject every
# dependency with `yield` that uses `BackgroundTasks`.
_ROUTE_EXIT_STACK = "fastapi_function_astack"
"""The key under which FastAPI stores the current route's `AsyncExitStack` in the ASGI scope dict.

FastAPI closes this stack after the route returns. The key is not part of FastAPI's public API.
"""
_REQUEST_EXIT_STACK = "fastapi_inner_astack"
"""The key of the stack that FastAPI closes only after the response's last byte. It is not public either."""


def lifespan(
    tasks: str | Path | ModuleType | Task | Iterable[Any] | None = None,
    *,
    around: Lifespan | None = None,
    **options: Unpack[NodeKeywords],
) -> Lifespan:
    """Return a FastAPI lifespan that runs one node in each worker process of the server.

    Args:
        tasks: The tasks that the node can run, as for `zhero.Node`.
        around: The application's own lifespan. Jobs run only between its startup code and its shutdown code. The
            startup code can enqueue jobs, but cannot wait for their results. Jobs from the shutdown code go to
            another node, or wait in the journal.
        **options: Other arguments for `zhero.Node`.
    """
    integration_tasks.update({task.name: task for task in (_run_function, _run_coroutine)})

    @asynccontextmanager
    async def run_node(app: Any) -> AsyncGenerator[Any]:
        node = StartupNode([*load(() if tasks is None else tasks), _run_function, _run_coroutine], **options)
        nodes.declare_server(node, has_lifespan=True)
        app.state.zhero = node
        # Mounted applications replace scope["app"], but scope["router"] remains the outermost router.
        app.router.zhero_node = node
        async with AsyncExitStack() as stack:
            running_applications[node] = app
            stack.callback(running_applications.pop, node)
            stack.callback(node.end_shutdown_code)
            async with node.around_startup():
                state = None if around is None else await stack.enter_async_context(around(app))
            stack.callback(node.begin_shutdown_code)
            stack.push_async_exit(node)
            yield state

    return run_node


def _node(connection: HTTPConnection) -> nodes.Node:
    node = getattr(connection.app.state, "zhero", None) or getattr(connection.scope.get("router"), "zhero_node", None)
    if node is None:
        hint = ". In a test, run the lifespan: `with TestClient(app) as client:`" if is_test_runner() else ""
        raise RuntimeError(
            f"this application has no node: use FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[...])){hint}"
        )
    return cast("nodes.Node", node)


async def _node_of_job() -> Any:
    return current().node or parent_node()


cast("Any", _node).__zhero_in_job__ = _node_of_job  # A job has no connection; see `_api/tasks/dependencies.py`.

Node = Annotated[nodes.Node, Depends(_node)]
"""A FastAPI dependency that gives a route the node of the current process.

Example: `async def report(node: zhero.fastapi.Node)`.
"""


# --- background tasks ---------------------------------------------------------------------------------------------


class _BackgroundJobs:
    """The background jobs of one request. They are enqueued after the route returns and before the response is sent."""

    def __init__(self, connection: HTTPConnection) -> None:
        self._node = _node(connection)
        self._jobs: list[Prepared] = []
        # A WebSocket has no response to wait for.
        self._is_collecting = connection.scope["type"] == "http"
        if (stack := connection.scope.get(_ROUTE_EXIT_STACK)) is not None:
            # Enqueue after all other dependencies have exited, because a dependency that was declared earlier can still
            # fail the request, for example when its commit fails.
            earlier = stack.pop_all()
            stack.push_async_exit(self._on_route_exit)
            stack.push_async_exit(earlier)
        else:
            warn_of_change(f"FastAPI's {_ROUTE_EXIT_STACK}", "background jobs are enqueued only after the response")

    async def __call__(self) -> None:
        """Do nothing. This method exists only so that the object can be passed as `Response(background=...)`."""

    def add_task(self, func: Callable[..., Any] | Task, *args: Any, **kwargs: Any) -> None:
        """Run a function or a task in the background, as a job that is not lost if this server process exits.

        Raises:
            TaskInvalid: zhero cannot create a task from the function.
            ParamsInvalid: Other processes cannot import the function, or its arguments cannot be encoded.
        """
        target = func if isinstance(func, Task) else _function_to_task(func)
        params = definition_of(target).bind(args, kwargs)
        if target is not func:
            params = {"function": target.name, "params": definition_of(target).dump(params)}
            # A node of 0.5.0 cannot run a job with this argument, so it has only the marks that the names do not imply.
            if marks := [
                mark for mark in definition_of(target).sensitive if mark != RESULT and not is_secret_name(mark)
            ]:
                params = {OWN_MARKS: marks, **params}
            target = _run_coroutine if definition_of(target).is_async else _run_function
        job = prepare(self._node, target.__zhero__, [params])
        if self._is_collecting:
            self._jobs.append(job.deferred(self._node))
        else:
            submit_or_keep(self._node, job)

    def take_jobs(self) -> list[Prepared]:
        """Remove and return the jobs that `add_task` has collected. Later jobs are enqueued immediately instead."""
        jobs, self._jobs, self._is_collecting = self._jobs, [], False
        return jobs

    async def _on_route_exit(self, error_type: type[BaseException] | None, *_: object) -> None:
        jobs = self.take_jobs()
        if error_type is not None:  # As in FastAPI, a route that raises runs no background tasks.
            return
        for job in jobs:
            try:
                await submit(self._node, job)
            except (QueueFull, NotRunning, NotReached, NotAccepted) as error:
                LOG.error("! background task not accepted task=%s error=%s", job.template.task, error)
                raise HTTPException(503, "background task not accepted") from error


async def _background(connection: HTTPConnection) -> AsyncIterator[_BackgroundJobs]:
    background = _BackgroundJobs(connection)
    yield background
    # Jobs are left here only if this version of FastAPI has no exit stack for the route.
    for job in background.take_jobs():
        await submit(node := _node(connection), job, partial(ask_or_keep, node))


cast("Any", _background).__zhero_is_background__ = True  # `_api/tasks/dependencies.py` refuses it in a job.

BackgroundTasks = Annotated[_BackgroundJobs, Depends(_background)]
"""A replacement for `fastapi.BackgroundTasks` whose jobs are stored in the cluster and survive a process crash.

`add_task(func, *args, **kwargs)` accepts a task, or a function defined in one of the application's modules. The jobs
are enqueued after the route returns and before the response is sent. If the cluster cannot accept a job, the response
is a 503 error.
"""


@lru_cache(maxsize=1_000)
def _function_to_task(function: Callable[..., Any]) -> Task:
    """Wrap a function in a task whose name is the function's import path.

    Raises:
        ParamsInvalid: Other processes cannot import the function, or it is not part of the application.
    """
    name = function_name(function)
    if "<" in name:
        raise ParamsInvalid(f"{name} cannot be imported by other processes: pass a module-level function")
    if not isinstance(function, FunctionType) or not _is_project_module(name.partition(":")[0]):
        raise ParamsInvalid(
            f"{name} is not a function of this application's modules; wrap it in a function of your own, and pass "
            "that function"
        )
    if _resolve(function) is not function:  # Workers import the function by name, so they would skip a wrapper.
        raise ParamsInvalid(
            f"importing {name} gives a different object than the function that was passed, so workers would run the "
            "wrong code; apply decorators with @ where the function is defined"
        )
    function_task: Task = task(name=name, result_ttl=0)(function)  # Its return value is not stored.
    return function_task


def _resolve(function: FunctionType) -> object:
    """Look up the function's qualified name in its module, and return the object found there, or None."""
    try:
        return attrgetter(function.__qualname__)(sys.modules.get(function.__module__))
    except AttributeError:
        return None


def _is_project_module(module: str) -> bool:
    """Return whether a module belongs to the project rather than to an installed package, without importing it."""
    # Without this check, any process that can enqueue could run arbitrary Python code.
    top = module.partition(".")[0]
    spec = find_spec(top) if top else None
    locations = [] if spec is None else [*(spec.submodule_search_locations or ()), *filter(None, [spec.origin])]
    project = find_project().folder.resolve()
    paths = [Path(location).resolve() for location in locations]
    return any(path.is_relative_to(project) and not INSTALL_FOLDERS & set(path.parts) for path in paths)


def _import_task(name: str) -> Task:
    """Import a function by its name ("module:qualified_name"), and return the function wrapped in a task.

    Raises:
        ParamsInvalid: The name does not refer to a function in the application's own modules.
    """
    module, _, path = name.partition(":")
    function = attrgetter(path)(import_module(module)) if _is_project_module(module) else None
    if function is None or function_name(function) != name:
        raise ParamsInvalid(
            f"{name} is not a function of this application's modules, so a job may not run it: "
            "deploy the module that defines it, or discard the job"
        )
    return _function_to_task(function)


@task(name="zhero.function")
def _run_function(function: str, params: dict[str, Any], _zhero_sensitive: list[str] | None = None) -> None:
    """Run a plain function that was passed to BackgroundTasks.add_task."""
    definition_of(_import_task(function)).call(params, None)


@task(name="zhero.coroutine")
async def _run_coroutine(function: str, params: dict[str, Any], _zhero_sensitive: list[str] | None = None) -> None:
    """Run a coroutine function that was passed to BackgroundTasks.add_task."""
    await definition_of(_import_task(function)).call(params, None)


# --- routes -------------------------------------------------------------------------------------------------------


class _EncodedIdMatching:
    """A mixin for `APIRoute`, with which `{job_id:path}` matches one segment of the URL, which may contain `%2F`.

    A server decodes the path before routing. Without this check, the routes would hide the application's longer paths.
    """

    path_format: str

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        match, child_scope = cast("APIRoute", super()).matches(scope)
        if match is Match.NONE:
            return match, child_scope
        job_id, raw_path = child_scope["path_params"]["job_id"], (scope.get("raw_path") or b"").partition(b"?")[0]
        if b"%2f" in raw_path.lower():
            expected = [job_id, *self.path_format.rpartition("{job_id}")[2].split("/")[1:]]
            is_segment = [*map(unquote, raw_path.split(b"/")[-len(expected) :])] == expected
        else:
            is_segment = "/" not in job_id
        return (match, child_scope) if job_id and is_segment else (Match.NONE, {})


def router(may_see: MaySee, **options: Any) -> APIRouter:
    """Return a router with routes that inspect and cancel jobs.

    - `GET /{id}` returns the job's state and progress.
    - `GET /{id}/result` waits for the job's result.
    - `GET /{id}/events` streams each change of the state or the progress as a server-sent event.
    - `GET /{id}/stream` streams the job's output as server-sent events, and continues after `Last-Event-ID`.
    - `DELETE /{id}` cancels the job.

    `docs/frameworks/fastapi.md` lists the responses and their status codes.

    Args:
        may_see: A function, sync or async, that takes the request and a job id, and returns whether the request may see
            and cancel that job. Knowing an id does not grant access.
        **options: Arguments for `fastapi.APIRouter`.
    """
    routes = APIRouter(**options)
    routes.route_class = type("JobRoute", (_EncodedIdMatching, routes.route_class), {})

    async def authorized_job_id(request: Request, job_id: str) -> str:
        allowed = may_see(request, job_id)
        if not (await allowed if inspect.isawaitable(allowed) else allowed):
            raise HTTPException(404, "no such job")
        return job_id

    async def tell(node: Node, job_id: Annotated[str, Depends(authorized_job_id)]) -> dict[str, Any]:
        with _lookup_errors():
            return (await find_state(node, job_id))[0]

    async def wait(
        request: Request,
        node: Node,
        job_id: Annotated[str, Depends(authorized_job_id)],
        timeout: Annotated[float, Query(ge=0)] = 10,
    ) -> Response:
        await _exit_dependencies(request)
        with _lookup_errors():
            try:
                result = await _result_before_stop(node, job_id, min(timeout, WAIT_MAX_S))
            except TimeoutError:
                raise HTTPException(504, "the job has not finished yet") from None
            except JobFailed as error:  # Its text can be confidential.
                state = state_after(error)
                raise HTTPException(500 if state == "failed" else 409, f"the job's state is {state}") from None
        return Response(_result_to_json(job_id, result), media_type="application/json")

    async def follow(request: Request, node: Node, job_id: Annotated[str, Depends(authorized_job_id)]) -> Response:
        return await _event_response(progress_source, request, node, job_id, request.query_params.get("after", ""))

    async def stream(
        request: Request, node: Node, job_id: Annotated[str, Depends(authorized_job_id)], after: str = ""
    ) -> Response:
        return await _event_response(output_source, request, node, job_id, after)

    async def cancel(node: Node, job_id: Annotated[str, Depends(authorized_job_id)]) -> dict[str, Any]:
        with _lookup_errors():
            return {"id": job_id, "cancelled": await node.cancel(job_id)}

    routes.add_api_route("/{job_id:path}", tell, methods=["GET"])
    routes.add_api_route("/{job_id:path}/result", wait, methods=["GET"], response_model=dict[str, Any])
    routes.add_api_route("/{job_id:path}/events", follow, methods=["GET"])
    routes.add_api_route("/{job_id:path}/stream", stream, methods=["GET"])
    routes.add_api_route("/{job_id:path}", cancel, methods=["DELETE"])
    return routes


async def _exit_dependencies(request: Request) -> None:
    """Run the exit code of the dependencies with `yield` now, so that a long response keeps no database connection."""
    for key in (_ROUTE_EXIT_STACK, _REQUEST_EXIT_STACK):
        if (stack := request.scope.get(key)) is not None:
            await stack.aclose()
        else:
            warn_of_change(f"FastAPI's {key}", "a long response keeps the resources of its dependencies until it ends")


async def _event_response(source: Source, request: Request, node: nodes.Node, job_id: str, after: str) -> Response:
    await _exit_dependencies(request)
    status, headers, body = await respond_asgi(source, node, EventRequest(job_id, request.headers.get, after))
    if status >= 400 and isinstance(body, str):  # The application's handler may format the error.
        raise HTTPException(status, json.loads(body)["detail"])
    return Response(body, status, headers) if isinstance(body, str) else StreamingResponse(body, status, headers)


@contextmanager
def _lookup_errors() -> Generator[None]:
    """Convert the errors of a lookup by job id to HTTP errors."""
    try:
        yield
    except ResultExpired:
        raise HTTPException(410, "the job's result has expired") from None
    except JobNotFound:
        raise HTTPException(404, "no such job") from None
    except NotReached, NotRunning, TimeoutError:
        raise HTTPException(503, "the job cannot be looked up now") from None
    except ParamsInvalid:  # The message lists jobs that `may_see` has not allowed.
        raise HTTPException(400, "the id does not identify one job") from None


async def _result_before_stop(node: nodes.Node, job_id: str, timeout_s: float) -> Any:
    """Wait for a job's result, but end with status 503 at a stop signal, because the server waits for the response."""
    stop_signal = watch_stop_signals()
    result = asyncio.ensure_future(node.result(job_id, timeout_s))
    try:
        await asyncio.wait([result] if stop_signal is None else [result, stop_signal], return_when="FIRST_COMPLETED")
        if not result.done():
            raise HTTPException(503, "the server is stopping: repeat the request")
        # A short timeout can pass before another node has sent the result of a finished job.
        if isinstance(result.exception(), TimeoutError):
            with _lookup_errors():
                state, _ = await find_state(node, job_id)
            if state["state"] in FINAL_STATES:
                return await node.result(job_id, RESULT_TIMEOUT_S)
        return result.result()
    finally:
        result.cancel()


def _result_to_json(job_id: str, result: Any) -> bytes:
    if (members := members_of(result)) is not None:
        result = {  # The text of an error can be confidential.
            name: {"status": member.status, "value": member.value, "error": member.error and "the job has no result"}
            for name, member in members.items()
        }
    body = {"id": job_id, "result": result}
    with suppress(ValueError):  # Bytes are sent as text if they are valid UTF-8.
        return _JSON.dump_json(body)
    try:
        return _JSON_WITH_BASE64.dump_json({**body, "bytes": "base64url"})
    except ValueError:
        raise HTTPException(406, "the result cannot be represented as JSON") from None
