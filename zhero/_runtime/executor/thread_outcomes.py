"""Carry the outcomes of plain functions from their threads to the event loop, in batches."""

import asyncio
from collections import deque
from collections.abc import Callable

from zhero._system.concurrency.background import call_on_loop

from .results import ResultOrAwaitable
from .slots import ActiveRun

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
