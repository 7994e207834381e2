"""Runs jobs: on the loop, in threads, in child processes; never more at once than it has slots.

A **worker** is a coroutine that holds a slot and runs one job after the other from a deque: a Task, Queue or timeout
per job would cost more than all the rest. Workers are made when there is work and none is parked (`slots`).

**Ending a run** before its time is always `Task.cancel` of its worker; what that means follows from where it waits: the
handler is cancelled, the child killed, the thread left behind. `Running.stop` says why. A worker whose Task has been
cancelled by anybody (a handler may cancel its own) ends with that job, and a new one takes its slot: in Python 3.11 a
request to cancel that was not delivered can't be taken back, and would hit the next job. What was told to stop and goes
on is cancelled again every second. **Timeouts** are one timer for the earliest deadline and a look over all that runs,
which is little: a heap would keep entries of jobs long ended.

**Context.** Every job, on the loop (`coroutines`) or in a thread, runs in a fresh copy of the context in which the
executor was opened: what it sets ends with it.

**Reports** pile up in `started` and `finished`; the first one since they were taken calls `wake`. Every run submitted
is reported finished once, except those that `close` ends.

**Turns.** Where nothing else runs, a worker takes the driver's turn itself: before a job (`offer_turn`), and after it
in place of `wake`. That halves the turns of the loop for a job alone. Invariant: while `owes_turn`, a worker is about
to take it; one that ends without having done so calls `wake`.

While jobs are short (`SHORT_S`), more of them than can run are asked for (`capacity`), so that a burst does not need a
turn of the driver per job; a worker then lets the loop turn every `BURST_S`.

Cost: 2.0 us for a job that does nothing, 2.5 us with two params (in a quiet phase of the reference machine).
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
from ...core.schema.requests import SPANS_MS, Answer, Did, Refused, Save
from ...core.schema.values import (
    Failure,
    Finished,
    JobId,
    Outcome,
    Progress,
    Run,
    Status,
    Verdict,
    interrupted,
    shown_id,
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
"""Mean run time below which jobs are short."""
WINDOW_PER_WORKER = 32
"""How many more jobs per slot are asked for while jobs are short."""
WINDOW_MAX = 128
AHEAD_S = 0.004
"""The same, of jobs so short that a slot has run them all in this time: each way to a home and back has its price."""
BURST_S = 0.001
"""How long a worker runs jobs that never suspend before it lets the loop turn."""
RUN_TIME_MARGIN = 1.5
"""A draining node starts a job only if this many times the task's mean run time remains."""
CANCEL_AGAIN_S = 1.0
"""After that a run that was told to stop and goes on is told again."""
CLOSE_CANCELS_MAX = 3
"""How often `close` cancels a handler, `CANCEL_AGAIN_S` apart, before it ends it by force."""

COUNTS_NO_MORE = "this run counts no more: its job was given to another node, or has ended"

_MEAN_WEIGHT = 1 / 8
_UNKNOWN_S = 10 * SHORT_S
"""What a job is thought to take before one has run."""

_CANCELLED = Outcome(Status.CANCELLED)
_SPANS_S = [span_ms / 1000 for span_ms in SPANS_MS]


class _Active(Holder):
    """A run, from its start to its report.

    shown: that it has begun is told; deadline: when it is to be told to stop, or told again; on the clock of
    `time.monotonic`; code: the coroutine, or the thread in which it runs; None: neither.
    """

    __slots__ = ("code", "deadline", "handler", "shown", "started", "worker")

    def __init__(self, run: Run, node: Any, handler: Handler, worker: asyncio.Task[None], started: float) -> None:
        # Not super().__init__: the call would be a tenth of what a job that does nothing costs.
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
    """Runs jobs on one loop. All methods but `waiting_sync` are for that loop alone.

    Args:
        workers: how many jobs run at once.
        handlers: task name -> how to run it; looked up at each start.
        wake: called once when there is something to take, until it is taken.
        take_turn: takes it at once, and may submit runs; None: `wake` is all there is.
        node: what jobs see as `zhero.current().node`.
        rng: for the jitter of retries.
        result_max_bytes: a run that returns more has failed.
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
        self._deadline = math.inf  # of a drain whose jobs can wait for the next start
        self._drain_s = 0.0
        self._take_turn = take_turn or wake
        self._is_turning = False  # a worker is in `take_turn`, and has a slot for the first run that this brings
        self.started: list[JobId] = []
        self.finished: list[Finished] = []
        self.spans: dict[str, list[float]] = {}  # task -> how long its runs took, as `MemberStats` has it, but in s
        self._workers = workers
        self._handlers = handlers
        self._wake = wake
        self._node = node
        self._rng = rng
        self._log = logger
        self._result_max_bytes = result_max_bytes
        self._queue: deque[Run] = deque()
        self._active: dict[JobId, _Active] = {}
        self._off_loop_count = 0  # of those, in threads and processes
        self._tasks: set[asyncio.Task[None]] = set()
        self._told = False
        self._progress: dict[JobId, tuple[Running, Progress]] = {}  # since it was last taken, from any thread
        self._progress_lock = threading.Lock()
        self.has_progress = False
        self._mean_s = _UNKNOWN_S
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._coming: set[concurrent.futures.Future[None]] = set()  # threads whose jobs have waited, and come back
        self._returns: set[asyncio.Task[None]] = set()  # and for those, on the loop
        self._force_timer: asyncio.TimerHandle | None = None
        self._closing = False
        self._closed = False

    def open(self) -> None:
        """Begin to work, on the running loop and with the caller's context variables."""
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
        """Plain functions run in that thread while it waits for them: for tests."""
        assert isinstance(self._threads, Threads)
        caller.take_over(self._threads)
        self._threads = caller

    async def close(self) -> None:
        """End everything: handlers are cancelled, children killed, busy threads left behind. Nobody is told of it."""
        self._closing = True
        for timer in (self._timer, self._force_timer):
            if timer is not None:
                timer.cancel()
        if not self._loop.is_closed():  # else what ran there will never go on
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
        self._log.warning("%s will not stop and is ended by force", self._names())
        self._coroutines.by_force = True

    def submit(self, runs: list[Run]) -> bool:
        """Run these, in order, as slots become free. Returns: whether one begins now."""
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
                self.finished.append(replace(interrupted(run, has_started=False), delay_ms=delay_ms))
                self._tell()
        return fitting

    def offer_turn(self) -> bool:
        """Have a worker take the next turn, which is likely to bring it a job. False: none is idle."""
        if self._active or self._queue or not (self._slots.parked and self._slots.free):
            return False
        self.owes_turn = True
        self._slots.employ()
        return True

    def begin_no_more(self) -> None:
        """What waits here for a slot runs elsewhere: the node has left."""
        self._queue.clear()

    def cancel(self, job: JobId) -> bool:
        """End a run, or do not begin it; its end is reported as always.

        Returns:
            False: it runs in a thread, which can only be asked to stop; what it then does is its verdict.
        """
        active = self._active.get(job)
        if active is None:
            for place, run in enumerate(self._queue):
                if run.job == job:
                    del self._queue[place]
                    self.finished.append(Finished(job, run.attempt, Verdict.CANCELLED, _CANCELLED))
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
                self.finished.append(interrupted(run, has_started=False))
                self._tell()
            return True
        if active.handler.polls_stop:  # if it does not stop, its thread is left behind when coroutines are closed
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
        """Code was reloaded: processes that hold the old one end, busy ones after their job."""
        self._processes.renew()

    def take_started(self) -> list[JobId]:
        """What has begun since the last time, but for what was done as soon as it had begun: that its end shows."""
        taken, self.started = self.started, []
        self._told = False
        return taken

    def take_finished(self) -> list[Finished]:
        taken, self.finished = self.finished, []
        self._told = False
        return taken

    def take_progress(self) -> dict[JobId, Progress]:
        """How far those are that go on, of those that have said something since the last time: a few times a second."""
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
        """A `Keep`."""
        kept = pending_save()
        if self._active.get(running.run.job) is not running:
            kept.set_result(COUNTS_NO_MORE)
            return kept

        def answered(asked: concurrent.futures.Future[Answer]) -> None:
            error = concurrent.futures.CancelledError() if asked.cancelled() else asked.exception()
            if error is not None:
                kept.set_exception(error)
            elif (answer := asked.result()) == Did(True):
                running.run.saved = state
                kept.set_result("")
            else:
                kept.set_result(
                    f"{COUNTS_NO_MORE} ({answer.detail})" if isinstance(answer, Refused) else COUNTS_NO_MORE
                )

        self._node.ask_soon(Save(running.run.job, state)).add_done_callback(answered)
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
        """How many unfinished jobs it wants to hold."""
        return self._workers + self._slots.waiting_count + self.ahead()

    @property
    def waiting_count(self) -> int:
        """The number of running jobs that are waiting for another job's result."""
        return self._slots.waiting_count

    def ahead(self) -> int:
        """How many of them it wants only because jobs are short."""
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
        """Whether anything runs or is about to; jobs that wait for others do not."""
        return bool(self._queue or self.started or self.finished) or len(self._active) > self._slots.waiting_count

    @property
    def is_in_job(self) -> bool:
        """Whether the caller is a job that runs here, on the loop or in a thread."""
        return self._mine() is not None

    def stack(self, job: JobId) -> str:
        """Where the code of a run is, as a traceback; empty: it does not run here."""
        active = self._active.get(job)
        if active is None:
            return ""
        if active.handler.mode == "process":
            return "It runs in a child process, into which nobody looks."
        told = stacks.of_thread(active.code) if isinstance(active.code, int) else stacks.of_coroutine(active.code)
        return told or "It has just begun, or ended."

    def who(self) -> str | None:
        """The job whose code the loop runs right now, for people. Safe from any thread."""
        run = self._coroutines.on_loop
        return None if run is None else _name(run)

    # --- a worker -------------------------------------------------------------------------------------------------

    def _hire(self) -> None:
        # Not `create_task`: a loop's factory may run it at once, in the middle of whatever made the slot free.
        task = WorkerTask(self._work(), loop=self._loop, name="zhero-worker", context=self._context)
        self._tasks.add(task)
        task.add_done_callback(self._worker_ended)

    def _worker_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self.owes_turn:
            self.owes_turn = False
            self._wake()
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):  # a bug of ours; others have gone through the loop already
            self._loop.call_exception_handler({"message": "a worker failed", "exception": error, "task": task})

    async def _work(self) -> None:
        worker = asyncio.current_task()
        assert isinstance(worker, WorkerTask)
        queue, slots, monotonic = self._queue, self._slots, time.monotonic
        counted: Handler | None = None  # whose runs are counted in `spans`
        spans: list[float] = []
        shortest_s, done = _SPANS_S[0], Verdict.DONE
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
                            await _one_turn()  # who has waited for the last job goes on before the next one begins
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
                except KeyboardInterrupt as error:  # the loop's, as ever; but the job has ended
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
                    self.finished.append(Finished(run.job, run.attempt, done, ending))
                    if not self._told:
                        self._tell()
                else:
                    self._report(active, ending)
                if not slot or worker.cancelling() or not worker.is_untouched():
                    return
                if now - turned > BURST_S and not self.owes_turn:
                    await _one_turn()
                    now = turned = monotonic()
        finally:
            if slot:
                slots.release()

    async def _run_elsewhere(self, active: _Active) -> Ending:
        """Run a function in a thread or in a child process."""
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
                active.handler = replace(handler, mode="async")  # from here on it can be stopped
                active.code = attempt
                if active.stop is not None:
                    self._arm(self._interrupt(active))
                return await self._coroutines.finish(attempt, context, run)
            if handler.source is None:
                return Raised(Failure("TaskInvalid", f"task {handler.name} has no module to find it by"), "dead")
            return await self._processes.run(handler.source, active, self._on_progress, self._keep)
        finally:
            self._off_loop_count -= 1

    # --- reports --------------------------------------------------------------------------------------------------

    def _tell(self) -> None:
        if not self._told:
            self._told = True
            self._wake()

    def _show(self, active: _Active) -> None:
        """It has begun, and goes on for a while."""
        active.shown = True
        self.started.append(active.run.job)
        self._tell()

    def _refuse(self, run: Run) -> None:
        """The task was removed while its job waited here."""
        why = Failure("TaskNotFound", f"this node has no task {run.header.task} any more")
        finished = Finished(run.job, run.attempt, Verdict.DEAD, Outcome(Status.FAILED, failure=why))
        report_run(run, finished)
        self.finished.append(finished)
        self._tell()

    def _report(self, active: _Active, ending: Ending) -> None:
        run, stop = active.run, active.stop
        if stop is Status.TIMED_OUT and active.handler.mode == "thread" and isinstance(ending, Raised):
            self._log.warning("%s timed out: its thread runs on", _name(run))
        if active.interrupted or (stop is None and self._is_cancelled_with_loop(ending)):
            # Whatever it returned or raised, it was not allowed to finish.
            self._log.info("· %s was interrupted because the node is stopping", _name(run))
            finished = interrupted(run, has_started=True)
        else:
            finished = active.handler.verdict(run, ending, stop, self._rng)
        if finished.verdict is Verdict.DONE and finished.outcome.failure is not None:
            self._log.warning(
                "! %s has done its work, and has no result: %s", _name(run), printable(finished.outcome.failure.message)
            )
        if not (active.reported or (isinstance(ending, Raised) and ending.reported)):
            report_run(run, finished)
        if not active.shown and finished.verdict is not Verdict.DONE:
            self._show(active)
        self.finished.append(finished)
        self._tell()

    def _is_cancelled_with_loop(self, ending: Ending) -> bool:
        """Whether `asyncio.run` has cancelled all tasks. A worker can notice that before the node's own task does."""
        is_cancelled = isinstance(ending, Raised) and ending.failure.kind == "CancelledError"
        return is_cancelled and self._node_task is not None and self._node_task.cancelling() > 0

    # --- deadlines ------------------------------------------------------------------------------------------------

    def _arm(self, at: float) -> None:
        """Look at what runs at that time, or earlier."""
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(max(0.0, at - time.monotonic()), self._look)

    def _look(self) -> None:
        """Stop what has run too long."""
        self._timer = None
        now = time.monotonic()
        earliest = math.inf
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
        """Cancel the worker of a run; its `stop` says why. Returns when to do so again if it goes on."""
        active.worker.cancel()
        active.deadline = time.monotonic() + CANCEL_AGAIN_S
        return active.deadline

    def _names(self) -> str:
        return ", ".join(_name(active.run) for active in self._active.values())

    # --- waiting for other jobs -----------------------------------------------------------------------------------

    def waiting(self) -> AbstractAsyncContextManager[None]:
        """While the body runs, the slot of the job that this code is in is another's; outside of a job: nothing.

        Where several parts of a job wait at once, its slot is gone until the last of them is through.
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
        """The same for a job in a thread, called there.

        Raises:
            RuntimeError: on the loop's own thread, where waiting would stop what is waited for.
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
        """In a thread: wait for a slot again. A job that was left behind goes on without."""
        coming: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._coming.add(coming)  # before the look, so that `close` sees it or is seen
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
        """The run that this code is in, if it is one of this executor's and is not over."""
        running = RUNNING.get(None)
        return running if isinstance(running, Holder) and self._active.get(running.run.job) is running else None


def _in_thread(active: _Active, result_max_bytes: int) -> Attempt:
    active.code = threading.get_ident()
    return attempted(active.handler.call, active.run.params, result_max_bytes)


def _name(run: Run) -> str:
    return printable(f"job {shown_id(run.job, run.header.key)} ({run.header.task})")


def _let_go(coming: concurrent.futures.Future[None]) -> None:
    if not coming.done():
        coming.set_result(None)


@types.coroutine
def _one_turn() -> Generator[None, None, None]:
    yield
