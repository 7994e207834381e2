"""Call a task and convert its return value or exception into plain data, with sensitive values redacted.

A call ends with an `Outcome` (the task returned, and its result is encoded) or with `Raised` (anything else). Both are
built where the call ran: on the loop, in a thread or in a child process. Exception objects and their frames never
leave that place.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any, Literal, cast

from zhero._model.codec.adapter import ParamsUnfit
from zhero._model.codec.values import decode, encode
from zhero._model.schema.limits import DURATION_MAX_MS, ERROR_MESSAGE_MAX_LENGTH, PROGRESS_TEXT_MAX_LENGTH
from zhero._model.schema.values import (
    JOB_EXPIRED,
    JOB_SLEEPING,
    SNOOZE_KINDS,
    SUCCEEDED,
    Failure,
    Outcome,
    Progress,
    Status,
)
from zhero._model.views.redaction import Redactor
from zhero._system.errors import Discard, ParamsInvalid, Retry, Signal, Skip, Snooze, TooMany
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.signals import CTRL_C_ENDINGS
from zhero._system.units import DURATION_TEXT, Duration, parse_duration

from .backoff import to_ms
from .failures import TRACEBACK_MAX_BYTES, failure_from_exception
from .step_scope import Continuing, JobWaiting

AFTER_CTRL_C_DELAY_S = 2
"""The delay that keeps a job from starting again on a development server that is about to stop."""


@dataclass(slots=True)
class Raised:
    """The result of a task call that raised an exception or otherwise failed.

    Attributes:
        failure: The exception, as text.
        action: What to do with the job next.
            "retry": Retry the job if it has retries left.
            "snooze": Run the job again later, without counting a retry.
            "rest": Like "snooze", but also pause all jobs that share a rate or concurrency limit with this job.
            "dead": Fail the job permanently or, if the status is SKIPPED, finish it.
        status: The status of the run.
        delay_ms: The delay before the next run, or None to use the task's backoff.
        reported: Whether middleware in a child process has sent the error to an error tracker.
        is_signal: Whether the task has chosen the action itself, by raising a `Signal`.
        request: For the primary of a postponed run, the packed `FreshStart` or the letters that it awaits, or empty.
    """

    failure: Failure
    action: Literal["retry", "snooze", "rest", "dead"] = "retry"
    status: Status = Status.FAILED
    delay_ms: int | None = None
    reported: bool = False
    is_signal: bool = False
    request: bytes = b""


class NonRetryable(BaseException):
    """A wrapper for an exception that must not cause a retry, according to the task's options."""

    def __init__(self, error: BaseException, status: Status) -> None:
        super().__init__(str(status))
        self.error = error
        self.status = status


CallResult = Outcome | Raised
"""The result of a task call: an `Outcome` if the task succeeded, and `Raised` if it did not."""
ResultOrAwaitable = CallResult | Awaitable[Any]
"""The result of calling a synchronous task function.

The result is an awaitable if the function returns one, for example because it wraps a coroutine function.
"""


class CompositeResult:
    """A return value that encodes itself, because it has the results of several jobs."""

    def to_outcome(self, result_max_bytes: int) -> Outcome:
        raise NotImplementedError

    def for_middleware(self) -> list[Any]:
        """Return the value or the exception of each job."""
        raise NotImplementedError


def call_task(call: Callable[[dict[str, Any]], Any], params: bytes, result_max_bytes: int) -> ResultOrAwaitable:
    """Decode the arguments, call a synchronous task function, and return its encoded result or its error.

    This function never raises an exception. If the task returns an awaitable, the awaitable is returned unchanged.
    """
    values = decode_params(params)
    if isinstance(values, Raised):
        return values
    try:
        value = call(values)
    except BaseException as error:
        return result_from_exception(error)
    return value if hasattr(value, "__await__") else result_from_value(value, result_max_bytes)


def decode_params(params: bytes) -> dict[str, Any] | Raised:
    """Decode a job's arguments. Invalid ones give a permanent failure, because a retry would fail in the same way."""
    try:
        values = decode(params)
    except ParamsInvalid as error:
        return Raised(failure_from_exception(error), "dead")
    if not isinstance(values, dict):
        return Raised(
            Failure("ParamsInvalid", f"the job's arguments are a {type(values).__name__}, not a dict"), "dead"
        )
    return values  # pyright: ignore[reportUnknownVariableType]  # the keys are parameter names


def result_from_value(value: object, result_max_bytes: int) -> CallResult:
    """Encode a task's return value.

    If the value cannot be encoded or is too large, the job still succeeds, because its work is done. The outcome then
    contains an error instead of the value.
    """
    if value is None:
        return SUCCEEDED
    if isinstance(value, CompositeResult):
        return value.to_outcome(result_max_bytes)
    try:
        result = encode(value, "result")
    except Exception as error:
        return replace(SUCCEEDED, failure=Failure(type(error).__name__, str(error)))
    if len(result) > result_max_bytes:
        text = (
            f"the result has {len(result)} bytes, more than the {result_max_bytes} allowed: store the data elsewhere "
            "and return only its key"
        )
        return replace(SUCCEEDED, failure=Failure("ResultTooLarge", text))
    return Outcome(Status.SUCCEEDED, result)


def result_from_exception(error: BaseException) -> Raised:
    """Convert an exception that a task raised into a `Raised` result.

    The exceptions `Retry`, `Snooze` and `Discard` determine what happens to the job next, also inside an exception
    group.
    """
    if isinstance(error, NonRetryable):
        return Raised(failure_from_exception(error.error), "dead", error.status)
    if isinstance(error, ParamsUnfit):
        return Raised(Failure("ParamsInvalid", str(error)), "dead")
    if (signal := find_signal(error)) is None:
        return Raised(failure_from_exception(error))
    result = replace(_result_of_signal(signal), is_signal=True)
    # The other exceptions of a group are real errors, so their tracebacks must not be lost.
    return result if has_only_signals(error) else replace(result, failure=failure_from_exception(error))


def _result_of_signal(error: Signal) -> Raised:
    if isinstance(error, Continuing):
        return _result_of_continuing(error)
    try:
        if isinstance(error, Retry):
            return Raised(
                failure_from_exception(error), delay_ms=None if error.run_in is None else delay_to_ms(error.run_in)
            )
        if isinstance(error, Snooze):
            action: Literal["snooze", "rest"] = "rest" if isinstance(error, TooMany) else "snooze"
            failure = failure_from_exception(error)
            if failure.kind not in SNOOZE_KINDS:  # The primary does not know the application's subclasses.
                failure = replace(failure, kind=Snooze.__name__, message=f"{failure.kind}: {failure.message}")
            awaited = error.awaited if isinstance(error, JobWaiting) else b""
            return Raised(failure, action, delay_ms=delay_to_ms(error.run_in), request=awaited)
    except ValueError as invalid_delay:
        return Raised(
            Failure(type(error).__name__, str(invalid_delay), failure_from_exception(error).traceback), "dead"
        )
    if isinstance(error, Skip):
        failure = failure_from_exception(error)
        return Raised(replace(failure, kind=JOB_EXPIRED) if error.expired else failure, "dead", Status.SKIPPED)
    if isinstance(error, Discard):
        return Raised(failure_from_exception(error), "dead", Status.DISCARDED)
    return Raised(failure_from_exception(error))


def _result_of_continuing(signal: Continuing) -> Raised:
    if not signal.request:  # As a plain suspension, the job would repeat its run for ever.
        text = "Continue was created outside the task's function, or by a task that was called directly"
        return Raised(Failure("TaskInvalid", text), "dead")
    return Raised(Failure(JOB_SLEEPING, str(signal)), "snooze", delay_ms=0, request=signal.request)


def postponed_after_ctrl_c(result: CallResult) -> CallResult:
    """Turn the failure of a command that Ctrl-C has ended into a postponement, and return any other result unchanged.

    The terminal sends the signal to the job's subprocesses too, so the job fails before its node begins to stop.
    """
    if not isinstance(result, Raised) or result.failure.kind != "CalledProcessError":
        return result
    if not result.failure.message.endswith(CTRL_C_ENDINGS):
        return result
    return result_from_exception(Snooze("Ctrl-C has ended its command", run_in=AFTER_CTRL_C_DELAY_S))


def delay_to_ms(run_in: Duration) -> int:
    """Convert the `run_in` of a `Retry` or `Snooze` to milliseconds, rounding up.

    Raises:
        ValueError: The value is not a duration, is negative, or exceeds ten years.
    """
    seconds = parse_duration(run_in)
    if seconds is None or not math.isfinite(seconds):
        raise ValueError(
            f"run_in={run_in!r} is not a duration: give seconds as a number, a timedelta, or {DURATION_TEXT}"
        )
    if isinstance(run_in, timedelta):
        delay_ms = to_ms(run_in)
    else:
        # Round to six digits first, so that floating-point error does not add a millisecond.
        delay_ms = math.ceil(round(min(max(seconds, -1), DURATION_MAX_MS) * 1000, 6))
    if not 0 <= delay_ms <= DURATION_MAX_MS:
        raise ValueError(f"run_in={run_in!r} must be between 0 and ten years")
    return delay_ms


def redact_failure(failure: Failure, params: bytes, sensitive: Collection[str]) -> Failure:
    """Return a copy of the failure in which the values of the sensitive arguments are redacted."""
    values = decode_params(params)
    if isinstance(values, Raised):
        return failure
    return redact_failure_with(Redactor(values, sensitive), failure)


def redact_failure_with(redactor: Redactor, failure: Failure) -> Failure:
    message, trace = failure.message, failure.traceback
    return replace(
        failure,
        message=redactor.redact(message, "end" if len(message) >= ERROR_MESSAGE_MAX_LENGTH else ""),
        traceback=redactor.redact(trace, "begin" if len(trace.encode()) > TRACEBACK_MAX_BYTES - 4 else ""),
    )


def redact_progress(progress: Progress, params: bytes, sensitive: Collection[str]) -> Progress:
    """Return a copy of the progress update in which the values of the sensitive arguments are redacted."""
    values = decode_params(params)
    if not progress.text or isinstance(values, Raised):
        return progress
    redactor, text = Redactor(values, sensitive), progress.text
    redacted_text = redactor.redact(text, "end" if len(text) >= PROGRESS_TEXT_MAX_LENGTH else "")
    return replace(progress, text=redacted_text[:PROGRESS_TEXT_MAX_LENGTH])


# --- groups -----------------------------------------------------------------------------------------------------------
# Exception groups that a task raises, for example from an `asyncio.TaskGroup`.

_PRECEDENCE: tuple[type[Signal], ...] = (Signal, Snooze, TooMany, Discard)
"""The kinds of signals, from the weakest to the strongest."""


def walk(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and, if it is a group, all exceptions and groups inside it."""
    pending = [error]
    while pending:
        item = pending.pop()
        if isinstance(item, BaseExceptionGroup):
            group = cast("BaseExceptionGroup[BaseException]", item)
            pending += reversed(group.exceptions)
        yield item


def matches(error: BaseException, classes: tuple[type[BaseException], ...]) -> bool:
    """Return whether `error`, or any exception inside it, is an instance of one of `classes`."""
    return any(isinstance(item, classes) for item in walk(error))


def find_signal(error: BaseException) -> Signal | None:
    """Return the signal that decides what happens to a job that raised `error`, or None if there is no signal.

    If a group has several signals, the strongest kind wins, and then the longest delay. `Continue` counts only if the
    group has nothing else.
    """
    signals = [item for item in walk(error) if isinstance(item, Signal)]
    # After a fresh start, the branch that has raised anything else would never run again.
    if not all(isinstance(item, Continuing | BaseExceptionGroup) for item in walk(error)):
        signals = [item for item in signals if not isinstance(item, Continuing)]
    return max(signals, key=_strength, default=None)


def has_only_signals(error: BaseException) -> bool:
    """Return whether `error` is a signal, or a group that contains nothing but signals."""
    return all(isinstance(item, Signal | BaseExceptionGroup) for item in walk(error))


def _strength(signal: Signal) -> tuple[int, float]:
    rank = max(position for position, kind in enumerate(_PRECEDENCE) if isinstance(signal, kind))
    return rank, parse_duration(getattr(signal, "run_in", None)) or 0
