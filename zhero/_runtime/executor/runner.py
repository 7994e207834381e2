"""The steps of one run, from top to bottom.

1. `begin` takes a job from its queue, and reports it at once if it must not start.
2. `call` runs the task's code on the event loop or in a child process. `thread_jobs.py` runs a plain function.
3. `finish` measures the run, decides what happens to the job, reports that, and records it in the history.

The call of a batch task is one run. The first and the last step apply to each of its jobs.
"""

import asyncio
import logging
import random
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Mapping
from contextvars import Context, copy_context
from dataclasses import replace
from functools import partial
from typing import Any

from zhero._model.codec.step_record import is_step_record
from zhero._model.cron.expressions import format_timestamp
from zhero._model.rules.search import is_suspension
from zhero._model.schema.definitions import name_among
from zhero._model.schema.ids import JobId, display_id
from zhero._model.schema.requests import DURATION_BUCKETS_MS
from zhero._model.schema.schedules import scheduled_run_of
from zhero._model.schema.values import (
    Disposition,
    Failure,
    Header,
    Outcome,
    Run,
    RunReport,
    Status,
    expired_report,
    interrupted_report,
)
from zhero._model.views.failure_reports import report_run
from zhero._system.diagnostics.logger import printable

from ..channel import channel_of
from .batch_calls import BatchRun
from .batch_results import results_by_item, split_call
from .batches import Batches
from .children import hooks
from .children.connection import WITHDRAWN
from .children.pool import ProcessPool
from .context import RunningJob
from .coroutines import CoroutineRunner, Suspended
from .django_connections import TestConnections, with_connections
from .drain import Drain
from .handlers import Handler
from .output_server import OutputServer
from .reports import Reports
from .results import CallResult, Raised, postponed_after_ctrl_c, result_from_exception
from .slots import ActiveRun, Slots, describe_job
from .stopping import Stopper

WITHHELD_MS = 50
"""The delay of a job that a stopping node may not start. A primary that cannot know this would reassign it at once."""

_MEAN_WEIGHT = 1 / 8
_DONE = Disposition.DONE  # Looking up an enum member costs as much as a function call.
_BUCKET_BOUNDS_S = [bound_ms / 1000 for bound_ms in DURATION_BUCKETS_MS]


class Runner:
    """The component that takes each job through its steps. `Executor` describes the arguments.

    Attributes:
        context: The `contextvars` context. Each job runs in a new copy of it.
        test_connections: In a synchronous test, the database connections of the test.
        run_times: The run time histogram of each task, as in `MemberStats` but in seconds.
        record_attempt: Receives each run that has started and finished, with its report, end time and duration.
        drain: Set while the node is stopping, if the jobs that it does not start are kept.
        may_start: The engine's `may_start`.
        must_wait: Returns True for a job that stays queued here, because this node has stalled or is about to stop.
            Returning the job with a delay could lose it: the last node does not wait for jobs that are due later.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        active: dict[JobId, ActiveRun],
        lock: threading.RLock,
        reports: Reports,
        batches: Batches,
        node: Any,
        rng: random.Random,
        logger: logging.Logger,
        result_max_bytes: int,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.context = Context()
        # Only the token of its first `set` can unset a variable again, so `copy_context` alone would not do.
        self._tokens = {variable: self.context.run(variable.set, value) for variable, value in copy_context().items()}
        self.coroutines = CoroutineRunner(self.context, result_max_bytes)
        self.result_max_bytes = result_max_bytes
        self.outputs = OutputServer(active, result_max_bytes)
        self.test_connections: TestConnections | None = None
        self.processes = ProcessPool(loop, handlers, node, self.context, result_max_bytes)
        self.stopper = Stopper(active, lock, self.coroutines, self.processes, logger)
        self.run_times: dict[str, list[float]] = {}
        self.record_attempt: Callable[[RunningJob, RunReport, float, float], None] | None = None
        self.drain: Drain | None = None
        self.may_start: Callable[..., bool] = _may_always_start
        self.must_wait: Callable[[Header], bool] = lambda header: False
        self._handlers = handlers
        self._active = active
        self._reports = reports
        self.batches = batches
        self._node = node
        self._node_task = asyncio.current_task()
        self._rng = rng
        self._log = logger

    def unset_carried_variables(self) -> None:
        """Remove the variables of all `Carry` middleware from `context`, because a job gets them from its headers."""
        for handler in [*self._handlers.values()]:
            for variable in handler.carried_variables:
                if (token := self._tokens.pop(variable, None)) is not None:
                    self.context.run(variable.reset, token)

    # --- 1. begin -----------------------------------------------------------------------------------------------------

    def begin(self, slots: Slots, worker: asyncio.Task[None]) -> ActiveRun | None:
        """Take the first job of a pool and register it as running. Return None if the job must not start.

        The caller must hold `slots.lock`. A new rule for starting jobs also needs a place in `thread_jobs.py`.
        """
        run = slots.queue.popleft()
        start_by = slots.start_by.pop(run.job, None) if slots.start_by else None
        handler = self._handlers.get(run.header.task) or self.handler_for(run)
        may_begin = self._seal(run, handler) if type(run) is BatchRun else self._may_begin(run, handler, start_by)
        if handler is None or not may_begin:
            return None
        if handler.mode == "process" and self.test_connections and self.test_connections.is_hidden_from_children():
            handler = replace(handler, mode="thread", call=partial(hooks.call_after_hooks, handler.call))
        active = ActiveRun(run, self._node, handler, None if handler.mode == "thread" else worker, slots, start_by)
        self.register(active)
        if handler.is_exclusive or run.header.once or run.header.limits:
            slots.prefetch.urgent_at = active.taken_at
        return active

    def handler_for(self, run: Run) -> Handler | None:
        """Return the handler of a job's task, which may have another name on this node."""
        handlers, header = self._handlers, run.header
        return handlers.get(header.task) or handlers.get(name_among(handlers, header.task, header.definition))

    def _may_begin(self, run: Run, handler: Handler | None, start_by: float | None, is_item: bool = False) -> bool:
        """Return whether a job may start now. If not, report what becomes of it."""
        # If a reload has turned the task into a batch task or back, the job must arrive again.
        is_outdated = handler is not None and (handler.batch is not None) is not is_item
        if start_by is not None and time.monotonic() >= start_by:
            self._reports.add_finished(expired_report(run))
        elif is_outdated or not self.may_start_run(run):
            self._reports.add_finished(replace(interrupted_report(run, has_started=False), delay_ms=WITHHELD_MS))
        elif handler is None:
            self._fail_missing_task(run)
        else:
            return not (run.header.carried and self._skip_if_late(run))
        return False

    def _seal(self, call: BatchRun, handler: Handler | None) -> bool:
        """Fix the jobs of a call, without those that may not start. Return whether any are left."""
        self.batches.begin(call)
        for run in [*call.items.values()]:
            if not self._may_begin(run, handler, call.start_by.get(run.job), is_item=True):
                self.batches.drop(call, run.job)
        if handler is None or not call.items:
            self.batches.end(call)
            return False
        call.seal(handler.has_retries_left)
        return True

    def fail_unstarted(self, run: Run, handler: Handler, slots: Slots, result: Raised) -> None:
        """Fail a run whose arguments have prevented the call of its task."""
        active = ActiveRun(run, self._node, handler, None, slots, None)
        active.is_start_reported = True  # The failure counts as an attempt, even if no child process is involved.
        self.finish(active, result, time.monotonic())

    def register(self, active: ActiveRun) -> None:
        self._active[active.run.job] = active
        active.slots.active_count += 1

    def is_current(self, active: ActiveRun) -> bool:
        """Return whether the handler of a run is the node's handler for its task name, and not a substitute."""
        return self._handlers.get(active.run.header.task) is active.handler

    def may_start_run(self, run: Run) -> bool:
        """Return False for a job that must wait for another node, because this one is stopping."""
        return self.may_start(run.header, has_steps=is_step_record(run.checkpoint))

    def _fail_missing_task(self, run: Run) -> None:
        """Fail a job permanently, because its task was removed from this node while the job was waiting to start."""
        failure = Failure("TaskNotFound", f"this node no longer has the task {run.header.task}")
        finished = RunReport(run.job, run.attempt, Disposition.DEAD, Outcome(Status.FAILED, failure=failure))
        report_run(run, finished)
        self._reports.add_finished(finished)

    def _skip_if_late(self, run: Run) -> bool:
        """Skip a scheduled run whose latest start time has passed, and return whether it was skipped."""
        times = scheduled_run_of(run.header.carried)
        if (
            times is None
            or run.attempt > 1
            or not times.start_by_ms
            or channel_of(self._node).time_of_day_ms() <= times.start_by_ms
        ):
            return False
        reason = "the run waited for a worker, a limit or a pause for longer than `max_late` or `until` allows"
        job_id = display_id(run.job, run.header.key)
        due = format_timestamp(times.planned_at_ms)
        self._log.warning("! scheduled run skipped task=%s due=%s id=%r: %s", run.header.task, due, job_id, reason)
        outcome = Outcome(Status.SKIPPED, failure=Failure("TooLate", reason))
        self._reports.add_finished(RunReport(run.job, run.attempt, Disposition.DONE, outcome))
        return True

    # --- 2. call ------------------------------------------------------------------------------------------------------

    async def call(self, active: ActiveRun) -> CallResult:
        """Run the task's code and return its result or its error. Afterwards, the job no longer counts as running."""
        try:
            if active.handler.mode != "async":
                return await self._call_in_child(active)
            call = with_connections(active.handler.call, self.test_connections, active)
            first_step = self.coroutines.start(active, call)
            if not isinstance(first_step, Suspended):
                return first_step
            active.code = first_step.coroutine
            self.report_start(active)
            return await self.coroutines.resume(first_step, active.run)
        except GeneratorExit:  # this coroutine is being torn down with its loop
            raise
        except KeyboardInterrupt as error:  # let it reach the loop as usual, but report the job first
            self.finish(active, result_from_exception(error), time.monotonic())
            raise
        except BaseException as error:
            if active.slots.is_closed:
                raise
            return result_from_exception(error)
        finally:
            self.unregister(active)

    def report_start(self, active: ActiveRun) -> None:
        self.stopper.start_timeout(active)
        self._reports.add_started(active)

    def unregister(self, active: ActiveRun) -> None:
        del self._active[active.run.job]
        active.is_finished = True
        active.slots.active_count -= 1
        if not active.has_slot:
            active.slots.waiting_count -= 1

    async def _call_in_child(self, active: ActiveRun) -> CallResult:
        handler = active.handler
        if handler.source is None:
            failure = Failure("TaskInvalid", f"task {handler.name} has no module that a child process can import")
            return Raised(failure, "dead")
        source = handler.source if handler.adapt_source is None else handler.adapt_source(handler.source)
        try_begin = partial(self._try_begin_in_child, active)
        active.slots.off_loop_count += 1
        self._set_waits_for_child(active, True)
        try:
            return await self.processes.run(source, handler.child, active, try_begin)
        finally:
            self._set_waits_for_child(active, False)
            active.slots.off_loop_count -= 1

    def _set_waits_for_child(self, active: ActiveRun, is_waiting: bool) -> None:
        if type(active.run) is BatchRun:
            self.batches.set_waits_for_child(active.run, is_waiting)

    def _try_begin_in_child(self, active: ActiveRun) -> bool:
        """Start the timeout of a job whose child process is ready. Return False if the job must not begin."""
        now = time.monotonic()
        if active.stop is not None or (active.start_by is not None and now >= active.start_by):
            return False
        run = active.run
        is_too_late = self.drain is not None and not self.drain.has_time_for(run)
        if is_too_late or not self.may_start_run(run) or self.must_wait(run.header):
            active.interrupted = True
            return False
        active.started_at = now
        self._set_waits_for_child(active, False)
        self.report_start(active)
        return True

    # --- 3. finish ----------------------------------------------------------------------------------------------------

    def finish(self, active: ActiveRun, result: CallResult, now: float) -> None:
        """Measure, report and record a run that has ended at the `time.monotonic` time `now`."""
        if type(call := active.run) is BatchRun:
            has_run = active.is_start_reported or active.handler.mode != "process"
            elapsed_s = self._measure(active, now, len(call.items)) if has_run else 0.0
            results = results_by_item(call, result)
            has_succeeded = active.stop is None and Raised not in map(type, results)
            self._reports.end_start_delay(call, has_succeeded=has_succeeded)
            for item, item_result in split_call(active, results, has_raised=isinstance(result, Raised)):
                if has_run or not self._report_if_unstarted(item, item_result):
                    self._report(item, item_result, now, elapsed_s)
            self.batches.end(call)
        elif active.handler.mode != "process" or not self._report_if_unstarted(active, result):
            self._report(active, result, now, self._measure(active, now))

    def _report(self, active: ActiveRun, result: CallResult, now: float, elapsed_s: float) -> None:
        if type(result) is Outcome and result.failure is None and active.stop is None:
            report = RunReport(active.run.job, active.run.attempt, _DONE, result, ran_ms=int(elapsed_s * 1000))
            self._reports.add_succeeded(active, report if active.output is None else self.outputs.end(active, report))
        else:
            report = self._decide_and_report(active, result, now)
        if self.record_attempt is not None:
            self.record_attempt(active, report, now, elapsed_s)

    def _report_if_unstarted(self, active: ActiveRun, result: CallResult) -> bool:
        if (report := self._unstarted_report(active, result)) is not None:
            self._reports.add_finished(report)
        return report is not None

    def _unstarted_report(self, active: ActiveRun, result: CallResult) -> RunReport | None:
        """Return the report for a job that was stopped or expired while its child process was starting, or None."""
        run = active.run
        if active.is_start_reported:
            return None
        if active.stop is not None and not active.interrupted:
            return cancelled_report(run)
        if active.interrupted or self._is_cancelled_with_loop(result):
            return interrupted_report(run, has_started=False)
        return expired_report(run) if result is WITHDRAWN else None

    def _measure(self, active: ActiveRun, now: float, job_count: int = 1) -> float:
        """Add a run to the statistics of its pool and of its task, and return its duration in seconds."""
        prefetch, elapsed_s = active.slots.prefetch, now - active.started_at
        worked_s = elapsed_s - active.waited_s
        # The wait for a thread does not count, because a thread that has further jobs takes them without waiting.
        occupied_s = worked_s if active.worker is None else now - active.taken_at - active.waited_s
        prefetch.mean_s += (occupied_s - prefetch.mean_s) * _MEAN_WEIGHT
        histogram = self.run_times.get(active.handler.name)
        if histogram is None:
            histogram = self.run_times[active.handler.name] = [0.0] * (len(_BUCKET_BOUNDS_S) + 2)
        histogram[0] += worked_s * job_count
        histogram[1 if worked_s <= _BUCKET_BOUNDS_S[0] else 1 + bisect_left(_BUCKET_BOUNDS_S, worked_s)] += job_count
        return elapsed_s

    def _decide_and_report(self, active: ActiveRun, result: CallResult, now: float) -> RunReport:
        """Decide what happens to a job whose run was not a plain success, and add and return its report."""
        run, stop = active.run, active.stop
        if self.stopper.is_development and not run.header.once:
            result = postponed_after_ctrl_c(result)
        is_interrupted = active.interrupted and isinstance(result, Raised) and not result.is_signal
        if is_interrupted or (stop is None and self._is_cancelled_with_loop(result)):
            self._log.info("· %s was interrupted because the node is stopping", describe_job(run))
            finished = interrupted_report(run, has_started=True)
        else:
            finished = active.handler.decide_disposition(run, result, None if active.interrupted else stop, self._rng)
        if run.header.once and finished.outcome.status is Status.CRASHED and active.is_start_reported:
            # As after the death of a node, nobody knows how much of the job was done.
            finished = replace(finished, outcome=replace(finished.outcome, status=Status.LOST))
        progress = self._reports.last_progress(active) if is_suspension(finished.outcome.failure) else None
        finished = replace(finished, ran_ms=int((now - active.started_at) * 1000), progress=progress)
        step = run.header.step
        is_needed = step is not None and step.is_result_used  # Without its result, such a step fails on its primary.
        if finished.outcome.status is Status.SUCCEEDED and finished.outcome.failure is not None and not is_needed:
            self._log.warning(
                "! %s succeeded, but its result was dropped: %s",
                describe_job(run),
                printable(finished.outcome.failure.message),
            )
        if not (active.reported or (isinstance(result, Raised) and result.reported)):
            report_run(run, finished)
        if not active.is_start_reported and finished.disposition is not Disposition.DONE:
            self._reports.add_started(active)
        self._reports.add_finished(finished if active.output is None else self.outputs.end(active, finished))
        return finished

    def _is_cancelled_with_loop(self, result: CallResult) -> bool:
        """Return whether the job ended because `asyncio.run` is cancelling all asyncio tasks at shutdown."""
        # A job can receive that cancellation before the node has begun to stop, so `interrupted` is not yet set.
        is_cancelled = isinstance(result, Raised) and result.failure.kind == "CancelledError"
        return is_cancelled and self._node_task is not None and self._node_task.cancelling() > 0


def _may_always_start(header: Header, *, has_steps: bool) -> bool:
    return True


def cancelled_report(run: Run) -> RunReport:
    """Return the report for a job that was cancelled before it started."""
    return RunReport(run.job, run.attempt, Disposition.CANCELLED, Outcome(Status.CANCELLED))
