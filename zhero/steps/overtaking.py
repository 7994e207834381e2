"""Replay the timers that have expired before the outcome of a parallel call, if no later call shows that.

After `asyncio.wait([task], timeout=5)` has given up, the code may await the task anyway. It makes no call meanwhile, so
no `Pause` is saved. The run therefore watches such timers, and saves with the outcome how many of them came first.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextvars import Context

from ..codec.step_record import (
    CallId,
    EntryOutcome,
    Overtaking,
    RecordEntry,
    digest_of_call,
    overtaking_entry,
    read_overtakings,
)
from .asyncio_internals import Timeout, timer_contexts
from .branches import SETTLE_S, JobTasks, settle
from .pauses import LAG_MAX_S, Pauses
from .state import RunState

SMALL_JOB_TASKS_COUNT = 50
READ_INTERVAL_S_PER_TASK = 0.002
"""A job with more asyncio tasks is read only at intervals, or the time would grow with the square of their number."""


class OvertakingTimers:
    """The timers of one run that could let a branch continue before the outcome of another."""

    def __init__(self, state: RunState, pauses: Pauses, entries: Sequence[RecordEntry]) -> None:
        self._state = state
        self._pauses = pauses
        self._saved = read_overtakings(entries)
        self._replayed = {entry.call for entry in entries if entry.outcome is not EntryOutcome.WAITING}
        self._is_stale = self._is_throttled = False
        self._watched: dict[object, tuple[Timeout, float]] = {}  # by source, each with its length in seconds

    def watch(self) -> None:
        """Remember the current timers. Call this when the branches have had time to set them."""
        self._is_stale = True
        if not self._is_throttled:
            self._state.inspector.ask_soon(self._read)

    def _read(self, tasks: JobTasks) -> None:
        loop, self._is_stale = asyncio.get_running_loop(), False
        if not any(map(tasks.owns, timer_contexts(loop))):  # This is much faster than reading all tasks.
            return
        for timer in self._pauses.passive_timers(tasks, tasks.all):
            if timer.source not in self._watched:
                self._watched[timer.source] = timer.watch(), timer.when - loop.time()
        if len(tasks.all) > SMALL_JOB_TASKS_COUNT:
            self._is_throttled = True
            loop.call_later(len(tasks.all) * READ_INTERVAL_S_PER_TASK, self._end_throttle, context=Context())

    def _end_throttle(self) -> None:
        self._is_throttled = False
        if self._is_stale and self._state.is_open():
            self.watch()

    def take_expired(self) -> list[float]:
        """Forget the timers that have expired, and return their lengths."""
        expired = [source for source, (timer, _) in self._watched.copy().items() if timer.has_expired]
        return [item[1] for source in expired if (item := self._watched.pop(source, None))]

    def note_outcome(self, call: CallId) -> None:
        """Save the timers that have expired before a new outcome, if the code goes on."""
        if lengths_s := self.take_expired():
            longest_ms = math.ceil(1000 * (max(lengths_s) + LAG_MAX_S))
            self._state.defer(overtaking_entry(call, Overtaking(len(lengths_s), longest_ms)))

    async def replay(self, call: CallId) -> None:
        """End the timers that have come before a saved outcome."""
        if self._saved and (timers := self._saved.get(digest_of_call(call))) is not None:
            await settle(0)
            for _ in range(timers.timer_count):
                await self._pauses.end_first(timers.longest_ms, lambda tasks: tasks.all)
                await settle(SETTLE_S / 10)
        if call in self._replayed:
            self.take_expired()  # The replay has ended them.
