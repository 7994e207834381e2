"""Run plain functions in threads.

A worker begins a job on the event loop, and passes it to a thread together with its slot. When the function has
returned, the thread begins the next queued job of the slot pool itself, if it has a *clearance*. Otherwise the
slot returns to the loop with the outcome.

Only the loop counts slots and registers runs. It learns of a job that a thread has begun from the outcome of the job
before it, up to one batch later. Code that needs the exact state uses `ThreadJobs.settled`.
"""

import asyncio
import math
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from zhero._model.schema.ids import JobId
from zhero._model.schema.schedules import scheduled_run_of
from zhero._model.schema.values import Failure, Outcome, Run, Status
from zhero._system.concurrency.loops import BackgroundTasks, call_on_loop
from zhero._system.errors import Interrupted
from zhero._system.os.clocks import since_boot_ns

from .caller_thread import CallerThread
from .context import RUNNING
from .django_connections import with_connections
from .django_sessions import before_thread_exit
from .forks import is_child_of_job
from .handlers import Handler
from .results import CallResult, Raised, ResultOrAwaitable, call_task, result_from_exception
from .runner import Runner
from .slots import ActiveRun
from .threads import JobThreadPool
from .worker_task import WorkerTask

_CANCELLED = Raised(Failure("CancelledError", ""))


class _Abandoned(Interrupted):
    def __init__(self) -> None:
        super().__init__("shutdown")


def _unwind(active: ActiveRun) -> None:
    """Make a job's thread raise `Interrupted` before its next statement, so that it cannot work beside a later run."""
    import ctypes

    if active.is_in_pool and isinstance(thread_id := active.code, int):
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(_Abandoned))


class ThreadJobs:
    """The jobs of one executor that run in threads. Call the public methods only on the event loop.

    Args:
        active: A live view of the running jobs.
        lock: The lock of the slot pools.
        workers: The asyncio tasks that are cancelled when the executor closes.

    Attributes:
        caller: The thread of a synchronous test, which runs the jobs if it can.
    """

    def __init__(
        self, runner: Runner, active: Mapping[JobId, ActiveRun], lock: threading.RLock, workers: BackgroundTasks
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.clearance = Clearance()
        self.caller: CallerThread | None = None
        self._runner = runner
        self._active = active
        self._lock = lock
        self._workers = workers
        self._outcomes = ThreadOutcomes(self._loop, self._collect_batch)
        self._pool = JobThreadPool(self._loop, self._run_jobs, self._outcomes.add, before_thread_exit)
        self._is_closed = False

    def close(self) -> None:
        """Abandon the busy threads, without reporting their jobs, and stop the idle ones."""
        self.stop_taking_jobs()
        self._is_closed = True
        for active in [item for item in self._active.values() if item.handler.mode == "thread"]:
            active.interrupted = True
            _unwind(active)
            self._runner.unregister(active)
        self._outcomes.close()
        self._pool.close()

    def stop_taking_jobs(self) -> None:
        """Make all further jobs begin on the loop, and register those that the threads have begun."""
        with self.settled():
            self.clearance.suspend()

    def start(self, active: ActiveRun) -> None:
        """Pass a job that the loop has begun to a thread, together with its slot."""
        active.slots.off_loop_count += 1
        self._runner.report_start(active)
        if self.caller is not None:
            self.caller.offer(lambda: self._outcomes.add(self._run_jobs(active)), lambda: self._submit(active))
            return
        if self._runner.is_current(active):
            self.clearance.add_task(active.handler)
        self.clearance.renew()
        self._submit(active)

    def _submit(self, active: ActiveRun) -> None:
        if active.is_finished:  # It was abandoned while it waited for a test's thread.
            return
        try:
            self._pool.submit(active)
            active.is_in_pool = True
        except RuntimeError as error:
            self._end(active, result_from_exception(error), time.monotonic())

    def abandon(self, active: ActiveRun) -> None:
        """Stop waiting for the thread of a job. Its result is lost, and a function that has not begun is skipped."""
        self._loop.call_soon(self._abandon, active)  # later, because the caller may be iterating over the jobs

    def abandon_all(self) -> None:
        """Report the jobs of all threads as interrupted, because the process or the event loop is ending."""
        for active in [*self._active.values()]:
            self._abandon(active)

    def _abandon(self, active: ActiveRun) -> None:
        with self.settled():
            if not active.is_finished and active.handler.mode == "thread":
                # A timeout decides the outcome only if it has stopped the code. A plain function could still return.
                active.interrupted |= not (active.stop is Status.TIMED_OUT and active.handler.polls_stop)
                _unwind(active)
                self._end(active, _CANCELLED, time.monotonic())

    @contextmanager
    def settled(self) -> Generator[None]:
        """Collect the outcomes, and keep the threads from beginning further jobs inside the `with` block."""
        with self._lock:
            self.collect()
            yield

    # --- outcomes -----------------------------------------------------------------------------------------------------

    def _collect_batch(self) -> bool:
        if not self._outcomes.queue:
            return False
        self.clearance.renew()
        return self.collect()

    def collect(self) -> bool:
        """Finish the jobs that have returned and register their successors. Return whether one of these is running."""
        queue, runner = self._outcomes.queue, self._runner
        started: list[ActiveRun] = []
        remaining_count = 0 if self._is_closed else len(queue)  # a bound, because the threads keep adding outcomes
        while remaining_count and queue:
            remaining_count -= 1
            active, result, following = queue.popleft()
            if following is None:
                self._handle_return(active, result)
                continue
            assert isinstance(result, CallResult)
            runner.unregister(active)
            runner.register(following)
            following.is_in_pool = True
            following.slots.registered_count += 1
            started.append(following)
            self._finish(active, result, active.ended_at)
        running = [active for active in started if not active.is_finished]
        for active in running:  # The report of any other job implies its start.
            runner.report_start(active)
        return bool(running)

    def _handle_return(self, active: ActiveRun, result: ResultOrAwaitable) -> None:
        """Handle the outcome after which a thread has become idle."""
        if active.is_in_pool:
            self._pool.release(was_replaced=not active.has_slot)
        if active.is_finished:  # It was abandoned.
            return
        if isinstance(result, CallResult):
            self._end(active, result, active.ended_at)
        else:
            self._continue_on_loop(active, result)

    def _end(self, active: ActiveRun, result: CallResult, ended_at: float) -> None:
        """Finish a job, and release its slot."""
        active.slots.off_loop_count -= 1
        self._runner.unregister(active)
        self._finish(active, result, ended_at)
        if active.has_slot:
            active.slots.release()

    def _finish(self, active: ActiveRun, result: CallResult, ended_at: float) -> None:
        self._runner.stopper.check_timeout(active, ended_at)
        self._runner.finish(active, result, ended_at)

    def _continue_on_loop(self, active: ActiveRun, awaitable: Awaitable[Any]) -> None:
        """Await what a function has returned in a new asyncio task. From now on, the job can be cancelled."""
        runner, context = self._runner, active.context
        del active.context  # It refers to the run, and the cycle would keep the job's variables alive.
        active.handler = replace(active.handler, mode="async")
        active.code = awaitable

        async def run() -> None:
            task.record_baseline()
            active.worker = task
            if active.stop is not None:
                runner.stopper.cancel_worker(active)
            try:
                result = await runner.coroutines.finish(awaitable, context, active.run)
            except GeneratorExit:  # this coroutine is being torn down with its loop
                raise
            except BaseException as error:
                end(result_from_exception(error))
                if isinstance(error, KeyboardInterrupt):  # let it reach the loop as usual
                    raise
            else:
                end(result)

        def end(result: CallResult) -> None:
            if active.slots.is_closed:
                runner.unregister(active)
            else:
                self._end(active, result, time.monotonic())

        def on_done(task: asyncio.Task[None]) -> None:
            if task.cancelled() and not active.is_finished:  # It was cancelled before its first step.
                end(_CANCELLED)

        task = WorkerTask(run(), loop=self._loop, name="zhero-worker", context=runner.context.copy())
        self._workers.add(task).add_done_callback(on_done)

    # --- in the threads -----------------------------------------------------------------------------------------------

    def _run_jobs(self, active: ActiveRun) -> ThreadOutcome:
        """Run a job, and then further jobs in its slot for as long as possible. Return the outcome of the last one."""
        outcomes, prefetch = self._outcomes, active.slots.prefetch
        while isinstance(result := self._call(active), CallResult):
            active.ended_at = time.monotonic()
            if (following := self._pass_slot_on(active, result)) is None:
                break
            # The pool must request further jobs before it has used up those that it has prefetched.
            outcomes.announce(can_wait=type(result) is Outcome and 2 * len(outcomes.queue) < prefetch.count)
            active = following
        return active, result, None

    def _call(self, active: ActiveRun) -> ResultOrAwaitable:
        if active.is_finished:  # It was abandoned while it waited for a thread.
            return _CANCELLED
        runner = self._runner
        active.code, active.started_at = threading.get_ident(), time.monotonic()
        try:
            context = runner.context.copy()
            context.run(RUNNING.set, active)
            call = with_connections(active.handler.call, runner.test_connections, active)
            result = context.run(call_task, call, active.run.params, runner.result_max_bytes)
        except BaseException as error:
            return result_from_exception(error)
        finally:
            active.code = None
        if not isinstance(result, CallResult):
            active.context = context
        return result

    def _pass_slot_on(self, active: ActiveRun, result: CallResult) -> ActiveRun | None:
        """Begin the next queued job in the slot of a job that has ended, and add the outcome. Otherwise return None."""
        slots = active.slots
        # A job that the loop has begun goes first, and so does a job that needs its slot back.
        if not slots.queue or self._pool.queue or slots.resuming or is_child_of_job():
            return None
        if self._outcomes.is_overdue(active.ended_at):
            return None
        # Threads that wait for a lock take turns with every job from then on, which costs more than a returned slot.
        if not self._lock.acquire(blocking=False):
            return None
        try:
            if not slots.queue or not active.has_slot or active.is_finished or active.stop is not None:
                return None
            run, now = slots.queue[0], time.monotonic()
            handler = self.clearance.handler_for(run, now)
            if handler is None or (slots.start_by and now >= slots.start_by.get(run.job, math.inf)):
                return None
            slots.queue.popleft()
            slots.taken_count += 1
            following = ActiveRun(run, active.node, handler, None, slots, slots.start_by.pop(run.job, None))
            active.is_finished = True
            self._outcomes.queue.append((active, result, following))
            return following
        finally:
            self._lock.release()


# --- thread outcomes --------------------------------------------------------------------------------------------------

BATCH_S = 0.004
"""The longest time for which an outcome waits for further ones, while its thread continues with other jobs."""
OVERDUE_S = 0.01
"""The age of an uncollected outcome from which threads take no further jobs, so that the loop gets the GIL."""

ThreadOutcome = tuple[ActiveRun, ResultOrAwaitable, ActiveRun | None]
"""A run whose function has returned, its result, and the run that the thread has started in the same slot, if any."""


class ThreadOutcomes:
    """The outcomes that the loop has not collected yet. At most one wake-up of the loop is pending.

    Args:
        collect: Empties `queue` on the loop, and returns whether further outcomes are expected soon.

    Attributes:
        queue: The outcomes, oldest first. A thread calls `announce` after it has appended one.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, collect: Callable[[], bool]) -> None:
        self.queue: deque[ThreadOutcome] = deque()
        self._loop = loop
        self._collect = collect
        self._is_wake_pending = False
        self._timer: asyncio.TimerHandle | None = None

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def add(self, outcome: ThreadOutcome) -> None:
        """Add an outcome that must not wait. Any thread may call this method."""
        self.queue.append(outcome)
        self.announce(can_wait=False)

    def is_overdue(self, now: float) -> bool:
        """Return whether the loop is late in collecting the outcomes. Any thread may call this method."""
        try:
            return bool(self.queue) and now - self.queue[0][0].ended_at > OVERDUE_S
        except IndexError:  # The loop has just taken the last one.
            return False

    def announce(self, *, can_wait: bool) -> None:
        """Make the loop collect the outcomes at once, or within `BATCH_S`. Any thread may call this method."""
        if not (self._is_wake_pending or (can_wait and self._timer is not None)):
            self._is_wake_pending = True
            call_on_loop(self._loop, self._on_wake)

    # Both callbacks reset their field before they collect, so that an outcome that they miss wakes the loop again.

    def _on_wake(self) -> None:
        self._is_wake_pending = False
        self._collect_batch()

    def _on_timer(self) -> None:
        self._timer = None
        self._collect_batch()

    def _collect_batch(self) -> None:
        if self._collect() and self._timer is None:
            self._timer = self._loop.call_later(BATCH_S, self._on_timer)


# --- clearance --------------------------------------------------------------------------------------------------------
# Decide which queued jobs a thread may start without asking the event loop.
#
# Only the loop may ask the engine whether a job can start. While the answer is yes for every job, the loop gives the
# threads a *clearance*, which expires unless the loop renews it. A job that has rules of its own always starts on the
# loop (see `Runner.begin`).

VALID_NS = 50_000_000
"""How long threads can start jobs after the loop was blocked or the process was frozen. That is far below a stall."""


class Clearance:
    """The clearance of one executor's threads. Call its methods on the loop, unless their docstrings say otherwise.

    Attributes:
        must_wait: The engine's `must_delay_starts`. Until the driver sets it, every job starts on the loop.
    """

    def __init__(self) -> None:
        self.must_wait: Callable[[], bool] = lambda: True
        self._handlers: dict[str, Handler] = {}
        self._until_ns = 0
        self._suspended_until = -math.inf

    def add_task(self, handler: Handler) -> None:
        """Let the clearance cover a task, because the loop has started one of its jobs."""
        if not (handler.is_exclusive or handler.batch):
            self._handlers[handler.name] = handler

    def forget_tasks(self) -> None:
        self._handlers = {}

    def renew(self) -> None:
        """Grant or revoke the clearance. Do not call this between an input of the engine and its effects."""
        # The clock comes first, so that a freeze during the question cannot extend an outdated answer.
        until_ns = since_boot_ns() + VALID_NS
        self._until_ns = 0 if self.must_wait() else until_ns

    def check(self) -> None:
        """Revoke the clearance if the engine's latest input forbids starts."""
        if self._until_ns and (since_boot_ns() >= self._until_ns or self.must_wait()):
            self.revoke()

    def revoke(self) -> None:
        """End the clearance until the next `renew`."""
        self._until_ns = 0

    def suspend(self, duration_s: float = math.inf) -> None:
        """Make every job start on the loop for some time, or for ever. Any thread may call this method."""
        self._suspended_until = max(self._suspended_until, time.monotonic() + duration_s)

    def handler_for(self, run: Run, now: float) -> Handler | None:
        """Return the handler of a job that a thread may start now, or else None. Any thread may call this method."""
        if since_boot_ns() >= self._until_ns or now < self._suspended_until:
            return None
        header = run.header
        if (
            type(run) is not Run
            or header.once
            or header.limits
            or (header.carried and scheduled_run_of(header.carried))
        ):
            return None
        return self._handlers.get(header.task)
