"""The executor's view of a task: what to call, where to run it, and what to do when it fails.

`Handler.decide_disposition` is the one place that decides whether a job is done, retried, snoozed or dead-lettered
after its task has run.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Literal

from ...core.lazy_dataclass import dataclass
from ...core.schema.values import (
    Disposition,
    Failure,
    Outcome,
    Run,
    RunReport,
    Status,
)
from .backoff import Backoff
from .redaction import redact_failure
from .results import CallResult, Raised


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
        """Decide whether a job is done, retried, snoozed, cancelled or dead-lettered.

        Return the decision as a report for the node that stores the job (the primary).

        Args:
            stop: Why the job was asked to stop, or None. After CANCELLED, a returned value still counts as success, and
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
