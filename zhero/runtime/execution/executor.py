"""Run jobs on the event loop, in threads or in child processes, with a fixed limit on concurrency.

Here a *worker* is a coroutine that holds a slot (see `slots.py`) and runs jobs from a queue one at a time. An asyncio
task, queue or timeout per job would cost more than all the other work for that job. Each job runs in a fresh copy of
the context in which the executor was opened.

To stop a run early, the executor cancels its worker's task and records the reason in `RunningJob.stop`. Depending on
the mode, that cancels the coroutine, kills the child process or abandons the thread.

Reports collect in `started` and `finished`, and the first new one calls `wake`. Every submitted run is reported as
finished exactly once, unless `close` ends it.

When nothing else is running, a worker runs the driver's step itself, before a job (`offer_step`) and after it. That
halves the loop iterations for a single job. Invariant: while `owes_step` is set, a worker is about to run the step, or
calls `wake` if it exits first.

The overhead is 2.0 us for a job that does nothing, and 2.5 us with two arguments, on the idle reference machine.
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
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any

from ...core.limits import MIB
from ...core.schema.requests import DURATION_BUCKETS_MS, ActionResult, Answer, Refused, SaveCheckpoint
from ...core.schema.values import (
    Disposition,
    Failure,
    JobId,
    Outcome,
    Progress,
    Run,
    RunReport,
    Status,
    display_id,
    interrupted_report,
)
from ...views.failure_reports import report_run
from ...views.log import printable
from . import stacks
from .caller_thread import CallerThread
from .coroutines import Coroutines, Suspended
from .handlers import (
    KEEP,
    PROGRESS_S,
    REPORT,
    RUNNING,
    Attempt,
    Ending,
    Handler,
    Raised,
    Running,
    attempted,
    pending_save,
    raised,
    veiled_progress,
)
from .processes import Processes
from .slots import Holder, Slots
from .threads import Threads
from .worker_task import WorkerTask

SHORT_S = 0.001
"""Mean run time below which jobs count as short. Short jobs are prefetched, so a burst needs fewer driver steps."""
WINDOW_PER_WORKER = 32
"""Extra jobs to request per slot while jobs are short."""
WINDOW_MAX = 128
AHEAD_S = 0.004
"""The prefetch per slot grows until it holds about this much work, to save round trips to the primary."""
BURST_S = 0.001
"""How long a worker may run jobs that never suspend before it yields to the loop."""
RUN_TIME_MARGIN = 1.5
"""A draining node starts a job only if this many times the task's mean run time remains."""
CANCEL_AGAIN_S = 1.0
"""Time after which a run that ignores its cancellation is cancelled again."""
CLOSE_CANCELS_MAX = 3
"""Number of times `close` cancels a coroutine, `CANCEL_RETRY_S` apart, before closing it by force."""

COUNTS_NO_MORE = "this run is stale: its job has finished or was reassigned to another node"

_MEAN_WEIGHT = 1 / 8
_UNKNOWN_S = 10 * SHORT_S
"""The mean run time that is assumed before the first job has run."""

_CANCELLED = Outcome(Status.CANCELLED)
_SPANS_S = [span_ms / 1000 for span_ms in DURATION_BUCKETS_MS]


class _Active(Holder):
    """A run, from its start until it is reported as finished.

    Attributes:
        is_start_reported: Whether the run has been added to `Executor.started`.
        deadline: The `time.monotonic` time of its timeout or of its next cancellation, or None.
        code: Its coroutine or the id of its thread, for stack traces. None if it has neither.
    """

    __slots__ = ("code", "deadline", "handler", "shown", "started", "worker")

    def __init__(self, run: Run, node: Any, handler: Handler, worker: asyncio.Task[None], started: float) -> None:
        # Calling super().__init__ would add a tenth to the cost of a job that does nothing.
        self.run = run
        self.node = node
        self.zone = handler.zone
        self.sensitive = handler.sensitive
        self.reported = self.interrupted = False
        self.stop = None
        self.slot = True
        self.waits = 0
        self.ended = False
        self.handler = handler
        self.worker = worker
        self.started = started
        self.shown = False
        self.deadline: float | None = None
        self.code: Any = None


class Executor:
    """The component that runs task code. Call its methods on its loop, unless their docstrings say otherwise.

    Args:
        workers: The maximum number of jobs that run at once.
        handlers: The handler for each task name. It is looked up whenever a job starts.
        wake: Called when there are new reports, and not again until they have been taken.
        step_driver: Takes the reports immediately, and may submit runs. Defaults to `wake`.
        node: The value of `zhero.current().node` in jobs.
        rng: The source of retry jitter.
        result_max_bytes: The size limit of an encoded result.
    """

    def __init__(
        self,
        workers: int,
        handlers: Mapping[str, Handler],
        wake: Callable[[], None],
        *,
        node: Any,
        rng: random.Random,
        logger: logging.Logger,
        result_max_bytes: int = MIB,
        take_turn: Callable[[], None] | None = None,
    ) -> None:
        self.owes_turn = False
        self._deadline = math.inf  # end of a drain, if unstarted jobs can wait for the next start
        self._drain_s = 0.0
        self._take_turn = take_turn or wake
        self._is_turning = False  # a worker is inside `step_driver`, and will take the first run that it submits
        self.started: list[JobId] = []
        self.finished: list[RunReport] = []
        self.spans: dict[str, list[float]] = {}  # task -> run time histogram, as in `MemberStats` but in seconds
        self._workers = workers
        self._handlers = handlers
        self._wake = wake
        self._node = node
        self._rng = rng
        self._log = logger
        self._result_max_bytes = result_max_bytes
        self._queue: deque[Run] = deque()
        self._active: dict[JobId, _Active] = {}
        self._off_loop_count = 0  # active runs in threads and child processes
        self._tasks: set[asyncio.Task[None]] = set()
        self._told = False
        self._progress: dict[JobId, tuple[Running, Progress]] = {}  # updates not yet taken; written by any thread
        self._progress_lock = threading.Lock()
        self.has_progress = False
        self._mean_s = _UNKNOWN_S
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._coming: set[concurrent.futures.Future[None]] = set()  # threads whose jobs are waiting to get a slot back
        self._returns: set[asyncio.Task[None]] = set()  # the tasks that acquire those slots
        self._force_timer: asyncio.TimerHandle | None = None
        self._closing = False
        self._closed = False

    def open(self) -> None:
        """Start working on the running loop. Jobs inherit the caller's context variables."""
        self._loop = asyncio.get_running_loop()
        self._node_task = asyncio.current_task()
        self._thread_id = threading.get_ident()
        self._context = copy_context()
        self._context.run(REPORT.set, self._on_progress)
        self._context.run(KEEP.set, self._keep)
        self._slots = Slots(self._loop, self._workers, self._queue, self._hire, self._wake)
        self._coroutines = Coroutines(self._context, self._result_max_bytes)
        self._threads: Threads | CallerThread = Threads(self._loop)
        self._processes = Processes(self._loop, self._result_max_bytes)

    def run_threads_in(self, caller: CallerThread) -> None:
        """Run thread-mode jobs in the caller's thread while it waits for them. For tests."""
        assert isinstance(self._threads, Threads)
        caller.take_over(self._threads)
        self._threads = caller

    async def close(self) -> None:
        """Cancel coroutines, kill child processes and abandon busy threads, without reporting their runs."""
        self._closing = True
        for timer in (self._timer, self._force_timer):
            if timer is not None:
                timer.cancel()
        if not self._loop.is_closed():  # coroutines on a closed loop never resume
            await self._end_handlers()
        self._threads.close()
        await self._processes.close()
        self._closed = True
        for coming in list(self._coming):
            _let_go(coming)

    async def _end_handlers(self) -> None:
        self._slots.close()
        for active in self._active.values():
            active.interrupted = True
        for cancels in range(CLOSE_CANCELS_MAX + 1):
            if not self._tasks:
                break
            if cancels == CLOSE_CANCELS_MAX:
                self._use_force()
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=CANCEL_AGAIN_S)
        for task in self._returns:
            task.cancel()
        if self._returns:
            await asyncio.wait(self._returns)

    def _use_force(self) -> None:
        """Make the next cancellation close the coroutines that have ignored the earlier ones."""
        self._log.warning("force-closing jobs that ignore cancellation: %s", self._names())
        self._coroutines.by_force = True

    def submit(self, runs: list[Run]) -> bool:
        """Queue the runs, to start in order as slots become free. Return whether one of them starts now."""
        if self._deadline < math.inf:
            runs = self._postpone_long_runs(runs)
            if not runs:
                return False
        self._queue += runs
        slots, without_worker = self._slots, len(runs) - self._is_turning
        begins, self._is_turning = self._is_turning or slots.free > 0, False
        while without_worker > 0 and slots.free:
            slots.employ()
            without_worker -= 1
        return begins

    def finish_within(self, drain_s: float) -> None:
        """From now on, start only the jobs that are likely to finish within this time."""
        self._deadline, self._drain_s = time.monotonic() + drain_s, drain_s

    def _postpone_long_runs(self, runs: list[Run]) -> list[Run]:
        """Report the runs that the deadline would probably cut short as not started, and return the others."""
        remaining_s = max(0.0, self._deadline - time.monotonic())
        fitting: list[Run] = []
        for run in runs:
            total_s, *counts = self.spans.get(run.header.task, [0.0])
            # A task that has not run here yet starts only in the first half of the drain.
            needed_s = RUN_TIME_MARGIN * total_s / sum(counts) if any(counts) else self._drain_s / 2
            if needed_s <= remaining_s:
                fitting.append(run)
            else:
                delay_ms = math.ceil(1000 * remaining_s)
                self.finished.append(replace(interrupted_report(run, has_started=False), delay_ms=delay_ms))
                self._tell()
        return fitting

    def offer_turn(self) -> bool:
        """Wake an idle worker to run the next driver step, which will likely give it a job.

        Return False if the executor is busy or has no idle worker.
        """
        if self._active or self._queue or not (self._slots.parked and self._slots.free):
            return False
        self.owes_turn = True
        self._slots.employ()
        return True

    def begin_no_more(self) -> None:
        """Drop the runs that are waiting for a slot. The node has left, so their jobs will run elsewhere."""
        self._queue.clear()

    def cancel(self, job: JobId) -> bool:
        """Cancel a running or queued run. It is reported as finished in the usual way.

        Returns:
            False if the job runs in a thread, which can only be asked to stop. Its own result then decides its outcome.
        """
        active = self._active.get(job)
        if active is None:
            for place, run in enumerate(self._queue):
                if run.job == job:
                    del self._queue[place]
                    self.finished.append(RunReport(job, run.attempt, Disposition.CANCELLED, _CANCELLED))
                    self._tell()
                    break
            return True
        in_thread = active.handler.mode == "thread"
        if active.stop is None:
            active.stop = Status.CANCELLED
            if not in_thread:
                self._arm(self._interrupt(active))
        return not in_thread or active.handler.polls_stop

    def interrupt(self, job: JobId) -> bool:
        """Stop a run because the node is stopping, and report it so that the job continues elsewhere.

        Returns:
            False if the job runs in a thread, which cannot be interrupted.
        """
        active = self._active.get(job)
        if active is None:
            for run in [run for run in self._queue if run.job == job]:
                self._queue.remove(run)
                self.finished.append(interrupted_report(run, has_started=False))
                self._tell()
            return True
        if active.handler.polls_stop:  # if it does not stop, its thread is abandoned when coroutines are force-closed
            active.deadline = time.monotonic() + CLOSE_CANCELS_MAX * CANCEL_AGAIN_S
            self._arm(active.deadline)
        elif active.handler.mode == "thread":
            self._log.warning(
                "! %s is still running in a thread, which cannot be interrupted. It may start again on another node "
                "before this process has exited, and exceed its limits. Raise drain_timeout to let it finish",
                _name(active.run),
            )
            return False
        if active.stop is None:  # otherwise it was cancelled or timed out first, and that outcome counts
            active.interrupted = True
            self.cancel(job)
        if self._force_timer is None:
            self._force_timer = self._loop.call_later((CLOSE_CANCELS_MAX - 0.5) * CANCEL_AGAIN_S, self._use_force)
        return True

    def renew_children(self) -> None:
        """Replace the child processes after a code reload. Busy ones finish their current job first."""
        self._processes.renew()

    def take_started(self) -> list[JobId]:
        """Return and clear the newly started jobs. Jobs that succeeded without suspending are not listed."""
        taken, self.started = self.started, []
        self._told = False
        return taken

    def take_finished(self) -> list[RunReport]:
        taken, self.finished = self.finished, []
        self._told = False
        return taken

    def take_progress(self) -> dict[JobId, Progress]:
        """Return and clear the latest progress of each running job that has reported some since the last call."""
        if not self.has_progress:
            return {}
        with self._progress_lock:
            told, self._progress = self._progress, {}
        self.has_progress = self._told = False
        return {
            job: veiled_progress(progress, active.run.params, active.handler.sensitive)
            if active.handler.sensitive
            else progress
            for job, (running, progress) in told.items()
            if (active := self._active.get(job)) is not None and active is running
        }

    def _keep(self, running: Running, state: bytes) -> concurrent.futures.Future[str]:
        """Ask the job's primary to store a checkpoint. Implements `SaveCallback`."""
        kept = pending_save()
        if self._active.get(running.run.job) is not running:
            kept.set_result(COUNTS_NO_MORE)
            return kept

        def answered(asked: concurrent.futures.Future[Answer]) -> None:
            error = concurrent.futures.CancelledError() if asked.cancelled() else asked.exception()
            if error is not None:
                kept.set_exception(error)
            elif (answer := asked.result()) == ActionResult(True):
                running.run.checkpoint = state
                kept.set_result("")
            else:
                kept.set_result(
                    f"{COUNTS_NO_MORE} ({answer.detail})" if isinstance(answer, Refused) else COUNTS_NO_MORE
                )

        self._node.ask_soon(SaveCheckpoint(running.run.job, state)).add_done_callback(answered)
        return kept

    def _on_progress(self, running: Running, progress: Progress) -> None:
        with self._progress_lock:
            is_first = not self._progress
            self._progress[running.run.job] = running, progress
        if is_first:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._loop.call_later, PROGRESS_S, self._tell_progress)

    def _tell_progress(self) -> None:
        self.has_progress = True
        self._tell()

    def capacity(self) -> int:
        """Return how many unfinished jobs this executor wants to be assigned."""
        return self._workers + self._slots.waiting_count + self.ahead()

    @property
    def waiting_count(self) -> int:
        """The number of running jobs that are waiting for another job's result."""
        return self._slots.waiting_count

    def ahead(self) -> int:
        """Return how many jobs to request beyond the number of slots. This is 0 unless jobs are short."""
        if self._mean_s < SHORT_S and not self._off_loop_count:
            oldest = next(iter(self._active.values())) if self._active else None
            if oldest is None or time.monotonic() - oldest.started < SHORT_S:
                window = WINDOW_PER_WORKER
                while window < WINDOW_MAX and 2 * window * self._mean_s < AHEAD_S:
                    window *= 2
                return window * self._workers
        return 0

    @property
    def is_busy(self) -> bool:
        """Whether any run is queued, running or unreported. Jobs that wait for other jobs do not count."""
        return bool(self._queue or self.started or self.finished) or len(self._active) > self._slots.waiting_count

    @property
    def is_in_job(self) -> bool:
        """Whether the calling code is a job of this executor, on the loop or in a thread."""
        return self._mine() is not None

    def stack(self, job: JobId) -> str:
        """Return the current stack trace of a job, or "" if it is not running here."""
        active = self._active.get(job)
        if active is None:
            return ""
        if active.handler.mode == "process":
            return "No stack is available: the job runs in a child process."
        told = stacks.of_thread(active.code) if isinstance(active.code, int) else stacks.of_coroutine(active.code)
        return told or "No stack is available: the job has just started or finished."

    def who(self) -> str | None:
        """Return a description of the job that occupies the loop right now, or None. Safe from any thread."""
        run = self._coroutines.on_loop
        return None if run is None else _name(run)

    # --- workers ------------------------------------------------------------------------------------------------------

    def _hire(self) -> None:
        # Avoid `create_task`: an eager task factory would run the worker inside the code that freed the slot.
        task = WorkerTask(self._work(), loop=self._loop, name="zhero-worker", context=self._context)
        self._tasks.add(task)
        task.add_done_callback(self._worker_ended)

    def _worker_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self.owes_turn:
            self.owes_turn = False
            self._wake()
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):  # a bug in zhero; the loop has already seen any other BaseException
            self._loop.call_exception_handler({"message": "a worker failed", "exception": error, "task": task})

    async def _work(self) -> None:
        worker = asyncio.current_task()
        assert isinstance(worker, WorkerTask)
        queue, slots, monotonic = self._queue, self._slots, time.monotonic
        counted: Handler | None = None  # the handler whose histogram is cached below
        spans: list[float] = []
        shortest_s, done = _SPANS_S[0], Disposition.DONE
        begin, go_on = self._coroutines.begin, self._coroutines.go_on
        slot = True
        worker.begin()
        try:
            now = turned = monotonic()
            while True:
                if self.owes_turn:
                    has_reports = bool(self.finished)
                    self.owes_turn, self._is_turning = False, not queue
                    try:
                        self._take_turn()
                    finally:
                        self._is_turning = False
                    if queue:
                        if has_reports:
                            await _one_turn()  # let callers that awaited the last job resume before the next one starts
                        now = turned = monotonic()
                    continue
                if slots.returning or not queue:
                    slot = False
                    slots.release()
                    if len(slots.parked) >= self._workers:
                        return
                    await slots.park()
                    slot = True
                    now = turned = monotonic()
                    continue
                run = queue.popleft()
                handler = self._handlers.get(run.header.task)
                if handler is None:
                    self._refuse(run)
                    continue
                active = self._active[run.job] = _Active(run, self._node, handler, worker, now)
                if handler.timeout_ms is not None:
                    active.deadline = now + handler.timeout_ms / 1000
                    self._arm(active.deadline)
                try:
                    if handler.mode == "async":
                        begun = begin(active, handler.call)
                        if isinstance(begun, Suspended):
                            active.code = begun.coroutine
                            self._show(active)
                            ending = await go_on(begun, run)
                        else:
                            ending = begun
                    else:
                        self._show(active)
                        ending = await self._run_elsewhere(active)
                except GeneratorExit:  # this coroutine is being torn down with its loop
                    raise
                except KeyboardInterrupt as error:  # let it reach the loop as usual, but report the job first
                    self._report(active, raised(error))
                    raise
                except BaseException as error:
                    if self._closing:
                        raise
                    ending = raised(error)
                finally:
                    del self._active[run.job]
                    active.ended = True
                    if not active.slot:
                        slot = slots.end(active)
                now = monotonic()
                taken_s = now - active.started
                self._mean_s += (taken_s - self._mean_s) * _MEAN_WEIGHT
                if handler is not counted:
                    counted, spans = handler, self.spans.setdefault(handler.name, [0.0] * (len(_SPANS_S) + 2))
                spans[0] += taken_s
                if taken_s <= shortest_s:
                    spans[1] += 1
                else:
                    spans[1 + bisect_left(_SPANS_S, taken_s)] += 1
                if not (queue or self._told or self._active):
                    self._told = self.owes_turn = True
                if type(ending) is Outcome and ending.failure is None and active.stop is None:
                    self.finished.append(RunReport(run.job, run.attempt, done, ending))
                    if not self._told:
                        self._tell()
                else:
                    self._report(active, ending)
                # After any cancellation, even by the job itself, a new worker takes over. Python 3.11 cannot withdraw
                # an undelivered cancellation, which would hit the next job.
                if not slot or worker.cancelling() or not worker.is_untouched():
                    return
                if now - turned > BURST_S and not self.owes_turn:
                    await _one_turn()
                    now = turned = monotonic()
        finally:
            if slot:
                slots.release()

    async def _run_elsewhere(self, active: _Active) -> Ending:
        """Run a job in a thread or in a child process."""
        run, handler = active.run, active.handler
        self._off_loop_count += 1
        try:
            if handler.mode == "thread":
                context = self._context.copy()
                context.run(RUNNING.set, active)
                work = partial(_in_thread, active, self._result_max_bytes)
                attempt = await self._threads.run(work, context)
                if isinstance(attempt, Outcome | Raised):
                    return attempt
                active.handler = replace(handler, mode="async")  # from here on it can be cancelled
                active.code = attempt
                if active.stop is not None:
                    self._arm(self._interrupt(active))
                return await self._coroutines.finish(attempt, context, run)
            if handler.source is None:
                return Raised(
                    Failure("TaskInvalid", f"task {handler.name} has no module that a child process can import"), "dead"
                )
            return await self._processes.run(handler.source, active, self._on_progress, self._keep)
        finally:
            self._off_loop_count -= 1

    # --- reports --------------------------------------------------------------------------------------------------

    def _tell(self) -> None:
        if not self._told:
            self._told = True
            self._wake()

    def _show(self, active: _Active) -> None:
        active.shown = True
        self.started.append(active.run.job)
        self._tell()

    def _refuse(self, run: Run) -> None:
        """Dead-letter a job whose task was removed while the job was queued here."""
        why = Failure("TaskNotFound", f"this node no longer has the task {run.header.task}")
        finished = RunReport(run.job, run.attempt, Disposition.DEAD, Outcome(Status.FAILED, failure=why))
        report_run(run, finished)
        self.finished.append(finished)
        self._tell()

    def _report(self, active: _Active, ending: Ending) -> None:
        run, stop = active.run, active.stop
        if stop is Status.TIMED_OUT and active.handler.mode == "thread" and isinstance(ending, Raised):
            self._log.warning("%s timed out, but its thread keeps running", _name(run))
        if active.interrupted or (stop is None and self._is_cancelled_with_loop(ending)):
            # Whatever it returned or raised, it was not allowed to finish.
            self._log.info("· %s was interrupted because the node is stopping", _name(run))
            finished = interrupted_report(run, has_started=True)
        else:
            finished = active.handler.verdict(run, ending, stop, self._rng)
        if finished.disposition is Disposition.DONE and finished.outcome.failure is not None:
            self._log.warning(
                "! %s succeeded, but its result was dropped: %s",
                _name(run),
                printable(finished.outcome.failure.message),
            )
        if not (active.reported or (isinstance(ending, Raised) and ending.reported)):
            report_run(run, finished)
        if not active.shown and finished.disposition is not Disposition.DONE:
            self._show(active)
        self.finished.append(finished)
        self._tell()

    def _is_cancelled_with_loop(self, ending: Ending) -> bool:
        """Return whether `asyncio.run` has cancelled all tasks. A worker can notice before the node's task does."""
        is_cancelled = isinstance(ending, Raised) and ending.failure.kind == "CancelledError"
        return is_cancelled and self._node_task is not None and self._node_task.cancelling() > 0

    # --- deadlines ------------------------------------------------------------------------------------------------

    def _arm(self, at: float) -> None:
        """Make sure that deadlines are checked no later than `at`."""
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(max(0.0, at - time.monotonic()), self._look)

    def _look(self) -> None:
        """Cancel the runs whose deadline has passed, and set the timer for the next deadline."""
        self._timer = None
        now = time.monotonic()
        earliest = math.inf
        # Few runs are active, so a scan is cheap. A heap would keep entries for jobs that finished long ago.
        for active in self._active.values():
            deadline = active.deadline
            if deadline is not None and deadline <= now:
                active.stop = active.stop or Status.TIMED_OUT
                deadline = self._interrupt(active)
            if deadline is not None:
                earliest = min(earliest, deadline)
        if earliest < math.inf:
            self._arm(earliest)

    def _interrupt(self, active: _Active) -> float:
        """Cancel the worker of a run. Return the time at which to cancel it again if it is still running."""
        active.worker.cancel()
        active.deadline = time.monotonic() + CANCEL_AGAIN_S
        return active.deadline

    def _names(self) -> str:
        return ", ".join(_name(active.run) for active in self._active.values())

    # --- waiting for other jobs -----------------------------------------------------------------------------------

    def waiting(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager that frees the current job's slot. Outside a job it does nothing.

        If several tasks of one job wait at once, the job takes a slot again when the last of them is done.
        """
        active = self._mine()
        return nullcontext() if active is None else self._without_slot(active)

    @asynccontextmanager
    async def _without_slot(self, active: Holder) -> AsyncGenerator[None]:
        self._slots.give_back(active)
        try:
            yield
        finally:
            await self._slots.take_back(active)

    @contextmanager
    def waiting_sync(self) -> Generator[None]:
        """Free the slot of a job in a thread while the `with` block runs. Call this from that thread.

        Raises:
            RuntimeError: It was called in the loop's thread, where blocking would deadlock.
        """
        if threading.get_ident() == self._thread_id and self._loop.is_running():
            raise RuntimeError("waiting here would block the event loop: await instead")
        active = self._mine()
        if active is None:
            yield
            return
        self._loop.call_soon_threadsafe(self._slots.give_back, active)
        try:
            yield
        finally:
            self._come_back(active)

    def _come_back(self, active: Holder) -> None:
        """Block the calling thread until its job has a slot again. An abandoned job continues without one."""
        coming: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._coming.add(coming)  # before checking `_closed`, so that a concurrent `close` cannot miss it
        try:
            if not self._closed:
                self._loop.call_soon_threadsafe(self._take_back, active, coming)
                coming.result()
        except RuntimeError:  # the loop is closed
            pass
        finally:
            self._coming.discard(coming)

    def _take_back(self, active: Holder, coming: concurrent.futures.Future[None]) -> None:
        if self._closing:
            _let_go(coming)
            return
        task = self._loop.create_task(self._slots.take_back(active), name="zhero-return")
        self._returns.add(task)
        task.add_done_callback(self._returns.discard)
        task.add_done_callback(lambda _: _let_go(coming))

    def _mine(self) -> Holder | None:
        """Return the run that the calling code belongs to, if it is active in this executor."""
        running = RUNNING.get(None)
        return running if isinstance(running, Holder) and self._active.get(running.run.job) is running else None


def _in_thread(active: _Active, result_max_bytes: int) -> Attempt:
    active.code = threading.get_ident()
    return attempted(active.handler.call, active.run.params, result_max_bytes)


def _name(run: Run) -> str:
    return printable(f"job {display_id(run.job, run.header.key)} ({run.header.task})")


def _let_go(coming: concurrent.futures.Future[None]) -> None:
    if not coming.done():
        coming.set_result(None)


@types.coroutine
def _one_turn() -> Generator[None, None, None]:
    yield
