"""The jobs that are in a durable wait but cannot be suspended, and therefore *wait in memory*.

Such a job releases its slot, its timeout is paused, and its primary shows what it waits for. Each of its waiting
branches sends a `WaitRequest`, and blocks until the executor replies. The branch then *checks* whether its wait is over
or the job can be suspended, and otherwise repeats the request. The executor thus sets the pace of all checks.

When the waiting jobs of one kind reach their bound, their tasks are *full*: the node starts no further job of them.
The jobs that are running by then can still begin to wait, so a bound can be exceeded by the number of slots.
"""

import asyncio
import concurrent.futures
import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from zhero._model.schema.limits import DURATION_MAX_MS, PROGRESS_TEXT_MAX_LENGTH
from zhero._model.schema.payloads import depth_of
from zhero._model.schema.values import Run, Status
from zhero._model.schema.waits import FullTasks, MemoryWait
from zhero._system.concurrency.blocking import running_loop
from zhero._system.concurrency.loops import BackgroundTasks, call_on_loop
from zhero._system.diagnostics.logger import printable
from zhero._system.errors import NotRunning

from .context import RunningJob, WaitReply, WaitRequest, pending_reply
from .failures import escape_surrogates
from .reports import Reports
from .runner import Runner
from .slots import ActiveRun, describe_job
from .thread_jobs import ThreadJobs

COROUTINES_MAX_COUNT = 500
"""The number of coroutines that wait in memory on one node, from which their tasks are full."""
THREADS_MAX_COUNT = 32
"""Like `COROUTINES_MAX_COUNT`, for jobs in threads and for coroutines that keep the thread of a Django connection."""
CHILDREN_MAX_COUNT = 8
"""Like `COROUTINES_MAX_COUNT`, for jobs in child processes."""
CONNECTIONS_MAX_COUNT = 4
"""Like `COROUTINES_MAX_COUNT`, for jobs that keep a connection of SQLAlchemy, whose default pool has 15."""
CHECK_MIN_S = 0.02
CHECK_MAX_S = 1.0
"""The interval between the checks of a job grows to this value, unless `CHECK_RATE` requires a longer one."""
CHECK_RATE = 100
"""The checks per second that all waiting branches on one node share. A check can look up a message."""
LASTING_S = 0.75
"""The time after which an obstacle to a suspension is *lasting*. Until then, a branch may be finishing its work."""
HARMLESS_AFTER_S = 900.0
"""The time after which a wait is harmless to the node even if the job is not dormant, as with a heartbeat."""

_LEAVE_NOW = WaitReply(leave_for_ms=0)


class _Bound(NamedTuple):
    subject: str
    max_count: int


class _Waiter:
    """A job that waits in memory, until it has a slot again.

    Attributes:
        replies: The unanswered requests.
        counted_at: The time up to which `ActiveRun.waited_s` includes this wait.
    """

    def __init__(self, active: ActiveRun, request: WaitRequest) -> None:
        self.active = active
        self.request = request
        self.began_at = self.counted_at = time.monotonic()
        self.is_resuming = self.is_harmless = False
        self.replies: list[concurrent.futures.Future[WaitReply]] = []
        self.timer: asyncio.TimerHandle | None = None

    def clock_offset_ms(self) -> int:
        with suppress(NotRunning):  # A test node that has stopped has no clock.
            return self.active.step_settings().clock_offset_ms
        return 0

    def remaining_s(self) -> float:
        until_ms = self.request.until_ms
        return math.inf if until_ms is None else (until_ms - self.clock_offset_ms()) / 1000 - time.time()

    def count_time(self) -> None:
        counted_at, self.counted_at = self.counted_at, time.monotonic()
        self.active.waited_s += self.counted_at - counted_at

    def reply(self, leave_for_ms: int | None = None) -> None:
        self.count_time()
        if self.timer is not None:
            self.timer.cancel()
        replies, self.replies, self.timer = self.replies, [], None
        for future in replies:
            future.set_result(WaitReply(self.clock_offset_ms(), leave_for_ms))


@dataclass(eq=False, repr=False)
class MemoryWaits:
    """The jobs of one executor that wait in memory. `resumptions` runs the asyncio tasks that acquire their slots.

    Attributes:
        full_tasks: Each change replaces this mapping, and then calls `on_full_tasks_changed`.
    """

    _runner: Runner
    _threads: ThreadJobs
    _reports: Reports
    _resumptions: BackgroundTasks
    _on_full_tasks_changed: Callable[[], None]
    _log: logging.Logger

    def __post_init__(self) -> None:
        self.full_tasks: FullTasks = {}
        self._loop = asyncio.get_running_loop()
        self._waiters: dict[ActiveRun, _Waiter] = {}
        self._lasting: dict[str, str] = {}  # the latest lasting obstacle of each task
        self._logged_full: set[str] = set()
        self._stop_at: float | None = None
        self._is_closed = False

    def request(self, running: RunningJob, request: WaitRequest | None) -> concurrent.futures.Future[WaitReply]:
        """Begin, continue or end the wait of a job, from any thread. Implements `WaitCallback`."""
        assert isinstance(running, ActiveRun)
        future = pending_reply()
        if self._is_closed:
            future.set_result(_LEAVE_NOW)
            return future
        if running_loop() is self._loop and (waiter := self._waiters.get(running)) is not None:
            waiter.count_time()  # A coroutine can finish before the loop handles its request.
        call_on_loop(self._loop, self._handle, running, request, future)
        return future

    def _handle(
        self, active: ActiveRun, request: WaitRequest | None, future: concurrent.futures.Future[WaitReply]
    ) -> None:
        self._threads.collect()  # A thread may have begun the job, whose timeout must start before it is paused.
        waiter = self._waiters.get(active)
        if self._is_closed or active.is_finished or active.stop is not None:
            self.end(active)
            future.set_result(_LEAVE_NOW)
        elif request is not None:
            self._wait(waiter or self._begin(active, request), request, future)
        else:
            assert waiter is not None
            self._resume(waiter, future)

    # --- waiting ------------------------------------------------------------------------------------------------------

    def _begin(self, active: ActiveRun, request: WaitRequest) -> _Waiter:
        waiter = self._waiters[active] = _Waiter(active, request)
        self._runner.stopper.pause_timeout(active)
        self._reports.add_wait(active, _describe(waiter))
        self._update_full_tasks()  # before the next job gets the slot
        active.slots.begin_wait(active)
        return waiter

    def _wait(self, waiter: _Waiter, request: WaitRequest, future: concurrent.futures.Future[WaitReply]) -> None:
        active = waiter.active
        waiter.replies.append(future)
        is_harmless = request.is_dormant or time.monotonic() - waiter.began_at >= HARMLESS_AFTER_S
        if (request, is_harmless) != (waiter.request, waiter.is_harmless):
            waiter.request, waiter.is_harmless = request, is_harmless
            self._reports.add_wait(active, _describe(waiter))
            self._update_full_tasks()
        if waiter.timer is not None:  # Another branch of the job has set it.
            return
        delay_s = max(CHECK_MIN_S, min(self._interval_s(waiter), waiter.remaining_s()))
        waiter.timer = self._loop.call_later(delay_s, self._check, waiter)

    def _update_full_tasks(self) -> None:
        groups: dict[_Bound, list[Run]] = {}
        for waiter in self._waiters.values():
            for bound in _bounds_of(waiter):
                groups.setdefault(bound, []).append(waiter.active.run)
        full_tasks: dict[str, int] = {}
        for bound, runs in groups.items():
            for run in runs if len(runs) >= bound.max_count else ():
                task = run.header.task
                full_tasks[task] = max(full_tasks.get(task, 0), depth_of(run.header.carried))
                if task not in self._logged_full:
                    self._logged_full.add(task)
                    self._log.warning(
                        "! %d %s wait in memory, so this node starts no further job of the task %s until there is "
                        "room. `zhero job ID` shows why a job cannot be suspended. This is logged once for each task",
                        len(runs),
                        bound.subject,
                        printable(task),
                    )
        if full_tasks != self.full_tasks:
            self.full_tasks = full_tasks
            self._on_full_tasks_changed()

    def _interval_s(self, waiter: _Waiter) -> float:
        if self._stop_at is not None and self._leave_for_ms(waiter) is not None:
            return 0.0
        branch_count = sum([item.request.branch_count for item in self._unfinished()])
        return max(min((time.monotonic() - waiter.began_at) / 2, CHECK_MAX_S), branch_count / CHECK_RATE)

    def _unfinished(self) -> list[_Waiter]:
        """Return the waiting jobs. Forget those that could not end their waits, as after the crash of a child."""
        for active in [active for active in self._waiters if active.is_finished]:
            self.end(active)
        return [*self._waiters.values()]

    def _check(self, waiter: _Waiter) -> None:
        run, obstacle = waiter.active.run, waiter.request.obstacle
        if self._is_lasting(waiter):
            if run.header.task not in self._lasting:
                text = "· %s waits in memory and is not suspended, because %s. This is logged once for each task"
                self._log.info(text, describe_job(run), printable(obstacle))
            self._lasting[run.header.task] = obstacle
        waiter.reply(self._leave_for_ms(waiter))

    def check_all(self) -> bool:
        """Make every waiting job check its waits now. Return whether there is such a job."""
        waiters = [waiter for waiter in self._unfinished() if not waiter.is_resuming]
        for waiter in waiters:
            self._check(waiter)
        return bool(waiters)

    def _is_lasting(self, waiter: _Waiter) -> bool:
        is_known = self._lasting.get(waiter.active.run.header.task) == waiter.request.obstacle
        return is_known or time.monotonic() - waiter.began_at >= LASTING_S

    def _leave_for_ms(self, waiter: _Waiter) -> int | None:
        """Decide whether a job must end its run. See `WaitReply`."""
        if not self._runner.may_start_run(waiter.active.run):
            return 0
        if not self._is_lasting(waiter):
            return None
        if (caller := self._threads.caller) is not None and waiter.active.code == caller.thread_id:
            return DURATION_MAX_MS  # The job blocks the test that would end its wait.
        # No other node and no journal can take the job. It stays if its wait ends in time. Otherwise it must neither
        # delay the exit nor start here again.
        if self._stop_at is not None and (drain_s := self._stop_at - time.monotonic()) < waiter.remaining_s():
            return max(0, math.ceil(1000 * drain_s))
        return None

    @property
    def without_slot_count(self) -> int:
        return sum([not waiter.active.has_slot for waiter in self._unfinished()])

    # --- the end of a wait --------------------------------------------------------------------------------------------

    def _resume(self, waiter: _Waiter, future: concurrent.futures.Future[WaitReply]) -> None:
        active = waiter.active
        waiter.reply()
        waiter.replies.append(future)
        waiter.is_resuming = True
        self._resumptions.start(active.slots.end_wait(active)).add_done_callback(lambda _: self.end(active))

    def end(self, active: ActiveRun) -> bool:
        """End the wait of a job that has its slot again or must stop. Return False if the job does not wait."""
        if (waiter := self._waiters.pop(active, None)) is not None:
            # Such a wait takes the place of a suspension, after which a new run has the whole timeout.
            self._runner.stopper.resume_timeout(active, restarts=time.monotonic() - waiter.began_at >= LASTING_S)
            if not (active.is_finished or self._is_closed):
                self._reports.add_wait(active, None)
            waiter.reply()
            if self.full_tasks and not self._is_closed:
                self._update_full_tasks()
        return waiter is not None

    def stop_within(self, drain_s: float) -> None:
        """Make the jobs leave, because the node begins a graceful shutdown."""
        self._stop_at = time.monotonic() + drain_s
        if self._waiters:  # The engine first decides whether the jobs can continue elsewhere.
            self._loop.call_later(CHECK_MIN_S, self.check_all)

    def close(self) -> None:
        self._is_closed = True
        for active in [*self._waiters]:
            self.end(active)

    # --- test support -------------------------------------------------------------------------------------------------

    def __contains__(self, active: ActiveRun) -> bool:
        return active in self._waiters

    def is_idle(self, active: ActiveRun) -> bool:
        """Return whether a running job only waits, in memory or for another job."""
        if (waiter := self._waiters.get(active)) is None:
            return not active.has_slot and active.stop is not Status.CANCELLED  # A cancelled job is unwinding.
        is_blocked = not waiter.is_resuming and len(waiter.replies) >= waiter.request.branch_count
        return is_blocked and self._is_lasting(waiter)

    def deadline_ms(self) -> int | None:
        """Return the time of day at which the first wait ends, or None."""
        return min(filter(None, [waiter.request.until_ms for waiter in self._unfinished()]), default=None)


def _bounds_of(waiter: _Waiter) -> Iterator[_Bound]:
    """Yield the bounds towards which a waiting job counts."""
    mode, calls = waiter.active.handler.mode, waiter.active.sync_calls
    if mode == "thread" or (calls is not None and calls.keeps_connection):
        yield _Bound("jobs with a thread", THREADS_MAX_COUNT)
    elif mode == "process":
        yield _Bound("jobs in child processes", CHILDREN_MAX_COUNT)
    else:
        yield _Bound("coroutines", COROUTINES_MAX_COUNT)
    if waiter.request.has_connection and mode != "process":  # A child process has its own pool.
        yield _Bound("jobs with a database connection", CONNECTIONS_MAX_COUNT)


def _describe(waiter: _Waiter) -> MemoryWait:
    request = waiter.request
    harmless_ms = int(max(0, min(1000 * waiter.remaining_s(), DURATION_MAX_MS))) if waiter.is_harmless else 0
    redactor = waiter.active.redactor()  # The key of a message may be a sensitive argument.
    text, obstacle = (
        escape_surrogates(redactor.redact(item) if redactor else item)[:PROGRESS_TEXT_MAX_LENGTH]
        for item in (request.text, request.obstacle)
    )
    return MemoryWait(text, obstacle, request.until_ms or 0, request.is_for_message, harmless_ms)
