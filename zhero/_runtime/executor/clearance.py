"""Decide which queued jobs a thread may start without asking the event loop.

Only the loop may ask the engine whether a job can start. While the answer is yes for every job, the loop gives the
threads a *clearance*, which expires unless the loop renews it. A job that has rules of its own always starts on the
loop (see `Runner.begin`).
"""

import math
import time
from collections.abc import Callable

from zhero._model.schema.scheduled_runs import scheduled_run_of
from zhero._model.schema.values import Run
from zhero._system.os.clocks import since_boot_ns

from .handlers import Handler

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
