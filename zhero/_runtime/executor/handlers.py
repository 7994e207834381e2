"""The executor's view of a task: what to call, where to run it, and what to do when it fails.

After each run, `Handler.decide_disposition` decides whether the job is done, retried, postponed or failed.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Hashable
from contextvars import ContextVar
from dataclasses import field, replace
from typing import Any, Literal

from zhero._model.codec.sensitive import is_sensitive_job
from zhero._model.schema.values import Disposition, Failure, Outcome, Run, RunReport, Status
from zhero._model.views.redaction import redactor_of_steps
from zhero._system.lazy_dataclass import dataclass

from .backoff import Backoff, retry_delay_ms
from .results import CallResult, Raised, redact_failure, redact_failure_with


@dataclass(frozen=True, slots=True)
class TaskSource:
    """The location from which a child process imports a task.

    Attributes:
        module: The module name. As in multiprocessing, the module `__main__` is imported under the name `__mp_main__`.
        path: The module's file. It is used if the module cannot be imported by name.
        attribute: The dotted name of the task object, task class or function within the module.
        name: The task name. If `attribute` does not exist, the child searches the module for a task with this name.
        finder: "" if the task is an attribute of `module`. Otherwise the function that returns the task once `module`
            has been imported, as a JSON list: its module, its name, and the arguments that precede the task's name.
    """

    module: str | None
    path: str | None
    attribute: str
    name: str
    finder: str = ""


@dataclass(frozen=True, slots=True)
class ChildOptions:
    """The options of a task that runs in a child process.

    Attributes:
        grace_ms: The time between the interrupt of a job and the kill of its process.
        jobs: The number of this task's jobs after which a child is replaced, or None for no limit.
        memory_bytes: The resident memory above which a child is replaced after a job, or None for no limit.
    """

    grace_ms: int = 5_000
    jobs: int | None = None
    memory_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class CallLimits:
    """The rate limits that count the calls of a batch task.

    Attributes:
        take: Waits until the limits allow one call, and counts it.
        interval_s: The time between two calls at the highest of the rates.
    """

    take: Callable[[], Awaitable[None]]
    interval_s: float


@dataclass(frozen=True, slots=True)
class BatchHandler:
    """The part of a batch task that the executor needs to collect its jobs.

    Attributes:
        key_of: Returns the key of an encoded item, or raises an exception. None if the task has no `key`.
    """

    key_of: Callable[[bytes], Hashable] | None
    call_limits: CallLimits | None = None


@dataclass(frozen=True, slots=True)
class Handler:
    """The parts of a task definition that the executor needs.

    Attributes:
        mode: Where the task runs: on the event loop ("async"), in a "thread" or in a child "process".
        call: A function that takes a dict of arguments and runs the task. In "async" mode it returns an awaitable.
        timeout_ms: The time limit of one run, or None for no limit.
        retries: The maximum number of retries after the first run has failed.
        source: The location from which a child process imports the task.
        sensitive: The names of the parameters whose values are redacted from failures and progress updates.
        zone: The time zone of the task's cron expression, or "" if the task has no cron expression.
        polls_stop: Whether `call` checks regularly for a stop request and then exits. Such a job can be stopped even
            when it runs in a thread.
        retries_timeouts: Whether a run that has timed out may be retried.
        is_exclusive: Whether the task has limits or a deduplication rule, so that a running job can block other jobs.
        child: The options that apply in "process" mode.
        carried_variables: The variables of the `Carry` middleware of the node and of the task.
        adapt_source: A function that returns the source for the next job, if that can differ from `source`.
        batch: Set for a batch task, whose `call` takes the arguments of a `BatchRun`.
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
    retries_timeouts: bool = True
    is_exclusive: bool = False
    child: ChildOptions = field(default_factory=ChildOptions)
    carried_variables: tuple[ContextVar[Any], ...] = ()
    adapt_source: Callable[[TaskSource], TaskSource] | None = None
    batch: BatchHandler | None = None

    def sensitive_in(self, run: Run) -> tuple[str, ...]:
        """Return the names of the parameters that are sensitive now, or were when the job was enqueued."""
        return (*self.sensitive, *[name for name in run.header.sensitive if name not in self.sensitive])

    def has_retries_left(self, run: Run) -> bool:
        """Return whether the job may run again if this run fails."""
        step = run.header.step
        return run.tries <= (self.retries if step is None or step.retries is None else step.retries)

    def decide_disposition(self, run: Run, result: CallResult, stop: Status | None, rng: random.Random) -> RunReport:
        """Decide whether a job is done, retried, postponed, cancelled or failed.

        Return the decision as a report for the node that stores the job (the primary).

        Args:
            stop: The reason why the job was asked to stop (CANCELLED or TIMED_OUT), or None if it was not asked.
        """
        if (failure := result.failure) is not None:
            if is_sensitive := is_sensitive_job(run.params, marks := self.sensitive_in(run)):
                failure = redact_failure(failure, run.params, marks)
            if run.checkpoint and (secrets := redactor_of_steps(run.checkpoint, is_sensitive)):
                failure = redact_failure_with(secrets, failure)
            result = result if failure is result.failure else replace(result, failure=failure)
        # A job that has returned has succeeded, even if it was asked to stop.
        if isinstance(result, Outcome):
            return RunReport(run.job, run.attempt, Disposition.DONE, result)
        if stop is Status.TIMED_OUT and not result.is_signal:
            text = f"timed out after {(self.timeout_ms or 0) / 1000:g} s"
            failure = Failure("JobTimedOut", text, result.failure.traceback)
            result = Raised(failure, "retry" if self.retries_timeouts else "dead", stop)
        if stop is Status.CANCELLED:
            cause = None if result.failure.kind in ("CancelledError", "Interrupted") else result.failure
            return RunReport(run.job, run.attempt, Disposition.CANCELLED, Outcome(Status.CANCELLED, failure=cause))
        outcome = Outcome(result.status, result.request, result.failure)
        if result.status is Status.SKIPPED:
            return RunReport(run.job, run.attempt, Disposition.DONE, outcome)
        if result.action in ("snooze", "rest"):
            pauses_limits = result.action == "rest"
            return RunReport(run.job, run.attempt, Disposition.SNOOZE, outcome, result.delay_ms or 0, pauses_limits)
        if result.action == "dead" or not self.has_retries_left(run):
            return RunReport(run.job, run.attempt, Disposition.DEAD, outcome)
        delay_ms = retry_delay_ms(self.backoff, run.tries, rng) if result.delay_ms is None else result.delay_ms
        return RunReport(run.job, run.attempt, Disposition.RETRY, outcome, delay_ms)
