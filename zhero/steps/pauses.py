"""Replay the timers that have let a branch continue while a call of another branch was unfinished.

`asyncio.wait(tasks, timeout=5)` can give up on a step without cancelling it. In a replay that step returns at once, and
the code would take the other path. The next call of the branch therefore saves its `Pause`. A replay withholds later
outcomes until the branch has reached that call, and ends the branch's timer early.
"""

import asyncio
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Collection, Generator, Iterable
from contextlib import contextmanager
from operator import attrgetter

from ..codec.step_record import CallId, Pause
from .asyncio_internals import Timeout
from .branches import JobTasks, current_branch
from .replay import FIRST_CALL, is_first
from .state import RunState
from .suspension import find_work, has_imminent_timeout

PAUSE_MIN_S = 0.01
"""A branch that continues sooner has not waited for a timer."""
LATE_TURN_S = 2.0
"""The age of a run up to which saved outcomes wait for a branch that works outside steps."""
LAG_MAX_S = 5.0
"""How long before the calls that it limits a timer may have been set, on an event loop that was blocked in between."""


class Pauses:
    """The times that the branches of one run spend between their calls."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._lock = threading.Lock()
        self._unfinished = OrderedDict[CallId, float]()  # each call with its start time, oldest first
        self._callers: set[object] = set()  # the branches of those calls
        self._ended_at: dict[bytes, float] = {}  # the end of each branch's last call

    @property
    def unfinished_count(self) -> int:
        return len(self._unfinished)

    def measure(self, branch: bytes, *, is_parent: bool) -> Pause | None:
        """Return the pause before the call that a branch makes now, or before the first call of its new child."""
        with self._lock:
            if (oldest_at := next(iter(self._unfinished.values()), None)) is None:
                return None
        now = time.monotonic()
        duration_s = now - max(oldest_at - LAG_MAX_S, self._ended_at.get(branch, self._state.scope.started_at))
        if duration_s < PAUSE_MIN_S or (is_parent and now - oldest_at < PAUSE_MIN_S):  # as for the calls of `gather`
            return None
        return Pause(math.ceil(1000 * duration_s), self._state.entry_count)

    @contextmanager
    def during(self, call: CallId, branch: bytes) -> Generator[None]:
        with self._lock:
            self._unfinished[call] = time.monotonic()
        self._callers.add(caller := current_branch())
        try:
            yield
        finally:
            with self._lock:
                self._unfinished.pop(call, None)
            self._callers.discard(caller)
            self._ended_at[branch] = time.monotonic()

    async def end(self, call: CallId, pause: Pause) -> int:
        """End the timer that keeps a branch from a saved call. Return its time in ms, or 0 if there is none."""

        def end_first(tasks: JobTasks) -> int:
            timers = [timer for _, timer in self.passive_timers(tasks, self._possible_callers(call, tasks))]
            first, now = min(timers, key=attrgetter("when"), default=None), asyncio.get_running_loop().time()
            if first is None or first.when > now + pause.duration_ms / 1000:
                return 0
            left_ms = max(1, math.floor(1000 * (first.when - now)))
            first.move(0)
            return left_ms

        return await self._state.inspector.ask(end_first, 0) if await self._state.inspector.is_reliable() else 0

    def passive_timers(self, tasks: JobTasks, among: Iterable[object]) -> list[tuple[object, Timeout]]:
        """Return each task that waits only for time or for other tasks with its timers, unless they cancel a call."""
        blocked = self._callers.copy()
        timers = [
            (task, timer)
            for task in among
            if task not in blocked and _is_passive(task, tasks, blocked) and not _is_starting_call(task, tasks)
            for timer in [*tasks.stack_of(task).timeouts, *tasks.stack_of(task).alarms]
            if not timer.has_expired
        ]
        # If a timeout had cancelled a call, the record would show that.
        around = self.around_calls(tasks) if timers else ()
        return [(task, timer) for task, timer in timers if id(timer.source) not in around]

    def around_calls(self, tasks: JobTasks) -> set[int]:
        """Return the ids of the sources of the timeouts around the unfinished calls."""
        return {id(item.source) for task in self._callers.copy() for item in tasks.timeouts_around(task).values()}

    async def awaits_late_branch(self) -> bool:
        """Return whether the replay should wait for a branch that works outside steps, and may still take its turn."""
        if self._state.age_s() >= LATE_TURN_S or await has_imminent_timeout(self._state, self._callers.copy()):
            return False
        return await find_work(self._state, self._callers.copy()) is not None

    def _possible_callers(self, call: CallId, tasks: JobTasks) -> set[object]:
        owner = self._state.owners.get(call.branch.removesuffix(FIRST_CALL) if is_first(call.branch) else call.branch)
        without_calls = set[object](tasks.all).difference(self._state.owners.copy().values())
        own = {task for task in tasks.all if task is owner}
        if is_first(call.branch):
            return without_calls | own
        return {item for task in own for item in tasks.stack_of(task).awaited if item in without_calls} | own


def _is_starting_call(task: object, tasks: JobTasks) -> bool:
    """Return whether a task waits for the identity of its call, with a timer that is not the application's."""
    return any(function.module.startswith("zhero.steps.") for function in tasks.stack_of(task).functions)


def _is_passive(task: object, tasks: JobTasks, blocked: Collection[object]) -> bool:
    """Return whether a task waits only for time or for other tasks. The timeout of a request must not end early."""
    if task in blocked or task not in tasks.all:
        return task in blocked
    stack = tasks.stack_of(task)
    if stack.is_synchronizing or any(branch.owner in blocked for branch in tasks.threads_of(task)):
        return True
    if stack.functions[-1] == ("asyncio.tasks", "sleep"):
        return True
    return all(future.done() or _is_passive(future, tasks, blocked) for future in stack.awaited)
