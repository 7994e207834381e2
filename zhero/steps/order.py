"""Replay the outcomes of parallel branches in the order in which they have occurred.

Without this, the branches would append to a shared list in another order, and `gather` could raise another error.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Generator, Sequence
from contextlib import contextmanager

from ..codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry
from ..concurrency.blocking import running_loop
from .branches import SETTLE_S, current_branch, settle

UNWIND_ITERATIONS = 10
"""The iterations of the event loop that an exception gets to reach its handler, before the next turn begins."""


def _needs_turn(entry: RecordEntry) -> bool:
    if entry.outcome is EntryOutcome.CANCELLED:  # Unless a timeout has caused it, it follows from another outcome.
        return bool(entry.data)
    return entry.outcome in (EntryOutcome.RETURNED, EntryOutcome.RAISED, EntryOutcome.TIMED_OUT)


class ReplayOrder:
    """The turns of a run's saved outcomes. Any thread may use it."""

    def __init__(self, entries: Sequence[RecordEntry]) -> None:
        latest = {entry.call: entry for entry in entries}
        places = {
            entry.call: (index, 1) if entry.seen_after is None else (entry.seen_after, 0)
            for index, entry in enumerate(entries)
            if latest[entry.call] is entry and _needs_turn(entry)
        }
        self._lock = threading.Lock()
        self._calls = sorted(places, key=places.__getitem__)
        self._positions = {call: position for position, call in enumerate(self._calls)}
        self._next = 0
        self._waiting: dict[int, concurrent.futures.Future[None]] = {}  # by position
        self._branches: dict[int, object] = {}  # those of `_waiting`
        self._skipped: set[tuple[CallKind, str]] = set()
        self._patience_count = 0

    @property
    def is_finished(self) -> bool:
        return self._next >= len(self._calls)

    def waiting_branches(self) -> list[object]:
        """Return the branches whose turn has not come."""
        return [branch for position, branch in self._branches.copy().items() if position > self._next]

    @contextmanager
    def patience(self) -> Generator[None]:
        """Pass over no turn while the calling branch finds out which call it makes."""
        with self._lock:
            self._patience_count += 1
        try:
            yield
        finally:
            with self._lock:
                self._patience_count -= 1

    async def await_turn(self, call: CallId) -> None:
        """Return when the outcomes before that of `call` are replayed, or when no branch asks for them."""
        if (position := self._positions.get(call, 0)) > self._next:
            await self._wait(position)

    def end_turn(self, call: CallId, iterations: int = 0) -> None:
        """Let the next outcome be replayed, after a number of iterations of the event loop if there is one."""
        if (position := self._positions.get(call)) is None:
            return
        if iterations and (loop := running_loop()) is not None:
            loop.call_soon(self.end_turn, call, iterations - 1)
            return
        with self._lock:
            self._next = max(self._next, position + 1)
            self._pass_turn()

    async def _wait(self, position: int) -> None:
        turn = self._waiting[position] = concurrent.futures.Future[None]()
        turn.set_running_or_notify_cancel()
        self._branches[position] = current_branch()
        woken = asyncio.wrap_future(turn) if running_loop() else None
        try:
            while position > (seen := self._next):
                if woken is None:
                    concurrent.futures.wait([turn], SETTLE_S)
                else:
                    await asyncio.wait([woken], timeout=SETTLE_S)
                if self._next == seen and position == min(self._waiting.copy()):
                    await settle()
                    self._skip(seen)
        finally:
            del self._waiting[position], self._branches[position]

    def _skip(self, position: int) -> None:
        """Pass over a call that the code no longer makes. A deploy has probably removed all calls with its name."""
        with self._lock:
            if self._next == position and not self._patience_count:
                self._skipped.add(self._calls[position][:2])
                self._pass_turn()

    def _pass_turn(self) -> None:
        while not self.is_finished and self._next not in self._waiting and self._calls[self._next][:2] in self._skipped:
            self._next += 1
        if (turn := self._waiting.get(self._next)) is not None and not turn.done():
            turn.set_result(None)
