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
from typing import Any, NamedTuple

from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry
from zhero._system.concurrency.blocking import result_of, running_loop

from .branches import SETTLE_S, current_branch, settle
from .replay import EARLY, is_first, must_be_reached
from .state import RunState
from .suspension import find_work, has_imminent_timeout

LATE_TURN_S = 2.0
"""The age of a run up to which saved outcomes wait for a branch that works outside steps."""
GAP_ITERATIONS = 10
"""The iterations of the event loop in which an outcome reaches the code that awaits it, before the next one begins."""
THREAD_GAP_S = 0.01
"""The corresponding time for threads, which is twice the interval at which Python switches between them."""
_POLLS_PER_INTERVAL = 25
"""How many waiting branches check for a stuck replay in `SETTLE_S`. More would slow the replay itself down."""


class _Turn(NamedTuple):
    """The outcome of a call, or the moment at which its branch has begun to wait in it."""

    call: CallId
    is_arrival: bool = False


def _needs_turn(entry: RecordEntry) -> bool:
    if entry.outcome is EntryOutcome.CANCELLED:  # Unless a timeout has caused it, it follows from another outcome.
        return bool(entry.data)
    return entry.outcome in (EntryOutcome.RETURNED, EntryOutcome.RAISED, EntryOutcome.TIMED_OUT)


class ReplayOrder:
    """The turns of a run's saved outcomes. Any thread may use it.

    Attributes:
        late_tasks: The asyncio tasks that were working outside steps when a turn was passed over.
    """

    def __init__(self, state: RunState, entries: Sequence[RecordEntry]) -> None:
        calls = [(index, entry) for index, entry in enumerate(entries) if entry.is_call]
        latest = {entry.call: entry for _, entry in calls}
        # A later outcome can make the task cancel a branch, which must have reached its saved wait by then.
        places = {
            _Turn(entry.call, is_arrival=True): (index, 1)
            for index, entry in reversed(calls)
            if entry.call.branch and entry.outcome is EntryOutcome.WAITING and must_be_reached(latest[entry.call])
        }
        places |= {
            _Turn(entry.call): (index, 2) if entry.seen_after is None else (entry.seen_after, 0)
            for index, entry in calls
            if latest[entry.call] is entry and _needs_turn(entry)
        }
        self.late_tasks: set[asyncio.Task[Any]] = set()
        self._state = state
        self._loop = main.get_loop() if isinstance(main := state.scope.main, asyncio.Task) else None
        self._gap: concurrent.futures.Future[None] | None = None  # ends some iterations after the last new outcome
        self._lock = threading.Lock()
        self._turns = sorted(places, key=places.__getitem__)
        self._positions = {turn.call: position for position, turn in enumerate(self._turns) if not turn.is_arrival}
        self._next = 0
        self._reached: set[CallId] = set()
        self._unstarted = {call for call in latest if is_first(call.branch)}  # the branches, by their first calls
        # These early calls have ended before any other call has begun, perhaps without letting another branch run.
        self._immediate = {call for call, entry in latest.items() if call.branch == EARLY and entry.is_sequential}
        self._callers: set[object] = set()  # the branches that are in a call
        self._waiting: dict[int, concurrent.futures.Future[None]] = {}  # by position
        self._branches: dict[int, object] = {}  # those of `_waiting`
        self._skipped: set[tuple[CallKind, str]] = set()

    @property
    def is_finished(self) -> bool:
        return self._next >= len(self._turns)

    def waiting_branches(self) -> list[object]:
        """Return the branches whose turn has not come."""
        return [branch for position, branch in self._branches.copy().items() if position > self._next]

    def is_calling(self, branch: object) -> bool:
        return branch in self._callers

    @contextmanager
    def calling(self) -> Generator[None]:
        """Note that the calling branch is in a call."""
        self._callers.add(branch := current_branch())
        try:
            yield
        finally:
            self._callers.discard(branch)

    async def await_turn(self, call: CallId) -> None:
        """Return when the outcomes before that of `call` are replayed, or when no branch asks for them."""
        with self._lock:
            self._reached.add(call)
            self._unstarted.discard(call)
            self._pass_turn()
        # Other branches may have started while this call was running.
        if self._unstarted and call in self._positions and call not in self._immediate and running_loop() is not None:
            for _ in range(GAP_ITERATIONS // 2):
                await asyncio.sleep(0)
        if (position := self._positions.get(call, 0)) > self._next:
            await self._wait(position)

    def end_turn(self, call: CallId) -> None:
        """Let the next outcome be replayed. One of another branch follows after a gap."""
        if (position := self._positions.get(call)) is not None:
            next_call = self._turns[position + 1].call if position + 1 < len(self._turns) else None
            following = b"" if next_call is None else next_call.branch
            # The first calls of all branches with one parent have the same branch id.
            is_sequential = following == call.branch != EARLY and not is_first(call.branch)
            self._after(
                0 if is_sequential or next_call in self._immediate else GAP_ITERATIONS, partial(self._pass, position)
            )

    def _pass(self, position: int) -> None:
        with self._lock:
            self._next = max(self._next, position + 1)
            self._pass_turn()

    async def await_gap(self) -> None:
        """Return when a new outcome may reach its branch."""
        has_rivals = len(self._callers) > 1
        if not has_rivals and (self._gap is None or self._gap.done()):
            return
        gap = concurrent.futures.Future[None]()
        gap.set_running_or_notify_cancel()
        with self._lock:
            previous, self._gap = self._gap, gap if has_rivals else self._gap
        end_gap = partial(self._after, GAP_ITERATIONS if has_rivals else 0, partial(gap.set_result, None))
        if previous is None or previous.done():
            end_gap()
        else:
            previous.add_done_callback(lambda _: end_gap())
            await result_of(previous)

    def _after(self, iterations: int, callback: Callable[[], object]) -> None:
        """Call a function after some iterations of the job's event loop, or after a moment if the job has none."""
        loop = running_loop() or self._loop
        if not iterations:
            callback()
        elif loop is None or loop.is_closed():
            threading.Timer(THREAD_GAP_S, callback).start()
        else:
            schedule = loop.call_soon if loop is running_loop() else loop.call_soon_threadsafe
            schedule(self._after, iterations - 1, callback)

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
                    await self._unblock()
        finally:
            del self._waiting[position], self._branches[position]

    async def _unblock(self) -> None:
        """Pass over the next turn if no branch takes it. Its branch then does not take those of later calls either."""
        seen, callers = self._next, self._callers.copy
        await settle()
        if self._next != seen:
            return
        if await find_work(self._state, callers()) is not None:  # A branch works outside steps, and may still come.
            if self._state.age_s() < LATE_TURN_S and not await has_imminent_timeout(self._state, callers()):
                return
            self.late_tasks |= await self._state.inspector.ask(lambda tasks: tasks.all - callers(), self.late_tasks)
        with self._lock:
            if self._next == seen < len(self._turns):
                self._skipped.add(self._turns[seen].call[:2])
                self._pass_turn()

    def _pass_turn(self) -> None:
        while not self.is_finished and self._next not in self._waiting and self._is_over(self._turns[self._next]):
            self._next += 1
        if (turn := self._waiting.get(self._next)) is not None and not turn.done():
            turn.set_result(None)

    def _is_over(self, turn: _Turn) -> bool:
        return turn.call[:2] in self._skipped or (turn.is_arrival and turn.call in self._reached)
