"""Run coroutine jobs on the event loop, without creating an asyncio task for each job.

Creating an asyncio task would take longer than all of zhero's other work for a job. Instead, this module advances each
coroutine itself, inside the asyncio task of a worker. Task code can still use all of asyncio. Each job has its own
`contextvars` context, so jobs do not see each other's context variables.

`start` runs a coroutine until it first suspends, and most coroutines finish there. `resume` continues the others.
"""

import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context
from typing import Any

from zhero._model.schema.values import SUCCEEDED, Run

from .context import RUNNING, RunningJob
from .results import CallResult, Raised, decode_params, result_from_value


class Suspended:
    """A coroutine that has suspended, with its context and the value that it yielded."""

    __slots__ = ("context", "coroutine", "yielded")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], context: Context, yielded: Any) -> None:
        self.coroutine = coroutine
        self.context = context
        self.yielded = yielded


class CoroutineRunner:
    """The component that runs coroutine jobs, each in a new copy of `context`."""

    def __init__(self, context: Context, result_max_bytes: int) -> None:
        self.current_run: Run | None = None  # the job that occupies the loop right now; read by other threads
        self.force_close = False  # if set, cancellation closes a coroutine and does not raise inside it
        self._context = context
        self._result_max_bytes = result_max_bytes

    def start(self, running: RunningJob, call: Callable[[dict[str, Any]], Any]) -> CallResult | Suspended:
        """Call a coroutine task, and run it until it finishes or first suspends."""
        values = decode_params(running.run.params)
        if isinstance(values, Raised):
            return values
        context = self._context.copy()
        self.current_run = running.run
        try:
            coroutine, value = context.run(_first_step, running, call, values)
        finally:
            self.current_run = None
        if coroutine is not None:
            return Suspended(coroutine, context, value)
        return SUCCEEDED if value is None else result_from_value(value, self._result_max_bytes)

    async def finish(self, awaitable: Awaitable[Any], context: Context, run: Run) -> CallResult:
        """Await the awaitable that a synchronous task function returned, in the context that the function used."""
        coroutine, value = context.run(_start_awaitable, awaitable)
        if coroutine is not None:
            return await self.resume(Suspended(coroutine, context, value), run)
        return result_from_value(value, self._result_max_bytes)

    @types.coroutine
    def resume(self, suspended: Suspended, run: Run) -> Generator[Any, Any, CallResult]:
        """Run a suspended coroutine to completion, in its own context. Cancelling this call cancels the job."""
        coroutine, context, yielded = suspended.coroutine, suspended.context, suspended.yielded
        # Pass whatever the coroutine yields to the enclosing asyncio task. Setting `current_run` around each step shows
        # which job occupies the event loop.
        while True:
            step: Callable[[Any], Any] = coroutine.send
            argument: Any = None
            try:
                argument = yield yielded
            except BaseException as error:
                if self.force_close or isinstance(error, GeneratorExit):
                    context.run(coroutine.close)
                    raise
                step, argument = coroutine.throw, error
            self.current_run = run
            try:
                yielded = context.run(step, argument)
            except StopIteration as stop:
                value = stop.value
                break
            except GeneratorExit as error:
                raise RuntimeError("the task raised GeneratorExit") from error
            finally:
                self.current_run = argument = None
        return result_from_value(value, self._result_max_bytes)


def _first_step(
    running: RunningJob, call: Callable[[dict[str, Any]], Any], values: dict[str, Any]
) -> tuple[Coroutine[Any, Any, Any] | None, Any]:
    """Call the task function and start its coroutine, like `_start_awaitable`. Call this in the job's context."""
    RUNNING.set(running)
    return _start_awaitable(call(values))


def _start_awaitable(result: Any) -> tuple[Coroutine[Any, Any, Any] | None, Any]:
    """Run the awaitable that a task function returned, until the awaitable first suspends or returns.

    Returns:
        `(coroutine, yielded value)` if the awaitable has suspended, or `(None, return value)` if it has returned.
    """
    if type(result) is not types.CoroutineType:
        if not hasattr(result, "__await__"):  # a decorator has awaited it already
            return None, result
        result = _await(result)
    try:
        return result, result.send(None)  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]  # it is Any
    except StopIteration as stop:
        return None, stop.value
    except GeneratorExit as error:
        raise RuntimeError("the task raised GeneratorExit") from error


async def _await(awaitable: Awaitable[Any]) -> Any:
    return await awaitable
