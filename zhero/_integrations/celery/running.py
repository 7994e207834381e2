"""Run a job with Celery's tracer, and translate the outcome for zhero.

One job lasts for all retries of a Celery task. Its checkpoint records the pending retry, and whether a run is in
progress. A run that finds the record of an earlier run knows that this run crashed or timed out. It then does what the
parent process of a Celery worker would do: it reports the failure, or with `acks_late` runs the task again.
"""

import logging
import os
from asyncio import CancelledError
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from time import monotonic, sleep
from typing import Any

from zhero._runtime.executor.context import current
from zhero._system.errors import (
    ClusterError,
    Interrupted,
    JobFailed,
    JobTimedOut,
    NotRunning,
    Retry,
    Signal,
    Skip,
    Snooze,
)

from . import connection, deploys, revocation
from .contract import ExceptionInfo, backends, exceptions, signals, states, trace
from .extensions import refuse_strategy
from .interrupts import raise_if_interrupted, soft_time_limit
from .messages import ID, TaskMessage
from .options import CHORD_UNLOCK, parse_time_limits, survives_node
from .processes import process_of
from .sending import JOB_ID_PREFIX, TAKE_RETRY

RETRY_MAX_BYTES = 15 * 1024
"""The size of a retry's message that fits into a checkpoint. A larger retry becomes a new job."""

_WAITING_TO_REPORT = "waiting for the result backend to report: "
_UNTRACED = (CancelledError, Signal, BaseExceptionGroup)  # Celery's tracer handles only subclasses of `Exception`.
_log = logging.getLogger("celery.worker.strategy")


class Run:
    """One run of a job. `compares_arguments` is whether `unique` or a limit depends on the job's arguments."""

    def __init__(self, task: Any, params: dict[str, Any], loaded_at_s: float, *, compares_arguments: bool) -> None:
        self._loaded_at_s = loaded_at_s
        self._task = task
        self._job = job = current()
        self._compares_arguments = compares_arguments
        self._hub = job.node or connection.hub()
        self._is_child = job.node is None
        self._process = process_of(task.app)
        self._process.prepare(getattr(self._hub, "name", ""), is_child=self._is_child)
        self._first = TaskMessage.of_job(task, params, job.job_id)
        # `_retry` is a packed message. `_unfinished_try` is the value of `tries` in a run that has not ended in order.
        self._retry: bytes | None
        self._unfinished_try: int | None
        self._retry, self._unfinished_try = job.saved or (None, None)
        self._message = self._first if self._retry is None else TaskMessage.unpack(self._retry)
        if self._message.body is None:
            self._message.body = self._first.body
        if job.attempt > 1 + self._message.headers.get("retries", 0):
            self._message.properties.setdefault("delivery_info", {})["redelivered"] = True
        self._next: TaskMessage | None = None
        self._has_sent_retry = False
        self._is_requeued = False

    def execute(self) -> Any:
        """Run the task unless it has expired, is revoked or must not run again, and return its result."""
        try:
            return self._execute()
        except Exception as error:
            raise_if_interrupted(self._job)
            if self._next is not None:  # The result backend has failed after the task had sent its retry.
                raise Retry(repr(error), run_in=max(0.0, self._delay_s(self._next))) from error
            try:
                self._save(None, None)  # If the failed job is retried, the task starts afresh.
            except Interrupted:  # The job will get another attempt, which must not run the task.
                self._save(self._retry, self._job.tries)
                raise
            raise

    def _execute(self) -> Any:
        request = self._build_request()
        if self._unfinished_try is not None and not self._recover(request):
            return None
        if self._retry is not None and (delay_s := self._delay_s(self._message)) > 0:
            if delay_s > 1:  # A crash has cut the delay short. Otherwise the clocks differ a little.
                raise Snooze("the retry is not due yet", run_in=delay_s)
            sleep(delay_s)
        if request.expires and request.expires < datetime.now(UTC):
            request._announce_revoked("expired", False, None, True)
            raise Skip("the task did not start in time (expires)", expired=True)
        if self._is_revoked(request):
            request._announce_revoked("revoked", False, None, False)
            raise Skip("revoked")
        deploys.wait_for_new_code(self._task, self._message, request, self._loaded_at_s)
        if _log.isEnabledFor(logging.INFO):
            data = {"id": request.id, "name": request.name, "args": request.argsrepr, "kwargs": request.kwargsrepr}
            _log.info(trace.LOG_RECEIVED, data, extra={"data": {**data, "eta": request.eta}})
        signals.task_received.send(sender=self._process.worker, request=request)
        try:
            self._save(self._retry, self._job.tries)
        except Interrupted:  # The node is stopping and the task has not begun, so another node may run it.
            self._save(self._retry, None)
            raise
        return self._conclude(request, *self._trace(request))

    def _build_request(self) -> Any:
        def on_reject(logger: object, errors: object, requeue: bool) -> None:
            self._is_requeued = requeue

        hostname = self._process.worker.hostname
        try:
            request = self._message.to_request(self._task, self._process.accept, hostname=hostname, on_reject=on_reject)
            self._time_limits(request)
            refuse_strategy(self._task)
        except Exception as error:  # The message or the task is invalid, or `accept_content` forbids the serializer.
            self._task.backend.mark_as_failure(self._message.headers["id"], error)
            raise
        return request

    def _is_revoked(self, request: Any) -> bool:
        keys = {request.id, *revocation.stamp_keys(request.stamps)}
        try:
            return revocation.is_revoked(self._hub, keys)
        except ClusterError as error:
            raise Snooze(f"cannot check whether the task is revoked: {error}", run_in=1) from None

    def _trace(self, request: Any) -> tuple[Any, Any, Any]:
        hard_s, soft_s = self._time_limits(request)
        if hard_s:
            self._job.set_timeout(hard_s)
        context = request.request_dict
        context.update(request.message.payload[2] or {}, is_eager=False)
        request.on_accepted(os.getpid(), monotonic())
        TAKE_RETRY.set(self._take_retry)
        deploys.enter_run(self._first, request)
        if self._task.name == CHORD_UNLOCK:
            JOB_ID_PREFIX.set(self._job.job_id)
        with soft_time_limit(soft_s, lambda: request.on_timeout(True, soft_s)) if soft_s else nullcontext():
            try:
                value, info, runtime, text = self._process.tracer_of(self._task)(
                    request.id, request.args, request.kwargs, context
                )
            except (exceptions.Reject, SystemExit, *_UNTRACED) as error:
                raise_if_interrupted(self._job)
                return ExceptionInfo(), error, None
        return (value, info.retval, None) if info else (value, None, (text, runtime))

    def _time_limits(self, request: Any) -> tuple[float | None, float | None]:
        if not self._is_child:  # A thread cannot be interrupted.
            return None, None
        hard_s, soft_s = request.time_limits
        return parse_time_limits(self._task.name, hard_s or self._task.time_limit, soft_s or self._task.soft_time_limit)

    def _conclude(self, request: Any, value: Any, error: BaseException | None, success: Any) -> Any:
        """Let Celery handle the outcome of the task, and then return or raise its equivalent for zhero."""
        if isinstance(error, SystemExit):
            lost: Exception = exceptions.WorkerLostError(f"the task has called exit({error.code!r})")
            request.on_failure(_info_of(error := lost))
        elif issubclass(type(error), _UNTRACED) and not issubclass(type(error), Exception):
            request.on_failure(value)
        else:
            request.on_success((0, *success) if error is None else (1, value, None))
        if self._next is not None:
            cause = getattr(error, "exc", None)
            kind = Snooze if self._task.name == CHORD_UNLOCK else Retry  # That task polls, and has not failed.
            raise kind(repr(cause) if cause else "", run_in=max(0.0, self._delay_s(self._next))) from cause
        if self._is_requeued:
            self._save(self._retry, None)
            raise Retry(f"requeued after {error!r}", run_in=0)
        if error is None:
            return value
        if isinstance(error, exceptions.Retry) and self._has_sent_retry:
            return "retried as a new job"
        if isinstance(error, exceptions.Ignore):
            return None
        if isinstance(error, (JobTimedOut, *_UNTRACED)):  # zhero would retry these.
            raise JobFailed(f"{error!r}") from error
        raise error

    def _save(self, retry: bytes | None, unfinished_try: int | None) -> None:
        try:
            self._job.save_sync((retry, unfinished_try))
        except (NotRunning, ClusterError) as error:
            if unfinished_try is None:
                raise
            raise Snooze(f"cannot record the start of the task: {error}", run_in=1) from None

    # --- retries ------------------------------------------------------------------------------------------------------

    def _take_retry(self, queue: str, message: TaskMessage) -> bool:
        """Keep a message that the task publishes if it is a retry that this job can deliver. See `TAKE_RETRY`."""
        old, new = self._message, message
        is_same_task = all(old.headers[name] == new.headers[name] for name in ("id", "task"))
        if not is_same_task or new.headers.get("retries", 0) <= old.headers.get("retries", 0):
            return False
        raise_if_interrupted(self._job)
        self._has_sent_retry = True
        has_same_body = new.body == self._first.body
        packed = (replace(new, body=None) if has_same_body else new).pack()
        if (
            self._next is not None
            or queue != old.properties.get("queue", queue)
            or new.properties.get("priority") != old.properties.get("priority", 0)
            or len(packed) > RETRY_MAX_BYTES
            or (self._compares_arguments and not self._has_same_call(new))
        ):
            return False
        self._save(packed, None)
        self._next = new
        return True

    def _has_same_call(self, message: TaskMessage) -> bool:
        first, second = (item.to_kombu(self._process.accept).decode() for item in (self._first, message))
        return bool(message.body == self._first.body or (list(first[0]), first[1]) == (list(second[0]), second[1]))

    def _delay_s(self, message: TaskMessage) -> float:
        eta = message.time_in("eta", self._task.app)
        return 0.0 if eta is None else (eta - datetime.now(UTC)).total_seconds()

    # --- after a crash or a timeout -----------------------------------------------------------------------------------

    def _recover(self, request: Any) -> bool:
        """Handle an earlier run that did not end in order. Return whether the task must run now, or raise its error."""
        # zhero uses a retry if a child process dies or times out, and none if a node dies or stops.
        has_lost_node = self._job.tries == self._unfinished_try
        if has_lost_node and survives_node(self._task):
            return True
        cause = (
            "its node has died, or has stopped before the task had finished" if has_lost_node else self._last_error()
        )
        hard_s = self._time_limits(request)[0]
        error: Exception
        TAKE_RETRY.set(self._take_retry)
        if self._stored_state(request, cause) == states.SUCCESS:  # The run had stored its result before it ended.
            return False
        if cause.startswith("JobTimedOut"):
            error = exceptions.TimeLimitExceeded(hard_s)
            request.on_timeout(False, hard_s)
        else:
            error = exceptions.WorkerLostError(f"the task was interrupted: {cause}")
            request.on_failure(_info_of(error))
        if self._next is not None:
            raise Retry(repr(error), run_in=max(0.0, self._delay_s(self._next)))
        if self._is_requeued:
            request.acknowledged = self._is_requeued = False
            return True
        raise error

    def _last_error(self) -> str:
        try:
            return (self._hub.job_sync(self._job.job_id).error or "").rpartition(_WAITING_TO_REPORT)[2]
        except ClusterError as error:
            raise Snooze(f"cannot read how the last run ended: {error}", run_in=1) from None

    def _stored_state(self, request: Any, cause: str) -> str | None:
        """Return the task's state in the result backend, if it has one. Postpone the job while the backend is down."""
        if isinstance(self._task.backend, backends.DisabledBackend) or not request.store_errors:
            return None
        try:
            return str(self._task.backend.get_state(request.id))
        except Exception as error:
            raise Snooze(_WAITING_TO_REPORT + cause, run_in=2) from error


def report_unfinished(task: Any, params: dict[str, Any], failure: str) -> None:
    """Store the state of a call that no run will report: FAILURE with `failure`, and otherwise REVOKED."""
    if ID not in params or isinstance(task.backend, backends.DisabledBackend):
        return
    message = TaskMessage.of_job(task, params, params[ID])
    request = message.to_request(task, [message.content_type])
    if failure:
        error = exceptions.WorkerLostError(failure)
        task.backend.mark_as_failure(request.id, error, request=request._context, store_result=request.store_errors)
    elif request.store_errors and task.backend.get_state(request.id) not in states.READY_STATES:
        task.backend.mark_as_revoked(request.id, "duplicate of another call")


def _info_of(error: BaseException) -> Any:
    try:
        raise error
    except BaseException:
        return ExceptionInfo()
