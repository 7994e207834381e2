"""Run one attempt of a Django task, with the signals that Django expects."""

import asyncio
import threading
import traceback
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Self

from zhero._api.tasks.functions import is_coroutine_function
from zhero._api.tasks.middleware import record_result
from zhero._api.tasks.options import ParsedOptions
from zhero._model.schema.values import Status as RunStatus
from zhero._model.views.redaction import Redactor
from zhero._runtime.channel import parent_node
from zhero._runtime.executor.context import INTERRUPT_WITH, RUNNING, Context, current, end_timeout
from zhero._runtime.executor.failures import application_frames
from zhero._runtime.executor.results import find_signal
from zhero._runtime.executor.step_scope import outside_scope, with_step_scope
from zhero._runtime.executor.stopping import CANCEL_RETRY_S
from zhero._runtime.settings.process_kind import is_test
from zhero._system.errors import Interrupted, JobCancelled, JobTimedOut, Retry, Snooze, ZheroError

from .calls import Arguments, Call
from .contract import (
    Status,
    TaskContext,
    TaskError,
    async_to_sync,
    normalize_json,
    task_enqueued,
    task_finished,
    task_started,
)
from .results import class_path, errors_of, from_timestamp, new_result, note_class, to_record, update

STOP_POLL_S = 0.05
"""The interval at which an async task is checked for a timeout, a cancellation or a node shutdown."""


@outside_scope()  # The receivers of the signals are not part of the task's code.
def run_task(
    task: Any, arguments: Arguments, options: ParsedOptions, params: Mapping[str, Any], sender: type
) -> dict[str, Any]:
    """Run the Django task of the current job in this thread. Return a dict with its return value and run details."""
    job, running = current(), RUNNING.get()
    sensitive, is_sensitive = running.sensitive, running.is_sensitive()
    node: Any = job.node or parent_node()
    call = arguments.to_call(params, job.headers, job.enqueued_at_ms / 1000)
    redacted_call = arguments.hide(call, sensitive) if is_sensitive else call
    wait_until_announced(job.job_id)
    result = new_result(
        task,
        job.job_id,
        redacted_call,
        status=Status.RUNNING,
        started_at=datetime.now(UTC),
        worker_ids=[node.name] * job.attempt,
        errors=_earlier_errors(job, node),
    )
    # send_robust: a failing receiver is logged, and must not make a task that succeeded run again.
    task_started.send_robust(sender, task_result=result)
    try:
        try:
            value = normalize_json(_call(task, call, result, options))
        finally:
            end_timeout()
    except BaseException as error:
        signal = find_signal(error)
        if running.interrupted and signal is None:  # The node is stopping, and requeues the job.
            raise
        error.__traceback__ = application_frames(error)  # Django logs and stores the exception itself.
        note_class(error)
        if isinstance(signal, Snooze) or (isinstance(signal, Retry) and job.tries <= options.retries):
            raise
        _fail(result, error, Redactor(params, sensitive), options)
        if not is_sensitive:
            task_finished.send_robust(sender, task_result=result)
            raise
        failed = error
    else:
        update(result, status=Status.SUCCESSFUL, finished_at=datetime.now(UTC), _return_value=record_result(value))
        task_finished.send_robust(sender, task_result=result)
        return to_record(result, redacted_call, node._payload_max_bytes)
    # Outside the except block, because Django's own receiver logs the current exception with its raw text.
    _send_redacted_failure(sender, result)
    raise failed


class RedactedError(Exception):
    """A substitute for the error of a task with sensitive arguments. Its message is the redacted traceback."""


def _send_redacted_failure(sender: type, result: Any) -> None:
    """Send `task_finished` with a current exception that receivers can log without revealing sensitive arguments."""
    try:
        raise RedactedError(result.errors[-1].traceback.rstrip())
    except RedactedError:
        task_finished.send_robust(sender, task_result=result)


def _call(task: Any, call: Call, result: Any, options: ParsedOptions) -> Any:
    # normalize_json copies: the task may modify its arguments, and the record reports them as they were enqueued.
    args, kwargs = normalize_json(call.args), normalize_json(call.kwargs)
    if task.takes_context:
        args.insert(0, TaskContext(task_result=result))
    # The scope of the whole job would turn a suspension into a `Snooze` only after `run_task` has seen it as an error.
    run = with_step_scope(lambda _: task.func(*args, **kwargs))
    if not is_coroutine_function(task.func):
        return run({})

    async def run_until_stopped() -> Any:
        running, current_task = RUNNING.get(), asyncio.current_task()
        assert current_task is not None

        async def cancel_on_stop() -> None:
            while running.stop is None and not running.interrupted:
                await asyncio.sleep(STOP_POLL_S)
            current_task.cancel()
            while True:
                await asyncio.sleep(CANCEL_RETRY_S)
                if running.interrupted:  # the process cannot exit while the task's loop runs
                    current_task.cancel()

        watcher = asyncio.create_task(cancel_on_stop())
        try:
            return await run({})
        except asyncio.CancelledError as cancelled:
            if running.stop is None:
                raise
            raise _stop_error(options).with_traceback(cancelled.__traceback__) from None
        finally:
            watcher.cancel()

    INTERRUPT_WITH.set(lambda _: None)  # in a child process, the main thread must wait for the coroutine's cleanup
    # Not on the node's loop: with async_to_sync, the task's ORM calls use this thread's database connection.
    return async_to_sync(run_until_stopped)()


def _stop_error(options: ParsedOptions) -> Exception:
    if RUNNING.get().stop is RunStatus.TIMED_OUT:
        return JobTimedOut(f"timed out after {(options.timeout_ms or 0) / 1000:g} s")
    return JobCancelled("the job was cancelled")


def _fail(result: Any, error: BaseException, redactor: Redactor, options: ParsedOptions) -> None:
    is_timed_out = RUNNING.get().stop is RunStatus.TIMED_OUT and find_signal(error) is None
    if isinstance(error, Interrupted) or (is_timed_out and not isinstance(error, JobTimedOut)):
        error = _stop_error(options).with_traceback(error.__traceback__)
    text = redactor.redact("".join(traceback.format_exception(error)))
    result.errors.append(TaskError(exception_class_path=class_path(type(error)), traceback=text))
    update(result, status=Status.FAILED, finished_at=datetime.now(UTC))


def _earlier_errors(job: Context, node: Any) -> list[Any]:
    if job.attempt > 1:
        with suppress(ZheroError):  # A failed lookup of earlier errors must not fail this attempt.
            return errors_of(node._queued_job_sync(job.job_id))  # pyright: ignore[reportPrivateUsage]
    return []


# --- announcement -----------------------------------------------------------------------------------------------------
# Ordering of Django's signals: send `task_enqueued` before `task_started`, even if the job starts at once.
#
# The order matters only when a job runs in the process that enqueued it.

# Without a limit, a signal receiver that waits for the job's result would cause a deadlock.
SIGNAL_TIMEOUT_S = 5.0
"""How long a new job waits for Django's `task_enqueued` signal to be handled before the job starts anyway."""

_pending: dict[str, Announcement] = {}


class Announcement:
    """An object that sends Django's `task_enqueued` signal for one job.

    Use the object as a context manager around the enqueue call.
    """

    def __init__(self, sender: type, result: Any, enqueued_at_s: float) -> None:
        self._sender = sender
        self._result = result
        self._job_id: str = result.id
        self._enqueued_at_s = enqueued_at_s
        self._unsent = threading.Lock()
        self.done = threading.Event()

    def __enter__(self) -> Self:
        _pending[self._job_id] = self
        return self

    def __exit__(self, *_: object) -> None:
        del _pending[self._job_id]
        self.done.set()

    def send(self) -> None:
        """Send Django's `task_enqueued` signal for the job, unless it has already been sent."""
        if self._unsent.acquire(blocking=False):
            try:
                update(self._result, enqueued_at=from_timestamp(self._enqueued_at_s))
                task_enqueued.send(self._sender, task_result=self._result)
            finally:
                self.done.set()


def wait_until_announced(job_id: str) -> None:
    """If this process has just enqueued the job, block until Django's `task_enqueued` signal for it has been sent."""
    announcement = _pending.get(job_id)
    if announcement is not None:
        if is_test():  # with `zhero_inline` the enqueue returns only after the job has finished
            announcement.send()
        announcement.done.wait(SIGNAL_TIMEOUT_S)
