"""What an executor knows of a task, what a running job may ask, and how a call can end.

A `Handler` is all that is left of a task definition down here: what to call, how, and what to do when it fails.

A call ends as an `Outcome` (it returned, the result is encoded) or as `Raised` (anything else). Both are plain data
made where the call ran, be it on the loop, in a thread or in a child process: no exception object and no traceback
with its frames travels. What is to become of the job is decided in one place, by `Handler.verdict`.

`Running` is what the context variable of a job holds. `current()` makes a `Context` of it when asked, since most jobs
never ask and a `Context` costs more than a whole no-op job may.

Text of foreign exceptions is cut (`MESSAGE_MAX_LENGTH`, `TRACEBACK_MAX_BYTES`) and freed of lone surrogates, so that it
can always be encoded; an exception whose `__str__` raises is described by its type.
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
from ...core.limits import NUMBER_MAX, PROGRESS_TEXT_MAX_LENGTH, SAVED_MAX_BYTES, SPAN_MAX_MS
from ...core.schema.values import (
    SUCCEEDED,
    Failure,
    Finished,
    Outcome,
    Progress,
    Run,
    Status,
    Verdict,
    planned_at_ms,
    shown_id,
)
from ...errors import Discard, NotRunning, ParamsInvalid, Retry, Signal, Snooze, TooMany
from ...views.redaction import Veil
from ..cron import in_zone

TRACEBACK_MAX_BYTES = 16 * 1024
"""Of a traceback; its end is kept, where the error is."""
MESSAGE_MAX_LENGTH = 4 * 1024
"""Characters of an exception's message; its beginning is kept."""

_OUR_MODULES = f"{__name__.partition('.')[0]}."


@dataclass(frozen=True, slots=True)
class Backoff:
    """How long to wait before a job that failed runs again: exponential, shortened by chance.

    Attributes:
        first_ms: after the first try.
        factor: by how much each further wait is longer.
        max_ms: no wait is longer.
        jitter: the part of a wait, 0 to 1, that is up to chance, so that jobs that failed together do not return so.
    """

    first_ms: int = 1_000
    factor: float = 2.0
    max_ms: int = 3_600_000
    jitter: float = 0.5

    def wait_ms(self, tries: int, rng: random.Random) -> int:
        """The wait after that many tries."""
        try:
            base_ms = min(float(self.max_ms), self.first_ms * self.factor ** (tries - 1))
        except OverflowError:
            base_ms = self.max_ms
        return round(base_ms * (1 - self.jitter * rng.random()))


@dataclass(frozen=True, slots=True)
class Source:
    """How a child process finds the function of a task.

    Attributes:
        module: its module; `__main__` is imported from its path as `__mp_main__`, as multiprocessing does.
        path: the file of the module, for one that can't be imported by name.
        attribute: dotted name, within the module, of a task object, a task class or a function.
        name: of the task: what is looked for where the attribute is missing.
    """

    module: str | None
    path: str | None
    attribute: str
    name: str


@dataclass(slots=True)
class Raised:
    """A call that ended without a result.

    Attributes:
        failure: what was raised, as text.
        then: "retry" while tries are left, "snooze" costs no try, "rest" is that for all jobs with its limits, "dead":
            never again.
        status: how the run ended.
        delay_ms: the wait before the next run; None: by the backoff.
        reported: whether middleware in a child process has sent the error to an error tracker.
    """

    failure: Failure
    then: Literal["retry", "snooze", "rest", "dead"] = "retry"
    status: Status = Status.FAILED
    delay_ms: int | None = None
    reported: bool = False


class Final(BaseException):
    """The options of a task say that after this error its job is not to run again.

    Attributes:
        error: what was raised.
        status: how the run has ended.
    """

    def __init__(self, error: Exception, status: Status) -> None:
        super().__init__(str(status))
        self.error = error
        self.status = status


Ending = Outcome | Raised
"""How a call ended; an `Outcome` is always that of a success."""
Attempt = Ending | Awaitable[Any]
"""What came of calling a plain function: a decorator around a coroutine function returns what is to be awaited."""


@dataclass(frozen=True, slots=True)
class Handler:
    """A task, as far as running it goes.

    Attributes:
        mode: "async" on the loop, "thread", or "process" (`source` says how the child finds it).
        call: takes the params and runs the task; for "async" it returns an awaitable. The node is bound already.
        timeout_ms: how long a run may take; None: for ever.
        retries: how many runs may follow a failed first one.
        sensitive: names of params whose values are kept out of what others are told.
        zone: in which its calendar is; empty: it runs by none.
        polls_stop: whether the call watches `Running.stop` and ends itself, so that it can be stopped in a thread.
    """

    name: str
    mode: Literal["async", "thread", "process"]
    call: Callable[[dict[str, Any]], Any]
    timeout_ms: int | None
    retries: int
    backoff: Backoff
    source: Source | None
    sensitive: tuple[str, ...] = ()
    zone: str = ""
    polls_stop: bool = False

    def verdict(self, run: Run, ending: Ending, stop: Status | None, rng: random.Random) -> Finished:
        """What is to become of a job whose run ended so.

        Args:
            stop: what it was told to stop for: CANCELLED (a result counts all the same, anything else is its end) or
                TIMED_OUT (whatever it did then came too late); or None.
        """
        if self.sensitive and ending.failure is not None:
            ending = replace(ending, failure=_veiled(ending.failure, run.params, self.sensitive))
        if stop is Status.TIMED_OUT:
            trace = ending.failure.traceback if isinstance(ending, Raised) and self.mode == "async" else ""
            text = f"timed out after {(self.timeout_ms or 0) / 1000:g} s"
            ending = Raised(Failure("JobTimedOut", text, trace), status=Status.TIMED_OUT)
        if isinstance(ending, Outcome):
            return Finished(run.job, run.attempt, Verdict.DONE, ending)
        if stop is Status.CANCELLED:
            why = None if ending.failure.kind == "CancelledError" else ending.failure
            return Finished(run.job, run.attempt, Verdict.CANCELLED, Outcome(Status.CANCELLED, failure=why))
        outcome = Outcome(ending.status, failure=ending.failure)
        if ending.then in ("snooze", "rest"):
            rests = ending.then == "rest"
            return Finished(run.job, run.attempt, Verdict.SNOOZE, outcome, ending.delay_ms or 0, rests)
        step = run.header.step
        retries = self.retries if step is None or step.retries is None else step.retries
        if ending.then == "dead" or run.tries > retries:
            return Finished(run.job, run.attempt, Verdict.DEAD, outcome)
        delay_ms = self.backoff.wait_ms(run.tries, rng) if ending.delay_ms is None else ending.delay_ms
        return Finished(run.job, run.attempt, Verdict.RETRY, outcome, delay_ms)


# --- the job that runs --------------------------------------------------------------------------------------------


class Running:
    """A run in progress.

    Attributes:
        stop: why it must end early, or None.
        interrupted: whether it must end because the node is stopping. Its outcome is then ignored.
        zone, sensitive: as in its `Handler`.
        reported: whether middleware has sent its error to an error tracker.
    """

    __slots__ = ("interrupted", "node", "reported", "run", "sensitive", "stop", "zone")

    def __init__(self, run: Run, node: Any, zone: str = "", sensitive: tuple[str, ...] = ()) -> None:
        self.run = run
        self.node = node
        self.zone = zone
        self.sensitive = sensitive
        self.reported = self.interrupted = False
        self.stop: Status | None = None

    def veil(self) -> Veil | None:
        """Return the redactor for the sensitive params of this run, or None if it has none."""
        if not self.sensitive:
            return None
        values = decoded(self.run.params)
        return None if isinstance(values, Raised) else Veil(values, self.sensitive)


Report = Callable[[Running, Progress], None]
"""Takes what a run says of how far it is. Called from any thread, as often as the run likes."""


Keep = Callable[[Running, bytes], "concurrent.futures.Future[str]"]
"""Keeps what a run saves; the result says why it was not kept, and is empty if it was."""


@dataclass(frozen=True, slots=True)
class Context:
    """The job that runs, as `zhero.current()` shows it.

    Attributes:
        job_id: the id that the application gave it (`options(id=...)`), else 32 hexadecimal digits.
        task: name of the task.
        attempt: number of this start, from 1.
        tries: how many starts count against `retries`, this one included.
        epoch: how often the home of the job has changed; the first part of `token`.
        number: the round, for a periodic task, growing with each; else 0.
        enqueued_at_ms: when it was enqueued, ms since the epoch.
        node: the `Node` that runs it; None in a child process.
    """

    job_id: str
    task: str
    attempt: int
    tries: int
    epoch: int
    number: int
    enqueued_at_ms: int
    node: Any
    _running: Running = field(repr=False, compare=False)
    _report: Report | None = field(default=None, repr=False, compare=False)
    _keep: Keep | None = field(default=None, repr=False, compare=False)

    @property
    def token(self) -> tuple[int, int]:
        """The fencing token, an ordered pair: a later run of this job has a greater one, wherever it runs.

        A run that was given up (its node was paused or cut off) may still write. A store that keeps the greatest token
        it has seen of a job can refuse that, in one statement:

            UPDATE invoices SET state = 'paid', epoch = :epoch, attempt = :attempt
            WHERE job = :job AND (epoch, attempt) <= (:epoch, :attempt)

        If no row was changed, a later run was here. Tokens of different jobs say nothing about one another.
        """
        return self.epoch, self.attempt

    @property
    def headers(self) -> dict[str, str]:
        """What travels with the job beside its params, name -> text: see `zhero.Middleware`. The same in each run."""
        return dict(self._running.run.header.carried)

    @property
    def planned_at(self) -> datetime | None:
        """The time of day that this run stands for, in the zone of its task; None: the task has no `cron`.

        It is the same however late the run begins, and in each of its tries: what a report of "yesterday" counts from.
        """
        at_ms = planned_at_ms(self.number)
        return in_zone(at_ms, self._running.zone or "UTC") if at_ms else None

    @property
    def cancelled(self) -> bool:
        """Whether the job is to stop. Only a job in a thread needs to ask; nothing else can end it."""
        return self._running.stop is not None

    @property
    def saved(self) -> Any:
        """What this run or an earlier one of this job has saved last; None: nothing."""
        saved = self._running.run.saved
        return decode(saved) if saved else None

    async def save(self, state: object) -> None:
        """Keep this for the next run of the job: where it is to go on if this one fails, or its node dies.

        When it returns, there are as many copies of it as of the job. It takes the place of what was saved before.

        Args:
            state: plain data, as params are, of at most 16 KiB.

        Raises:
            ParamsInvalid: it can't be sent, or is too large.
            NotRunning: this run counts no more: the job was given to another node, or has ended.
        """
        _check_kept(await asyncio.wrap_future(self._to_keep(state)))

    def save_sync(self, state: object) -> None:
        """`save` for a plain function."""
        future, node = self._to_keep(state), self._running.node
        _check_kept(future.result() if node is None else node.wait(future, None))

    def _to_keep(self, state: object) -> concurrent.futures.Future[str]:
        data = encode(state, "state")
        if len(data) > SAVED_MAX_BYTES:
            raise ParamsInvalid(
                f"state has {len(data)} bytes, more than {SAVED_MAX_BYTES}: store it, and save its place"
            )
        if self._keep is None:
            raise NotRunning("this job runs in no node, so nothing can keep what it saves")
        return self._keep(self._running, data)

    def progress(self, done: int, total: int = 0, text: str = "") -> None:
        """Say how far the job is: `node.job(id)`, lists and `zhero job` show it while it runs.

        It may be called as often as is convenient, from any thread: the others hear the latest a few times a second.
        Nothing is kept of it when the run has ended.

        Args:
            done: so much of it, as a whole number.
            total: of so much; 0: it is not known.
            text: what it is at; the first 200 characters count.

        Raises:
            ParamsInvalid: these are no such numbers, or that is no text.
        """
        for name, value in (("done", done), ("total", total)):
            if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= NUMBER_MAX:  # pyright: ignore[reportUnnecessaryIsInstance]  # a task may pass anything
                raise ParamsInvalid(
                    f"progress: {name}={value!r}: give a whole number, as in progress(40, 200, 'page 40')"
                )
        if not isinstance(text, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ParamsInvalid(f"progress: text={text!r}: give a text")
        if self._report is not None:
            said = _sound(text[:PROGRESS_TEXT_MAX_LENGTH])[:PROGRESS_TEXT_MAX_LENGTH]
            self._report(self._running, Progress(int(done), int(total), said))


RUNNING: ContextVar[Running] = ContextVar("zhero_running")
"""Set in the context of each job, and so in that of all it starts."""
REPORT: ContextVar[Report] = ContextVar("zhero_report")
"""The same: whom the job tells how far it is."""
KEEP: ContextVar[Keep] = ContextVar("zhero_keep")
"""The same: who keeps what it saves."""
INLINE: ContextVar[Context] = ContextVar("zhero_inline")
"""Set during `task.run()`. It is separate from `RUNNING` because an inline call occupies no worker slot."""
PROGRESS_S = 0.25
"""So often others hear how far a run is."""


def pending_save() -> concurrent.futures.Future[str]:
    """Return the future for the reply to a `save`.

    It cannot be cancelled: the request is under way, and its reply arrives even if the job stops waiting for it.
    """
    future: concurrent.futures.Future[str] = concurrent.futures.Future()
    future.set_running_or_notify_cancel()
    return future


def _check_kept(why_not: str) -> None:
    if why_not:
        raise NotRunning(why_not)


def redacted(text: str) -> str:
    """Return the text without the sensitive values of the current job and of the current `task.run()` call."""
    inline = INLINE.get(None)
    for running in (RUNNING.get(None), inline._running if inline else None):  # pyright: ignore[reportPrivateUsage]
        if running is not None and (veil := running.veil()) is not None:
            text = veil.over(text)
    return text


def current_or_none() -> Context | None:
    """The job that this code runs in, or None outside of one."""
    running = RUNNING.get(None)
    if running is None:
        return None
    run = running.run
    return Context(
        shown_id(run.job, run.header.key),
        run.header.task,
        run.attempt,
        run.tries,
        run.epoch,
        run.number,
        run.enqueued_at_ms,
        running.node,
        running,
        REPORT.get(None),
        KEEP.get(None),
    )


def current() -> Context:
    """The job that this code runs in.

    Raises:
        NotRunning: it runs in none.
    """
    context = current_or_none() or INLINE.get(None)
    if context is None:
        raise NotRunning(
            "zhero.current() was called outside a job: only code that a node runs as a job has a current job "
            "(a thread that the job started has one only in a copy of the job's context)"
        )
    return context


# --- how calls end ------------------------------------------------------------------------------------------------


def attempted(call: Callable[[dict[str, Any]], Any], params: bytes, result_max_bytes: int) -> Attempt:
    """Decode, call, encode: a whole run of a plain function, unless it returns an awaitable. Never raises."""
    values = decoded(params)
    if isinstance(values, Raised):
        return values
    try:
        value = call(values)
    except BaseException as error:
        return raised(error)
    return value if hasattr(value, "__await__") else returned(value, result_max_bytes)


def decoded(params: bytes) -> dict[str, Any] | Raised:
    """The params of a run; what can't be read now will not be readable later either."""
    try:
        values = decode(params)
    except ParamsInvalid as error:
        return Raised(failure(error), "dead")
    if not isinstance(values, dict):
        return Raised(Failure("ParamsInvalid", f"params are a {type(values).__name__}, not a dict"), "dead")
    return values  # pyright: ignore[reportUnknownVariableType]  # keys: what encode was given


def returned(value: object, result_max_bytes: int) -> Ending:
    """The ending of a call that returned. What it did is done, also if its result can't be sent: then that is told."""
    if value is None:
        return SUCCEEDED
    try:
        result = encode(value, "result")
    except Exception as error:
        return replace(SUCCEEDED, failure=Failure(type(error).__name__, str(error)))
    if len(result) > result_max_bytes:
        text = (
            f"the result has {len(result)} bytes, more than the {result_max_bytes} allowed: store it, return its place"
        )
        return replace(SUCCEEDED, failure=Failure("ResultTooLarge", text))
    return Outcome(Status.SUCCEEDED, result)


def raised(error: BaseException) -> Raised:
    """The ending of a call that raised, be it an error or a signal of `zhero.errors`."""
    if isinstance(error, Final):
        return Raised(failure(error.error), "dead", error.status)
    try:
        if isinstance(error, Retry):
            return Raised(failure(error), delay_ms=None if error.run_in is None else span_ms(error.run_in))
        if isinstance(error, Snooze):
            then: Literal["snooze", "rest"] = "rest" if isinstance(error, TooMany) else "snooze"
            return Raised(failure(error), then, delay_ms=span_ms(error.run_in))
    except ValueError as wrong:
        return Raised(Failure(type(error).__name__, str(wrong), failure(error).traceback), "dead")
    if isinstance(error, ParamsUnfit):
        return Raised(Failure("ParamsInvalid", str(error)), "dead")
    if isinstance(error, Discard):
        return Raised(failure(error), "dead", Status.DISCARDED)
    return Raised(failure(error))


def span_ms(span: float | timedelta) -> int:
    """A wait that a task asks for, in ms, rounded up.

    Raises:
        ValueError: it is none, is negative or is longer than ten years.
    """
    if isinstance(span, timedelta):
        span_ms = -(-span // timedelta(milliseconds=1))
    elif isinstance(span, bool) or not isinstance(span, int | float) or not math.isfinite(span):  # pyright: ignore[reportUnnecessaryIsInstance]  # a task may pass anything
        raise ValueError(f"run_in={span!r} is no span: give seconds as a number, or a timedelta")
    else:
        # What a product of floats is above the whole number that was meant is no reason to round up.
        span_ms = math.ceil(round(min(max(span, -1), SPAN_MAX_MS) * 1000, 6))
    if not 0 <= span_ms <= SPAN_MAX_MS:
        raise ValueError(f"run_in={span!r} must be between 0 and ten years")
    return span_ms


def failure(error: BaseException) -> Failure:
    """An exception as text."""
    try:
        message = str(error)
    except Exception:
        message = f"a {type(error).__name__} whose text can't be had"
    # Where a task says by itself what is to become of its job, there is no fault to look for; but its cause is told.
    is_said = isinstance(error, Signal) and error.__cause__ is None and error.__context__ is None
    trace = "" if is_said else _traceback_text(error)
    return Failure(type(error).__name__, _sound(message[:MESSAGE_MAX_LENGTH]), trace)


def _veiled(failure: Failure, params: bytes, sensitive: Collection[str]) -> Failure:
    """The failure of a run without the values of these params."""
    values = decoded(params)
    if isinstance(values, Raised):
        return failure
    veil, message, trace = Veil(values, sensitive), failure.message, failure.traceback
    return replace(
        failure,
        message=veil.over(message, "end" if len(message) >= MESSAGE_MAX_LENGTH else ""),
        traceback=veil.over(trace, "begin" if len(trace.encode()) > TRACEBACK_MAX_BYTES - 4 else ""),
    )


def veiled_progress(progress: Progress, params: bytes, sensitive: Collection[str]) -> Progress:
    """The same without the values of these params."""
    values = decoded(params)
    if not progress.text or isinstance(values, Raised):
        return progress
    veil, text = Veil(values, sensitive), progress.text
    shown = veil.over(text, "end" if len(text) >= PROGRESS_TEXT_MAX_LENGTH else "")
    return replace(progress, text=shown[:PROGRESS_TEXT_MAX_LENGTH])


def _traceback_text(error: BaseException) -> str:
    try:
        shown = traceback.format_exception(type(error), error, _from_foreign_code(error.__traceback__))
    except Exception as fault:  # formatting calls code of the exception
        return f"(no traceback: formatting it raised {type(fault).__name__})"
    data = "".join(shown).encode(errors="backslashreplace")
    return data[-TRACEBACK_MAX_BYTES:].decode(errors="ignore")


def _from_foreign_code(trace: TracebackType | None) -> TracebackType | None:
    """The traceback without our own frames above the task's; all of it if there are none but ours."""
    foreign = trace
    while foreign is not None and foreign.tb_frame.f_globals.get("__name__", "").startswith(_OUR_MODULES):
        foreign = foreign.tb_next
    return foreign or trace


def _sound(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
