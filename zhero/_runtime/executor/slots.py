"""Limit how many jobs run at once, and decide which job gets the next free slot.

A worker coroutine holds one slot while it runs jobs. A worker without work releases its slot and sleeps. Such a worker
is called *parked*. A worker that takes a plain function passes its slot to a thread (`thread_jobs.py`), and parks too.

A job that waits for another job's result releases its slot. Otherwise, on a node with one slot, the other job could
never start. When the result arrives, the waiting job gets a slot before any new job does. That slot goes to the job,
not to one of its waits: all asyncio tasks and threads of the job continue with it. A job that waits in
memory (`memory_waits.py`) releases and regains its slot in the same way.

Invariant: at most `count` jobs run at once. Jobs that wait without a slot or have been asked to stop do not count.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextvars import Context
from typing import Any, Protocol

from zhero._model.rules.erasures import Erasures
from zhero._model.schema.ids import JobId, display_id
from zhero._model.schema.values import ProgressReport, Run
from zhero._system.diagnostics.logger import printable

from .batch_calls import BatchRun
from .context import RunningJob
from .handlers import Handler
from .prefetch import Prefetch

QUEUE_CHECK_S = 0.1
"""Interval at which the executor looks for prefetched jobs that have waited since the previous check.

Such jobs go back to their primaries, because the jobs before them take longer than expected.
"""
OVERRUN_S = 0.01
"""A running job overruns if it takes this much longer than twice the mean run time."""


class ThreadCalls(Protocol):
    """What a waiting job needs of `SyncCalls` in `django_threads.py`."""

    @property
    def keeps_connection(self) -> bool: ...

    def begin_wait(self) -> None: ...


class ActiveRun(RunningJob):
    """The state of one execution of a job, from its start until it is reported as finished.

    Attributes:
        slots: The slot pool in which the job runs.
        is_cleaning_up: Whether the task's function has ended, so that its timeout no longer applies.
        has_slot: Whether the job holds a slot. Every job holds a slot when it starts.
        wait_count: The number of the job's asyncio tasks or threads that are waiting for other jobs.
        is_finished: Whether the job has finished running.
        worker: The asyncio task that runs the job, or None if the job is in a thread.
        is_in_pool: Whether the job occupies a thread of the `JobThreadPool`.
        ended_at: When the job's function returned in its thread, or 0. The loop learns of that later.
        context: The context of a function that has returned an awaitable. The attribute is missing otherwise.
        code: The job's coroutine, or the id of its thread while the function runs. None if the job has neither.
        start_by: The `time.monotonic` time at which the job expires unless it has started, or None.
        is_start_reported: Whether the job has been added to `Reports.started`.
        taken_at: When the job got its slot. A job in a thread or a child process starts later.
        deadline: The `time.monotonic` time at which the job times out or is cancelled again, or None.
        new_timeout: The deadline and the milliseconds of a `set_timeout` call that the loop has not applied, or None.
        waited_s: How long the job has waited in memory, which does not count as run time.
        progress: The latest report of the job's progress and wait. The attribute is missing until the first one.
        sync_calls: In a Django process, the job's `sync_to_async` calls once it has made one. Otherwise None.
    """

    __slots__ = (
        "code",
        "context",
        "deadline",
        "ended_at",
        "handler",
        "has_slot",
        "is_cleaning_up",
        "is_finished",
        "is_in_pool",
        "is_start_reported",
        "new_timeout",
        "progress",
        "slots",
        "start_by",
        "started_at",
        "sync_calls",
        "taken_at",
        "wait_count",
        "waited_s",
        "worker",
    )

    context: Context
    progress: ProgressReport

    def __init__(
        self,
        run: Run,
        node: Any,
        handler: Handler,
        worker: asyncio.Task[None] | None,
        slots: Slots,
        start_by: float | None,
    ) -> None:
        # Calling super().__init__ would add a tenth to the cost of a job that does nothing.
        self.run = run
        self.node = node
        self.zone = handler.zone
        self.sensitive = handler.sensitive_in(run) if run.header.sensitive else handler.sensitive
        self.reported = self.interrupted = self.must_yield = False
        self.stop = self.notes = self.output = None
        self.slots = slots
        self.has_slot = True
        self.wait_count = 0
        self.waited_s = self.ended_at = 0.0
        self.is_finished = self.is_in_pool = self.is_cleaning_up = False
        self.handler = handler
        self.worker = worker
        self.start_by = start_by
        self.started_at = self.taken_at = time.monotonic()
        self.is_start_reported = False
        self.deadline: float | None = None
        self.new_timeout: tuple[float, int] | None = None
        self.code: Any = None
        self.sync_calls: ThreadCalls | None = None

    @property
    def is_last_attempt(self) -> bool:
        return not self.handler.has_retries_left(self.run)

    def is_erased(self) -> bool:
        of_node: Callable[[], Erasures] = getattr(self.node, "_erasures", Erasures)
        if not (erasures := of_node()):
            return False
        started_at_ms = int(1_000 * (time.time() - (time.monotonic() - self.started_at)))
        runs = [*self.run.items.values()] if isinstance(self.run, BatchRun) else [self.run]
        return all(erasures.removes(run.job, run.header.carried, started_at_ms) for run in runs)


def describe_job(run: Run) -> str:
    if isinstance(run, BatchRun) and len(run.items) != 1:
        return printable(f"a call with {len(run.items)} jobs ({run.header.task})")
    run = next(iter(run.items.values())) if isinstance(run, BatchRun) else run
    return printable(f"job {display_id(run.job, run.header.key)} ({run.header.task})")


class Slots:
    """One slot pool of an executor, which limits how many jobs run at once. Each queue that a node lists has its own.

    Args:
        count: The number of slots.
        lock: See `SlotPools.lock`.
        start_worker: Starts a new worker coroutine for this pool. A slot has already been reserved for that worker.
        on_waiting_changed: Called when the number of jobs that wait for other jobs changes.

    Attributes:
        queue: The jobs that are waiting to start.
        resuming: The jobs that are waiting to get a slot back, in order. Each future completes when its job's turn
            has come.
        start_by: The `time.monotonic` deadlines of the queued jobs that expire.
        active_count: The number of the pool's jobs that the loop has registered as running.
        taken_count: The number of jobs that threads have taken from `queue`.
        registered_count: How many of these the loop has registered.
        off_loop_count: The number of the pool's jobs that are running in threads and child processes.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        count: int,
        lock: threading.RLock,
        start_worker: Callable[[Slots], None],
        on_waiting_changed: Callable[[], None],
    ) -> None:
        self.count = self.free = count
        self.lock = lock
        self.queue: deque[Run] = deque()
        self.start_by: dict[JobId, float] = {}
        self.prefetch = Prefetch(count)
        self.active_count = self.taken_count = self.registered_count = 0
        self.off_loop_count = 0
        self.waiting_count = 0  # runs without a slot
        self.parked: list[asyncio.Future[None]] = []
        self.resuming: dict[ActiveRun, asyncio.Future[None]] = {}
        self.loop = loop
        self._start_worker = start_worker
        self._on_waiting_changed = on_waiting_changed
        self.is_closed = False

    def close(self) -> None:
        """Drop the queued jobs, which have not started yet."""
        # A running job that released its slot to wait for another job can still continue. It gets a slot when a worker
        # exits.
        self.is_closed = True
        self.clear()

    def clear(self) -> None:
        with self.lock:
            self.queue.clear()
            self.start_by.clear()

    @property
    def held_count(self) -> int:
        """The number of the pool's jobs that are queued or running, or whose outcome the loop has not collected."""
        return len(self.queue) + self.taken_count - self.registered_count + self.active_count

    def is_next(self, handler: Handler) -> bool:
        """Return whether the first queued job belongs to a task."""
        with self.lock:
            return bool(self.queue) and self.queue[0].header.task == handler.name

    def activate_worker(self) -> None:
        """Give a free slot to the worker that became idle most recently, or to a new worker if no worker is idle."""
        self.free -= 1
        while self.parked:
            if _grant(self.parked.pop()):
                return
        self._start_worker(self)

    def release(self) -> None:
        """Release a slot. A job that has finished waiting for another job gets it before any queued job."""
        while self.resuming:
            active = next(iter(self.resuming))
            self.resuming.pop(active).set_result(None)
            if self._needs_slot(active):
                self._resume(active)
                return
        self.free += 1
        if self.queue:
            self.activate_worker()

    async def park(self) -> None:
        """Make an idle worker, which must not hold a slot, sleep until it is given one."""
        waiter = self.loop.create_future()
        self.parked.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():
                self.release()
            elif waiter in self.parked:
                self.parked.remove(waiter)
            raise

    def begin_wait(self, active: ActiveRun) -> None:
        """Record that a running job has started to wait for another job, and release the waiting job's worker slot."""
        active.wait_count += 1
        with self.lock:
            if not active.has_slot or active.is_finished:
                return
            active.has_slot = False
        if active.sync_calls is not None:
            active.sync_calls.begin_wait()
        self.waiting_count += 1
        self.release()
        self._on_waiting_changed()

    async def end_wait(self, active: ActiveRun) -> None:
        """Record that a job has finished waiting for another job, and acquire a worker slot so that it can continue.

        No slot is acquired if the job still waits for other jobs, or if it has been asked to stop.
        """
        active.wait_count -= 1
        if not self._needs_slot(active):
            return
        if self.free:
            self.free -= 1
            self._resume(active)
            return
        turn = self.resuming.setdefault(active, self.loop.create_future())
        cancellation = None
        while not turn.done():
            try:
                await asyncio.shield(turn)
            except asyncio.CancelledError as error:
                if active.stop is not None or self.is_closed:
                    raise
                cancellation = error  # for example a timeout inside the job, which continues and so needs a slot
        if cancellation is not None:
            raise cancellation

    def _resume(self, active: ActiveRun) -> None:
        active.has_slot = True
        self.waiting_count -= 1
        self._on_waiting_changed()

    def _needs_slot(self, active: ActiveRun) -> bool:
        # A run that was asked to stop unwinds without a slot, so that it need not wait for other jobs to finish.
        can_proceed = active.has_slot or active.wait_count or active.is_finished or active.stop is not None
        return not can_proceed and not self.is_closed


class SlotPools:
    """All slot pools of an executor, with the jobs that wait in them and the capacity that they offer.

    Args:
        active: A live view of the running jobs, oldest first.
        wake: Notifies the driver that a capacity has changed.

    Attributes:
        lock: A thread holds this lock while it takes a queued job into the slot of its last job. The loop holds it to
            inspect or remove queued jobs, and to take a slot from a running job.
        congested: The pools in which a job has been waiting for a slot since the previous check.
    """

    def __init__(
        self,
        sizes: Mapping[str, int],
        active: Mapping[JobId, ActiveRun],
        start_worker: Callable[[Slots], None],
        wake: Callable[[], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.lock = threading.RLock()
        self.by_name = {name: Slots(self._loop, count, self.lock, start_worker, wake) for name, count in sizes.items()}
        self.congested: list[Slots] = []
        self._active = active
        self._wake = wake
        self._queue_timer: asyncio.Handle | None = None
        self._last_queued: dict[Slots, Run] = {}  # the end of each pool's queue at the last check

    def close(self) -> None:
        if self._queue_timer is not None:
            self._queue_timer.cancel()
        for slots in self.by_name.values():
            slots.close()

    def add(self, runs: list[Run]) -> bool:
        """Queue jobs, which start in order as worker slots become free. Return whether one of the jobs starts now."""
        starts_job = False
        for run in runs:
            slots = self.by_name[run.pool]
            if run.expires_in_ms is not None:  # first, because a thread can take the job at once
                slots.start_by[run.job] = time.monotonic() + run.expires_in_ms / 1000
            slots.queue.append(run)
            prefetch = slots.prefetch
            prefetch.submitted_count += 1
            if prefetch.submitted_count > prefetch.probe_count:
                prefetch.end_probe(time.monotonic())
            if slots.free:
                starts_job = True
                slots.activate_worker()
            elif self._queue_timer is None:
                self._queue_timer = self._loop.call_soon(self._check_queues)
        return starts_job

    def clear(self) -> None:
        """Drop the queued jobs after the node has left the cluster. Other nodes will run them."""
        for slots in self.by_name.values():
            slots.clear()

    def take(self, job: JobId) -> Run | None:
        """Remove and return the run of `job` that is waiting for a worker slot, or None if there is none.

        The caller must hold `lock`.
        """
        for slots in self.by_name.values():
            for index, run in enumerate(slots.queue):
                if run.job == job:
                    del slots.queue[index]
                    slots.start_by.pop(job, None)
                    return run
        return None

    def is_running(self, active: ActiveRun) -> bool:
        """Return whether a job runs in one of these pools, even if it is not registered yet. Any thread may ask."""
        return not active.is_finished and self.by_name.get(active.run.pool) is active.slots

    def _check_queues(self) -> None:
        previous = self._last_queued
        with self.lock:
            self._last_queued = {slots: slots.queue[-1] for slots in self.by_name.values() if slots.queue}
            self.congested = [slots for slots, last in previous.items() if any(run is last for run in slots.queue)]
        self._queue_timer = self._loop.call_later(QUEUE_CHECK_S, self._check_queues) if self._last_queued else None
        if self.congested:
            self._wake()

    def take_surplus(self, can_return: Callable[[JobId], bool]) -> list[JobId]:
        """Remove and return the queued jobs that the congested pools no longer want, if `can_return` accepts them.

        Call `capacities` first. These jobs are not reported as finished.
        """
        jobs: list[JobId] = []
        with self.lock:
            for slots in self.congested:
                runs, wanted_count = list(slots.queue), slots.free + slots.prefetch.count
                slots.queue.clear()
                for position, run in enumerate(runs):
                    if position >= wanted_count and can_return(run.job):
                        jobs.append(run.job)
                        slots.start_by.pop(run.job, None)
                    else:
                        slots.queue.append(run)
        self.congested = []
        return jobs

    def capacities(self, freed_at: float = 0.0) -> list[tuple[str, int, int]]:
        """Return each pool's name, how many unfinished jobs it accepts now, and how many of these are prefetched.

        `freed_at` is the time of the first report since the last call, or 0 for the current time.
        """
        capacities: list[tuple[str, int, int]] = []
        for name, slots in self.by_name.items():
            prefetch = slots.prefetch
            if prefetch.ended_count < prefetch.submitted_count:  # otherwise the pool has been idle since the last call
                now = time.monotonic()
                prefetch.update(
                    slots.held_count,
                    freed_at or now,
                    now,
                    is_stalled=slots.active_count > slots.count // 4 and self._is_stalled(slots, now),
                    is_on_loop=not slots.off_loop_count,
                )
            ahead = prefetch.count
            capacities.append((name, slots.count + slots.waiting_count + ahead, ahead))
        return capacities

    def _is_stalled(self, slots: Slots, now: float) -> bool:
        """Return whether more than a quarter of a pool's slots have a job that overruns."""
        started_by, count = now - 2 * slots.prefetch.mean_s - OVERRUN_S, 0
        for active in self._active.values():  # oldest first
            if active.taken_at > started_by:
                break
            is_running = active.slots is slots and active.has_slot and not active.ended_at
            count += is_running and active.taken_at + active.waited_s <= started_by
            if count > slots.count // 4:
                return True
        return False

    @property
    def waiting_count(self) -> int:
        """The number of running jobs that are waiting without a slot."""
        return sum([slots.waiting_count for slots in self.by_name.values()])

    @property
    def has_queued(self) -> bool:
        """Whether a job is waiting for a worker slot."""
        return any(slots.queue for slots in self.by_name.values())


def _grant(waiter: asyncio.Future[None]) -> bool:
    """Give a worker slot to the code that awaits the future `waiter`. Return False if that future was cancelled."""
    if waiter.done():
        return False
    # From this moment the waiter owns the slot, and must release the slot if it can no longer use it. So: slots = free
    # + held by workers + granted to waiters.
    waiter.set_result(None)
    return True
