"""The `retry_on` and `discard_on` options, which decide whether a failed job may run again.

The exception's class is compared with these options in the thread or process that runs the task. The comparison cannot
be done later, because only the text of the exception is sent on from there.
"""

import inspect
from collections.abc import Awaitable
from typing import Any

from zhero._model.schema.values import Status
from zhero._runtime.executor.results import NonRetryable, find_signal, matches
from zhero._system.errors import JobTimedOut

from .middleware import Call
from .options import ParsedOptions


def retries_timeouts(options: ParsedOptions) -> bool:
    """Return whether the task's `retry_on` and `discard_on` options allow a retry after a run has timed out."""

    def includes_timeouts(classes: tuple[type[Exception], ...]) -> bool:
        return issubclass(JobTimedOut, classes) or issubclass(TimeoutError, classes)

    retry_on = options.retry_on
    return (retry_on is None or includes_timeouts(retry_on)) and not includes_timeouts(options.discard_on)


def classify_error(error: BaseException, options: ParsedOptions) -> BaseException:
    """Return `error`, or a `NonRetryable` if the task's options exclude it from retries."""
    # `Retry`, `Snooze` and `Discard` are explicit decisions of the task, so they override the options.
    if find_signal(error) is not None:
        return error
    if matches(error, options.discard_on):
        return NonRetryable(error, Status.DISCARDED)
    return error if options.retry_on is None or matches(error, options.retry_on) else NonRetryable(error, Status.FAILED)


def with_retry_policy(call: Call, options: ParsedOptions) -> Call:
    """Return a wrapper of `call` that applies the task's `retry_on` and `discard_on` options.

    If `call` raises an exception that these options exclude from retries, the wrapper raises `NonRetryable` instead.
    """
    if options.retry_on is None and not options.discard_on:
        return call

    async def await_result(result: Awaitable[Any]) -> Any:
        try:
            return await result
        except (Exception, BaseExceptionGroup) as error:
            raise classify_error(error, options) from error.__cause__

    def run(params: dict[str, Any]) -> Any:
        try:
            result = call(params)
        except (Exception, BaseExceptionGroup) as error:
            raise classify_error(error, options) from error.__cause__
        return await_result(result) if inspect.isawaitable(result) else result

    return run
