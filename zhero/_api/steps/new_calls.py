"""The rule that a new call runs only after the run has replayed every saved call.

Whether the code still makes a saved call shows only when the other branches have replayed all that they can. A new
call therefore waits until the replay is complete or *stalled*.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Collection, Generator
from contextlib import contextmanager
from typing import Any

from zhero._model.codec.step_record import CallId
from zhero._system.errors import StepChanged

from .branches import SETTLE_S, JobTasks, current_branch, settle, shield_from_anyio
from .names import describe
from .order import LATE_TURN_S, ReplayOrder
from .replay import EARLY, Replay, Request
from .state import RunState
from .suspension import find_work
from .waits import Waits

LATE_BRANCH_S = 10.0
"""How long a branch that works outside steps may take to reach a saved call, beyond twice its earlier time."""
_UNKNOWN_AGE_S = 30

_OTHER_ARGUMENTS = (
    "The arguments differ, or the order of parallel branches. Compute a value that can change, such as a timestamp or "
    "a random id, in a step. If a deploy has changed the call, use `zhero.patched`"
)
_OTHER_STEP = (
    ". The step's object, closure and module count too, and it must not modify them: leave a value out with `key=`, "
    "and if a deploy has moved the step, pass `name={name!r}`"
)
_OTHER_CALL = (
    "If a deploy has added, removed or replaced a call, put the change under `zhero.patched`; if it has renamed a "
    "step, pass the old name as `name=`. Otherwise, code outside steps has taken another path: move whatever decides "
    "that, such as a query or a timer, into a step"
)


class NewCalls:
    """The branches of one run that wait for the replay of the others. Any thread may use it."""

    def __init__(self, state: RunState, replay: Replay, order: ReplayOrder, waits: Waits) -> None:
        self._state, self._replay, self._order, self._waits = state, replay, order, waits
        self._lock = threading.Lock()
        self._line = deque[object]()
        self._held: set[object] = set()
        self._new_callers: dict[
            object, tuple[CallId, Request | None]
        ] = {}  # those of them that are in `require_replayed`
        self._paired: dict[CallId, CallId] = {}  # the saved calls that some of those have got
        self._released: dict[object, object] = {}  # the semaphore that each of those has released meanwhile
        self._inspect_at = {False: 0.0, True: 0.0}

    def first_missing(self) -> CallId | None:
        """Return the first saved call that the run has yet to reach, or None if its replay is complete."""
        return self._replay.first_missing(self._is_abandoned)

    def missing_wait(self) -> CallId | None:
        """Return a sleep, a `receive` or an `invoke` that is unfinished, and that this run has not reached."""
        return next((call for call in self._replay.missing_waits() if not self._is_abandoned(call)), None)

    async def require_replayed(self, call: CallId, request: Request | None = None) -> CallId:
        """Return `call` when all saved calls are claimed. Fail the job if no branch can claim one of them any more.

        Args:
            request: That of a call without a saved form. If another branch has saved an equal call and does not make
                it again, as when workers share a queue, that call is returned.
        """
        if self.first_missing() is None:
            return call
        branch = current_branch()
        self._new_callers[branch] = call, request
        try:
            with self.holding():
                while call not in self._paired and (saved := self.first_missing()) is not None:
                    if await self._is_out_of_reach(saved, call):
                        self._resolve_stall(call, saved)
                        await settle(0)
                return self._paired.get(call, call)
        finally:
            del self._new_callers[branch]
            self._paired.pop(call, None)
            if (semaphore := self._released.pop(branch, None)) is not None:
                await acquire_again(semaphore)

    def _resolve_stall(self, new: CallId, saved: CallId) -> None:
        """Give the waiting branches the saved calls that equal theirs. If there is none, fail the job."""
        with self._lock:
            held = {call: request for call, request in self._new_callers.copy().values() if request is not None}
            self._paired |= self._replay.pair_sleeps([call for call in held if call not in self._paired])
            for call, request in held.items():
                if call not in self._paired and (equal := self._replay.claim_equal(request)) is not None:
                    self._paired[call] = equal
            if self._paired.keys().isdisjoint(held) and self.first_missing() == saved:
                self._state.fail(self.error(new, saved, held.get(new)))

    def error(self, new: CallId, saved: CallId, request: Request | None = None) -> StepChanged:
        number = [*self._replay.saved].index(saved) + 1
        remedy = _OTHER_ARGUMENTS if new.name and new[:2] == saved[:2] else _OTHER_CALL
        if remedy is _OTHER_ARGUMENTS and request is not None and request.is_step:
            remedy += _OTHER_STEP.format(name=new.name)
        return StepChanged(
            f"the code has reached {describe(new)}, but not the job's saved call {number}, which is {describe(saved)}. "
            f"Nothing has run again. {remedy}. Then retry the job"
        )

    async def _is_out_of_reach(self, saved: CallId, new: CallId) -> bool:
        if not (saved.branch or new.branch):  # The task itself makes both calls, and now waits in the new one.
            return True
        age_s = self._replay.entries_of(saved)[0].reached_after_s
        limit_s = LATE_BRANCH_S + 2 * (_UNKNOWN_AGE_S if age_s is None else age_s)
        progress = len(self._released), self._replay.claim_count
        is_stalled = await self._is_stalled(limit_s, self._new_callers)
        if self._replay.claim_count == progress[1] and (is_stalled or current_branch() not in self._released):
            await self._state.inspector.ask(self._release_semaphores, None)
        is_unchanged = progress == (len(self._released), self._replay.claim_count) and self.first_missing() == saved
        return is_stalled and is_unchanged

    def _release_semaphores(self, tasks: JobTasks) -> None:
        self._released |= release_contended(tasks, self._new_callers.keys() - self._released.keys())

    async def await_stall(self) -> None:
        """Return when the other branches have replayed their outcomes, or cannot go on."""
        # The callers return in their order, so that parallel calls of `receive` keep theirs.
        self._line.append(ticket := object())
        try:
            with self.holding():
                await settle()
                while True:
                    if self._line[0] is not ticket:
                        await settle()
                        self._state.require_open()
                    elif self._order.is_finished or await self._is_stalled(LATE_TURN_S, self._held):
                        return
        finally:
            self._line.remove(ticket)

    @contextmanager
    def holding(self) -> Generator[None]:
        """Let the calling branch count as blocked in `await_stall`."""
        self._held.add(branch := current_branch())
        try:
            with self._state.busy():
                yield
        finally:
            self._held.discard(branch)

    def _is_abandoned(self, call: CallId) -> bool:
        """Return whether the task has ended the branch of a saved call early, because a replay takes no time.

        An example is a heartbeat with `asyncio.sleep`, which the task stops as soon as a long step has returned.
        """
        if call.branch in (b"", EARLY):
            return False
        owners, late, branch = self._state.owners, self._order.late_tasks.copy(), call.branch
        while branch not in owners:
            branch = self._replay.parent_of(branch)
        if branch and isinstance(owner := owners[branch], asyncio.Task) and owner.done():
            return owner.cancelled() or owner in late
        return branch != call.branch and any(task.cancelled() for task in late.difference(owners.copy().values()))

    async def _is_stalled(self, limit_s: float, held: Collection[object]) -> bool:
        """Let the other branches run briefly, and return whether none of them can claim a further call.

        Args:
            limit_s: The age of the run from which branches that work outside steps are no longer awaited.
            held: The branches that count as blocked, besides those in durable waits.
        """
        claim_count, is_new_call = self._replay.claim_count, held is self._new_callers
        await settle()
        self._state.require_open()
        if claim_count != self._replay.claim_count or self._order.waiting_branches() or self._paired:
            return False
        if self._state.age_s() >= limit_s:
            return True
        if (now := time.monotonic()) < self._inspect_at[is_new_call]:  # Another branch has just looked.
            return False
        self._inspect_at[is_new_call] = now + SETTLE_S
        work = await find_work(self._state, self._waits.branches().union([*held]))
        return work is None and claim_count == self._replay.claim_count


# --- semaphores -------------------------------------------------------------------------------------------------------
# Let the branches that have saved calls pass a semaphore before those with new calls.
#
# Branches can reach a semaphore in another order in each run. A new call waits until the saved calls of its step are
# replayed, so it must not keep the permit that their branches need.


def release_contended(tasks: JobTasks, branches: Collection[object]) -> dict[object, object]:
    """Release a semaphore of each of some branches, if another task waits for it. Return those semaphores by branch."""
    released: dict[object, object] = {}
    for semaphore, holders in tasks.contended:
        if len(holders) < 2:  # It may be a mutex, whose block no other branch may enter.
            continue
        for task in [task for task in holders if task in branches and task not in released]:
            if hasattr(semaphore, "release_on_behalf_of"):  # AnyIO's `CapacityLimiter`
                semaphore.release_on_behalf_of(task)
            else:
                semaphore.release()
            released[task] = semaphore
    return released


async def acquire_again(semaphore: Any) -> None:
    """Acquire a semaphore even if the caller is cancelled, because its `async with` block will release it."""
    cancellation = None
    while True:
        try:
            with shield_from_anyio():
                await semaphore.acquire()
            break
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
