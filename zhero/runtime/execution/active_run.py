"""The executor's state of a job that is running."""

from __future__ import annotations

import asyncio
from typing import Any

from ...core.schema.values import (
    Run,
)
from .handlers import Handler
from .slots import SlotHolder, Slots


class ActiveRun(SlotHolder):
    """The state of one execution of a job, from its start until it is reported as finished.

    Attributes:
        is_start_reported: Whether the job has been added to `Executor.started`.
        taken_at: When the job got its slot. A job in a child process starts later.
        deadline: The `time.monotonic` time at which the job times out or is cancelled again, or None.
    """

    __slots__ = ("deadline", "handler", "is_start_reported", "started_at", "taken_at", "worker")

    def __init__(
        self, run: Run, node: Any, handler: Handler, worker: asyncio.Task[None], slots: Slots, started_at: float
    ) -> None:
        # Calling super().__init__ would add a tenth to the cost of a job that does nothing.
        self.run = run
        self.node = node
        self.zone = handler.zone
        self.sensitive = handler.sensitive_in(run) if run.header.sensitive else handler.sensitive
        self.reported = self.interrupted = False
        self.stop = self.notes = None
        self.slots = slots
        self.has_slot = True
        self.wait_count = 0
        self.is_finished = False
        self.handler = handler
        self.worker = worker
        self.started_at = self.taken_at = started_at
        self.is_start_reported = False
        self.deadline: float | None = None
        self.code = None

    @property
    def is_last_attempt(self) -> bool:
        return not self.handler.has_retries_left(self.run)
