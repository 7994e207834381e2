"""Accept jobs in the caller's thread, and tell the event loop about them (see `core/api/intake.py`).

A lone job wakes the loop at once. Under steady load, the loop instead takes the jobs every `INTAKE_MS`, and callers
wake nobody.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING

from ..concurrency.background import call_on_loop
from ..core.engine import Engine
from ..core.pacing import INTAKE_MS
from ..core.schema.requests import Enqueue
from .clock import Clock

if TYPE_CHECKING:
    from .journal.journal import Journal


class Storage(Enum):
    """The result of an attempt to accept a call locally. Unless it is `COMPLETE`, the call must go to the engine."""

    NONE = "none"
    COMPLETE = "complete"
    UNKNOWN = "unknown"
    """The write has failed, but the engine has received the jobs, so they may run even if the node stops now."""


class LocalAcceptance:
    """The connection between the callers, the intake's files and the engine. Create it on the node's event loop.

    Args:
        read: Calls `DiskPort.handle_intake`, and performs the effects.
    """

    def __init__(self, engine: Engine, journal: Journal, clock: Clock, read: Callable[[], None]) -> None:
        self._intake, self._pacing = engine.intake, engine.status.pacing
        self._writer, self._speed = journal.intake, journal.intake_speed
        self._now_ms = clock.now_ms
        self._read = read
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._is_read_due = False
        self._writer.connect(self._intake)
        self._intake.is_enabled = not journal.syncs_writes  # A sync for each call would be slower than one per batch.

    def accept(self, call: Enqueue, *, may_block: bool) -> Storage:
        """Try to store the jobs of a call. Any thread may call this method.

        Args:
            may_block: False if the calling thread runs an event loop.
        """
        try:
            return self._append(call, may_block)
        finally:  # The jobs of a failed or interrupted write are waiting too.
            if not self._is_read_due and self._intake.waiting:
                self._is_read_due = True
                call_on_loop(self._loop, self._on_wake)

    def accept_on_loop(self, call: Enqueue) -> bool:
        """Like `accept`, but let the engine issue or renew its grant first. Return whether the jobs are accepted."""
        is_accepted = self._append(call, False) is Storage.COMPLETE
        if not is_accepted and self._intake.needs_review(call):
            self._read()
            is_accepted = self._append(call, False) is Storage.COMPLETE
        if not self._is_read_due and self._intake.waiting:
            self._poll()  # The job leaves now, because its caller may block the loop next.
        return is_accepted

    def _append(self, call: Enqueue, may_block: bool) -> Storage:
        if (admitted := self._intake.prepare(call, self._now_ms())) is None or not (may_block or self._speed.is_fast):
            return Storage.NONE
        if may_block:
            is_accepted = self._writer.append(admitted)
        else:
            started_at_s = self._speed.now_s()
            is_accepted = self._writer.append(admitted)
            self._speed.record(started_at_s)
        return Storage.COMPLETE if is_accepted else Storage.UNKNOWN if admitted.serial else Storage.NONE

    def _on_wake(self) -> None:
        if self._timer is None:  # Otherwise steady load has begun since the caller looked.
            self._poll()

    def _poll(self) -> None:
        self._timer, self._is_read_due = None, False  # first, so that a caller whose job is missed wakes the loop again
        if not self._intake.waiting:
            return
        self._read()
        if self._timer is None and self._pacing.is_steady(self._now_ms()):
            self._is_read_due = True
            self._timer = self._loop.call_later(INTAKE_MS / 1000, self._poll)

    def close(self) -> None:
        """Accept no more jobs. The next node recovers those that are still waiting."""
        self._intake.is_enabled = False
        self._intake.withdraw()
        if self._timer is not None:
            self._timer.cancel()
