"""Calling a task's function with the values of its dependencies, and cleaning them up afterwards.

| dependency | in a plain task | in an `async def` task |
|---|---|---|
| plain | in the job's thread | in a thread of its own |
| async | on the node's event loop | in the job's coroutine |
"""

import asyncio
import inspect
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from contextvars import Context, ContextVar, Token, copy_context
from functools import lru_cache, partial
from typing import Any, NamedTuple, cast

from zhero._model.codec.values import decode, encode
from zhero._runtime.channel import Channel, HasChannel, channel_of
from zhero._runtime.executor.context import RUNNING, end_timeout
from zhero._runtime.executor.step_scope import SCOPE, Continuing
from zhero._system.concurrency.blocking import in_thread, running_loop
from zhero._system.errors import Discard, ParamsInvalid, TaskInvalid

from .dependencies import Call, Dependencies, Plan, Unavailable
from .functions import AnyFunction, code_of, is_coroutine_function, wraps_coroutine_function
from .overrides import overrides_for, running_applications
from .uncommitted import watch_dependency, watch_sessions

Body = Callable[[dict[str, Any]], Any]
"""A function that takes the values of the dependencies by parameter name, and calls the task's function."""

_THREAD_NAME = "zhero-dependency"


def with_dependencies(
    call: Callable[[dict[str, Any], dict[str, Any]], Any], function: AnyFunction, dependencies: Dependencies
) -> Callable[[dict[str, Any]], Any]:
    """Return a function that passes a job's arguments and the values of its dependencies to `call`."""
    is_async, may_be_async = is_coroutine_function(function), wraps_coroutine_function(function)

    def run(params: dict[str, Any]) -> Any:
        try:
            plan = dependencies.plan(params, overrides_for(_current_node()))
        except Unavailable as error:
            raise TaskInvalid(str(error)) from None
        watch_sessions()
        is_on_loop = is_async or (may_be_async and running_loop() is not None)
        return (_run_async if is_on_loop else _run_plain)(plan, partial(call, params))

    return run


def snapshot_result(value: Any) -> Any:
    """Return a copy of a job's result that the cleanups cannot change, as a commit does when it expires ORM objects.

    Raises:
        Discard: The result cannot be encoded. The cleanups see this error, and so roll back.
    """
    if value is None or (scope := SCOPE.get(None)) is None or not scope.dependencies:
        return value
    try:
        return decode(encode(value, "result"))
    except ParamsInvalid as error:
        raise Discard(f"the job's result cannot be saved, so its dependencies do not commit: {error}") from None


def _current_node() -> Any:
    return None if (running := RUNNING.get(None)) is None else running.node


def _run_plain(plan: Plan, body: Body) -> Any:
    values: list[Any] = []
    with ExitStack() as stack:
        guard = _Guard()
        stack.push(guard.check)
        early = ExitStack()
        try:
            for call in plan.calls:
                kind, bound = _kind_of(call.function), _bind(call, values)
                manager = _on_loop(_async_manager(kind, bound)) if kind.is_async else _plain_manager(kind, bound)
                owner = early if call.ends_early else stack
                values.append(owner.enter_context(manager))
                owner.push(guard.check)
                owner.enter_context(_announce(kind, manager, values[-1]))
        finally:
            stack.push(early)
            stack.callback(end_timeout)
        try:
            result = body({name: values[position] for name, position in plan.outputs.items()})
        except Continuing as signal:
            result = signal
        if inspect.isawaitable(result):  # A plain decorator has returned the coroutine of the function that it wraps.
            return _await_and_close(result, stack.pop_all())
    return _unless_continuing(result)


async def _await_and_close(result: Awaitable[Any], stack: ExitStack) -> Any:
    async with _in_thread(stack):
        try:
            value = await result
        except Continuing as signal:
            value = signal
    return _unless_continuing(value)


async def _run_async(plan: Plan, body: Body) -> Any:
    values: list[Any] = []
    async with AsyncExitStack() as stack:
        guard = _Guard()
        stack.push(guard.check)
        early = AsyncExitStack()
        try:
            for call in plan.calls:
                kind, bound = _kind_of(call.function), _bind(call, values)
                owner = early if call.ends_early else stack
                manager: Any
                if kind.is_async:
                    values.append(await owner.enter_async_context(manager := _async_manager(kind, bound)))
                elif kind.has_cleanup:
                    manager = _plain_manager(kind, bound)
                    values.append(await owner.enter_async_context(_in_thread(manager)))
                else:
                    values.append(await in_thread(_THREAD_NAME, partial(copy_context().run, bound)))
                    continue
                owner.push(guard.check)
                owner.enter_context(_announce(kind, manager, values[-1]))
        finally:
            stack.push_async_exit(early)
            stack.callback(end_timeout)
        try:
            result = body({name: values[position] for name, position in plan.outputs.items()})
            result = await result if inspect.isawaitable(result) else result
        except Continuing as signal:
            result = signal
    return _unless_continuing(result)


def _unless_continuing(result: Any) -> Any:
    """Raise a `Continue` after the cleanups. They treat it like a return, so that a session commits the run's work."""
    if isinstance(result, Continuing):
        raise result
    return result


def _bind(call: Call, values: list[Any]) -> Callable[[], Any]:
    return partial(call.function, **call.constants, **{name: values[at] for name, at in call.inputs.items()})


class _Guard:
    """An exit callback between the cleanups, which raises the job's exception again if a cleanup has swallowed it."""

    def __init__(self) -> None:
        self._error: BaseException | None = None

    def check(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None and self._error is not None:
            raise self._error
        self._error = error


@contextmanager
def _announce(kind: _Kind, manager: object, value: object) -> Generator[None]:
    """Show an open dependency to durable steps, which neither save nor suspend if that could lose a transaction."""
    scope = SCOPE.get(None) if kind.has_cleanup else None
    if scope is not None:
        watch_dependency(value)
        scope.dependencies = (*scope.dependencies, (manager, value))
    try:
        yield
    finally:
        if scope is not None:
            scope.dependencies = tuple([item for item in scope.dependencies if item[0] is not manager])


# --- kinds of dependencies --------------------------------------------------------------------------------------------


class _Kind(NamedTuple):
    is_async: bool
    has_cleanup: bool


def _kind_of(dependency: AnyFunction) -> _Kind:
    """Classify a dependency as FastAPI does, by the function itself or by the function that its decorators wrap."""
    while isinstance(dependency, partial):
        dependency = cast("Any", dependency).func
    if isinstance(dependency, type):
        return _Kind(is_async=False, has_cleanup=False)
    functions = [code_of(dependency), inspect.unwrap(code_of(inspect.unwrap(dependency)))]
    if any(map(inspect.isasyncgenfunction, functions)):
        return _Kind(is_async=True, has_cleanup=True)
    if any(map(inspect.isgeneratorfunction, functions)):
        return _Kind(is_async=False, has_cleanup=True)
    return _Kind(is_async=any(map(is_coroutine_function, functions)), has_cleanup=False)


def _plain_manager(kind: _Kind, bound: Callable[[], Any]) -> AbstractContextManager[Any]:
    return _generator_manager(bound) if kind.has_cleanup else nullcontext(bound())


@contextmanager
def _generator_manager(bound: Callable[[], Any]) -> Generator[Any]:
    created: Any = bound()  # With `@contextmanager` on the dependency, this is a manager already.
    manager: Any = created if hasattr(created, "__enter__") else contextmanager(lambda: created)()
    with manager as value:
        yield value


@asynccontextmanager
async def _async_manager(kind: _Kind, bound: Callable[[], Any]) -> AsyncGenerator[Any]:
    created: Any = bound()
    if not kind.has_cleanup:
        yield await created
        return
    manager: Any = created if hasattr(created, "__aenter__") else asynccontextmanager(lambda: created)()
    async with manager as value:
        yield value


# --- crossing between threads and the event loop ----------------------------------------------------------------------


@asynccontextmanager
async def _in_thread(manager: AbstractContextManager[Any]) -> AsyncGenerator[Any]:
    """Enter and exit a plain manager outside the event loop. A cancellation waits until the thread has finished."""
    # A shared pool could deadlock: its threads would wait for connections that only the queued cleanups can return.
    context, stack = copy_context(), ExitStack()
    try:
        yield await in_thread(_THREAD_NAME, lambda: context.run(stack.enter_context, manager))
    except GeneratorExit as error:  # The coroutine is being closed, and may not wait.
        arguments = (stack.__exit__, GeneratorExit, error, None)
        threading.Thread(target=context.run, args=arguments, name=_THREAD_NAME, daemon=True).start()
        raise
    except BaseException as error:
        close = partial(stack.__exit__, type(error), error, error.__traceback__)
        await in_thread(_THREAD_NAME, lambda: context.run(close))
        raise
    await in_thread(_THREAD_NAME, partial(context.run, stack.close))


@contextmanager
def _on_loop(manager: AbstractAsyncContextManager[Any]) -> Generator[Any]:
    """Enter and exit an async manager in one asyncio task, and pass its context variables to the calling thread."""
    variables = _SharedVariables()
    entered: Future[Any] = Future()
    ended: Future[BaseException | None] = Future()
    exited: Future[BaseException | None] = Future()

    async def hold() -> None:
        try:
            async with manager as value:
                variables.publish()
                entered.set_result(value)
                if (error := await asyncio.shield(asyncio.wrap_future(ended))) is not None:
                    raise error
        except BaseException as error:  # The caller raises it. `SystemExit` would otherwise end the loop.
            if not entered.done():
                entered.set_exception(error)
            variables.publish()
            exited.set_result(error)
        else:
            variables.publish()
            exited.set_result(None)

    holder = asyncio.run_coroutine_threadsafe(hold(), _loop_for_dependencies())
    try:
        value = entered.result()
        variables.adopt()
        yield value
    except BaseException as error:
        ended.set_result(error)
        if not entered.done() and holder.cancel():  # A child process was interrupted during the setup.
            raise
        failure = exited.result()
        variables.adopt()
        if failure is None or failure is error:
            raise
        raise failure from error
    ended.set_result(None)
    failure = exited.result()
    variables.adopt()
    if failure is not None:
        raise failure


class _SharedVariables:
    """The changes that an asyncio task makes to its copy of a thread's context variables, for use in that thread."""

    def __init__(self) -> None:
        self._adopted = self._published = copy_context()
        self._tokens: dict[ContextVar[Any], Token[Any]] = {}

    def publish(self) -> None:
        """Record the variables of the asyncio task."""
        self._published = copy_context()

    def adopt(self) -> None:
        """Repeat in the current context what has changed since the previous call."""
        before: Context = self._adopted
        self._adopted = after = self._published
        for variable, value in after.items():
            if variable not in before or before[variable] is not value:
                self._tokens.setdefault(variable, variable.set(value))
        for variable in before:
            if variable not in after:
                with suppress(ValueError):  # After `_await_and_close`, the cleanups run in a copy of the context.
                    variable.reset(self._tokens.pop(variable))


def _loop_for_dependencies() -> asyncio.AbstractEventLoop:
    """Return the node's loop, to which the application's async clients belong, or else a loop in another thread."""
    node = _current_node() or next(iter(running_applications.copy()), None)  # An inline run has no node.
    loop = None if node is None else channel_of(cast("HasChannel[Channel]", node)).loop
    if loop is not None and loop is not running_loop():
        return loop
    return _own_loop(os.getpid())


@lru_cache(maxsize=1)
def _own_loop(pid: int) -> asyncio.AbstractEventLoop:
    """Return the same loop for all jobs of a process, because a pool of async connections works only on one loop."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name=_THREAD_NAME, daemon=True).start()
    return loop
