"""The current job, as task code sees it through `zhero.current()`.

Each job has a `RunningJob` in a context variable. `current()` builds the public `Context` only on demand, because most
jobs never need one, and building it costs more than running a job that does nothing.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import field, replace
from datetime import datetime
from functools import lru_cache
from typing import Any, NamedTuple, SupportsFloat

from zhero._model.codec.sensitive import is_sensitive_job
from zhero._model.codec.step_record import is_step_record
from zhero._model.codec.values import decode, encode
from zhero._model.cron.expressions import in_zone
from zhero._model.schema.cleanups import CLEANUP_HEADER, cancelled_job_of
from zhero._model.schema.continuations import CONTINUATION_HEADER
from zhero._model.schema.idempotency import SALT_HEADER, idempotency_key_of
from zhero._model.schema.ids import JobId, display_id
from zhero._model.schema.limits import CHECKPOINT_MAX_BYTES, NUMBER_MAX, PROGRESS_TEXT_MAX_LENGTH
from zhero._model.schema.payloads import CARRY_HEADER, DEPTH_HEADER, TRACE_HEADER
from zhero._model.schema.schedules import EXTRA_RUN_HEADER, SCHEDULED_RUN_HEADER, scheduled_at_ms, scheduled_run_of
from zhero._model.schema.tags import CALLED_AFTER_HEADER, Tags, labels_of, tags_of
from zhero._model.schema.values import Progress, Run, Status
from zhero._model.views.redaction import Redactor
from zhero._system.concurrency.futures import SignalSafeFuture
from zhero._system.concurrency.thread_context import has_context_of_pool
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import Interrupted, NotRunning, ParamsInvalid, TaskInvalid
from zhero._system.lazy_dataclass import dataclass
from zhero._system.units import EXPECTED_DURATION, Duration

from ..channel import channel_of
from .attempt_notes import AttemptNotes
from .batch_calls import CALLED_ITEMS, ITEM, JOBS, ItemInfo, headers_of_items, refuse_in_batch
from .failures import escape_surrogates
from .output import RunOutput, StepTry
from .results import Raised, decode_params, delay_to_ms
from .step_scope import SCOPE

PROGRESS_INTERVAL_S = 0.25
"""Minimum time between two progress updates that are sent for one running job."""


class StepSettings(NamedTuple):
    """The facts about a node that affect durable steps.

    Attributes:
        is_test: Whether even a short wait suspends its job, so that the test can skip it.
        replays: Whether a job starts again after each step.
        clock_offset_ms: The node's time of day minus the real time.
        has_old_member: Whether a member runs zhero 0.5.0, so that a new record must have the version that it reads.
        is_dry: Whether a run only checks its replay. It is suspended where it would make a new call or wait.
    """

    is_test: bool = False
    replays: bool = False
    clock_offset_ms: int = 0
    has_old_member: bool = False
    is_dry: bool = False


_DEFAULT_STEP_SETTINGS = StepSettings()
_HIDDEN_HEADERS = frozenset(
    (
        SCHEDULED_RUN_HEADER,
        EXTRA_RUN_HEADER,
        CONTINUATION_HEADER,
        CARRY_HEADER,
        DEPTH_HEADER,
        TRACE_HEADER,
        SALT_HEADER,
        CALLED_AFTER_HEADER,
        CLEANUP_HEADER,
    )
)
_output_lock = threading.RLock()


class RunningJob:
    """The state of a job while it is running.

    Attributes:
        stop: The reason why the job must stop early, or None.
        interrupted: Whether the job must stop because the node is stopping. An error then does not count.
        zone: The time zone of the task's cron expression, or "".
        notes: The log lines and enqueued jobs for the history, or None if there are none.
        output: What the run has emitted, or None until `open_output` is called.
        sensitive: The names of the parameters whose values are redacted.
        reported: Whether middleware has sent the job's error to an error tracker.
        must_yield: Whether the node was stopping at the last save, so that the job should begin no further step here.
        inherited_step_settings: In a child process, the node's `step_settings`. The attribute is missing elsewhere.
        result: The task's return value, for middleware. The attribute is missing until the task has returned.
    """

    __slots__ = (
        "_is_last_attempt",
        "_tags",
        "inherited_step_settings",
        "interrupted",
        "must_yield",
        "node",
        "notes",
        "output",
        "reported",
        "result",
        "run",
        "sensitive",
        "stop",
        "zone",
    )

    _tags: Tags
    inherited_step_settings: StepSettings
    result: Any

    def __init__(
        self, run: Run, node: Any, zone: str = "", sensitive: tuple[str, ...] = (), is_last_attempt: bool = True
    ) -> None:
        self._is_last_attempt = is_last_attempt
        self.run = run
        self.node = node
        self.zone = zone
        self.sensitive = sensitive
        self.reported = self.interrupted = self.must_yield = False
        self.stop: Status | None = None
        self.notes: AttemptNotes | None = None
        self.output: RunOutput | None = None

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job has no retries left if this run fails."""
        return self._is_last_attempt

    @property
    def tags(self) -> Tags:
        """The job's tags. A call of a batch task has those that all of its items share."""
        if not hasattr(self, "_tags"):
            items = [set(tags_of(tuple(headers.items()))) for headers in headers_of_items(self.run)]
            self._tags = tuple(sorted(items[0].intersection(*items))) if items else tags_of(self.run.header.carried)
        return self._tags

    def is_erased(self) -> bool:
        """Return whether the job, or every item of its batch call, was erased since its start."""
        return False

    def step_settings(self) -> StepSettings:
        of_node: Callable[[], StepSettings] | None = getattr(self.node, "_step_settings", None)
        return of_node() if of_node else getattr(self, "inherited_step_settings", _DEFAULT_STEP_SETTINGS)

    def store_checkpoint(self, state: bytes, offset: int | None) -> None:
        """Apply a save that the cluster has confirmed. If the job's primary dies, the worker reports this state."""
        self.run.checkpoint = self.run.checkpoint[: offset or 0] + state

    def open_output(self) -> RunOutput:
        """Return the run's output, and create it if necessary. Any thread may call this."""
        if (output := self.output) is None:
            with _output_lock:
                output = self.output = self.output or RunOutput(self.run)
        return output

    def is_sensitive(self) -> bool:
        """Return whether the job has marks, or an argument that is sensitive by its name."""
        return is_sensitive_job(self.run.params, self.sensitive)

    def redactor(self) -> Redactor | None:
        """Return an object that hides this job's sensitive arguments in text, or None if no argument is sensitive."""
        if not self.is_sensitive():
            return None
        values = decode_params(self.run.params)
        return None if isinstance(values, Raised) else Redactor(values, self.sensitive)


ProgressCallback = Callable[[RunningJob, Progress], None]
"""A callback that receives the progress updates of a running job. Calls can come from any thread, at any rate."""


OutputCallback = Callable[[RunningJob], None]
"""A callback that is notified after the output of a running job has changed. Calls can come from any thread."""


SaveCallback = Callable[[RunningJob, bytes, int | None], concurrent.futures.Future[str]]
"""A callback that stores the checkpoint of a running job. Its last argument is `SaveCheckpoint.offset`.

The callback returns a future, which resolves to "" on success and otherwise to an error message.
"""


TimeoutCallback = Callable[[RunningJob, int | None], None]
"""A callback that makes a running job time out after a number of milliseconds, or never. Any thread can call it."""


class WaitRequest(NamedTuple):
    """The request of a branch whose job waits in memory. `MemoryWait` describes the other attributes.

    Attributes:
        branch_count: The number of the job's branches that wait. Each of them sends this request.
        is_dormant: Whether the job is known to run no code until a durable wait ends.
        has_connection: Whether the job keeps a connection of SQLAlchemy.
    """

    text: str
    obstacle: str
    until_ms: int | None
    is_for_message: bool
    branch_count: int
    is_dormant: bool = False
    has_connection: bool = False


class WaitReply(NamedTuple):
    """The executor's reply to a `WaitRequest`.

    Attributes:
        clock_offset_ms: The current value for `StepSettings`.
        leave_for_ms: If the job must end its run, the longest delay of its next run. Otherwise None.
    """

    clock_offset_ms: int = 0
    leave_for_ms: int | None = None


WaitCallback = Callable[[RunningJob, WaitRequest | None], concurrent.futures.Future[WaitReply]]
"""A callback that lets a job wait in memory. None ends the wait, and gets its reply when the job has a slot again."""


class CurrentStep:
    """The call of a durable step that is in progress.

    Attributes:
        counts: The numbers that tell the calls of steps inside it apart.
        step_try: The try of the outermost step, which saves the emitted parts. None if no step is saved.
        is_sensitive: Whether this step or one around it is `sensitive`.
    """

    __slots__ = ("counts", "is_sensitive", "key", "step_try")

    def __init__(self, key: bytes, step_try: StepTry | None = None, is_sensitive: bool = False) -> None:
        self.key = key
        self.step_try = step_try
        self.is_sensitive = is_sensitive
        self.counts = Counter[tuple[str, bytes]]()


@dataclass(frozen=True, slots=True)
class Context:
    """Information about the current job, returned by `zhero.current()`.

    Task code also uses it to report progress, to save checkpoints and to check for cancellation. Do not create
    instances yourself.

    Example:
        ```python
        @zhero.task(retries=3)
        async def export(pages: int) -> None:
            job = zhero.current()
            for page in range(job.saved or 0, pages):
                await export_page(page)
                await job.save(page + 1)
                job.progress(page + 1, pages)
        ```

    Attributes:
        job_id: The id that the application chose with `options(id=...)`, or else 32 hexadecimal digits.
        task: The name of the task.
        attempt: The number of this run, starting at 1. Every start of the job increases it.
        tries: The number of runs that count against `retries`, including this one.
        epoch: A counter that increases when another node takes over the job. It is the first part of `token`.
        number: A number that increases with each scheduled run of a periodic task. It is 0 for other tasks.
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
    def idempotency_key(self) -> str:
        """32 hexadecimal digits that are equal in every run of this job, and that no other job has.

        Unlike `job_id`, the key differs if a custom id is used again, if a duplicate has replaced the job's arguments,
        and after `Continue`.
        """
        return idempotency_key_of(self._running.run).hex()

    @property
    def step_key(self) -> str:
        """An idempotency key for the current call of a durable step: 32 hexadecimal digits, equal in every run.

        Raises:
            NotRunning: The calling code is not inside a step.
        """
        if (step := CURRENT_STEP.get(None)) is None:
            raise NotRunning(
                "`step_key` was read outside a step: use `idempotency_key`, or decorate the function with @zhero.step"
            )
        return step.key.hex()

    @property
    def headers(self) -> dict[str, str]:
        """A copy of the text headers that were attached to the job at enqueue time. See `zhero.Middleware`.

        Every run of the job sees the same headers.
        """
        carried = self._running.run.header.carried
        labels = labels_of(carried)
        return {name: value for name, value in carried if name not in _HIDDEN_HEADERS and (name, value) not in labels}

    @property
    def tags(self) -> dict[str, str]:
        """A copy of the job's tags, which the jobs that it enqueues inherit.

        A call of a batch task has the tags that all of its items share.
        """
        return dict(self._running.tags)

    @property
    def params(self) -> dict[str, Any]:
        """A copy of the job's arguments by name, as plain data: a dataclass or a model is a dict here.

        Arguments that the caller omitted are missing. The values of `sensitive` arguments are not redacted.
        """
        params: dict[str, Any] = decode(self._running.run.params)
        params.pop(JOBS, None)
        return params

    @property
    def batch(self) -> list[Context]:
        """In a batch task, the context of the job of each item, in the order of the list that the function receives.

        The other attributes then describe the call: its `job_id` is equal for calls with the same jobs.

        Raises:
            NotRunning: The calling code is not in the function of a batch task.
        """
        if self is INLINE.get(None):
            return [self]
        call = self._running.run
        if (positions := CALLED_ITEMS.get(None)) is None or JOBS not in (params := decode(call.params)):
            raise NotRunning(f"`batch` was read outside the function of a batch task: task {self.task} has one job")
        contexts: list[Context] = []
        for position in positions:
            job, key, attempt, tries, epoch, at_ms, may_retry, carried, call_id = ItemInfo(*params[JOBS][position])
            encoded = encode({ITEM: params[ITEM][position]}, "params")
            header = replace(call.header, carried=tuple([(name, value) for name, value in carried]), call_id=call_id)
            run = Run(JobId(int.from_bytes(job)), header, encoded, attempt, tries, epoch, at_ms)
            running = RunningJob(run, self.node, sensitive=self._running.sensitive, is_last_attempt=not may_retry)
            contexts.append(
                Context(display_id(run.job, key), self.task, attempt, tries, epoch, 0, at_ms, self.node, running)
            )
        return contexts

    @property
    def result(self) -> Any:
        """The value that the task has returned. Middleware can read it after its `yield`.

        In the call of a batch task, it is a list with the value or the exception of each job.

        Raises:
            NotRunning: The task has not returned, because it is still running or has raised an exception.
        """
        try:
            return self._running.result
        except AttributeError:
            raise NotRunning(
                f"task {self.task} has not returned a result: read `result` in middleware, after a `yield` that has "
                "not raised"
            ) from None

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job has no retries left, so that it fails permanently if this run fails.

        An earlier run can also be the last: `Discard`, `discard_on` and `retry_on` skip the remaining retries.
        """
        return self._running.is_last_attempt

    @property
    def planned_at(self) -> datetime | None:
        """The scheduled time of this run in the schedule's time zone, or None for a job that has no such time.

        The runs of a task with the `cron` option have a scheduled time, and so do the jobs of a dynamic schedule.

        The value does not change if the run starts late or is retried. Use it in place of the current time, for example
        to work out "yesterday" for a daily report.
        """
        if (times := scheduled_run_of(self._running.run.header.carried)) is not None:
            return in_zone(times.planned_at_ms, times.zone)
        at_ms = scheduled_at_ms(self.number)  # zhero 0.2.0 has stored the run, or it is not a cron run
        return in_zone(at_ms, self._running.zone or "UTC") if at_ms else None

    @property
    def cancelled(self) -> bool:
        """Whether the job has been asked to stop.

        A job that runs in a thread cannot be interrupted, so it should check this regularly and raise an error: if it
        returns, it has succeeded. Coroutines are cancelled and jobs in child processes get `Interrupted`.
        """
        return self._running.stop is not None or ((scope := SCOPE.get(None)) is not None and scope.is_cancelled)

    def interrupt_with(self, convert: Callable[[Interrupted], BaseException]) -> None:
        """Choose the exception that this run gets in place of `Interrupted`. Call this in the task or its middleware.

        Only a job in a child process can get `Interrupted`. The outcome of the job does not depend on the exception.

        Example:
            ```python
            zhero.current().interrupt_with(lambda error: OutOfTime() if error.reason == "timeout" else error)
            ```

        Args:
            convert: A function that receives the `Interrupted` and returns the exception to raise. It runs in a signal
                handler, so it must not block.

        Raises:
            TypeError: `convert` is not callable.
        """
        if not callable(convert):
            raise TypeError(f"interrupt_with takes a function that returns an exception, not {convert!r}")
        INTERRUPT_WITH.set(convert)

    def set_timeout(self, timeout: Duration) -> None:
        """Make this run time out `timeout` from now, in place of the task's `timeout` option.

        Use this if the time limit depends on the job's arguments. The call has no effect in `task.run()`.

        Args:
            timeout: The remaining time, as a `Duration`.

        Raises:
            ParamsInvalid: `timeout` is not a duration between 0 and ten years.
        """
        try:
            timeout_ms = delay_to_ms(timeout)
        except ValueError:
            raise ParamsInvalid(f"timeout={timeout!r}: {EXPECTED_DURATION}, from 0 to ten years") from None
        if (on_timeout := ON_TIMEOUT.get(None)) is not None:
            on_timeout(self._running, timeout_ms)

    @property
    def saved(self) -> Any:
        """The latest checkpoint that this run or an earlier run of the job saved, or None if there is none."""
        saved = self._running.run.checkpoint
        return decode(saved) if saved and not is_step_record(saved) else None

    async def save(self, state: object) -> None:
        """Save a checkpoint, from which the next run can continue if this run fails or its node dies.

        The checkpoint replaces the previous one and is available as `saved`. When this call returns, it has as many
        replicas as the job itself. In a plain function, use `save_sync`.

        Args:
            state: Any value that is valid as a task argument, of at most 16 KiB when encoded.

        Raises:
            ParamsInvalid: The state cannot be encoded or is too large.
            TaskInvalid: The job has used durable steps, whose record is its checkpoint.
            NotRunning: This run is stale: the job has finished or was reassigned to another node.
        """
        _raise_if_not_saved(await asyncio.wrap_future(self._request_save(state)))

    def save_sync(self, state: object) -> None:
        """Save a checkpoint from a plain function, and block until it is replicated. See `save`.

        Args:
            state: Any value that is valid as a task argument, of at most 16 KiB when encoded.

        Raises:
            ParamsInvalid: The state cannot be encoded or is too large.
            TaskInvalid: The job has used durable steps, whose record is its checkpoint.
            NotRunning: This run is stale: the job has finished or was reassigned to another node.
        """
        future, node = self._request_save(state), self._running.node
        _raise_if_not_saved(future.result() if node is None else channel_of(node).wait(future, None))

    def _request_save(self, state: object) -> concurrent.futures.Future[str]:
        refuse_in_batch("`save`")
        data = encode(state, "state")
        if len(data) > CHECKPOINT_MAX_BYTES:
            raise ParamsInvalid(
                f"the checkpoint is too large: it has {len(data)} bytes, and the limit is {CHECKPOINT_MAX_BYTES}. "
                "Store the data elsewhere and save only its key"
            )
        if is_step_record(self._running.run.checkpoint):
            raise TaskInvalid(f"task {self.task}: a job with durable steps cannot `save`: return the state from a step")
        if self._on_save is None:
            raise NotRunning("cannot save a checkpoint: this job is not running on a node")
        return self._on_save(self._running, data, None)

    def progress(self, done: float, total: float | None = None, text: str = "") -> None:
        """Report the job's progress. `node.job(id)`, job lists and `zhero job` show it while the job runs.

        Call this as often as you like, from any thread. Only the latest value is sent, a few times a second. Progress
        is discarded when the run finishes. This method never raises an exception: an invalid call is ignored, and
        logged once for each task.

        Args:
            done: The number of completed units of work. A fraction, as in `progress(0.5, 1)`, is shown as 50 of 100.
            total: The total number of units, or None if it is unknown.
            text: A description of the current activity. It is cut to 200 characters.
        """
        progress = parse_progress(self.task, done, total, text)
        if progress is not None and self._on_progress is not None:
            self._on_progress(self._running, progress)


RUNNING: ContextVar[RunningJob] = ContextVar("zhero_running")
"""The current job. It is set in each job's context, so asyncio tasks that the job starts inherit it."""
ON_PROGRESS: ContextVar[ProgressCallback] = ContextVar("zhero_report")
"""The callback that receives the current job's progress."""
ON_OUTPUT: ContextVar[OutputCallback] = ContextVar("zhero_output")
"""The callback that is notified of the current job's output."""
ON_SAVE: ContextVar[SaveCallback] = ContextVar("zhero_keep")
"""The callback that stores the current job's checkpoints."""
ON_TIMEOUT: ContextVar[TimeoutCallback] = ContextVar("zhero_timeout")
"""The callback that changes the current job's timeout."""
ON_WAIT: ContextVar[WaitCallback] = ContextVar("zhero_wait")
"""The callback through which the current job waits in memory."""
CURRENT_STEP: ContextVar[CurrentStep] = ContextVar("zhero_step")
"""The durable step in which the calling code runs."""
INTERRUPT_WITH: ContextVar[Callable[[Interrupted], BaseException | None]] = ContextVar("zhero_interrupt_with")
"""The function that the current job has passed to `Context.interrupt_with`. If it returns None, nothing is raised."""
# `RUNNING` is set only for jobs that occupy a worker slot, and a direct call occupies none.
INLINE: ContextVar[Context] = ContextVar("zhero_inline")
"""The `Context` of a task that was called directly with `task.run()`, instead of being enqueued.

During such a call, this variable is set instead of `RUNNING`.
"""


def pending_save() -> concurrent.futures.Future[str]:
    """Return a future for the reply to a checkpoint request. It cannot be cancelled."""
    future = SignalSafeFuture[str]()
    # The reply arrives even if the job stops waiting.
    future.set_running_or_notify_cancel()
    return future


def pending_reply() -> concurrent.futures.Future[WaitReply]:
    """Like `pending_save`, for the reply to a `WaitRequest`."""
    future = SignalSafeFuture[WaitReply]()
    future.set_running_or_notify_cancel()
    return future


def _raise_if_not_saved(error: str) -> None:
    if error:
        raise NotRunning(error)


def end_timeout() -> None:
    """End the current job's timeout. Make this the first of its cleanups, so that it follows any end of the function.

    Otherwise a slow cleanup would replace the outcome with a timeout, and a retry would repeat what it has committed.
    """
    if (on_timeout := ON_TIMEOUT.get(None)) is not None and INLINE.get(None) is None and (running := RUNNING.get(None)):
        on_timeout(running, None)


def current_notes() -> AttemptNotes | None:
    """Return the history notes of the current job, or None outside a job."""
    running = RUNNING.get(None)
    if running is None:
        return None
    if running.notes is None:
        running.notes = AttemptNotes()
    return running.notes


def redact_current(text: str) -> str:
    """Hide the sensitive arguments of the current job, or of a direct `task.run()` call, in a text."""
    inline = INLINE.get(None)
    for running in (RUNNING.get(None), inline._running if inline else None):  # pyright: ignore[reportPrivateUsage]
        if running is not None and (redactor := running.redactor()) is not None:
            text = redactor.redact(text)
    return text


def restore_variables(variables: Iterable[ContextVar[Any]]) -> None:
    """Set each context variable to the value of the current job's header with its name, if there is one."""
    for variable in variables:
        if (value := current().headers.get(variable.name)) is not None:
            variable.set(value)  # no reset is needed: each job has its own context


def current_or_none() -> Context | None:
    """Return the context of the current job, or None outside a job."""
    running = RUNNING.get(None)
    if running is None or has_context_of_pool():
        return None
    run = running.run
    cancelled = cancelled_job_of(run.header.carried)
    return Context(
        display_id(run.job, run.header.key) if cancelled is None else cancelled.job_id,
        run.header.task,
        run.attempt if cancelled is None else cancelled.attempt + run.attempt,
        run.tries,
        run.epoch,
        run.number if cancelled is None else cancelled.number,
        run.enqueued_at_ms,
        running.node,
        running,
        ON_PROGRESS.get(None),
        ON_SAVE.get(None),
    )


def is_dry_run() -> bool:
    """Return whether the calling code belongs to a job that `check_replay` replays, also in a child process."""
    return (running := RUNNING.get(None)) is not None and running.step_settings().is_dry


def refuse_in_dry_run() -> None:
    """Keep a job that `check_replay` replays from reaching a cluster or an inbox."""
    if is_dry_run():
        raise NotRunning("the check of a replay does not connect to a cluster: move the call into a step")


def current() -> Context:
    """Return the `Context` of the job that the calling code runs in.

    This works in the task function, in everything that it calls, and in asyncio tasks that it starts. A thread that the
    job starts has a current job only if it runs in a copy of the job's `contextvars` context, as with
    `asyncio.to_thread`.

    Example:
        ```python
        @zhero.task(retries=3)
        def charge(order: int) -> None:
            payments.charge(order, idempotency_key=zhero.current().idempotency_key)
        ```

    Raises:
        NotRunning: The calling code is not running in a job or in `task.run()`.
    """
    context = current_or_none() or INLINE.get(None)
    if context is None:
        raise NotRunning(
            "zhero.current() was called outside a job. To call it in a thread that a job has started, run the thread "
            "in a copy of the job's context, for example with asyncio.to_thread()"
        )
    return context


def parse_progress(task: str, done: SupportsFloat, total: SupportsFloat | None, text: object) -> Progress | None:
    """Return the progress to report, or None if the values are unusable. This function never raises an exception."""
    try:
        done_count, total_count = _to_counts(float(done), 0.0 if total is None else float(total))
        full_text = "" if text is None else str(text)
    except Exception:  # The conversions run the task's own code. A mistake in a display value must not fail a job.
        _warn_once(task)
        return None
    short_text = escape_surrogates(full_text[:PROGRESS_TEXT_MAX_LENGTH])[:PROGRESS_TEXT_MAX_LENGTH]
    return Progress(done_count, total_count, short_text)


def _to_counts(done: float, total: float) -> tuple[int, int]:
    if not done >= 0:
        raise ValueError(done)
    if not 0 < total < float("inf"):  # Libraries also use -1, infinity and NaN for an unknown total.
        return min(int(done), NUMBER_MAX), 0
    if done.is_integer() and total.is_integer() and max(done, total) <= NUMBER_MAX:
        return int(done), int(total)
    return min(round(100 * done / total), NUMBER_MAX), 100


@lru_cache(maxsize=1_000)
def _warn_once(task: str) -> None:
    LOG.warning("! invalid progress ignored task=%s: pass non-negative numbers, as in progress(40, 200)", task)
