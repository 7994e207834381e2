"""The executor's view of a task: what to call, where to run it, and what to do when it fails.

`Handler.decide_disposition` is the one place that decides whether a job is done, retried, snoozed or dead-lettered
after its task has run.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import random
import traceback
from collections.abc import Awaitable, Callable, Collection
from contextvars import ContextVar
from dataclasses import field, replace
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Literal

from ...codec.adapter import ParamsUnfit
from ...codec.values import decode, encode
from ...core.lazy_dataclass import dataclass
from ...core.limits import CHECKPOINT_MAX_BYTES, DURATION_MAX_MS, NUMBER_MAX, PROGRESS_TEXT_MAX_LENGTH
from ...core.schema.values import (
    SUCCEEDED,
    Disposition,
    Failure,
    Outcome,
    Progress,
    Run,
    RunReport,
    Status,
    display_id,
    scheduled_at_ms,
)
from ...errors import Discard, NotRunning, ParamsInvalid, Retry, Signal, Snooze, TooMany
from ...views.redaction import Redactor
from ..cron import in_zone

TRACEBACK_MAX_BYTES = 16 * 1024
"""Size limit of a traceback. The end is kept, because it shows the error."""
MESSAGE_MAX_LENGTH = 4 * 1024
"""Length limit of an exception message, in characters. The beginning is kept."""

_PACKAGE_PREFIX = f"{__name__.partition('.')[0]}."


@dataclass(frozen=True, slots=True)
class Backoff:
    """The delays between retries of a failed job: exponential backoff with jitter.

    Pass an instance as the `backoff` option of a task. The delay after the n-th failed try is `first_ms * factor ** (n
    - 1)`, capped at `max_ms` and then shortened by a random fraction of up to `jitter`. The values are validated when
    the task is defined.

    Example:
        @zhero.task(retries=5, backoff=zhero.Backoff(first_ms=500, factor=3, max_ms=60_000))
        def send_email(to: str) -> None: ...

    Attributes:
        first_ms: The delay before the first retry, in milliseconds.
        factor: The multiplier for each further delay. It must be at least 1.
        max_ms: The longest delay, in milliseconds.
        jitter: The largest fraction of a delay that is randomly removed, from 0 to 1. Jitter keeps jobs that failed
            together from being retried together.
    """

    first_ms: int = 1_000
    factor: float = 2.0
    max_ms: int = 3_600_000
    jitter: float = 0.5

    def wait_ms(self, tries: int, rng: random.Random) -> int:
        """Return the delay before the next retry, in milliseconds.

        Args:
            tries: The number of tries that have failed so far, starting at 1.
            rng: The source of randomness for the jitter.
        """
        try:
            base_ms = min(float(self.max_ms), self.first_ms * self.factor ** (tries - 1))
        except OverflowError:
            base_ms = self.max_ms
        return round(base_ms * (1 - self.jitter * rng.random()))


@dataclass(frozen=True, slots=True)
class TaskSource:
    """The location from which a child process imports a task.

    Attributes:
        module: The module name. `__main__` is imported from its path as `__mp_main__`, as in multiprocessing.
        path: The module's file, used if the module cannot be imported by name.
        attribute: The dotted name of the task object, task class or function within the module.
        name: The task name, which is searched for in the module if the attribute is missing.
    """

    module: str | None
    path: str | None
    attribute: str
    name: str


@dataclass(slots=True)
class Raised:
    """The result of a task call that did not return a value.

    Attributes:
        failure: The exception, as text.
        action: What to do with the job. "retry" retries it if tries are left. "snooze" runs it again without using a
            try. "rest" snoozes it and also pauses all jobs that share its limits. "dead" never runs it again.
        status: The status of the run.
        delay_ms: The delay before the next run, or None to use the task's backoff.
        reported: Whether middleware in a child process has sent the error to an error tracker.
    """

    failure: Failure
    action: Literal["retry", "snooze", "rest", "dead"] = "retry"
    status: Status = Status.FAILED
    delay_ms: int | None = None
    reported: bool = False


class NonRetryable(BaseException):
    """A wrapper for an exception that the task's options exclude from retries.

    Attributes:
        error: The exception that the task raised.
        status: The status of the run.
    """

    def __init__(self, error: Exception, status: Status) -> None:
        super().__init__(str(status))
        self.error = error
        self.status = status


CallResult = Outcome | Raised
"""The result of a task call. An `Outcome` here always means success."""
ResultOrAwaitable = CallResult | Awaitable[Any]
"""The result of calling a plain function, which returns an awaitable if it wraps a coroutine function."""


@dataclass(frozen=True, slots=True)
class Handler:
    """The parts of a task definition that the executor needs.

    Attributes:
        mode: Where the task runs: on the loop ("async"), in a "thread" or in a child "process".
        call: Runs the task with a dict of arguments; the node is already bound. In "async" mode it returns an
            awaitable.
        timeout_ms: The time limit of one run, or None for no limit.
        retries: The number of runs that may follow a failed first run.
        source: The location from which a child process imports the task.
        sensitive: The names of the parameters whose values are redacted from failures and progress.
        zone: The time zone of the task's cron expression, or "" if it has none.
        polls_stop: Whether the call watches `RunningJob.stop` and exits by itself, so that it can be stopped in a
            thread.
    """

    name: str
    mode: Literal["async", "thread", "process"]
    call: Callable[[dict[str, Any]], Any]
    timeout_ms: int | None
    retries: int
    backoff: Backoff
    source: TaskSource | None
    sensitive: tuple[str, ...] = ()
    zone: str = ""
    polls_stop: bool = False

    def decide_disposition(self, run: Run, result: CallResult, stop: Status | None, rng: random.Random) -> RunReport:
        """Decide what happens to a job after a run, and return the report for its primary.

        Args:
            stop: Why the run was asked to stop, or None. After CANCELLED, a returned value still counts as success, and
                an exception cancels the job. After TIMED_OUT, the result is ignored.
        """
        if self.sensitive and result.failure is not None:
            result = replace(result, failure=redact_failure(result.failure, run.params, self.sensitive))
        if stop is Status.TIMED_OUT:
            trace = result.failure.traceback if isinstance(result, Raised) and self.mode == "async" else ""
            text = f"timed out after {(self.timeout_ms or 0) / 1000:g} s"
            result = Raised(Failure("JobTimedOut", text, trace), status=Status.TIMED_OUT)
        if isinstance(result, Outcome):
            return RunReport(run.job, run.attempt, Disposition.DONE, result)
        if stop is Status.CANCELLED:
            cause = None if result.failure.kind == "CancelledError" else result.failure
            return RunReport(run.job, run.attempt, Disposition.CANCELLED, Outcome(Status.CANCELLED, failure=cause))
        outcome = Outcome(result.status, failure=result.failure)
        if result.action in ("snooze", "rest"):
            pauses_limits = result.action == "rest"
            return RunReport(run.job, run.attempt, Disposition.SNOOZE, outcome, result.delay_ms or 0, pauses_limits)
        step = run.header.step
        retries = self.retries if step is None or step.retries is None else step.retries
        if result.action == "dead" or run.tries > retries:
            return RunReport(run.job, run.attempt, Disposition.DEAD, outcome)
        delay_ms = self.backoff.wait_ms(run.tries, rng) if result.delay_ms is None else result.delay_ms
        return RunReport(run.job, run.attempt, Disposition.RETRY, outcome, delay_ms)


# --- the current job --------------------------------------------------------------------------------------------------


class RunningJob:
    """The state of a run in progress.

    Attributes:
        stop: The reason why the run must stop early, or None.
        interrupted: Whether it must stop because the node is stopping. Its outcome is then ignored.
        zone: The time zone of the task's cron expression, or "".
        sensitive: The names of the parameters whose values are redacted.
        reported: Whether middleware has sent the run's error to an error tracker.
    """

    __slots__ = ("interrupted", "node", "reported", "run", "sensitive", "stop", "zone")

    def __init__(self, run: Run, node: Any, zone: str = "", sensitive: tuple[str, ...] = ()) -> None:
        self.run = run
        self.node = node
        self.zone = zone
        self.sensitive = sensitive
        self.reported = self.interrupted = False
        self.stop: Status | None = None

    def redactor(self) -> Redactor | None:
        """Return the redactor for the sensitive arguments of this run, or None if it has none."""
        if not self.sensitive:
            return None
        values = decode_params(self.run.params)
        return None if isinstance(values, Raised) else Redactor(values, self.sensitive)


ProgressCallback = Callable[[RunningJob, Progress], None]
"""A function that receives a run's progress. It may be called from any thread, at any rate."""


SaveCallback = Callable[[RunningJob, bytes], "concurrent.futures.Future[str]"]
"""A function that stores a run's checkpoint. Its future resolves to an error message, or to "" on success."""


@dataclass(frozen=True, slots=True)
class Context:
    """Information about the current job, returned by `zhero.current()`.

    Task code also uses it to report progress, to save checkpoints and to check for cancellation. Do not create
    instances yourself.

    Example:
        @zhero.task(retries=3)
        async def export(pages: int) -> None:
            job = zhero.current()
            for page in range(job.saved or 0, pages):
                await export_page(page)
                await job.save(page + 1)
                job.progress(page + 1, pages)

    Attributes:
        job_id: The id that the application chose with `options(id=...)`, or else 32 hexadecimal digits.
        task: The name of the task.
        attempt: The number of this run, starting at 1. Every start of the job increases it.
        tries: The number of runs that count against `retries`, including this one.
        epoch: A counter that increases when another node takes over the job. It is the first part of `token`.
        number: For a periodic task, the number of this occurrence, which increases with each one. Otherwise 0.
        enqueued_at_ms: The time at which the job was enqueued, in milliseconds since the Unix epoch.
        node: The `Node` that runs the job, or None in a child process.
    """

    job_id: str
    task: str
    attempt: int
    tries: int
    epoch: int
    number: int
    enqueued_at_ms: int
    node: Any
    _running: RunningJob = field(repr=False, compare=False)
    _on_progress: ProgressCallback | None = field(default=None, repr=False, compare=False)
    _on_save: SaveCallback | None = field(default=None, repr=False, compare=False)

    @property
    def token(self) -> tuple[int, int]:
        """The fencing token `(epoch, attempt)`. A later run of this job has a greater token, on any node.

        A run that the cluster has given up on, because its node was paused or disconnected, may still write data. A
        database that stores the greatest token of each job can reject such writes in one statement:

            UPDATE invoices SET state = 'paid', epoch = :epoch, attempt = :attempt
            WHERE job = :job AND (epoch, attempt) <= (:epoch, :attempt)

        If no row is updated, a later run has already written. Tokens of different jobs are not comparable.
        """
        return self.epoch, self.attempt

    @property
    def headers(self) -> dict[str, str]:
        """A copy of the text headers that were attached to the job at enqueue time. See `zhero.Middleware`.

        Every run of the job sees the same headers.
        """
        return dict(self._running.run.header.carried)

    @property
    def planned_at(self) -> datetime | None:
        """The scheduled time of this run in the task's time zone, or None if the task has no `cron` option.

        The value does not change if the run starts late or is retried. Use it in place of the current time, for example
        to work out "yesterday" for a daily report.
        """
        at_ms = scheduled_at_ms(self.number)
        return in_zone(at_ms, self._running.zone or "UTC") if at_ms else None

    @property
    def cancelled(self) -> bool:
        """Whether the job has been asked to stop.

        A job that runs in a thread cannot be interrupted, so it should check this regularly and exit. Coroutines are
        cancelled and child processes are killed, so they need not check.
        """
        return self._running.stop is not None

    @property
    def saved(self) -> Any:
        """The latest checkpoint that this run or an earlier run of the job saved, or None if there is none."""
        saved = self._running.run.checkpoint
        return decode(saved) if saved else None

    async def save(self, state: object) -> None:
        """Save a checkpoint, from which the next run can continue if this run fails or its node dies.

        The checkpoint replaces the previous one and is available as `saved`. When this call returns, it has as many
        replicas as the job itself. In a plain function, use `save_sync`.

        Args:
            state: Any value that is valid as a task argument, of at most 16 KiB when encoded.

        Raises:
            ParamsInvalid: The state cannot be encoded or is too large.
            NotRunning: This run is stale: the job has finished or was reassigned to another node.
        """
        _raise_if_not_saved(await asyncio.wrap_future(self._request_save(state)))

    def save_sync(self, state: object) -> None:
        """Save a checkpoint from a plain function, and block until it is replicated. See `save`.

        Args:
            state: Any value that is valid as a task argument, of at most 16 KiB when encoded.

        Raises:
            ParamsInvalid: The state cannot be encoded or is too large.
            NotRunning: This run is stale: the job has finished or was reassigned to another node.
        """
        future, node = self._request_save(state), self._running.node
        _raise_if_not_saved(future.result() if node is None else node.wait(future, None))

    def _request_save(self, state: object) -> concurrent.futures.Future[str]:
        data = encode(state, "state")
        if len(data) > CHECKPOINT_MAX_BYTES:
            raise ParamsInvalid(
                f"state has {len(data)} bytes, more than {CHECKPOINT_MAX_BYTES}: store it elsewhere and save its key"
            )
        if self._on_save is None:
            raise NotRunning("cannot save a checkpoint: this job is not running on a node")
        return self._on_save(self._running, data)

    def progress(self, done: int, total: int = 0, text: str = "") -> None:
        """Report the job's progress. `node.job(id)`, job lists and `zhero job` show it while the job runs.

        Call this as often as you like, from any thread. Only the latest value is sent, a few times a second. Progress
        is discarded when the run finishes.

        Args:
            done: The number of completed units of work.
            total: The total number of units, or 0 if it is unknown.
            text: A description of the current activity. It is cut to 200 characters.

        Raises:
            ParamsInvalid: `done` or `total` is not a non-negative integer in range, or `text` is not a string.
        """
        for name, value in (("done", done), ("total", total)):
            if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= NUMBER_MAX:  # pyright: ignore[reportUnnecessaryIsInstance]  # a task may pass anything
                raise ParamsInvalid(
                    f"progress: {name}={value!r}: give a whole number, as in progress(40, 200, 'page 40')"
                )
        if not isinstance(text, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ParamsInvalid(f"progress: text={text!r}: give a string")
        if self._on_progress is not None:
            clean_text = escape_surrogates(text[:PROGRESS_TEXT_MAX_LENGTH])[:PROGRESS_TEXT_MAX_LENGTH]
            self._on_progress(self._running, Progress(int(done), int(total), clean_text))


RUNNING: ContextVar[RunningJob] = ContextVar("zhero_running")
"""The current job. It is set in each job's context, so asyncio tasks that the job starts inherit it."""
ON_PROGRESS: ContextVar[ProgressCallback] = ContextVar("zhero_report")
"""The callback that receives the current job's progress."""
ON_SAVE: ContextVar[SaveCallback] = ContextVar("zhero_keep")
"""The callback that stores the current job's checkpoints."""
INLINE: ContextVar[Context] = ContextVar("zhero_inline")
"""The context during `task.run()`. It is separate from `RUNNING` because an inline call occupies no worker slot."""
PROGRESS_INTERVAL_S = 0.25
"""Minimum time between the progress updates that are sent for a run."""


def pending_save() -> concurrent.futures.Future[str]:
    """Return the future for the reply to a `save`.

    It cannot be cancelled: the request is under way, and its reply arrives even if the job stops waiting for it.
    """
    future: concurrent.futures.Future[str] = concurrent.futures.Future()
    future.set_running_or_notify_cancel()
    return future


def _raise_if_not_saved(error: str) -> None:
    if error:
        raise NotRunning(error)


def redact_current(text: str) -> str:
    """Return the text without the sensitive values of the current job and of the current `task.run()` call."""
    inline = INLINE.get(None)
    for running in (RUNNING.get(None), inline._running if inline else None):  # pyright: ignore[reportPrivateUsage]
        if running is not None and (redactor := running.redactor()) is not None:
            text = redactor.redact(text)
    return text


def current_or_none() -> Context | None:
    """Return the context of the current job, or None outside a job."""
    running = RUNNING.get(None)
    if running is None:
        return None
    run = running.run
    return Context(
        display_id(run.job, run.header.key),
        run.header.task,
        run.attempt,
        run.tries,
        run.epoch,
        run.number,
        run.enqueued_at_ms,
        running.node,
        running,
        ON_PROGRESS.get(None),
        ON_SAVE.get(None),
    )


def current() -> Context:
    """Return the `Context` of the job that the calling code runs in.

    This works in the task function, in everything that it calls, and in asyncio tasks that it starts. A thread that the
    job starts has a current job only if it runs in a copy of the job's `contextvars` context, as with
    `asyncio.to_thread`.

    Example:
        @zhero.task(retries=3)
        def charge(order: int) -> None:
            payments.charge(order, idempotency_key=zhero.current().job_id)

    Raises:
        NotRunning: The calling code is not running in a job or in `task.run()`.
    """
    context = current_or_none() or INLINE.get(None)
    if context is None:
        raise NotRunning(
            "zhero.current() was called outside a job: only code that a node runs as a job has a current job "
            "(a thread that the job started has one only in a copy of the job's context)"
        )
    return context


# --- results of task calls --------------------------------------------------------------------------------------------


def call_task(call: Callable[[dict[str, Any]], Any], params: bytes, result_max_bytes: int) -> ResultOrAwaitable:
    """Decode the arguments, call a plain function and encode its result. Never raise.

    If the function returns an awaitable, return that unchanged.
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
    """Decode a run's arguments. If they are invalid, dead-letter the job, because a retry would not help."""
    try:
        values = decode(params)
    except ParamsInvalid as error:
        return Raised(failure_from_exception(error), "dead")
    if not isinstance(values, dict):
        return Raised(Failure("ParamsInvalid", f"params are a {type(values).__name__}, not a dict"), "dead")
    return values  # pyright: ignore[reportUnknownVariableType]  # the keys are parameter names


def result_from_value(value: object, result_max_bytes: int) -> CallResult:
    """Encode a task's return value.

    If it cannot be encoded or is too large, the job still succeeds, because its work is done. The outcome then has a
    failure in place of the value.
    """
    if value is None:
        return SUCCEEDED
    try:
        result = encode(value, "result")
    except Exception as error:
        return replace(SUCCEEDED, failure=Failure(type(error).__name__, str(error)))
    if len(result) > result_max_bytes:
        text = (
            f"the result has {len(result)} bytes, more than the {result_max_bytes} allowed: "
            "store it elsewhere and return its key"
        )
        return replace(SUCCEEDED, failure=Failure("ResultTooLarge", text))
    return Outcome(Status.SUCCEEDED, result)


def result_from_exception(error: BaseException) -> Raised:
    """Convert an exception from a task into a result, honoring `Retry`, `Snooze` and `Discard`."""
    if isinstance(error, NonRetryable):
        return Raised(failure_from_exception(error.error), "dead", error.status)
    try:
        if isinstance(error, Retry):
            return Raised(
                failure_from_exception(error), delay_ms=None if error.run_in is None else delay_to_ms(error.run_in)
            )
        if isinstance(error, Snooze):
            action: Literal["snooze", "rest"] = "rest" if isinstance(error, TooMany) else "snooze"
            return Raised(failure_from_exception(error), action, delay_ms=delay_to_ms(error.run_in))
    except ValueError as invalid_delay:
        return Raised(
            Failure(type(error).__name__, str(invalid_delay), failure_from_exception(error).traceback), "dead"
        )
    if isinstance(error, ParamsUnfit):
        return Raised(Failure("ParamsInvalid", str(error)), "dead")
    if isinstance(error, Discard):
        return Raised(failure_from_exception(error), "dead", Status.DISCARDED)
    return Raised(failure_from_exception(error))


def delay_to_ms(run_in: float | timedelta) -> int:
    """Convert the `run_in` of a `Retry` or `Snooze` to milliseconds, rounding up.

    Raises:
        ValueError: The value is not a duration, is negative, or exceeds ten years.
    """
    if isinstance(run_in, timedelta):
        delay_ms = -(-run_in // timedelta(milliseconds=1))
    elif isinstance(run_in, bool) or not isinstance(run_in, int | float) or not math.isfinite(run_in):  # pyright: ignore[reportUnnecessaryIsInstance]  # a task may pass anything
        raise ValueError(f"run_in={run_in!r} is not a duration: give seconds as a number, or a timedelta")
    else:
        # Round to six digits first, so that floating-point error does not add a millisecond.
        delay_ms = math.ceil(round(min(max(run_in, -1), DURATION_MAX_MS) * 1000, 6))
    if not 0 <= delay_ms <= DURATION_MAX_MS:
        raise ValueError(f"run_in={run_in!r} must be between 0 and ten years")
    return delay_ms


def failure_from_exception(error: BaseException) -> Failure:
    """Convert an exception into its type name, message and traceback, even if its `__str__` raises."""
    try:
        message = str(error)
    except Exception:
        message = f"unprintable {type(error).__name__}: its __str__ raised an exception"
    # A signal such as `Retry` is intentional and needs no traceback, unless another exception caused it.
    is_plain_signal = isinstance(error, Signal) and error.__cause__ is None and error.__context__ is None
    trace = "" if is_plain_signal else _traceback_text(error)
    return Failure(type(error).__name__, escape_surrogates(message[:MESSAGE_MAX_LENGTH]), trace)


def redact_failure(failure: Failure, params: bytes, sensitive: Collection[str]) -> Failure:
    """Return the failure with the values of the sensitive arguments redacted."""
    values = decode_params(params)
    if isinstance(values, Raised):
        return failure
    redactor, message, trace = Redactor(values, sensitive), failure.message, failure.traceback
    return replace(
        failure,
        message=redactor.redact(message, "end" if len(message) >= MESSAGE_MAX_LENGTH else ""),
        traceback=redactor.redact(trace, "begin" if len(trace.encode()) > TRACEBACK_MAX_BYTES - 4 else ""),
    )


def redact_progress(progress: Progress, params: bytes, sensitive: Collection[str]) -> Progress:
    """Return the progress update with the values of the sensitive arguments redacted."""
    values = decode_params(params)
    if not progress.text or isinstance(values, Raised):
        return progress
    redactor, text = Redactor(values, sensitive), progress.text
    redacted_text = redactor.redact(text, "end" if len(text) >= PROGRESS_TEXT_MAX_LENGTH else "")
    return replace(progress, text=redacted_text[:PROGRESS_TEXT_MAX_LENGTH])


def _traceback_text(error: BaseException) -> str:
    try:
        lines = traceback.format_exception(type(error), error, _skip_own_frames(error.__traceback__))
    except Exception as format_error:  # formatting runs the exception's own code
        return f"(no traceback: formatting it raised {type(format_error).__name__})"
    data = "".join(lines).encode(errors="backslashreplace")
    return data[-TRACEBACK_MAX_BYTES:].decode(errors="ignore")


def _skip_own_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return the traceback without zhero's outer frames, or unchanged if all of its frames are zhero's."""
    foreign = trace
    while foreign is not None and foreign.tb_frame.f_globals.get("__name__", "").startswith(_PACKAGE_PREFIX):
        foreign = foreign.tb_next
    return foreign or trace


def escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
