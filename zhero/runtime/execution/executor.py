"""Run jobs on the event loop, in threads or in child processes, with a fixed limit on concurrency.

A *run* is one attempt to execute a job. In this module, a *worker* is a coroutine that holds one concurrency slot (see
`slots.py`) and executes queued runs one at a time. Each job runs in a new copy of the executor's `contextvars` context.

To stop a run early, the executor cancels the worker's asyncio task and with it the job's coroutine, or asks the
`ProcessPool` to interrupt the job. `RunningJob.stop` records the reason. A thread cannot be stopped;
`overdue.py` decides what happens when it exceeds its timeout.

The executor reports jobs to the driver through the lists `started` and `finished`. Every submitted run is reported as
finished exactly once, unless the executor is closed first or the driver takes the run back with `take_delayed`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import math
import random
import threading
import time
import types
from bisect import bisect_left
from collections.abc import Callable, Generator, Mapping
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any

from ...core.limits import MIB
from ...core.schema.ids import JobId, display_id
from ...core.schema.requests import DURATION_BUCKETS_MS, ActionResult, Answer, Refused, SaveCheckpoint
from ...core.schema.scheduled_runs import scheduled_run_of
from ...core.schema.values import (
    Disposition,
    Failure,
    Outcome,
    Progress,
    Run,
    RunReport,
    Status,
    expired_report,
    interrupted_report,
)
from ...views.failure_reports import report_run
from ...views.log import printable
from ..cron import format_timestamp
from . import stacks
from .active_run import ActiveRun
from .caller_thread import CallerThread
from .children.connection import WITHDRAWN
from .children.pool import ProcessPool
from .context import ON_PROGRESS, ON_SAVE, ON_TIMEOUT, PROGRESS_INTERVAL_S, RUNNING, RunningJob, pending_save
from .coroutines import CoroutineRunner, Suspended
from .handlers import Handler
from .job_waits import JobWaits
from .overdue import OverdueThreads
from .redaction import redact_progress
from .results import CallResult, Raised, ResultOrAwaitable, call_task, result_from_exception
from .slots import Slots
from .threads import JobThreadPool
from .worker_task import WorkerTask

QUEUE_CHECK_S = 0.1
"""Interval at which the executor looks for prefetched jobs that have waited since the previous check.

Such jobs go back to their primaries, because the jobs before them take longer than expected.
"""
OVERRUN_S = 0.01
"""A running job overruns if it takes this much longer than twice the mean run time."""
REPORT_DELAY_S = 0.004
"""Time for which a pool that has enough prefetched jobs collects its reports, so that they share one driver step."""
CROWDED_COUNT = 32
"""Number of running coroutines from which their reports are collected, although the next job could block the loop."""
BURST_S = 0.001
"""Maximum time that a worker runs coroutine jobs without a break. The worker then yields to the event loop."""
RUN_TIME_MARGIN = 1.5
"""Safety factor for starting jobs during a shutdown.

A job starts only if the remaining time is at least this factor times the mean run time of the job's task.
"""
CANCEL_RETRY_S = 1.0
"""Time after which a job that ignores its cancellation is cancelled again."""
CLOSE_CANCELS_MAX = 3
"""Number of times that `close` cancels a coroutine before it closes the coroutine by force.

`close` waits `CANCEL_RETRY_S` seconds between the attempts.
"""

RUN_IS_STALE = "this run is stale (no longer valid), because the job has finished or was reassigned to another node"

_MEAN_WEIGHT = 1 / 8

_CANCELLED = Outcome(Status.CANCELLED)
_BUCKET_BOUNDS_S = [bound_ms / 1000 for bound_ms in DURATION_BUCKETS_MS]


class Executor:
    """The component that runs task code. Call its methods on the event loop, unless their docstrings say otherwise.

    The executor collects a *report* whenever a job starts or finishes. The driver fetches these reports.

    Args:
        pools: The maximum number of jobs that run at once in each slot pool, by the name that `Run.pool` has.
        handlers: The handler for each task name. A handler is looked up whenever a job starts.
        wake: Notifies the driver of new reports. It is not called again until the driver has fetched the reports.
        step_driver: Makes the driver fetch the reports immediately. The driver may submit new jobs during this call.
            Defaults to `wake`.
        delay_start_report: Returns True if the driver will soon fetch a new start report without being notified.
        node: The value of `zhero.current().node` in jobs.
        rng: The random generator for the jitter of retry delays.
        result_max_bytes: The size limit of an encoded result.
    """

    def __init__(
        self,
        pools: Mapping[str, int],
        handlers: Mapping[str, Handler],
        wake: Callable[[], None],
        *,
        node: Any,
        rng: random.Random,
        logger: logging.Logger,
        result_max_bytes: int = MIB,
        step_driver: Callable[[], None] | None = None,
        delay_start_report: Callable[[], bool] = lambda: False,
    ) -> None:
        # When nothing else is running, a worker calls the driver's step directly, before a job (`offer_step`) and after
        # the job. That halves the loop iterations for a single job. Invariant: while `owes_step` is set, a worker is
        # about to call the step, or calls `wake` if it exits first.
        self.owes_step = False
        self._deadline = math.inf  # end of a drain, if unstarted jobs can wait for the next start
        self._drain_s = 0.0
        self._step_driver = step_driver or wake
        self._delay_start_report = delay_start_report
        self._stepping: Slots | None = (
            None  # the pool of a worker that is inside `step_driver`, and takes its first run
        )
        self.started: list[JobId] = []
        self.finished: list[RunReport] = []
        self.record_attempt: Callable[[RunningJob, RunReport, float, float], None] = _record_nothing
        """Receives each run that has started and finished, with its report, end time and duration."""
        self.run_times: dict[str, list[float]] = {}  # task -> run time histogram, as in `MemberStats` but in seconds
        self._pool_sizes = pools
        self._handlers = handlers
        self._wake = wake
        self._node = node
        self._rng = rng
        self._log = logger
        self._result_max_bytes = result_max_bytes
        self._start_by: dict[JobId, float] = {}  # the `time.monotonic` deadlines of the queued jobs that expire
        self._active: dict[JobId, ActiveRun] = {}
        self.running_jobs = self._active.keys()
        self._tasks: set[asyncio.Task[None]] = set()
        self._unstarted_workers: dict[asyncio.Task[None], Slots] = {}  # each one holds a slot
        self._is_wake_pending = False
        self._progress: dict[JobId, tuple[RunningJob, Progress]] = {}  # updates not yet taken; written by any thread
        self._progress_lock = threading.Lock()
        self.has_progress = False
        self._woken_at = 0.0  # when the oldest report that the driver has not fetched was made
        self._report_timer: asyncio.TimerHandle | None = None
        self._queue_timer: asyncio.Handle | None = None
        self._last_queued: dict[Slots, Run] = {}  # the end of each pool's queue at the last check
        self.delayed_pools: list[Slots] = []  # the pools whose queued jobs have waited too long
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._force_timer: asyncio.TimerHandle | None = None
        self._closing = False
        self._waits = JobWaits(self._active)
        self.waiting, self.waiting_sync = self._waits.waiting, self._waits.waiting_sync

    def open(self) -> None:
        """Prepare the executor to run jobs on the current event loop. Jobs inherit the caller's context variables."""
        self._loop = asyncio.get_running_loop()
        self._node_task = asyncio.current_task()
        self._waits.open()
        self._context = copy_context()
        self._context.run(ON_PROGRESS.set, self._on_progress)
        self._context.run(ON_SAVE.set, self._save_checkpoint)
        self._context.run(ON_TIMEOUT.set, self._on_timeout)
        self._pools = {
            name: Slots(self._loop, count, self._start_worker, self._wake) for name, count in self._pool_sizes.items()
        }
        self._named_pools = tuple(self._pools.items())
        self._overdue = OverdueThreads(self._log)
        self._coroutines = CoroutineRunner(self._context, self._result_max_bytes)
        self._threads: JobThreadPool | CallerThread = JobThreadPool(self._loop)
        self._processes = ProcessPool(self._loop, self._handlers, self._node, self._context, self._result_max_bytes)

    def run_threads_in(self, caller: CallerThread) -> None:
        """Run thread-mode jobs in a test's own thread, whenever that thread waits for a job."""
        assert isinstance(self._threads, JobThreadPool)
        caller.set_fallback(self._threads)
        self._threads = caller

    async def close(self) -> None:
        """Cancel coroutines, kill child processes and abandon busy threads. Their jobs are not reported as finished."""
        self._closing = self._waits.is_closing = True
        for timer in (self._timer, self._force_timer, self._queue_timer, self._report_timer):
            if timer is not None:
                timer.cancel()
        if not self._loop.is_closed():  # coroutines on a closed loop never resume
            await self._cancel_handlers()
        self._threads.close()
        await self._processes.close()
        self._waits.close()

    async def _cancel_handlers(self) -> None:
        for slots in self._pools.values():
            slots.close()
        for active in self._active.values():
            active.interrupted = True
        for cancels in range(CLOSE_CANCELS_MAX + 1):
            if not self._tasks:
                break
            if cancels == CLOSE_CANCELS_MAX:
                self._enable_force_close()
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=CANCEL_RETRY_S)
        await self._waits.cancel_resumptions()

    def _enable_force_close(self) -> None:
        """Make the next cancellation close a job's coroutine by force, and log which jobs are still running.

        This is the last resort for jobs that ignore `CancelledError`.
        """
        self._log.warning("force-closing jobs that ignore cancellation: %s", self._describe_active_jobs())
        self._coroutines.force_close = True

    def submit(self, runs: list[Run]) -> bool:
        """Queue jobs, which start in order as worker slots become free. Return whether one of the jobs starts now."""
        if self._deadline < math.inf:
            runs = self._postpone_long_runs(runs)
            if not runs:
                return False
        starts_job = False
        for run in runs:
            slots = self._pools[run.pool]
            slots.queue.append(run)
            prefetch = slots.prefetch
            prefetch.submitted_count += 1
            if prefetch.submitted_count > prefetch.probe_count:
                prefetch.end_probe(time.monotonic())
            if run.expires_in_ms is not None:
                self._start_by[run.job] = time.monotonic() + run.expires_in_ms / 1000
            if slots is self._stepping:
                starts_job, self._stepping = True, None
            elif slots.free:
                starts_job = True
                slots.activate_worker()
            elif self._queue_timer is None:
                self._queue_timer = self._loop.call_soon(self._check_queues)
        return starts_job

    def _check_queues(self) -> None:
        """Notify the driver of the pools in which a job has been waiting for a slot since the last check."""
        previous = self._last_queued
        self._last_queued = {slots: slots.queue[-1] for slots in self._pools.values() if slots.queue}
        self._queue_timer = self._loop.call_later(QUEUE_CHECK_S, self._check_queues) if self._last_queued else None
        self.delayed_pools = [slots for slots, last in previous.items() if any(run is last for run in slots.queue)]
        if self.delayed_pools:
            self._wake()

    def take_delayed(self, can_return: Callable[[JobId], bool]) -> list[JobId]:
        """Remove and return the queued jobs that `delayed_pools` no longer want, if `can_return` accepts them.

        Call `capacities` first. These jobs are not reported as finished.
        """
        jobs: list[JobId] = []
        for slots in self.delayed_pools:
            runs, wanted_count = list(slots.queue), slots.free + slots.prefetch.count
            slots.queue.clear()
            for position, run in enumerate(runs):
                if position >= wanted_count and can_return(run.job):
                    jobs.append(run.job)
                    self._start_by.pop(run.job, None)
                else:
                    slots.queue.append(run)
        self.delayed_pools = []
        return jobs

    def finish_within(self, drain_s: float) -> None:
        """From now on, start only those jobs that are likely to finish within the next `drain_s` seconds."""
        self._deadline, self._drain_s = time.monotonic() + drain_s, drain_s

    def stop_children_within(self, drain_s: float) -> None:
        """Interrupt the jobs in child processes so that their grace periods end within `drain_s` seconds."""
        self._processes.stop_within(drain_s)

    def _postpone_long_runs(self, runs: list[Run]) -> list[Run]:
        """During a shutdown, return those jobs that will probably finish before the deadline.

        Report the other jobs to the driver as not started.
        """
        remaining_s = max(0.0, self._deadline - time.monotonic())
        fitting: list[Run] = []
        for run in runs:
            total_s, *counts = self.run_times.get(run.header.task, [0.0])
            # A task that has not run here yet starts only in the first half of the drain.
            needed_s = RUN_TIME_MARGIN * total_s / sum(counts) if any(counts) else self._drain_s / 2
            if needed_s <= remaining_s:
                fitting.append(run)
            else:
                delay_ms = math.ceil(1000 * remaining_s)
                self.finished.append(replace(interrupted_report(run, has_started=False), delay_ms=delay_ms))
                self._wake_once()
        return fitting

    def offer_step(self) -> bool:
        """Wake an idle worker, which fetches newly enqueued jobs from the driver and starts them without further delay.

        Return False, and do nothing, if the executor is busy or has no idle worker.
        """
        for _, slots in () if self._active else self._named_pools:
            if slots.parked and slots.free and not slots.queue:
                self.owes_step = True
                slots.activate_worker()
                return True
        return False

    def clear_queue(self) -> None:
        """Drop the jobs that are waiting for a worker slot.

        Call this after the node has left the cluster. Other nodes will run these jobs.
        """
        for slots in self._pools.values():
            slots.queue.clear()
        self._start_by.clear()

    def _take_queued(self, job: JobId) -> Run | None:
        """Remove and return the run of `job` that is waiting for a worker slot, or None if there is none."""
        for slots in self._pools.values():
            for index, run in enumerate(slots.queue):
                if run.job == job:
                    del slots.queue[index]
                    self._start_by.pop(job, None)
                    return run
        return None

    def cancel(self, job: JobId) -> bool:
        """Cancel a running or queued job. The job is later reported as finished.

        Returns:
            False if the job runs in a thread and cannot be interrupted, and True otherwise. Such a job is only asked to
            stop, and it can still succeed.
        """
        active = self._active.get(job)
        if active is None:
            if (run := self._take_queued(job)) is not None:
                self.finished.append(RunReport(job, run.attempt, Disposition.CANCELLED, _CANCELLED))
                self._wake_once()
            return True
        in_thread = active.handler.mode == "thread"
        if active.stop is None:
            active.stop = Status.CANCELLED
            if not in_thread:
                self._arm_timer(self._cancel_worker(active))
        return not in_thread or active.handler.polls_stop

    def interrupt(self, job: JobId) -> bool:
        """Stop a job because this node is shutting down.

        Report the job as interrupted, so that another node can run it.

        Returns:
            False if the job runs in a thread, which cannot be interrupted.
        """
        active = self._active.get(job)
        if active is None:
            while (run := self._take_queued(job)) is not None:
                self.finished.append(interrupted_report(run, has_started=False))
                self._wake_once()
            return True
        if active.handler.polls_stop:  # if it does not stop, its thread is abandoned when coroutines are force-closed
            active.deadline = time.monotonic() + CLOSE_CANCELS_MAX * CANCEL_RETRY_S
            self._arm_timer(active.deadline)
        elif active.handler.mode == "thread" and active.stop is Status.TIMED_OUT:
            self._cancel_worker(
                active
            )  # The run has already failed, and the node cannot wait for its thread any longer.
            return True
        elif active.handler.mode == "thread":
            self._log.warning(
                "! %s is still running in a thread, which cannot be interrupted. The job could start again on another"
                " node while it still runs here, and the two runs could exceed the task's concurrency limit. "
                "Increase `drain_timeout` to let such jobs finish",
                _describe_job(active.run),
            )
            return False
        if active.stop is None:  # otherwise it was cancelled or timed out first, and that outcome counts
            active.interrupted = True
            self.cancel(job)
        if self._force_timer is None:
            self._force_timer = self._loop.call_later(
                (CLOSE_CANCELS_MAX - 0.5) * CANCEL_RETRY_S, self._enable_force_close
            )
        return True

    def restart_children(self) -> None:
        """Prepare new child processes for the current tasks. A busy child process finishes its current job first."""
        self._processes.restart_children()
        if any(self._pool_sizes.values()):
            self._processes.start_server()

    def unreported_jobs(self) -> set[JobId]:
        """Return the ids of the jobs whose start or result the driver has not fetched yet."""
        return {*self.started, *(report.job for report in self.finished)}

    def take_started(self) -> list[JobId]:
        """Return the ids of the jobs that have started since the last call of this method.

        A job that has already succeeded is not included, because its result implies the start. A job in a child process
        starts when the child has imported the task.
        """
        taken, self.started = self.started, []
        if self.finished:
            succeeded = {report.job for report in self.finished if report.outcome.status is Status.SUCCEEDED}
            taken = [job for job in taken if job not in succeeded]
        self._is_wake_pending = False
        return taken

    def take_finished(self) -> list[RunReport]:
        taken, self.finished = self.finished, []
        self._is_wake_pending = False
        return taken

    def take_progress(self) -> dict[JobId, Progress]:
        """Return the latest progress update of each running job that has reported progress since the last call."""
        if not self.has_progress:
            return {}
        with self._progress_lock:
            updates, self._progress = self._progress, {}
        self.has_progress = self._is_wake_pending = False
        return {
            job: redact_progress(progress, active.run.params, active.sensitive) if active.sensitive else progress
            for job, (running, progress) in updates.items()
            if (active := self._active.get(job)) is not None and active is running
        }

    def _save_checkpoint(self, running: RunningJob, state: bytes) -> concurrent.futures.Future[str]:
        """Ask the job's primary to store a checkpoint. Implements `SaveCallback`."""
        future = pending_save()
        if self._active.get(running.run.job) is not running:
            future.set_result(RUN_IS_STALE)
            return future

        def on_answer(request: concurrent.futures.Future[Answer]) -> None:
            error = concurrent.futures.CancelledError() if request.cancelled() else request.exception()
            if error is not None:
                future.set_exception(error)
            elif (answer := request.result()) == ActionResult(True):
                running.run.checkpoint = state
                future.set_result("")
            else:
                future.set_result(f"{RUN_IS_STALE} ({answer.detail})" if isinstance(answer, Refused) else RUN_IS_STALE)

        self._node.ask_soon(SaveCheckpoint(running.run.job, state)).add_done_callback(on_answer)
        return future

    def _on_progress(self, running: RunningJob, progress: Progress) -> None:
        with self._progress_lock:
            is_first = not self._progress
            self._progress[running.run.job] = running, progress
        if is_first:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._loop.call_later, PROGRESS_INTERVAL_S, self._flag_progress)

    def _flag_progress(self) -> None:
        self.has_progress = True
        self._wake_once()

    def capacities(self) -> list[tuple[str, int, int]]:
        """Return each pool's name, how many unfinished jobs it accepts now, and how many of these are prefetched."""
        capacities: list[tuple[str, int, int]] = []
        freed_at, self._woken_at = self._woken_at, 0.0
        for name, slots in self._named_pools:
            prefetch = slots.prefetch
            if prefetch.ended_count < prefetch.submitted_count:  # otherwise the pool has been idle since the last call
                now = time.monotonic()
                prefetch.update(
                    slots.active_count + (len(slots.queue) if slots.queue else 0),
                    freed_at or now,
                    now,
                    is_stalled=slots.active_count > slots.count // 4 and self._is_stalled(slots, now),
                    is_on_loop=not slots.off_loop_count,
                )
            ahead = prefetch.count
            capacities += [(name, slots.count + slots.waiting_count + ahead, ahead)]
        return capacities

    @property
    def waiting_count(self) -> int:
        """The number of running jobs that are waiting for another job's result."""
        return sum([slots.waiting_count for slots in self._pools.values()])

    def _is_stalled(self, slots: Slots, now: float) -> bool:
        """Return whether more than a quarter of a pool's slots have a job that overruns."""
        started_by, count = now - 2 * slots.prefetch.mean_s - OVERRUN_S, 0
        for active in self._active.values():  # oldest first
            if active.taken_at > started_by:
                break
            count += active.slots is slots and active.has_slot
            if count > slots.count // 4:
                return True
        return False

    @property
    def has_queued(self) -> bool:
        """Whether a job is waiting for a worker slot."""
        return any(slots.queue for slots in self._pools.values())

    @property
    def is_busy(self) -> bool:
        """Whether any job is queued or running, or the driver has not yet fetched a report of a started or finished
        job.

        A job that is waiting for another job's result does not count as running.
        """
        return bool(self.has_queued or self.started or self.finished) or len(self._active) > self.waiting_count

    @property
    def is_in_job(self) -> bool:
        """Whether the calling code is a job of this executor, on the loop or in a thread."""
        return self._waits.current_run() is not None

    def stack(self, job: JobId) -> str:
        """Return the current stack trace of a job, or "" if it is not running here."""
        active = self._active.get(job)
        if active is None:
            return ""
        if active.handler.mode == "process":
            return "No stack is available: the job runs in a child process."
        text = (
            stacks.format_thread(active.code) if isinstance(active.code, int) else stacks.format_coroutine(active.code)
        )
        return text or "No stack is available: the job has just started or finished."

    def describe_current_job(self) -> str | None:
        """Describe the job that is executing on the event loop right now, or return None. Any thread may call this."""
        run = self._coroutines.current_run
        return None if run is None else _describe_job(run)

    # --- workers ------------------------------------------------------------------------------------------------------

    def _start_worker(self, slots: Slots) -> None:
        # Avoid `create_task`: an eager task factory would run the worker inside the code that freed the slot.
        task = WorkerTask(self._work(slots), loop=self._loop, name="zhero-worker", context=self._context)
        self._tasks.add(task)
        self._unstarted_workers[task] = slots
        task.add_done_callback(self._on_worker_done)

    def _on_worker_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        # A worker that is cancelled before its first step never runs `_work`, which would release the slot.
        if (slots := self._unstarted_workers.pop(task, None)) is not None:
            slots.release()
        if self.owes_step:
            self.owes_step = False
            self._wake()
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):  # a bug in zhero; the loop has already seen any other BaseException
            self._loop.call_exception_handler({"message": "a worker failed", "exception": error, "task": task})

    # Workers are reused, because creating an asyncio task, queue or timeout for each job would cost more than all the
    # other work for that job. The overhead is 2.0 us for a job that does nothing, and 2.5 us with two arguments, on the
    # idle reference machine.
    async def _work(self, slots: Slots) -> None:
        worker = asyncio.current_task()
        assert isinstance(worker, WorkerTask)
        queue, prefetch, monotonic = slots.queue, slots.prefetch, time.monotonic
        last_handler: Handler | None = None  # the handler whose histogram is cached below
        histogram: list[float] = []
        shortest_s, done = _BUCKET_BOUNDS_S[0], Disposition.DONE
        start, resume = self._coroutines.start, self._coroutines.resume
        has_slot = True
        del self._unstarted_workers[worker]
        # Both methods count references. In `worker.method()`, Python 3.14 and later add a reference for `self` at some
        # call sites but not at others. A call of a stored bound method always adds one.
        record_baseline, is_untouched = worker.record_baseline, worker.is_untouched
        record_baseline()
        try:
            now = yielded_at = monotonic()
            while True:
                if self.owes_step:
                    has_reports = bool(self.finished)
                    self.owes_step, self._stepping = False, None if queue else slots
                    try:
                        self._step_driver()
                    finally:
                        self._stepping = None
                    if queue:
                        if has_reports:
                            # Let callers that awaited the last job resume before the next one starts.
                            await _yield_to_loop()
                        now = yielded_at = monotonic()
                    continue
                if slots.resuming or not queue:
                    has_slot = False
                    slots.release()
                    if len(slots.parked) >= slots.count:
                        return
                    await slots.park()
                    has_slot = True
                    now = yielded_at = monotonic()
                    continue
                run = queue.popleft()
                start_by = self._start_by.pop(run.job, None) if self._start_by else None
                if start_by is not None and monotonic() >= start_by:
                    self._report_unstarted(expired_report(run))
                    continue
                handler = self._handlers.get(run.header.task)
                if handler is None:
                    self._report_missing_task(run)
                    continue
                if run.header.carried and self._skip_if_late(run):
                    continue
                active = self._active[run.job] = ActiveRun(run, self._node, handler, worker, slots, now)
                slots.active_count += 1
                if handler.is_exclusive or run.header.once or run.header.limits:
                    prefetch.urgent_at = now
                if handler.timeout_ms is not None and handler.mode != "process":  # see `_try_begin_in_child`
                    active.deadline = now + handler.timeout_ms / 1000
                    self._arm_timer(active.deadline)
                try:
                    if handler.mode == "async":
                        first_step = start(active, handler.call)
                        if isinstance(first_step, Suspended):
                            active.code = first_step.coroutine
                            self._report_started(active)
                            result = await resume(first_step, run)
                        else:
                            result = first_step
                    else:
                        result = await self._run_off_loop(active, start_by)
                except GeneratorExit:  # this coroutine is being torn down with its loop
                    raise
                except KeyboardInterrupt as error:  # let it reach the loop as usual, but report the job first
                    self._report_finished(active, result_from_exception(error))
                    raise
                except BaseException as error:
                    if self._closing:
                        raise
                    result = result_from_exception(error)
                finally:
                    del self._active[run.job]
                    slots.active_count -= 1
                    active.is_finished = True
                    if not active.has_slot:
                        has_slot = slots.finish_run(active)
                if handler.mode == "process" and (unstarted := self._unstarted_report(active, result)) is not None:
                    self._report_unstarted(unstarted)
                    return  # this worker may have been cancelled, so a new one takes over
                now = monotonic()
                elapsed_s = now - active.started_at
                prefetch.mean_s += (now - active.taken_at - prefetch.mean_s) * _MEAN_WEIGHT
                if handler is not last_handler:
                    last_handler, histogram = (
                        handler,
                        self.run_times.setdefault(handler.name, [0.0] * (len(_BUCKET_BOUNDS_S) + 2)),
                    )
                histogram[0] += elapsed_s
                if elapsed_s <= shortest_s:
                    histogram[1] += 1
                else:
                    histogram[1 + bisect_left(_BUCKET_BOUNDS_S, elapsed_s)] += 1
                if not (queue or self._is_wake_pending or self._active):
                    self._is_wake_pending = self.owes_step = True
                if type(result) is Outcome and result.failure is None and active.stop is None:
                    self.finished.append(RunReport(run.job, run.attempt, done, result))
                    if self._is_wake_pending:
                        pass
                    elif active.is_start_reported and queue and self._collects_reports(active):
                        yielded_at = now  # the job has yielded, and no report must go out before the next job
                    else:
                        self._wake_once()
                else:
                    self._report_finished(active, result)
                self.record_attempt(active, self.finished[-1], now, elapsed_s)
                # After any cancellation, even by the job itself, a new worker takes over. Python 3.11 cannot withdraw
                # an undelivered cancellation, which would hit the next job.
                if not has_slot or worker.cancelling() or not is_untouched():
                    return
                if now - yielded_at > BURST_S and not self.owes_step:
                    await _yield_to_loop()
                    now = yielded_at = monotonic()
        finally:
            if has_slot:
                slots.release()

    async def _run_off_loop(self, active: ActiveRun, start_by: float | None) -> CallResult:
        """Run a job in a thread or in a child process."""
        run, handler = active.run, active.handler
        active.slots.off_loop_count += 1
        try:
            if handler.mode == "thread":
                self._report_started(active)
                context = self._context.copy()
                context.run(RUNNING.set, active)
                work = partial(_in_thread, active, self._result_max_bytes)
                thread_result = await self._threads.run(work, context)
                if isinstance(thread_result, Outcome | Raised):
                    return thread_result
                active.handler = replace(handler, mode="async")  # from here on it can be cancelled
                active.code = thread_result
                if active.stop is not None:
                    self._arm_timer(self._cancel_worker(active))
                return await self._coroutines.finish(thread_result, context, run)
            if handler.source is None:
                return Raised(
                    Failure("TaskInvalid", f"task {handler.name} has no module that a child process can import"), "dead"
                )
            try_begin = partial(self._try_begin_in_child, active, start_by)
            return await self._processes.run(handler.source, handler.child, active, try_begin)
        finally:
            active.slots.off_loop_count -= 1

    def _try_begin_in_child(self, active: ActiveRun, start_by: float | None) -> bool:
        """Start the timeout of a job whose child process is ready. Return False if the job has expired or must stop."""
        now = time.monotonic()
        if active.stop is not None or (start_by is not None and now >= start_by):
            return False
        active.started_at = now
        if active.handler.timeout_ms is not None:
            active.deadline = now + active.handler.timeout_ms / 1000
            self._arm_timer(active.deadline)
        self._report_started(active)
        return True

    # --- reports --------------------------------------------------------------------------------------------------

    def _wake_once(self) -> None:
        if not self._is_wake_pending:
            self._is_wake_pending = True
            self._woken_at = self._woken_at or time.monotonic()
            self._wake()

    def _report_started(self, active: ActiveRun) -> None:
        active.is_start_reported = True
        self.started.append(active.run.job)
        if not (self._is_wake_pending or self._collects_reports(active) or self._delay_start_report()):
            self._wake_once()

    def _collects_reports(self, active: ActiveRun) -> bool:
        """Return whether a job's report can wait for `REPORT_DELAY_S`. If so, wake the driver after that time."""
        slots = active.slots
        if not slots.queue or not 0 < slots.prefetch.count < 2 * len(slots.queue):
            return False  # the pool needs more jobs now
        # A coroutine that blocks the loop would hold the report back. Among many coroutines, any of them could do that.
        may_block = active.handler.mode == "async" or slots.queue[0].header.task != active.handler.name
        if may_block and slots.active_count < CROWDED_COUNT:
            return False
        if self._report_timer is None:
            self._woken_at = self._woken_at or time.monotonic()
            self._report_timer = self._loop.call_later(REPORT_DELAY_S, self._on_report_timer)
        return True

    def _on_report_timer(self) -> None:
        self._report_timer = None
        if self.started or self.finished:
            self._wake_once()

    def _report_unstarted(self, report: RunReport) -> None:
        self.finished.append(report)
        self._wake_once()

    def _unstarted_report(self, active: ActiveRun, result: CallResult) -> RunReport | None:
        """Return the report for a job that was stopped or expired while its child process was starting, or None."""
        run = active.run
        if active.is_start_reported:
            return None
        if active.stop is not None and not active.interrupted:
            return RunReport(run.job, run.attempt, Disposition.CANCELLED, _CANCELLED)
        if active.interrupted or self._is_cancelled_with_loop(result):
            return interrupted_report(run, has_started=False)
        return expired_report(run) if result is WITHDRAWN else None

    def _skip_if_late(self, run: Run) -> bool:
        """Skip a scheduled run whose latest start time has passed, and return whether it was skipped."""
        times = scheduled_run_of(run.header.carried)
        if (
            times is None
            or run.attempt > 1
            or not times.start_by_ms
            or self._node.time_of_day_ms() <= times.start_by_ms
        ):
            return False
        reason = "the run waited for a worker, a limit or a pause for longer than `max_late` or `until` allows"
        job_id = display_id(run.job, run.header.key)
        due = format_timestamp(times.planned_at_ms)
        self._log.warning("! scheduled run skipped task=%s due=%s id=%r: %s", run.header.task, due, job_id, reason)
        outcome = Outcome(Status.SKIPPED, failure=Failure("TooLate", reason))
        self.finished.append(RunReport(run.job, run.attempt, Disposition.DONE, outcome))
        self._wake_once()
        return True

    def _report_missing_task(self, run: Run) -> None:
        """Fail a job permanently, because its task was removed from this node while the job was waiting to start."""
        failure = Failure("TaskNotFound", f"this node no longer has the task {run.header.task}")
        finished = RunReport(run.job, run.attempt, Disposition.DEAD, Outcome(Status.FAILED, failure=failure))
        report_run(run, finished)
        self.finished.append(finished)
        self._wake_once()

    def _report_finished(self, active: ActiveRun, result: CallResult) -> None:
        run, stop = active.run, active.stop
        if active.interrupted or (stop is None and self._is_cancelled_with_loop(result)):
            # Whatever it returned or raised, it was not allowed to finish.
            self._log.info("· %s was interrupted because the node is stopping", _describe_job(run))
            finished = interrupted_report(run, has_started=True)
        else:
            finished = active.handler.decide_disposition(run, result, stop, self._rng)
        step = run.header.step
        is_needed = step is not None and step.is_result_used  # Without its result, such a step fails on its primary.
        if finished.outcome.status is Status.SUCCEEDED and finished.outcome.failure is not None and not is_needed:
            self._log.warning(
                "! %s succeeded, but its result was dropped: %s",
                _describe_job(run),
                printable(finished.outcome.failure.message),
            )
        if not (active.reported or (isinstance(result, Raised) and result.reported)):
            report_run(run, finished)
        if not active.is_start_reported and finished.disposition is not Disposition.DONE:
            self._report_started(active)
        self.finished.append(finished)
        self._wake_once()

    def _is_cancelled_with_loop(self, result: CallResult) -> bool:
        """Return whether the job ended because `asyncio.run` is cancelling all asyncio tasks at shutdown."""
        # A job can receive that cancellation before the node has begun to stop, so `interrupted` is not yet set.
        is_cancelled = isinstance(result, Raised) and result.failure.kind == "CancelledError"
        return is_cancelled and self._node_task is not None and self._node_task.cancelling() > 0

    # --- deadlines ------------------------------------------------------------------------------------------------

    def _arm_timer(self, at: float) -> None:
        """Set the timer so that the deadlines of running jobs are checked no later than the monotonic time `at`."""
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(max(0.0, at - time.monotonic()), self._check_deadlines)

    def _on_timeout(self, running: RunningJob, timeout_ms: int) -> None:
        """Replace the timeout of a running job. Implements `TimeoutCallback`."""
        deadline = time.monotonic() + timeout_ms / 1000

        def apply() -> None:
            active = self._active.get(running.run.job)
            if active is not None and active is running and active.stop is None:
                active.handler = replace(active.handler, timeout_ms=timeout_ms)
                active.deadline = deadline
                self._arm_timer(deadline)

        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(apply)

    def _check_deadlines(self) -> None:
        """Cancel the runs whose deadline has passed, and set the timer for the next deadline."""
        self._timer = None
        now = time.monotonic()
        earliest = math.inf
        # Few runs are active, so a scan is cheap. A heap would keep entries for jobs that finished long ago.
        for active in self._active.values():
            deadline = active.deadline
            if deadline is not None and deadline <= now:
                active.stop = active.stop or Status.TIMED_OUT
                deadline = self._stop_overdue(active)
            if deadline is not None:
                earliest = min(earliest, deadline)
        if earliest < math.inf:
            self._arm_timer(earliest)

    def _stop_overdue(self, active: ActiveRun) -> float | None:
        """Stop a run whose deadline has passed. Return the `time.monotonic` time at which to try again, or None."""
        is_exiting = self._force_timer is not None
        if active.handler.mode != "thread" or is_exiting:
            return self._cancel_worker(active)
        match self._overdue.handle(active, active.handler, _describe_job(active.run)):
            case "report":
                return self._cancel_worker(active)
            case "wait":
                active.deadline = None
            case "ask again":
                active.deadline = time.monotonic() + CANCEL_RETRY_S
        return active.deadline

    def _cancel_worker(self, active: ActiveRun) -> float:
        """Cancel the worker coroutine that executes a job, or interrupt the job in its child process.

        Return the `time.monotonic` time at which to repeat the cancellation if the job is still running.
        """
        if not self._processes.interrupt(active):
            active.worker.cancel()
        active.deadline = time.monotonic() + CANCEL_RETRY_S
        return active.deadline

    def _describe_active_jobs(self) -> str:
        return ", ".join(_describe_job(active.run) for active in self._active.values())


def _record_nothing(running: RunningJob, report: RunReport, now: float, elapsed_s: float) -> None:
    pass


def _in_thread(active: ActiveRun, result_max_bytes: int) -> ResultOrAwaitable:
    active.code = threading.get_ident()
    try:
        return call_task(active.handler.call, active.run.params, result_max_bytes)
    finally:
        active.code = None


def _describe_job(run: Run) -> str:
    return printable(f"job {display_id(run.job, run.header.key)} ({run.header.task})")


@types.coroutine
def _yield_to_loop() -> Generator[None, None, None]:
    yield
