"""Stop running jobs: at their timeout, on a cancellation, and at a shutdown.

The stopper cancels the worker's asyncio task and with it the job's coroutine, or asks the `ProcessPool` to interrupt
the job. `RunningJob.stop` records the reason. A thread cannot be stopped, so its job runs until the function ends.
"""

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from zhero._model.schema.health import OverdueThread
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Status
from zhero._system.concurrency.loops import BackgroundTasks, call_on_loop
from zhero._system.concurrency.program_exit import abandon_pool_threads

from .children.pool import ProcessPool
from .context import RunningJob
from .coroutines import CoroutineRunner
from .slots import ActiveRun, describe_job
from .threads import ABANDONED_MAX_COUNT

CANCEL_RETRY_S = 1.0
"""Time after which a job that ignores its cancellation is cancelled again."""
CLOSE_CANCELS_MAX = 3
"""Number of times that a stopping node cancels a coroutine before it closes the coroutine by force."""


class Stopper:
    """The component that stops the running jobs of one executor. One timer serves the deadlines of all of them.

    Attributes:
        is_development: Whether the node runs in a development server, whose exit must not wait for threads.
        abandon_thread: `ThreadJobs.abandon`.
        overdue: The threads that are still running after their timeouts.
    """

    def __init__(
        self,
        active: Mapping[JobId, ActiveRun],
        lock: threading.RLock,
        coroutines: CoroutineRunner,
        processes: ProcessPool,
        logger: logging.Logger,
    ) -> None:
        self.is_development = False
        self.abandon_thread: Callable[[ActiveRun], None] = lambda active: None
        self._lock = lock
        self._loop = asyncio.get_running_loop()
        self._active = active
        self._coroutines = coroutines
        self._processes = processes
        self._log = logger
        self.overdue = OverdueThreads(logger)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._paused: dict[ActiveRun, float | None] = {}  # the seconds that remain of each paused timeout
        self._force_timer: asyncio.TimerHandle | None = None

    async def close(self, workers: BackgroundTasks) -> None:
        """Cancel the workers together with their jobs, and wait until they have exited."""
        for timer in (self._timer, self._force_timer):
            if timer is not None:
                timer.cancel()
        for active in self._active.values():
            active.interrupted = True
        for _ in range(CLOSE_CANCELS_MAX):
            await workers.cancel_and_wait(CANCEL_RETRY_S)
        if workers and not self._loop.is_closed():
            self._enable_force_close()
            await workers.cancel_and_wait(CANCEL_RETRY_S)

    def _enable_force_close(self) -> None:
        """Make the next cancellation close a job's coroutine by force, and log which jobs are still running.

        This is the last resort for jobs that ignore `CancelledError`.
        """
        jobs = ", ".join(describe_job(active.run) for active in self._active.values())
        level = logging.INFO if self.is_development else logging.WARNING  # They run again after the restart.
        self._log.log(level, "force-closing jobs that ignore cancellation: %s", jobs)
        self._coroutines.force_close = True

    def cancel(self, active: ActiveRun) -> bool:
        """Cancel a running job. See `Executor.cancel`."""
        in_thread = active.handler.mode == "thread"
        if not _is_being_stopped(active):
            active.stop = Status.CANCELLED
            if not in_thread:
                self.cancel_worker(active)
        return not in_thread or (active.handler.polls_stop and active not in self.overdue)

    def interrupt(self, active: ActiveRun) -> bool:
        """Stop a running job because the node is shutting down. See `Executor.interrupt`."""
        if self.is_development:
            abandon_pool_threads()  # The job may be waiting in `asyncio.to_thread`.
        if active.handler.polls_stop:  # if it does not stop, its thread is abandoned when coroutines are force-closed
            self._set_deadline(active, time.monotonic() + CLOSE_CANCELS_MAX * CANCEL_RETRY_S)
        elif active.handler.mode == "thread":
            self._log.info("· %s runs in a thread until it ends or the process exits", describe_job(active.run))
            return False
        if not _is_being_stopped(active):  # otherwise it was cancelled or timed out first, and that outcome counts
            active.interrupted = True
            self.cancel(active)
        if self._force_timer is None:
            self._force_timer = self._loop.call_later(
                (CLOSE_CANCELS_MAX - 0.5) * CANCEL_RETRY_S, self._enable_force_close
            )
        return True

    def cancel_worker(self, active: ActiveRun) -> None:
        """Cancel a job's worker, interrupt its child process or abandon its thread. Repeat that until the job ends."""
        if active.handler.mode == "thread":
            self.abandon_thread(active)
        elif not self._processes.interrupt(active) and active.worker is not None:
            active.worker.cancel()
        self._set_deadline(active, time.monotonic() + CANCEL_RETRY_S)

    def start_timeout(self, active: ActiveRun) -> None:
        if active.handler.timeout_ms is not None and active.stop is None:
            self._set_deadline(active, active.started_at + active.handler.timeout_ms / 1000)
        if active.new_timeout is not None:
            self._apply_new_timeout(active)

    def check_timeout(self, active: ActiveRun, ended_at: float) -> None:
        """Mark a run as timed out if its thread has returned after the deadline, but before the loop has noticed."""
        if not active.is_start_reported:
            self.start_timeout(active)
        elif active.new_timeout is not None:
            self._apply_new_timeout(active)
        if active.deadline is not None and active.deadline <= ended_at and _can_time_out(active):
            active.stop = Status.TIMED_OUT

    def replace_timeout(self, running: RunningJob, timeout_ms: int | None) -> None:
        """Replace the timeout of a running job. Implements `TimeoutCallback`."""
        if not isinstance(active := running, ActiveRun):
            return
        if timeout_ms is None:
            active.is_cleaning_up = True
            return
        with self._lock:
            active.new_timeout = time.monotonic() + timeout_ms / 1000, timeout_ms

        def apply() -> None:
            if self._active.get(active.run.job) is active:  # otherwise it has ended, or `start_timeout` follows
                self._apply_new_timeout(active)

        call_on_loop(self._loop, apply)

    def _apply_new_timeout(self, active: ActiveRun) -> None:
        with self._lock:
            new_timeout, active.new_timeout = active.new_timeout, None
        if (
            new_timeout is not None
            and active.stop is Status.CANCELLED
            and not (active.interrupted or _can_time_out(active))
        ):
            # The steps of a `finally` block need more time than it takes to unwind.
            self._processes.postpone_kill(active, new_timeout[0] - time.monotonic())
            self._set_deadline(active, new_timeout[0])
        elif new_timeout is not None and _can_time_out(active):
            deadline, timeout_ms = new_timeout
            active.handler = replace(active.handler, timeout_ms=timeout_ms)
            self._set_deadline(active, deadline)
            if active in self._paused:
                self.pause_timeout(active)

    def pause_timeout(self, active: ActiveRun) -> None:
        self._paused[active] = None if active.deadline is None else active.deadline - time.monotonic()
        active.deadline = None

    def resume_timeout(self, active: ActiveRun, *, restarts: bool) -> None:
        if (remaining_s := self._paused.pop(active)) is not None and _can_time_out(active):
            duration_s = (active.handler.timeout_ms or 0) / 1000 if restarts else remaining_s
            self._set_deadline(active, time.monotonic() + duration_s)

    def _set_deadline(self, active: ActiveRun, at: float) -> None:
        active.deadline = at
        self._arm_timer(at)

    def _arm_timer(self, at: float) -> None:
        """Set the timer so that the deadlines of running jobs are checked no later than the monotonic time `at`."""
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(max(0.0, at - time.monotonic()), self._check_deadlines)

    def _check_deadlines(self) -> None:
        """Cancel the runs whose deadline has passed, and set the timer for the next deadline."""
        self._timer = None
        now = time.monotonic()
        earliest = math.inf
        # Few runs are active, so a scan is cheap. A heap would keep entries for jobs that finished long ago.
        with self._lock:  # A thread must not pass on the slot of a job that is timing out.
            for active in self._active.values():
                if active.deadline is None or active.ended_at:  # `check_timeout` follows the end of a thread's job.
                    continue
                if active.deadline <= now:
                    self._handle_deadline(active, now)
                earliest = min(earliest, active.deadline or math.inf)
        if earliest < math.inf:
            self._arm_timer(earliest)

    def _handle_deadline(self, active: ActiveRun, now: float) -> None:
        if is_timeout := _can_time_out(active):
            active.stop = Status.TIMED_OUT
        if not _is_being_stopped(active):
            active.deadline = None
        elif is_timeout and active.handler.polls_stop:  # Its thread needs time to cancel the coroutine.
            active.deadline = now + CANCEL_RETRY_S
        elif active.handler.mode != "thread" or (active.handler.polls_stop and self._force_timer is not None):
            self.cancel_worker(active)
        else:
            active.deadline = None if self.overdue.release_slot(active) else now + CANCEL_RETRY_S


def _is_being_stopped(active: ActiveRun) -> bool:
    """Return whether a cancellation or a timeout is in effect. A timeout does not extend to the cleanups."""
    return active.stop is not None and not (active.is_cleaning_up and active.stop is Status.TIMED_OUT)


def _can_time_out(active: ActiveRun) -> bool:
    """Return whether the timeout of a run applies. It does after a cancellation that cannot interrupt its thread."""
    is_unstoppable = active.handler.mode == "thread" and not active.handler.polls_stop
    return not active.is_cleaning_up and (active.stop is None or (active.stop is Status.CANCELLED and is_unstoppable))


class OverdueThreads:
    """The threads of one executor that are still running after their job's timeout.

    Python cannot stop a thread. Its job counts as running until the function ends, but another job gets its slot.
    """

    def __init__(self, logger: logging.Logger) -> None:
        self._log = logger
        self._has_released_slot: dict[ActiveRun, bool] = {}
        self._is_full = False

    def __contains__(self, active: ActiveRun) -> bool:
        return active in self._has_released_slot

    def describe(self) -> list[OverdueThread]:
        """Return the threads that are still running, oldest first."""
        runs = [item.run for item in self._has_released_slot if not item.is_finished]
        return [OverdueThread(run.header.task, run.job, run.header.key, is_blocking=True) for run in runs]

    def release_slot(self, active: ActiveRun) -> bool:
        """Release the worker slot of a job that has timed out. Return False if too many threads have done so."""
        released = self._has_released_slot = {
            item: value for item, value in self._has_released_slot.items() if not item.is_finished
        }
        was_full, self._is_full = self._is_full, sum(released.values()) >= ABANDONED_MAX_COUNT
        released[active] = not self._is_full
        if not self._is_full:
            self._log.warning(
                "! %s timed out, but its thread keeps running. The job counts as running until the thread returns",
                describe_job(active.run),
            )
            active.slots.begin_wait(active)
        elif not was_full:
            self._log.warning(
                "! %d threads are still running after their timeouts, so %s and further jobs that time out keep "
                'their worker slots. Give the blocking calls their own timeouts, or use executor="process"',
                ABANDONED_MAX_COUNT,
                describe_job(active.run),
            )
        return not self._is_full
