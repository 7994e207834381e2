"""The durable waits of one run, and the decision to suspend it or to let it wait in memory."""

import asyncio
import concurrent.futures
import math
import threading
import time
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from typing import NamedTuple, NoReturn

from zhero._model.codec.step_record import CallId
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.mail import pack_awaited
from zhero._model.schema.values import CHILD_WAIT_PREFIX
from zhero._runtime.executor.context import ON_WAIT, WaitReply, WaitRequest
from zhero._runtime.executor.step_scope import JobWaiting
from zhero._system.concurrency.bell import Bell
from zhero._system.concurrency.blocking import result_of, running_loop, sleep
from zhero._system.errors import Signal

from ..tasks.uncommitted import open_connections
from .branches import SETTLE_S, JobTasks, current_branch, settle, shield_from_anyio
from .state import JobSleeping, RunState
from .suspension import find_obstacle, find_work, has_timers, unsaved_timers
from .timeouts import Timeouts

LIVE_WAIT_MS = 1_000
"""A wait of at most this length keeps the job running, because a suspension would cost more."""
POLL_MAX_S = 1.0
"""The longest interval at which a waiting branch checks whether it can go on, while another branch is in a step."""
INSPECT_MAX_S = 300.0
"""The longest interval between two inspections of an idle run. Each one visits all asyncio tasks of the event loop."""
MOVING = "continuing on another node"
_UNRECORDED = "a timeout has expired outside steps and waits, and would start again in another run"


class AwaitedMail(NamedTuple):
    """The address at which a branch waits for a letter, and the digest of the letters that it has seen there."""

    address: int
    digest: int
    bell: Bell


class BranchWait(NamedTuple):
    """The reason why a branch waits.

    Attributes:
        until_ms: None if the wait has no limit.
        call: The call with which the deadlines of the timeouts around the wait are saved.
    """

    until_ms: int | None
    text: str
    is_for_message: bool = False
    call: CallId | None = None
    mail: AwaitedMail | None = None

    @property
    def is_for_child(self) -> bool:
        return self.text.startswith(CHILD_WAIT_PREFIX)


class _Inspection(NamedTuple):
    """The finding that an idle run cannot be suspended. It applies while the run's `activity` is unchanged."""

    request: WaitRequest
    activity: int
    idle_since: float
    repeat_at: float


class Waits:
    """The branches of a run that wait. Each of them checks whether the whole run is idle."""

    def __init__(self, state: RunState, timeouts: Timeouts) -> None:
        self._state = state
        self._timeouts = timeouts
        self._waits: dict[object, tuple[object, BranchWait]] = {}  # each with its branch
        self._changed_at = 0.0  # when a wait has last begun or ended
        self._has_got_mail = False
        self._lock = threading.Lock()
        self._active: Bell | None = None  # see `_wait_in_line`
        self._passive: dict[Bell, object] = {}  # each with its branch
        self._inspection: _Inspection | None = None
        self._inspect_at = 0.0
        self._has_timers = False
        self._may_be_alone = True
        self.memory = MemoryWaiter(state)

    async def wait(self, wait: BranchWait) -> None:
        """Return at the end of a wait, or as soon as its letter arrives. If no branch works, suspend the run instead.

        A run that cannot be suspended waits in memory. It has its worker slot again when this method returns or raises,
        unless it has a timer. That could expire in the queue for the slot, so the run needs it only for its next step.
        """
        while self._state.is_cancelled and self._state.now_ms() < (wait.until_ms or math.inf):
            self._state.require_open()  # A step that cleans up waits for its retry in this run, which is the last.
            await sleep(SETTLE_S)
        await self._timeouts.enforce(wait.until_ms)
        try:
            with self._waiting(wait):
                if wait.mail is None or wait.until_ms is not None:
                    await self._wait_until_over(wait, Bell() if wait.mail is None else wait.mail.bell)
                else:
                    await self._wait_in_line(wait, wait.mail.bell)
        except Exception, Signal, asyncio.CancelledError:  # not `finally`, because a closed coroutine may not wait
            await self.memory.resume()
            raise
        self._has_got_mail |= wait.mail is not None and wait.mail.bell.is_rung
        if self._has_timers:
            self.memory.end()
        else:
            await self.memory.resume()
        self._state.require_open()

    async def _wait_in_line(self, wait: BranchWait, bell: Bell) -> None:
        """Wait for a letter without a deadline. Only one such branch checks on the run, however many there are."""
        with self._lock:
            self._passive[bell] = current_branch()
        try:
            while not bell.is_rung:
                with self._lock:
                    if self._active is None:
                        self._active = bell
                        del self._passive[bell]
                if self._active is bell:
                    return await self._wait_until_over(wait, bell)
                await bell.nap(None)
                self._state.require_open()
                if self._timeouts.is_due_within(0):
                    await self._timeouts.enforce()
        finally:
            with self._lock:
                self._passive.pop(bell, None)
                self._active = None if self._active is bell else self._active
                if self._active is None and self._passive:  # The newest branch is likely to wait the longest.
                    next(reversed(self._passive)).nudge()

    async def _wait_until_over(self, wait: BranchWait, bell: Bell) -> None:
        interval_s, live_ms = SETTLE_S, 0 if self._state.settings.is_test else LIVE_WAIT_MS
        while (left_ms := DURATION_MAX_MS if wait.until_ms is None else wait.until_ms - self._state.now_ms()) > 0:
            leave_for_ms = None
            if self._current_inspection() is None:  # A branch has continued.
                await self.memory.resume()
            if self._may_linger(wait) and await linger(self._state, bell, lambda: self._may_linger(wait)):
                pass
            elif left_ms <= live_ms and not self.memory.is_waiting:
                with self._state.busy():
                    await bell.nap(min(left_ms / 1000, SETTLE_S * 5))
            elif not bell.is_rung and (request := await self._suspend_or_explain()) is not None:
                leave_for_ms, interval_s = await self.memory.wait(request, self._passive.copy().values()), SETTLE_S
            else:
                await bell.nap(min(left_ms / 1000, interval_s))
                interval_s = min(2 * interval_s, POLL_MAX_S)
            self._state.require_open()
            # A job that moves finds its letter in the next run, and would only wait for a slot here.
            if leave_for_ms != 0 and bell.is_rung:
                return
            if self._timeouts.is_due_within(0):  # The event loop's timers do not follow the clock of a test node.
                for other in self._passive.copy():
                    other.nudge()
                await self._timeouts.enforce(wait.until_ms)
            if leave_for_ms is not None:
                await self.restart(wait.text if leave_for_ms else MOVING, leave_for_ms)

    def _may_linger(self, wait: BranchWait) -> bool:
        """Return whether a letter may well arrive sooner than a suspension and a replay would take."""
        if wait.mail is None or not (self._has_got_mail or self._state.running.run.attempt > 1 or wait.is_for_child):
            return False
        is_over = wait.until_ms is not None and wait.until_ms <= self._state.now_ms()
        return not (is_over or self.memory.is_waiting) and time.monotonic() < self._changed_at + linger_s(self._state)

    async def restart(self, text: str, delay_ms: int = 0) -> NoReturn:
        """End the run as soon as no step runs. The job continues in a new run, after `delay_ms` at the latest."""
        with self._waiting(BranchWait(self._state.now_ms() + delay_ms, text)):
            while True:
                activity = self._state.activity
                if await self._settles() and await self._saves_nothing(activity):
                    self._suspend()
                await sleep(SETTLE_S)
                self._state.require_open()

    async def leave_if_stopping(self) -> None:
        if self._state.running.must_yield:
            await self.restart(MOVING)

    @contextmanager
    def _waiting(self, wait: BranchWait) -> Generator[None]:
        self._waits[token := object()] = current_branch(), wait
        self._state.activity, self._changed_at = self._state.activity + 1, time.monotonic()
        try:
            yield
        finally:
            del self._waits[token]
            self._state.activity, self._changed_at = self._state.activity + 1, time.monotonic()

    def _is_idle_since(self, activity: int) -> bool:
        self._state.require_open()
        return not self._state.busy_count and self._state.activity == activity

    async def _settles(self) -> bool:
        """Give the other branches time to reach their next call, and return whether the run has stayed idle."""
        if self._state.busy_count:
            return False
        activity = self._state.activity
        await settle()
        return self._is_idle_since(activity)

    def _current_inspection(self) -> _Inspection | None:
        last = self._inspection
        return last if last is not None and self._is_idle_since(last.activity) else None

    async def _suspend_or_explain(self) -> WaitRequest | None:
        """Suspend the run if it is idle. Return why it must wait in memory instead, or None if a branch works."""
        activity, last = self._state.activity, self._current_inspection()
        if last is not None and time.monotonic() < last.repeat_at:
            return last.request
        if self._may_be_alone:
            await self._suspend_if_alone(activity)
        if not await self._settles():
            return None
        if (now := time.monotonic()) < self._inspect_at:  # Another branch has just looked.
            return last.request if (last := self._current_inspection()) else None
        self._inspect_at = now + SETTLE_S
        if not await self._saves_nothing(activity):
            return None
        obstacle = await self._find_obstacle()
        self._has_timers = obstacle is not None and await has_timers(self._state)
        if not self._is_idle_since(activity) or self._timeouts.is_due_within(LIVE_WAIT_MS):
            return None
        if obstacle is None:
            self._suspend()
        wait, idle_since = self._combined_wait(), last.idle_since if last else now
        request = WaitRequest(
            wait.text, obstacle, wait.until_ms, wait.is_for_message, len(self._waits) - len(self._passive)
        )
        # Most obstacles go within a second or stay for good, so the interval grows slowly at first, and then fast.
        interval_s = min((now - idle_since) ** 2, INSPECT_MAX_S)
        self._inspection = _Inspection(request, activity, idle_since, now + interval_s)
        return request

    async def _suspend_if_alone(self, activity: int) -> None:
        """Suspend a coroutine that has started no other work, without the pause in which branches reach their calls."""
        state, self._may_be_alone = self._state, False
        if len(state.owners) > 1 or not isinstance(state.scope.main, asyncio.Task) or state.busy_count:
            return
        is_idle = await self._saves_nothing(activity) and await self._find_obstacle() is None
        if is_idle and self._is_idle_since(activity) and not self._timeouts.is_due_within(LIVE_WAIT_MS):
            self._suspend()

    async def _saves_nothing(self, activity: int) -> bool:
        """Save what the next run must know. Return False if there was anything, or if a branch has continued."""
        if self._state.deferred:
            await self._state.save_deferred()
        await self._timeouts.save({branch: wait.call for branch, wait in self._waits.copy().values() if wait.call})
        return self._is_idle_since(activity)

    def _suspend(self) -> NoReturn:
        wait = self._combined_wait()
        delay_ms = DURATION_MAX_MS if wait.until_ms is None else wait.until_ms - self._state.now_ms()
        delay_s = min(max(0, delay_ms), DURATION_MAX_MS) / 1000
        if not wait.is_for_message:
            self._state.suspend(JobSleeping(wait.text, run_in=delay_s))
        awaited = [item.mail for _, item in self._waits.copy().values() if item.mail is not None]
        # A branch that has yet to look at its letter must get another run.
        snooze = JobWaiting(wait.text, run_in=0 if any(mail.bell.is_rung for mail in awaited) else delay_s)
        snooze.awaited = pack_awaited({mail.address: mail.digest for mail in awaited})
        self._state.suspend(snooze)

    def _combined_wait(self) -> BranchWait:
        """Return the wait of the whole run, which ends with the first wait of a branch or its first timeout."""
        waits = [wait for _, wait in self._waits.copy().values()]
        until_ms = min(filter(None, [self._timeouts.next_ms, *[wait.until_ms for wait in waits]]), default=None)
        return BranchWait(until_ms, _describe(waits), any(wait.is_for_message for wait in waits))

    def branches(self) -> set[object]:
        return {branch for branch, _ in self._waits.copy().values()}

    async def _find_obstacle(self) -> str | None:
        """Return why the idle run cannot be suspended, or None if it can."""
        obstacle = await find_obstacle(self._state, self.branches())
        has_unrecorded_expiry = await self._timeouts.has_unrecorded_expiry(self.branches())
        return obstacle or (_UNRECORDED if has_unrecorded_expiry else None)


def _describe(waits: list[BranchWait], max_count: int = 3) -> str:
    # Messages come first, because a person may have to send them.
    ordered = sorted(waits, key=lambda wait: (not wait.is_for_message, wait.is_for_child))
    texts = [*dict.fromkeys(wait.text for wait in ordered)]
    return ", ".join(texts[:max_count]) + (f" and {len(texts) - max_count} more" if len(texts) > max_count else "")


# --- lingering --------------------------------------------------------------------------------------------------------
# A run that expects a letter soon *lingers*: it waits briefly without its slot, because a replay would cost more.

LINGER_MIN_S, LINGER_MAX_S = 0.1, 3.0
LINGER_S_PER_ENTRY = 0.001
"""A run lingers for several times as long as its replay would take, so replays use only a small part of the time."""
_CHECK_S = 0.05
# Each lingering job can keep a database connection, so further ones are suspended at once.
_coroutines, _threads = threading.Semaphore(32), threading.Semaphore(8)


def linger_s(state: RunState) -> float:
    """Return for how long after its last wait has begun or ended a run may linger."""
    running, loop = state.running, running_loop()
    can_free_slot = running.node is not None and (loop is None or loop is state.channel.loop)
    # A child may need its parent's permit, and a step that is running needs the slot.
    is_harmful = running.run.header.limits or state.running_tries or running.must_yield
    if state.settings.is_test or is_harmful or not can_free_slot:
        return 0
    return min(max(LINGER_MIN_S, LINGER_S_PER_ENTRY * state.entry_count), LINGER_MAX_S)


async def linger(state: RunState, bell: Bell, may_go_on: Callable[[], bool]) -> bool:
    """Wait without a slot until the bell rings, or for as long as allowed. Return False if too many jobs do so."""

    async def nap() -> None:
        while not bell.is_rung and state.is_open() and may_go_on():
            await bell.nap(_CHECK_S)

    places = _threads if running_loop() is None else _coroutines
    if not places.acquire(blocking=False):
        return False
    try:
        if places is _threads:
            with state.channel.waiting_sync():
                await nap()
        else:
            async with state.channel.waiting():
                await nap()
    finally:
        places.release()
    return True


# --- memory -----------------------------------------------------------------------------------------------------------
# A run's side of a wait in memory. `_runtime/executor/memory_waits.py` describes the executor's side.


class MemoryWaiter:
    """Gives up the worker slot of a run, and takes it back. Any branch may use it."""

    def __init__(self, state: RunState) -> None:
        self.is_waiting = False
        self._state = state
        self._send = ON_WAIT.get()
        self._lock = threading.Lock()  # keeps the requests of several threads in order
        self._resumed: concurrent.futures.Future[WaitReply] | None = None
        self._dormancy = _Dormancy(state)

    async def wait(self, request: WaitRequest, passive: Iterable[object]) -> int | None:
        """Wait without a slot until the calling branch should check its wait. Return `WaitReply.leave_for_ms`.

        Args:
            passive: The waiting branches that make no such call.
        """
        if self._dormancy.activity != self._state.activity:
            self._dormancy = _Dormancy(self._state)
        dormancy = self._dormancy
        if self._state.running.run.attempt > 1:  # In its first run, a job has no deaths to be cleared of.
            request = request._replace(is_dormant=await dormancy.check(request, passive))
        request = request._replace(has_connection=bool(open_connections()))
        with self._lock:
            self._state.require_open()
            if self._state.busy_count or self._state.activity != dormancy.activity:  # Another branch has continued.
                return None
            self.is_waiting = True
            replied = self._send(self._state.running, request)
        reply = await result_of(replied)
        self._state.settings = self._state.settings._replace(clock_offset_ms=reply.clock_offset_ms)
        return reply.leave_for_ms

    def end(self) -> None:
        """Request the slot, without waiting for it."""
        with self._lock:
            if self.is_waiting:
                self._resumed = self._send(self._state.running, None)
                self.is_waiting = False

    async def resume(self) -> None:
        """Return when the run has a slot. A closed run unwinds without one."""
        if not self.is_waiting and (self._resumed is None or self._resumed.done()):
            return
        with self._state.busy():
            self.end()
            assert self._resumed is not None
            if running_loop() is not None:
                await self._await_despite_cancellation(asyncio.wrap_future(self._resumed))
            elif self._state.is_open():
                self._resumed.result()

    async def _await_despite_cancellation(self, resumed: asyncio.Future[WaitReply]) -> None:
        cancellation = None
        while self._state.is_open() and not resumed.done():
            try:
                with shield_from_anyio():
                    await asyncio.wait([resumed])
            except asyncio.CancelledError as error:
                cancellation = error  # for example a timeout inside the job, which continues and so needs a slot
        resumed.cancel()  # The job's event loop may be closed before the reply arrives.
        if cancellation is not None:
            raise cancellation


class _Dormancy:
    """Finds out whether a run executes no code until a durable wait ends, so that it cannot crash its process.

    The finding applies while the run's `activity` is unchanged.
    """

    def __init__(self, state: RunState) -> None:
        self.activity = state.activity
        self._state = state
        self._branches: set[object] = set()
        self._checked: WaitRequest | None = None
        self._is_dormant = False

    async def check(self, request: WaitRequest, passive: Iterable[object]) -> bool:
        """Count the calling branch as waiting, and return whether the run is known to be dormant."""
        self._branches.add(current_branch())
        # Each inspection of the run makes a new request, so this one is as rare as those.
        if not self._is_dormant and request is not self._checked and len(self._branches) >= request.branch_count:
            self._checked, inspector = request, self._state.inspector
            self._branches.update(passive)
            if await find_work(self._state, self._branches) is None:
                self._is_dormant = inspector.loop is None or await inspector.ask(self._has_only_saved_timers, False)
        return self._is_dormant

    def _has_only_saved_timers(self, tasks: JobTasks) -> bool:
        # Any other timeout starts again in each run, so the job could wait, time out and crash for ever.
        return not any(unsaved_timers(tasks, self._branches))
