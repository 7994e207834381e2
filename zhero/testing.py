"""For the tests of applications: a node of its own for each test, whose time passes at once.

A reminder that is due in a week, a retry after ten minutes, a report every night: `TestNode.advance` goes from one
moment at which something is due to the next, and lets all run that is due then, so a week takes milliseconds. It is the
node that runs in production, with the same engine and executor; only its clock is moved. What handlers do takes the
time that it takes, and between two calls time passes as ever.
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
from .core.limits import SPAN_MAX_MS
from .core.schema.requests import Answer, Call, Enqueue
from .core.schema.values import TaskSpec, after, shown_id
from .errors import TaskNotFound
from .node import Node
from .runtime.clock import Clock
from .runtime.driver import Driver
from .runtime.execution.caller_thread import CallerThread
from .runtime.execution.handlers import RUNNING
from .tasks.middleware import Around, around_enqueues
from .tasks.options import instant_ms, span_ms
from .tasks.task import Task
from .views.events import JobEvent
from .views.models import JobView

__all__ = ["TestNode"]

T = TypeVar("T")
ENDS = frozenset({"succeeded", "failed", "timed_out", "crashed", "discarded", "cancelled", "lost", "skipped"})
QUIET_TURNS = 3
"""Turns of the loop in a row without anything to do: a job that was told the result of another goes on in the next."""
SPINS = 50
"""So often it is looked in each turn whether all has ended; then every `LOOK_S`."""
LOOK_S = 0.001
ENDS_KEPT = 1_000_000
ANSWER_S = 10.0


class TestNode(Node):
    """A node for one test: it works alone, keeps nothing, and its time can be moved on.

    No other node or client finds it, whatever the project's settings say; the rest of them holds. Results are kept as
    long as it runs, where they are kept at all.

    Args:
        tasks: as those of `Node`.
        name: as handlers see it.
        workers: jobs run at once; 0: none, so that what is enqueued can be looked at with `all_jobs`.
        now: the time of day at which it starts, as an aware datetime; from there `advance` moves it on, and `run_at` is
            measured by it. None: the real one, for `run_at` also after an `advance`.
        middleware: as that of `Node`.
        inline: an enqueue returns when its job has ended, with all that this has enqueued; but what is due later.
    """

    __test__ = False  # for pytest, which takes classes of such names for tests

    def __init__(
        self,
        tasks: str | Path | ModuleType | Task | Iterable[Any] | None = None,
        *,
        name: str = "test",
        workers: int | None = None,
        now: datetime | None = None,
        middleware: Iterable[Around] = (),
        inline: bool = False,
    ) -> None:
        self._begins_ms = None if now is None else instant_ms(now)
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
        self._asking: Counter[str] = Counter()  # job -> its questions that have no answer yet
        self._caller: CallerThread | None = None  # of a synchronous test

    def start(self) -> None:
        """As that of `Node`. Plain functions run in this thread, when it waits for a job or lets time pass.

        So they see what the test has written in a database transaction of its own.
        """
        caller = CallerThread()
        super().start()
        if self._caller is None:
            self._caller = caller
            driver = self._running()
            driver.loop.call_soon_threadsafe(driver.run_threads_in, caller)

    def learn(self, other: Node) -> None:
        """Have the tasks and the middleware of that node, too."""
        self._middleware = (*self._middleware, *other._middleware)
        self.around = around_enqueues(self._middleware)
        own = self.tasks
        self.set_tasks([*own.values(), *[task for name, task in other.tasks.items() if name not in own]])

    def wait(self, future: concurrent.futures.Future[T], timeout: float | None) -> T:
        """As that of `Node`; in the thread that started this one jobs run meanwhile."""
        return future.result(timeout) if self._caller is None else self._caller.wait(future, timeout)

    def run_sync(self, question: Coroutine[Any, Any, T]) -> T:
        """As that of `Node`; it runs on the node's loop, so that jobs can run in this thread meanwhile."""
        return self.wait(asyncio.run_coroutine_threadsafe(question, self._running().loop), None)

    def _clock(self) -> Clock:
        return Clock(begins_ms=self._begins_ms)

    def wall_ms(self) -> float:
        """As that of `Node`; by the test's own time, where it has one."""
        return super().wall_ms() if self._begins_ms is None else self._running().clock.now_ms()

    def time_of_day_ms(self) -> int:
        """As that of `Node`; it passes with `advance`."""
        return self._running().clock.now_ms()

    def _specs(self) -> list[TaskSpec]:
        """Results are kept to the end, or after a day that took no time they would be gone."""
        return [replace(spec, result_ttl_ms=SPAN_MAX_MS) if spec.result_ttl_ms else spec for spec in super()._specs()]

    async def advance(self, seconds: float | timedelta = 0, *, timeout: float = 10) -> list[JobEvent]:
        """Let time pass at once: what is due by then runs, each at its time, and has ended when this returns.

        So have the jobs that these enqueue, retries, and each round of periodic tasks. A job that waits for the result
        of one that is due later still waits.

        Args:
            seconds: how long; 0: only what is due now.
            timeout: seconds, as they really pass, that whatever is due at one moment may take.

        Returns:
            How jobs have ended meanwhile, in that order: `name`, `kind` ("succeeded", "failed", ...), `error`.

        Raises:
            NotRunning: the node does not run.
            ValueError: that is no span, or less than nothing.
            TimeoutError: something runs for longer; it says what.
        """
        driver = self._running()
        if not driver.is_here:
            return await asyncio.wrap_future(self._advance_there(driver, seconds, timeout))
        until_ms = after(driver.clock.now_ms(), span_ms(seconds))
        events = self.events(ENDS_KEPT)
        while (next_ms := await self._rest(driver, timeout)) <= until_ms:
            driver.skip(max(0, next_ms - driver.clock.now_ms()))
        driver.skip(max(0, until_ms - driver.clock.now_ms()))
        return [event for event in events.take() if isinstance(event, JobEvent) and event.kind in ENDS]

    def advance_sync(self, seconds: float | timedelta = 0, *, timeout: float = 10) -> list[JobEvent]:
        """The same for synchronous tests, whose node was started with `start()`.

        Raises:
            RuntimeError: called on the node's own loop, which would have to turn meanwhile.
        """
        driver = self._running()
        if driver.is_here:
            raise RuntimeError("advance_sync() would block the loop of this node: await node.advance() here")
        return self.wait(self._advance_there(driver, seconds, timeout), None)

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
        if driver.is_here:
            raise RuntimeError("enqueued() would block the loop of this node: await node.all_jobs() here")
        name = name.name if isinstance(name, Task) else name
        if name is not None and name not in self.tasks:
            raise TaskNotFound(f"no task is named {name!r}; this node has: {', '.join(sorted(self.tasks)) or 'none'}")
        jobs = asyncio.run_coroutine_threadsafe(self.all_jobs(name), driver.loop).result(ANSWER_S)
        periodic = {spec.name for spec in self._specs() if spec.is_periodic}
        with self._lock:
            ordered = [jobs.pop(job) for job in self._enqueue_order if job in jobs]
        # What remains was created by the node: workflow steps and scheduled runs.
        ordered += [job for _, job in sorted(jobs.items()) if job.name not in periodic]
        return [dict(job.params) for job in ordered]

    def _record(self, call: Call) -> None:
        """Remember the order of enqueues, which IDs chosen by the application do not reveal."""
        if isinstance(call, Enqueue):
            with self._lock:
                self._enqueue_order.update(dict.fromkeys(shown_id(job, call.key) for job, _ in call.jobs))

    def _advance_there(
        self, driver: Driver, seconds: float | timedelta, timeout: float
    ) -> concurrent.futures.Future[list[JobEvent]]:
        return asyncio.run_coroutine_threadsafe(self.advance(seconds, timeout=timeout), driver.loop)

    async def ask(self, call: Call) -> Answer:
        """As that of `Node`; it is known which jobs wait for an answer."""
        asker = _asker()
        self._count(asker, 1)
        self._record(call)
        try:
            answer = await super().ask(call)
        finally:
            self._count(asker, -1)
        if self._runs_inline(call):
            await self.advance()
        return answer

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """The same from any thread."""
        asker = _asker()
        self._count(asker, 1)
        self._record(call)
        future = super().ask_soon(call)
        future.add_done_callback(lambda _: self._count(asker, -1))
        if self._runs_inline(call) and not self._running().is_here:
            self.advance_sync()
        return future

    def _runs_inline(self, call: Call) -> bool:
        """Whether its jobs are to run first. What a job enqueues has run when the enqueue of that one returns."""
        return self._inline and isinstance(call, Enqueue) and not _asker()

    def _count(self, asker: str, more: int) -> None:
        with self._lock:
            self._asking[asker] += more
            if not self._asking[asker]:
                del self._asking[asker]

    async def _rest(self, driver: Driver, timeout: float) -> int:
        """Until there is nothing to do; returns when there will be, on the node's clock."""
        late_s, quiet = time.monotonic() + timeout, 0
        for look in itertools.count():
            next_ms = driver.rests_until_ms()
            quiet = 0 if next_ms is None else quiet + 1
            if next_ms is not None and quiet >= QUIET_TURNS and not await self._goes_on():
                return next_ms
            if time.monotonic() > late_s:
                break
            await asyncio.sleep(0 if look < SPINS else LOOK_S)
        jobs = (await self.all_jobs()).values()  # on a busy machine one may not have begun yet
        running = [f"{job.name} ({job.id})" for job in jobs if job.state != "delayed"]
        raise TimeoutError(f"after {timeout} s these still run: {', '.join(running)}")

    async def _goes_on(self) -> bool:
        """Whether any job that has waited for another was told the result, and has not woken up yet."""
        if not await self.queue_length("processing"):
            return False
        return any(not self._asking[job.id] for job in await self._running_jobs())

    async def _running_jobs(self) -> list[JobView]:
        return [job for job in (await self.all_jobs()).values() if job.state == "running"]


def _asker() -> str:
    """Id of the job that this code is in; empty: none."""
    running = RUNNING.get(None)
    return "" if running is None else shown_id(running.run.job, running.run.header.key)
