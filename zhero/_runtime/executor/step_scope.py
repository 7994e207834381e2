"""The boundary between the executor and durable steps (`zhero/_api/steps/`).

A task's function runs inside a `StepScope`. Its first step, sleep or `receive` attaches a run to the scope. When the
function ends, that run can replace the outcome, so middleware and the executor see a suspension as a `Snooze`.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import get_ident
from typing import Any, NamedTuple, Protocol

from zhero._system.concurrency.blocking import run_without_loop
from zhero._system.errors import Snooze

EARLY_CALLS_MAX_COUNT = 20_000
"""How many calls a job without a record remembers. No record has space for more."""

Call = Callable[[dict[str, Any]], Any]
ArgumentEncoder = Callable[[dict[str, Any]], tuple[bytes, str]]
"""Checks the arguments of `Continue`. Returns their encoded form, and the `Definition.text` of the task's code."""


class Continuing(Snooze):
    """The part of `zhero.Continue` that the executor reads. `request` is the packed `FreshStart`, or empty."""

    def __init__(self, request: bytes) -> None:
        super().__init__("continuing with new arguments", run_in=0)
        self.request = request


class JobWaiting(Snooze):
    """The end of a run that is suspended until a letter arrives. Only middleware sees it."""

    awaited = b""
    """The result of `pack_awaited`, by which the primary knows when to wake the job."""


class EarlyCall(NamedTuple):
    """A call of `enqueue` or `send` in a job that has no record yet. `error` is its saved form, or empty."""

    request: Any
    result: object
    error: bytes


class AttachedRun(Protocol):
    @property
    def is_suspended(self) -> bool:
        """Whether the run is ending, so that a later run continues the job."""
        ...

    async def await_cleanup(self) -> None:
        """If the job was cancelled, wait for those of its asyncio tasks that are still handling that."""

    async def finish(self, error: BaseException | None) -> BaseException | None:
        """Wait for the steps that are still running. Return the exception that replaces the task's outcome, if any.

        Args:
            error: What the task's function has raised, or None if it has returned.
        """


class StepScope:
    """One call of a task's function.

    Attributes:
        dependencies: The context manager and the value of each open FastAPI dependency that has a cleanup.
        main: The asyncio task or the id of the thread that runs the function, or None after the function has ended.
        awaitable: The function's coroutine while it is awaited, and otherwise None.
        encode_arguments: None if the task cannot raise `Continue`.
        run: None until the function uses a durable step.
        early_calls: The calls that the run must save if it gets a record.
        unrecorded: Describes an effect that no record can show, and after which the job must not save a call.
        is_cancelled: Whether a cleanup job has replayed its record and has raised the cancellation.
    """

    # Most jobs never change these, and an instance is created for every job.
    awaitable: Awaitable[Any] | None = None
    dependencies: tuple[tuple[object, object], ...] = ()
    run: AttachedRun | None = None
    unrecorded = ""
    is_cancelled = False

    def __init__(self, encode_arguments: ArgumentEncoder | None = None) -> None:
        self.encode_arguments = encode_arguments
        self.main: asyncio.Task[Any] | int | None = get_ident()
        self.early_calls: list[EarlyCall] = []

    def add_early_call(self, call: EarlyCall) -> None:
        if len(self.early_calls) < EARLY_CALLS_MAX_COUNT:
            self.early_calls.append(call)
        else:
            self.unrecorded = f"more than {EARLY_CALLS_MAX_COUNT} calls of `enqueue` or `send`"


SCOPE: ContextVar[StepScope] = ContextVar("zhero_step_scope")
"""The scope of the current task function. Its asyncio tasks inherit it, and middleware is outside it."""


def with_step_scope(call: Call, encode_arguments: ArgumentEncoder | None = None) -> Call:
    """Return a function that runs `call`, and any awaitable that it returns, inside a new scope."""

    def run(params: dict[str, Any]) -> Any:
        token = SCOPE.set(scope := StepScope(encode_arguments))
        try:
            result = call(params)
        except BaseException as error:
            if (replacement := _finish_sync(scope, error)) is None:
                raise
        else:
            if inspect.isawaitable(result):
                return _await_in_scope(result, scope)
            if (replacement := _finish_sync(scope, None)) is None:
                return result
        finally:
            SCOPE.reset(token)
        raise replacement

    return run


@contextmanager
def outside_scope() -> Generator[None]:
    """Run code that surrounds a task's function, as middleware does. None of its calls is saved."""
    (ended := StepScope()).main = None
    with SCOPE.set(ended):
        yield


def _finish_sync(scope: StepScope, error: BaseException | None) -> BaseException | None:
    scope.main = None
    return None if scope.run is None else run_without_loop(scope.run.finish(error))


async def _await_in_scope(awaitable: Awaitable[Any], scope: StepScope) -> Any:
    token, scope.main, scope.awaitable = SCOPE.set(scope), asyncio.current_task(), awaitable
    try:
        try:
            result = await awaitable
        except asyncio.CancelledError:
            if scope.run is not None:
                await scope.run.await_cleanup()
            raise
    except GeneratorExit:  # The coroutine may not wait any more, and may be in another context.
        raise
    except BaseException as error:
        scope.main = scope.awaitable = None
        SCOPE.reset(token)
        if scope.run is None or (replacement := await scope.run.finish(error)) is None:
            raise
    else:
        scope.main = scope.awaitable = None
        SCOPE.reset(token)
        if scope.run is None or (replacement := await scope.run.finish(None)) is None:
            return result
    raise replacement
