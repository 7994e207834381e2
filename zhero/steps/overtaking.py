"""Replay the timers that have expired before the outcome of a parallel call, if no later call shows that.

After `asyncio.wait([task], timeout=5)` has given up, the code may await the task anyway. It makes no call meanwhile, so
no `Pause` is saved. The run therefore watches such timers, and saves with the outcome how many of them came first in
each of the application's functions.
"""

import asyncio
from binascii import crc32
from collections import Counter
from collections.abc import Sequence
from contextvars import Context
from functools import partial

from ..codec.step_record import CallId, EntryOutcome, RecordEntry, digest_of_call, overtaking_entry, read_overtakings
from .asyncio_internals import Timeout, timer_contexts
from .branches import SETTLE_S, JobTasks, settle
from .order import GAP_ITERATIONS, ReplayOrder
from .pauses import Pauses
from .state import RunState
from .suspension import caller_in

SMALL_JOB_TASKS_COUNT = 50
READ_INTERVAL_S_PER_TASK = 0.002
"""A job with more asyncio tasks is read only at intervals, or the time would grow with the square of their number."""
WATCHED_MAX_COUNT = 1_000
"""The most timers that are watched between two outcomes. A replay needs some milliseconds to end each of them."""


def _place_of(task: object, tasks: JobTasks) -> int:
    return crc32(caller_in(tasks.stack_of(task)).name.encode())


class OvertakingTimers:
    """The timers of one run that could let a branch continue before the outcome of another."""

    def __init__(self, state: RunState, pauses: Pauses, order: ReplayOrder, entries: Sequence[RecordEntry]) -> None:
        self._state, self._pauses, self._order = state, pauses, order
        self._saved = read_overtakings(entries)
        self._replayed = {entry.call for entry in entries if entry.outcome is not EntryOutcome.WAITING}
        self._calls: set[CallId] = set()  # the unfinished calls whose outcomes a timer could overtake
        self._watched: dict[object, tuple[Timeout, int]] = {}  # by source, each with its place
        self._next_read: asyncio.TimerHandle | None = None
        self._is_throttled = False

    # --- the first run ------------------------------------------------------------------------------------------------

    def begin(self, call: CallId) -> None:
        """Start to watch for a parallel call that has no outcome yet."""
        self._calls.add(call)
        self._watch()

    def end(self, call: CallId) -> None:
        """Note that a branch continues after any call, and may set further timers."""
        self._calls.discard(call)
        self._watch_soon()

    def _watch_soon(self) -> None:
        if self._calls and self._state.inspector.loop is not None:
            self._order.after(GAP_ITERATIONS // 2, self._watch)

    def _watch(self) -> None:
        if self._calls and not self._is_throttled:
            self._state.inspector.ask_soon(self._read)

    def _read(self, tasks: JobTasks) -> None:
        loop = asyncio.get_running_loop()
        if not any(map(tasks.owns, timer_contexts(loop))):  # This is much faster than reading all tasks.
            return
        timers = self._pauses.passive_timers(tasks, tasks.all)
        self._watched = {source: item for source, item in self._watched.copy().items() if item[0].has_expired} | {
            timer.source: self._watched.get(timer.source) or (timer.watch(), _place_of(task, tasks))
            for task, timer in timers
        }
        self.close()
        self._is_throttled = len(tasks.all) > SMALL_JOB_TASKS_COUNT
        if self._is_throttled:
            at = loop.time() + len(tasks.all) * READ_INTERVAL_S_PER_TASK
        elif timers and len(self._watched) < WATCHED_MAX_COUNT:
            at = min(timer.when for _, timer in timers)  # A loop sets its next timer then.
        else:
            return
        self._next_read = loop.call_at(at, self._read_again, context=Context())

    def _read_again(self) -> None:
        self._is_throttled = False
        self._watch_soon()

    def close(self) -> None:
        """Cancel the next read, whose timer would keep the run in memory. Call this on the job's event loop."""
        if self._next_read is not None:
            self._next_read.cancel()

    def take_expired(self) -> dict[object, int]:
        """Forget the timers that have expired, and return their places by source."""
        expired = [source for source, (timer, _) in self._watched.copy().items() if timer.has_expired]
        return {source: item[1] for source in expired if (item := self._watched.pop(source, None))}

    def note_outcome(self, call: CallId) -> None:
        """Save the timers that have expired before a new outcome or a cancellation, if the code goes on.

        This does not wait, because a delay would let the outcomes of other branches pass this one.
        """
        if call in self._calls and (expired := self.take_expired()):
            self._state.inspector.ask_soon(partial(self._defer, call, expired))

    def _defer(self, call: CallId, expired: dict[object, int], tasks: JobTasks) -> None:
        # A timer may have come to surround a call since it was read. The entry of that call then records it.
        around = self._pauses.around_calls(tasks)
        if counts := Counter(place for source, place in expired.items() if id(source) not in around):
            self._state.defer(overtaking_entry(call, counts))

    # --- a replay -----------------------------------------------------------------------------------------------------

    async def replay(self, call: CallId) -> None:
        """End the timers that have come before a saved outcome."""
        if self._saved and (counts := Counter[int](self._saved.get(digest_of_call(call), {}))):
            await settle(0)
            while counts.total() and await self._state.inspector.ask(partial(self._end_first, counts), False):
                await settle(SETTLE_S / 10)
        if call in self._replayed:
            self.take_expired()  # The replay has ended them.

    def _end_first(self, counts: Counter[int], tasks: JobTasks) -> bool:
        timers = [(timer, _place_of(task, tasks)) for task, timer in self._pauses.passive_timers(tasks, tasks.all)]
        first = min([item for item in timers if counts[item[1]]], key=lambda item: item[0].when, default=None)
        if first is not None:
            first[0].move(0)
            counts[first[1]] -= 1
        return first is not None
