"""Replay the outcomes of parallel branches in the order in which they have occurred.

Without this, the branches would append to a shared list in another order, and `gather` could raise another error.

Each outcome reaches its branch some iterations of the event loop after the one before, in the first run as in a replay.
`asyncio.wait` therefore returns the same tasks in every run, however much time has passed between the outcomes.
"""

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from ..codec.step_record import CallId, CallKind, EntryOutcome, Pause, RecordEntry
from ..concurrency.blocking import result_of, running_loop
from .branches import SETTLE_S, current_branch, settle
from .pauses import Pauses
from .replay import is_first

GAP_ITERATIONS = 10
"""The iterations of the event loop in which an outcome reaches the code that awaits it, before the next one begins."""
THREAD_GAP_S = 0.01
"""The corresponding time for threads, which is twice the interval at which Python switches between them."""
_POLLS_PER_INTERVAL = 25
"""How many waiting branches check for a stuck replay in `SETTLE_S`. More would slow the replay itself down."""


class _Turn(NamedTuple):
    """The outcome of a call or, with a pause, the moment at which its branch has reached it."""

    call: CallId
    pause: Pause | None = None


def _needs_turn(entry: RecordEntry) -> bool:
    if entry.outcome is EntryOutcome.CANCELLED:  # Unless a timeout has caused it, it follows from another outcome.
        return bool(entry.data)
    return entry.outcome in (EntryOutcome.RETURNED, EntryOutcome.RAISED, EntryOutcome.TIMED_OUT)


class ReplayOrder:
    """The turns of a run's saved outcomes. Any thread may use it."""

    def __init__(self, entries: Sequence[RecordEntry], pauses: Pauses, loop: asyncio.AbstractEventLoop | None) -> None:
        latest = {entry.call: entry for entry in entries}
        places = {
            _Turn(entry.call): (index, 2) if entry.seen_after is None else (entry.seen_after, 0)
            for index, entry in enumerate(entries)
            if latest[entry.call] is entry and _needs_turn(entry)
        }
        places |= {_Turn(entry.call, entry.pause): (entry.pause.ended_after, 1) for entry in entries if entry.pause}
        self._pauses = pauses
        self._loop = loop
        self._gap: concurrent.futures.Future[None] | None = None  # ends some iterations after the last new outcome
        self._lock = threading.Lock()
        self._turns = sorted(places, key=places.__getitem__)
        self._positions = {turn.call: position for position, turn in enumerate(self._turns) if not turn.pause}
        self._unended = {turn.call: turn.pause for turn in self._turns if turn.pause}
        self._last_pause = max([position for position, turn in enumerate(self._turns) if turn.pause], default=-1)
        self._unblocking = threading.Lock()
        self._next = 0
        self._reached: set[CallId] = set()
        self._waiting: dict[int, concurrent.futures.Future[None]] = {}  # by position
        self._branches: dict[int, object] = {}  # those of `_waiting`
        self._skipped: set[tuple[CallKind, str]] = set()
        self._patience_count = 0

    @property
    def is_finished(self) -> bool:
        return self._next >= len(self._turns)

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
        with self._lock:
            self._reached.add(call)
            self._pass_turn()
        if (position := self._positions.get(call, 0)) > self._next:
            await self._wait(position)

    def end_turn(self, call: CallId) -> None:
        """Let the next outcome be replayed. One of another branch follows after a gap."""
        if (position := self._positions.get(call)) is not None:
            following = self._turns[position + 1].call.branch if position + 1 < len(self._turns) else b""
            # The first calls of all branches with one parent have the same branch id.
            is_sequential = following == call.branch and not is_first(call.branch)
            self.after(0 if is_sequential else GAP_ITERATIONS, partial(self._pass, position))

    def _pass(self, position: int) -> None:
        with self._lock:
            self._next = max(self._next, position + 1)
            self._pass_turn()

    async def await_gap(self, *, has_rivals: bool) -> None:
        """Return when a new outcome may reach its branch. `has_rivals` means that other calls are unfinished."""
        if not has_rivals and (self._gap is None or self._gap.done()):
            return
        gap = concurrent.futures.Future[None]()
        gap.set_running_or_notify_cancel()
        with self._lock:
            previous, self._gap = self._gap, gap if has_rivals else self._gap
        end_gap = partial(self.after, GAP_ITERATIONS if has_rivals else 0, partial(gap.set_result, None))
        if previous is None or previous.done():
            end_gap()
        else:
            previous.add_done_callback(lambda _: end_gap())
            await result_of(previous)

    def after(self, iterations: int, callback: Callable[[], object]) -> None:
        """Call a function after some iterations of the job's event loop, or after a moment if the job has none."""
        loop = running_loop() or self._loop
        if not iterations:
            callback()
        elif loop is None or loop.is_closed():
            threading.Timer(THREAD_GAP_S, callback).start()
        else:
            schedule = loop.call_soon if loop is running_loop() else loop.call_soon_threadsafe
            schedule(self.after, iterations - 1, callback)

    async def _wait(self, position: int) -> None:
        turn = self._waiting[position] = concurrent.futures.Future[None]()
        turn.set_running_or_notify_cancel()
        self._branches[position] = current_branch()
        woken = asyncio.wrap_future(turn) if running_loop() else None
        try:
            while position > (seen := self._next):
                interval_s = SETTLE_S * (1 + len(self._waiting) // _POLLS_PER_INTERVAL)
                if woken is None:
                    concurrent.futures.wait([turn], interval_s)
                else:
                    await asyncio.wait([woken], timeout=interval_s)
                if self._next == seen and position == min(self._waiting.copy()):
                    await self._unblock(position)
        finally:
            del self._waiting[position], self._branches[position]

    async def replay_pauses(self) -> None:
        """Return when all saved pauses are replayed or passed over. A new outcome must not come before any of them."""
        while self._next <= self._last_pause:
            if self._waiting or not self._unblocking.acquire(blocking=False):
                await settle()
                continue
            try:
                await self._unblock(self._last_pause + 1)
            finally:
                self._unblocking.release()

    async def _unblock(self, position: int) -> None:
        """End the pauses before a position, or pass over the next turn if no branch takes it."""
        seen = self._next
        await settle()
        if self._next != seen or self._patience_count:
            return
        if not await self._end_pause():
            await settle(0)  # The timer may just have ended by itself.
            if not await self._pauses.awaits_late_branch():
                self._skip(seen)
            return
        while seen < (seen := self._next) < position and await self._end_pause():  # A loop has many pauses in a row.
            pass

    async def _end_pause(self) -> bool:
        if self.is_finished or (pause := self._unended.get(call := self._turns[self._next].call)) is None:
            return False
        if call in self._reached or not (spent_ms := await self._pauses.end(call, pause)):
            return False
        # The branch may have waited for several timers, which together took as long as the pause.
        self._unended[call] = pause._replace(duration_ms=pause.duration_ms - spent_ms)
        await settle(SETTLE_S / 10)
        return True

    def _skip(self, position: int) -> None:
        """Pass over a call that the code no longer makes. A deploy has probably removed all calls with its name."""
        with self._lock:
            if self._next == position < len(self._turns) and not self._patience_count:
                self._skipped.add(self._turns[position].call[:2])
                self._pass_turn()

    def _pass_turn(self) -> None:
        while not self.is_finished and self._next not in self._waiting and self._is_over(self._turns[self._next]):
            self._next += 1
        if (turn := self._waiting.get(self._next)) is not None and not turn.done():
            turn.set_result(None)

    def _is_over(self, turn: _Turn) -> bool:
        return turn.call[:2] in self._skipped or (turn.pause is not None and turn.call in self._reached)
