"""The real side of the model test: tasks that are built from the model's definitions, and a node that runs them."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

import zhero
from zhero._model.views.events import EventStream
from zhero._runtime.clock import Clock
from zhero.testing import TestNode

from .reference import BACKOFF_MS, SNOOZE_MS, VIDEO_SLOTS, Definition, Limit

TIMEOUT_S = 10.0
JOB_TIMEOUT_S = 0.002
HANDLER = "handler"
START_MS = 1_800_000_000_000
USER: contextvars.ContextVar[str] = contextvars.ContextVar("user", default="")


class Later(zhero.Snooze):
    pass


ENDINGS = {
    "return": lambda text: f"result of {text}",
    "return unsendable": lambda text: object(),
    "connection error": lambda text: ConnectionError(),
    "connection error in a group": lambda text: ExceptionGroup("tasks", [ValueError(), ConnectionError()]),
    "bug": lambda text: ValueError(),
    "discard": lambda text: BaseExceptionGroup("tasks", [zhero.Discard()]),
    "snooze": lambda text: Later(run_in=SNOOZE_MS / 1000),
    "too many": lambda text: zhero.TooMany(run_in=SNOOZE_MS / 1000),
}


@dataclass
class Run:
    """A call of a task function, which waits until the test chooses its ending."""

    context: zhero.Context
    arguments: tuple[int, str, str | None, str]  # key, text, previous, user
    definition: Definition
    ending: concurrent.futures.Future[str] = field(default_factory=concurrent.futures.Future)

    def end(self) -> Any:
        value = ENDINGS[self.ending.result(6 * TIMEOUT_S)](self.arguments[1])
        if isinstance(value, BaseException):
            raise value
        return value


def build_handler(handled: list[tuple[str, str]]) -> zhero.Task:
    """Return an `on_failure` task. Its queue has its own slot, so that it never delays the jobs of the model."""

    @zhero.task(name=HANDLER, queue=HANDLER)
    async def handler(task: str, arguments: dict[str, Any]) -> None:
        handled.append((task, arguments["text"]))

    return handler


def build_task(
    name: str, definition: Definition, runs: list[Run], handler: zhero.Task, *, has_extra: bool
) -> zhero.Task:
    """Return a task with the options of `definition`. `has_extra` adds a parameter with a default value."""

    def begin(key: int, text: str, previous: str | None) -> Run:
        run = Run(zhero.current(), (key, text, previous, USER.get()), definition)
        run.ending.set_running_or_notify_cancel()
        runs.append(run)
        return run

    async def wait(run: Run) -> Any:
        while not run.ending.done():
            try:
                await asyncio.wrap_future(run.ending)
            except asyncio.CancelledError:
                if not definition.times_out:  # Otherwise the test chooses when the timeout takes effect.
                    raise
        return run.end()

    async def coroutine(key, text, previous=None):
        return await wait(begin(key, text, previous))

    async def coroutine_with_extra(key, text, extra=0, previous=None):
        return await wait(begin(key, text, previous))

    def function(key, text, previous=None):
        return begin(key, text, previous).end()

    def function_with_extra(key, text, extra=0, previous=None):
        return begin(key, text, previous).end()

    body = [[coroutine, coroutine_with_extra], [function, function_with_extra]][definition.in_thread][has_extra]
    options: dict[str, Any] = {}
    for limit in definition.limits:
        values = _limit_values(limit)
        if limit.scope == "key":
            body.__annotations__ = {"key": Annotated[int, zhero.Limit(**values)] | None}
        elif limit.scope == "shared":
            options["limits"] = [zhero.Limit("shared", per=limit.per, **values)]
        elif limit.scope == "task":
            options.update({"max_running" if option == "running" else option: values[option] for option in values})
    if (unique := definition.unique) is not None:
        per, max_wait = unique.per_ms / 1000 or None, unique.max_wait_ms / 1000 or None
        options["unique"] = zhero.Unique("key" if unique.by_key else (), unique.then, per, max_wait)
    if definition.retries:
        options["backoff"] = zhero.Backoff(first_ms=BACKOFF_MS, factor=1, jitter=0)
        options["retry_on"] = ConnectionError if definition.has_retry_on else None
    return zhero.task(
        name=name,
        priority=definition.priority,
        retries=definition.retries,
        timeout=JOB_TIMEOUT_S if definition.times_out else None,
        delivery="at_most_once" if definition.at_most_once else "at_least_once",
        sensitive=["text"] if definition.is_sensitive else [],
        queue=definition.queue,
        expires=definition.expires_ms / 1000 or None,
        on_failure=handler if definition.has_handler else None,
        **options,
    )(body)


def _limit_values(limit: Limit) -> dict[str, Any]:
    rate = f"{1000 // limit.interval_ms}/s" if limit.interval_ms else None
    values = {"running": limit.running, "in_order": limit.in_order, "rate": rate}
    return {option: value for option, value in values.items() if value}


class SteppedNode(TestNode):
    """A `TestNode` whose clock stands still between steps, and that can have a journal.

    `TestNode.advance` waits until the running jobs have finished, whereas the model test keeps them running.
    """

    def __init__(
        self, tasks: list[zhero.Task], workers: int, max_running: int, journal: Path | None, now: int, has_queues: bool
    ) -> None:
        super().__init__(workers=workers, tasks=[], middleware=[zhero.Carry(USER)])
        self.settings = replace(self.settings, max_running=max_running, cluster="model")
        if has_queues:
            queues = {"*": workers, "video": VIDEO_SLOTS, HANDLER: 1}
            self.settings = replace(self.settings, queues=queues, workers=sum(queues.values()))
        if journal is not None:
            self.settings = replace(self.settings, data_dir=journal, durability="process")
        self.set_tasks(tasks)
        self.recorded = EventStream(10_000)
        self._events.add(self.recorded)  # Jobs from the journal start before `events()` can be called.
        self._stopped_clock = Clock(lambda: (START_MS + now) * 1_000_000, lambda: 0)

    def _clock(self) -> Clock:
        return self._stopped_clock

    @property
    def now(self) -> int:
        return self._stopped_clock.now_ms() - START_MS

    def step(self, until: int) -> None:
        """Move the clock to the node's next deadline, but not beyond `until`."""
        driver = self._running()
        deadline_ms = driver._engine.deadline_ms() or START_MS + until
        driver.skip(max(1, min(until, deadline_ms - START_MS) - self.now))

    def is_working(self) -> bool:
        """Return whether the node has something to do that does not depend on time or on the test."""
        driver = self._running()
        engine, stepper, reports = driver._engine, driver._stepper, driver._executor.reports
        is_journaling = any(log.journaled_index not in (None, log.last_index) for log in engine.status.shards)
        return driver.needs_local_journals or bool(
            stepper.is_step_scheduled or engine.has_more or reports.started or reports.finished or is_journaling
        )


async def until_stable(condition: Any, what: str) -> None:
    """Wait until `condition()` has been true for three iterations of the event loop."""
    deadline, streak, polls = time.monotonic() + TIMEOUT_S, 0, 0
    while streak < 3:
        streak, polls = streak + 1 if condition() else 0, polls + 1
        assert time.monotonic() < deadline, f"timed out: {what}"
        await asyncio.sleep(0 if streak or polls < 10 else 0.0005)
