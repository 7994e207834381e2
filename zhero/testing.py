"""`TestNode`, an isolated node with a controllable clock for an application's tests.

`TestNode.advance` jumps from one due time to the next and runs the jobs that are due, so a week of delays, retries and
schedules takes milliseconds. The engine and the executor are the ones used in production; only the clock differs. Task
code still takes real time, and the clock runs normally between calls of `advance`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import threading
import time
from collections import Counter
from collections.abc import Coroutine, Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

from .cluster.identity import new_id
from .cluster.secrets import generate
from .core.limits import DURATION_MAX_MS
from .core.schema.ids import display_id
from .core.schema.requests import Answer, Call, Enqueue
from .core.schema.timestamps import deadline_after
from .core.schema.values import TaskSpec
from .errors import TaskNotFound
from .node import Node
from .runtime.clock import Clock
from .runtime.driver import Driver
from .runtime.execution.caller_thread import CallerThread
from .runtime.execution.context import RUNNING
from .tasks.middleware import MiddlewareLike, enqueue_middleware
from .tasks.options import duration_ms, timestamp_ms
from .tasks.task import Task
from .views.events import JobEvent
from .views.models import JobView

__all__ = ["TestNode"]

T = TypeVar("T")
FINAL_EVENT_KINDS = frozenset(
    {"succeeded", "failed", "timed_out", "crashed", "discarded", "cancelled", "lost", "skipped"}
)
IDLE_ITERATIONS = 3
"""The number of consecutive event loop iterations without work after which the node counts as idle.

One iteration is not enough, because a job that is waiting needs an iteration to wake up.
"""
SPIN_COUNT = 50
"""How many times the test node checks whether it is idle before it starts to sleep `POLL_S` between checks."""
POLL_S = 0.001
EVENTS_MAX_COUNT = 1_000_000
LIST_TIMEOUT_S = 10.0


class TestNode(Node):
    """A node for a single test. It runs alone, writes no journal, and has a clock that the test can advance.

    Other nodes and clients cannot find it, regardless of the project's settings; the remaining settings still apply.
    Results do not expire, except for tasks with `result_ttl=0`.

    Example:
        ```python
        async with TestNode([send_reminder]) as node:
            job = await send_reminder.options(run_in=timedelta(days=7)).enqueue("ann")
            await node.advance(timedelta(days=7))
            assert await job.result() == "sent"
        ```

    Args:
        tasks: The tasks that the node can run, as for `Node`.
        name: The name of the node.
        workers: The number of jobs that run at once. With 0, no job runs, so that you can inspect the queue with
            `all_jobs` or `enqueued`.
        now: The initial time, as an aware `datetime`. `advance` moves it forward, and `run_at` is relative to it. With
            None, the node starts at the real time, and `run_at` stays relative to the real time even after `advance`.
        middleware: Middleware for enqueues and runs, as for `Node`.
        inline: Whether an enqueue call returns only after the job, and all jobs that the job enqueues, have finished.
            Jobs that are due later still wait.
    """

    __test__ = False  # keeps pytest from collecting this class as a test

    def __init__(
        self,
        tasks: str | Path | ModuleType | Task | Iterable[Any] | None = None,
        *,
        name: str = "test",
        workers: int | None = None,
        now: datetime | None = None,
        middleware: Iterable[MiddlewareLike] = (),
        inline: bool = False,
    ) -> None:
        self._start_at_ms = None if now is None else timestamp_ms(now)
        self._inline = inline
        super().__init__(
            tasks,
            name=name,
            workers=workers,
            cluster=f"test-{new_id().hex()}",
            secret=generate(),
            bind="tcp://127.0.0.1:0",
            advertise="tcp://127.0.0.1:0",
            join=(),
            durability="memory",
            partition="available",
            quorum=0,
            max_running=0,
            middleware=middleware,
        )
        self._lock = threading.Lock()
        self._enqueue_order: dict[str, None] = {}  # Job IDs, as an ordered set.
        self._pending_calls: Counter[str] = Counter()  # the number of unanswered calls, by the id of the calling job
        self._test_thread: CallerThread | None = None  # set by `start`, in a synchronous test

    def start(self) -> None:
        """Start the node for a synchronous test.

        Tasks that are plain functions run in the calling thread, while it waits for a job or advances the clock. They
        can therefore see the test's uncommitted database transaction.
        """
        test_thread = CallerThread()
        super().start()
        if self._test_thread is None:
            self._test_thread = test_thread
            driver = self._running()
            driver.loop.call_soon_threadsafe(driver.run_threads_in, test_thread)

    def learn(self, other: Node) -> None:
        """Add the tasks and middleware of another node to this one. Tasks that this node already has are kept."""
        self._middleware = (*self._middleware, *other._middleware)
        self.around = enqueue_middleware(self._middleware)
        own = self.tasks
        self.set_tasks([*own.values(), *[task for name, task in other.tasks.items() if name not in own]])

    def wait(self, future: concurrent.futures.Future[T], timeout: float | None) -> T:
        """Block until the future completes. If this is the thread that started the node, run jobs while waiting."""
        return future.result(timeout) if self._test_thread is None else self._test_thread.wait(future, timeout)

    def run_sync(self, question: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the node's event loop and return its result. The calling thread can run jobs meanwhile."""
        return self.wait(asyncio.run_coroutine_threadsafe(question, self._running().loop), None)

    def _clock(self) -> Clock:
        return Clock(start_at_ms=self._start_at_ms)

    def wall_ms(self) -> float:
        """Return the current time in milliseconds, which is used to convert `run_at` to a delay.

        This is the time of the test's clock if `now` was given, and the real time otherwise.
        """
        return super().wall_ms() if self._start_at_ms is None else self._running().clock.now_ms()

    def time_of_day_ms(self) -> int:
        """Return the time that schedules use, which `advance` moves forward."""
        return self._running().clock.now_ms()

    def _specs(self) -> list[TaskSpec]:
        """Return the task descriptions, changed so that results are kept for as long as possible.

        Otherwise, advancing the test's clock would make results expire.
        """
        return [
            replace(spec, result_ttl_ms=DURATION_MAX_MS) if spec.result_ttl_ms else spec for spec in super()._specs()
        ]

    async def advance(self, seconds: float | timedelta = 0, *, timeout: float = 10) -> list[JobEvent]:
        """Advance the clock, run each job at its due time, and wait until those jobs have finished.

        This includes retries, runs of periodic tasks, and jobs that other jobs enqueue. A job that waits for the result
        of a job that is due later keeps waiting.

        Args:
            seconds: How far to advance, in seconds or as a `timedelta`. With 0, only the jobs that are due now run.
            timeout: The real time, in seconds, that the jobs of any one due time may take.

        Returns:
            One event for each job that finished, in order. Each has `name`, `kind` (such as "succeeded" or "failed")
            and `error`.

        Raises:
            NotRunning: The node is not running.
            ValueError: `seconds` is negative or is not a duration.
            TimeoutError: Some jobs took longer than `timeout`. The message names them.
        """
        driver = self._running()
        if not driver.is_on_loop:
            return await asyncio.wrap_future(self._advance_on_node_loop(driver, seconds, timeout))
        until_ms = deadline_after(driver.clock.now_ms(), duration_ms(seconds))
        events = self.events(EVENTS_MAX_COUNT)
        while (next_ms := await self._wait_until_idle(driver, timeout)) <= until_ms:
            driver.skip(max(0, next_ms - driver.clock.now_ms()))
        driver.skip(max(0, until_ms - driver.clock.now_ms()))
        return [event for event in events.take() if isinstance(event, JobEvent) and event.kind in FINAL_EVENT_KINDS]

    def advance_sync(self, seconds: float | timedelta = 0, *, timeout: float = 10) -> list[JobEvent]:
        """Advance the clock like `advance`, in a synchronous test whose node was started with `start()`.

        Raises:
            RuntimeError: The call came from the node's event loop, which it would block.
        """
        driver = self._running()
        if driver.is_on_loop:
            raise RuntimeError(
                "advance_sync() would block the event loop of this node: use `await node.advance()` here"
            )
        return self.wait(self._advance_on_node_loop(driver, seconds, timeout), None)

    def enqueued(self, name: str | Task | None = None) -> list[dict[str, Any]]:
        """Return the arguments of the waiting jobs, oldest first. With `workers=0`, these are all enqueued jobs.

        Scheduled runs of periodic tasks are left out. Call this from any thread except the node's event loop.

        Args:
            name: a task or its name; by default, all tasks.

        Raises:
            TaskNotFound: the node has no such task.
            RuntimeError: called on the node's event loop; use `await node.all_jobs()` there.
        """
        driver = self._running()
        if driver.is_on_loop:
            raise RuntimeError("enqueued() would block the event loop of this node: use `await node.all_jobs()` here")
        name = name.name if isinstance(name, Task) else name
        if name is not None and name not in self.tasks:
            raise TaskNotFound(f"no task is named {name!r}; this node has: {', '.join(sorted(self.tasks)) or 'none'}")
        jobs = asyncio.run_coroutine_threadsafe(self.all_jobs(name), driver.loop).result(LIST_TIMEOUT_S)
        periodic = {spec.name for spec in self._specs() if spec.is_periodic}
        with self._lock:
            ordered = [jobs.pop(job) for job in self._enqueue_order if job in jobs]
        # The remaining jobs were created by the node: workflow steps and scheduled runs.
        ordered += [job for _, job in sorted(jobs.items()) if job.name not in periodic]
        return [dict(job.params) for job in ordered]

    def _record_enqueue(self, call: Call) -> None:
        """Record the order in which jobs are enqueued.

        The order cannot be derived from the job ids, because the application can choose its own ids.
        """
        if isinstance(call, Enqueue):
            with self._lock:
                self._enqueue_order.update(dict.fromkeys(display_id(job, call.key) for job, _ in call.jobs))

    def _advance_on_node_loop(
        self, driver: Driver, seconds: float | timedelta, timeout: float
    ) -> concurrent.futures.Future[list[JobEvent]]:
        return asyncio.run_coroutine_threadsafe(self.advance(seconds, timeout=timeout), driver.loop)

    async def ask(self, call: Call) -> Answer:
        """Send a call like `Node.ask`, and record that the current job is waiting for a reply."""
        job_id = _current_job_id()
        self._count_pending_calls(job_id, 1)
        self._record_enqueue(call)
        try:
            answer = await super().ask(call)
        finally:
            self._count_pending_calls(job_id, -1)
        if self._runs_inline(call):
            await self.advance()
        return answer

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """Send a call like `Node.ask_soon`, and record that the current job is waiting for a reply."""
        job_id = _current_job_id()
        self._count_pending_calls(job_id, 1)
        self._record_enqueue(call)
        future = super().ask_soon(call)
        future.add_done_callback(lambda _: self._count_pending_calls(job_id, -1))
        if self._runs_inline(call) and not self._running().is_on_loop:
            self.advance_sync()
        return future

    def _runs_inline(self, call: Call) -> bool:
        """Return whether this call must wait until its jobs have run. With `inline=True`, enqueue calls must do so.

        An enqueue call from inside a job does not wait, because the test's own enqueue call already waits for all jobs.
        """
        return self._inline and isinstance(call, Enqueue) and not _current_job_id()

    def _count_pending_calls(self, job_id: str, delta: int) -> None:
        with self._lock:
            self._pending_calls[job_id] += delta
            if not self._pending_calls[job_id]:
                del self._pending_calls[job_id]

    async def _wait_until_idle(self, driver: Driver, timeout: float) -> int:
        """Wait until the node is idle, and return the next due time on the node's clock."""
        deadline_s, idle_count = time.monotonic() + timeout, 0
        for poll in itertools.count():
            next_ms = driver.idle_until_ms()
            idle_count = 0 if next_ms is None else idle_count + 1
            if next_ms is not None and idle_count >= IDLE_ITERATIONS and not await self._has_runnable_job():
                return next_ms
            if time.monotonic() > deadline_s:
                break
            await asyncio.sleep(0 if poll < SPIN_COUNT else POLL_S)
        # List the waiting jobs as well as the running jobs, because on a busy machine a job may not have started.
        jobs = (await self.all_jobs()).values()
        running = [f"{job.name} ({job.id})" for job in jobs if job.state != "delayed"]
        raise TimeoutError(f"these jobs are still running after {timeout} s: {', '.join(running)}")

    async def _has_runnable_job(self) -> bool:
        """Return whether any running job can make progress. A job that waits for a reply from the node cannot."""
        if not await self.queue_length("processing"):
            return False
        return any(not self._pending_calls[job.id] for job in await self._running_jobs())

    async def _running_jobs(self) -> list[JobView]:
        return [job for job in (await self.all_jobs()).values() if job.state == "running"]


def _current_job_id() -> str:
    """Return the id of the current job, or an empty string outside a job."""
    running = RUNNING.get(None)
    return "" if running is None else display_id(running.run.job, running.run.header.key)
