"""The `retry_on` and `discard_on` options, which decide whether a failed job may run again.

An exception is classified where it is raised (on the event loop, in a thread or in a child process), because later code
receives only the exception's text and not its class.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from ..core.schema.values import Status
from ..errors import Signal
from ..runtime.execution.results import NonRetryable
from .options import TaskDefinition

Call = Callable[[dict[str, Any]], Any]


def with_retry_policy(call: Call, definition: TaskDefinition) -> Call:
    """Wrap `call` so that it raises `NonRetryable` for exceptions after which the job must not be retried."""
    retry_on, discard_on = definition.retry_on, definition.discard_on
    if retry_on is None and not discard_on:
        return call

    def classify(error: Exception) -> BaseException:
        # `Retry`, `Snooze` and `Discard` are explicit decisions of the task, so they override the options.
        if isinstance(error, Signal):
            return error
        if isinstance(error, discard_on):
            return NonRetryable(error, Status.DISCARDED)
        return error if retry_on is None or isinstance(error, retry_on) else NonRetryable(error, Status.FAILED)

    async def await_result(result: Awaitable[Any]) -> Any:
        try:
            return await result
        except Exception as error:
            raise classify(error) from error.__cause__

    def run(params: dict[str, Any]) -> Any:
        try:
            result = call(params)
        except Exception as error:
            raise classify(error) from error.__cause__
        return await_result(result) if inspect.isawaitable(result) else result

    return run
