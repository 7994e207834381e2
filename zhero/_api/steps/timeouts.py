"""The timeouts of asyncio and AnyIO around a call, which every run creates anew.

If a timeout has cancelled a call, a later run expires the same timeout at once. If it surrounds a durable wait, its
deadline is saved, and a later run gives the new timeout that deadline. A retry of the job gets fresh timeouts.
"""

import asyncio
import itertools
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

from zhero._model.codec.step_record import (
    DEADLINES_RESET,
    CallId,
    RecordEntry,
    deadlines_entry,
    digest_of_call,
    expiry_entry,
    read_deadlines,
    read_expiries,
)
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._system.concurrency.blocking import running_loop
from zhero._system.errors import Discard
from zhero._system.os.signals import has_alarm

from .asyncio_internals import Timeout, awaiters_of, is_in_wait, is_only_sleeping, tasks_limited_by
from .branches import BRANCH, SETTLE_S, JobTasks, current_branch
from .names import describe
from .state import RunState
from .suspension import caller_in


class _Deadline(NamedTuple):
    """A time of day, which applies until the task's code changes the timeout's own time from `when`."""

    at_ms: int
    when: float


class Timeouts:
    """The timeouts of one run.

    Attributes:
        next_ms: The first deadline around the waits that `save` has last seen, or None.
    """

    def __init__(self, state: RunState, entries: Sequence[RecordEntry]) -> None:
        self.next_ms: int | None = None
        self._state = state
        self._has_expired = False  # whether a timeout has cancelled a call of this run
        self._saved = read_deadlines(entries)
        self._expiries = read_expiries(entries)
        # The timeouts that each task was in at its last new call, with the entry to save if one expires afterwards.
        self._watched: dict[Any, list[tuple[Timeout, RecordEntry]]] = {}
        self._unsaved: dict[object, tuple[object, Timeout]] = {}  # by source, each with its task
        self._absolute: dict[object, list[_Deadline]] = {}  # the restored deadlines of each branch's last wait
        self._deadlines: dict[object, _Deadline] = {}  # by the source of the timeout

    async def _around_caller(self) -> dict[bytes, Timeout]:
        inspector, task = self._state.inspector, current_branch()
        if inspector.loop is not running_loop() or not await inspector.is_reliable():
            return {}
        timeouts: dict[bytes, Timeout] = await inspector.ask(lambda tasks: tasks.timeouts_around(task), {})
        return {location: timeout for location, timeout in timeouts.items() if not timeout.has_expired}

    # --- timeouts that have cancelled a call --------------------------------------------------------------------------

    async def locate_expired(self) -> bytes:
        """Return the location of the outermost timeout that has cancelled the calling task, or b"" if none has."""
        task = current_branch()
        self._watched.pop(task, None)

        def locate(tasks: JobTasks) -> bytes:
            return next((place for place, item in tasks.timeouts_around(task).items() if item.has_expired), b"")

        location = await self._state.inspector.ask(locate, b"", is_cancelled=True)
        self._has_expired |= bool(location)
        return location

    async def expire(self, location: bytes) -> None:
        """Expire the timeout at a location around the calling task, if the code still has one there."""
        if (timeout := (await self._around_caller()).get(location)) is not None:
            timeout.move(0)

    async def surround_thread(self) -> bool:
        """Return whether a timeout of asyncio surrounds the `asyncio.to_thread` of the calling branch."""
        branch = BRANCH.get()

        def check(tasks: JobTasks) -> bool:
            if not tasks.timers:
                return False  # This is much faster than reading all tasks.
            direct = [source for task in tasks.all for source in tasks.stack_of(task).direct_timeouts]
            return bool(direct) and any(
                timeout.source in direct
                for task in tasks.all
                if branch in tasks.threads_of(task) and tasks.stack_of(task).functions[-1].name == "to_thread"
                for timeout in tasks.timeouts_around(task).values()
            )

        return await self._state.inspector.ask(check, False)

    # --- timeouts that have expired between two calls -----------------------------------------------------------------

    async def watch(self, call: CallId) -> None:
        """Remember the timeouts around a call, which a replay might not reach. Refuse any other kind of timer."""
        self._defer_expiries()
        task, inspector = current_branch(), self._state.inspector

        def read(tasks: JobTasks) -> tuple[str | None, dict[bytes, Timeout]]:
            return find_foreign_timer(tasks, task), tasks.own_timeouts(task) if tasks.timers else {}

        # In the node's process, the alarm belongs to the application.
        if self._state.running.node is None and has_alarm():
            self._refuse(call, "an alarm signal")
        if isinstance(task, int) or inspector.loop is not running_loop():
            return
        unknown: tuple[str | None, dict[bytes, Timeout]] = None, {}
        foreign, timeouts = await inspector.ask(read, unknown)
        if foreign is not None:
            self._refuse(call, foreign)
        self._watched.pop(task, None)
        # If an earlier timeout of the task does not expire again, the replay fails at this call.
        self._unsaved = {source: item for source, item in self._unsaved.items() if item[0] is not task}
        if watched := [(item, expiry_entry(call, place)) for place, item in timeouts.items() if not item.has_expired]:
            self._watched[task] = watched

    def _refuse(self, call: CallId, timer: str) -> NoReturn:
        # An ordinary error would end only the call's own asyncio task, which the code might take for its outcome.
        self._state.fail(Discard(f"{describe(call)} is limited by {timer}, and {ADVICE}"))

    def _defer_expiries(self) -> None:
        for task, watched in self._watched.copy().items():
            if (entry := next((entry for item, entry in watched if item.has_expired), None)) is not None:
                self._state.defer(entry)
            if entry is not None or task.done():
                self._watched.pop(task, None)

    async def replay_expiry(self, call: CallId) -> None:
        """Expire the timeout that has expired after a call in an earlier run. It cancels the caller's next `await`."""
        if self._expiries and (location := self._expiries.get(digest_of_call(call))) is not None:
            await self.expire(location)

    async def has_unrecorded_expiry(self, waiting: Collection[object]) -> bool:
        """Return whether a timeout that was not around a wait has expired, and its task has made no call since."""

        def check(tasks: JobTasks) -> bool:
            around = {item.source for branch in waiting for item in tasks.timeouts_around(branch).values()}
            self._unsaved |= {item.source: (task, item) for task in tasks.all for item in tasks.stack_of(task).timeouts}
            self._unsaved = {source: item for source, item in self._unsaved.items() if source not in around}
            return any(timeout.has_expired for _, timeout in self._unsaved.values())

        return await self._state.inspector.ask(check, False)

    # --- the deadlines around durable waits ---------------------------------------------------------------------------

    async def save(self, waits: Mapping[object, CallId]) -> None:
        """Save the deadlines around the waiting call of each branch, unless the record has them."""

        def read(tasks: JobTasks) -> dict[bytes, list[int]]:
            return {
                digest_of_call(call): [self._fix(item) for item in timeouts.values() if not item.has_expired]
                for branch, call in waits.items()
                if (timeouts := tasks.timeouts_around(branch))
            }

        def find_foreign(tasks: JobTasks) -> tuple[CallId, str] | None:
            found = ((call, find_foreign_timer(tasks, branch)) for branch, call in waits.items() if tasks.has(branch))
            return next(((call, timer) for call, timer in found if timer is not None), None)

        if not await self._state.inspector.is_reliable():
            return
        if (foreign := await self._state.inspector.ask(find_foreign, None)) is not None:  # It was set after the call.
            self._refuse(*foreign)
        current: dict[bytes, list[int]] = await self._state.inspector.ask(read, {})
        self.next_ms = min([at_ms for deadlines in current.values() for at_ms in deadlines], default=None)
        if changed := {wait: deadlines for wait, deadlines in current.items() if self._saved.get(wait) != deadlines}:
            self._saved |= changed
            await self._state.save(*[deadlines_entry(wait, deadlines) for wait, deadlines in changed.items()])

    def _fix(self, timeout: Timeout) -> int:
        """Return the deadline of a timeout, which is the same at every call."""
        if (at_ms := self._deadline_of(timeout)) is None:
            at_ms = self._time_of_day_ms(timeout)
            self._deadlines[timeout.source] = _Deadline(at_ms, timeout.when)
        return at_ms

    def _time_of_day_ms(self, timeout: Timeout) -> int:
        left_ms = 1000 * max(0, timeout.when - asyncio.get_running_loop().time())
        return self._state.now_ms() + math.ceil(min(left_ms, DURATION_MAX_MS))

    def _deadline_of(self, timeout: Timeout) -> int | None:
        deadline = self._deadlines.get(timeout.source)
        return deadline.at_ms if deadline is not None and deadline.when == timeout.when else None

    def is_due_within(self, duration_ms: int) -> bool:
        return self.next_ms is not None and self.next_ms <= self._state.now_ms() + duration_ms

    def has_saved(self, call: CallId) -> bool:
        return bool(self._saved) and digest_of_call(call) in self._saved

    async def restore(self, call: CallId, *, is_waiting: bool = False) -> int | None:
        """Give the timeouts around a replayed call their saved deadlines, and return the first of them.

        They have no effect until `enforce`, because a deadline that has passed must not cancel the replay.
        """
        saved, timeouts = self._saved[digest_of_call(call)], (await self._around_caller()).values()
        if len(saved) != len(timeouts):  # A deploy has added or removed one, so all of them start again.
            return None
        for at_ms, timeout in zip(saved, timeouts, strict=True):
            self._deadlines[timeout.source] = _Deadline(min(at_ms, self._time_of_day_ms(timeout)), timeout.when)
        if is_waiting:  # The run has paused since, so a later timeout with the same duration has another time.
            self._absolute[current_branch()] = [self._deadlines[timeout.source] for timeout in timeouts]
        return min(saved, default=None)

    async def enforce(self, until_ms: int | None = None) -> None:
        """Apply the deadlines around the calling task, which is cancelled if one of them has passed.

        Args:
            until_ms: The end of the caller's wait. If it was before a deadline that has passed, the wait succeeds.
        """
        timeouts = (await self._around_caller()).values() if self._deadlines else ()
        for timeout, earlier in itertools.product(timeouts, self._absolute.get(current_branch(), ())):
            # Several timeouts in a row can share one deadline, as with `timeout_at` in a loop.
            if timeout.source not in self._deadlines and abs(timeout.when - earlier.when) < SETTLE_S / 4:
                self._deadlines[timeout.source] = _Deadline(earlier.at_ms, timeout.when)
        due = [(at_ms, timeout) for timeout in timeouts if (at_ms := self._deadline_of(timeout)) is not None]
        for at_ms, timeout in sorted(due, key=lambda item: item[0]):
            left_ms = at_ms - self._state.now_ms()
            if timeout.has_expired or (left_ms <= 0 and until_ms is not None and until_ms < at_ms):
                continue
            timeout.move(min(timeout.when, asyncio.get_running_loop().time() + left_ms / 1000))
            self._deadlines[timeout.source] = _Deadline(at_ms, timeout.when)
            if left_ms <= 0:
                await self._state.let_others_run()  # The cancellation arrives here.

    def entries_after_error(self, *, is_snooze: bool) -> list[RecordEntry]:
        """Return what a run that has failed must save. Otherwise, an expired deadline would also end every retry.

        A snooze continues the same try, so it keeps the deadlines, unless it follows the expiry of one of them.
        """
        is_kept = is_snooze and not self._has_expired
        return [DEADLINES_RESET] if self._saved and not is_kept else []


# --- foreign timers ---------------------------------------------------------------------------------------------------
# Find a timer around a call that a replay could not repeat.
#
# The timeouts above cancel the call, and that is saved. Any other timer either lets the code go on while the
# call is unfinished, or would start again in every run. A replay returns the call's outcome at once, so the code would
# take another path.

ADVICE = (
    "a replay could not repeat what that decides. Use `timeout=`, `asyncio.timeout`, `asyncio.wait_for` or a cancel "
    "scope of AnyIO around the call or its `TaskGroup`, or let the call race with `zhero.sleep`"
)


def find_foreign_timer(tasks: JobTasks, task: object) -> str | None:
    """Describe such a timer around the call that an asyncio task is making, or return None."""
    return next(_foreign_timers(tasks, task), None)


def _foreign_timers(tasks: JobTasks, task: object) -> Iterator[str]:
    chain = [task]
    for awaited in chain:
        for waiter in awaiters_of(awaited):
            if waiter not in chain and tasks.has(waiter):
                chain.append(waiter)
                if is_in_wait(waiter, tasks.awaitable_of(waiter)) or tasks.timers:
                    yield from _timers_of_waiter(tasks, waiter, awaited)
    if tasks.timers:
        saved = {id(timeout.source) for member in chain for timeout in tasks.stack_of(member).timeouts}
        limited = {id(item) for member in chain for item in (member, *tasks.stack_of(member).managers)} - saved
        for timer in tasks.timers:
            if not limited.isdisjoint(map(id, tasks_limited_by(timer))):
                yield f"a timer that calls {timer.function.name}"


def _timers_of_waiter(tasks: JobTasks, waiter: object, awaited: object) -> Iterator[str]:
    stack = tasks.stack_of(waiter)
    if awaited not in stack.awaited:  # The task has only started it, in a task group.
        return
    name = caller_in(stack).name
    if stack.has_alarm:
        yield f"the timeout of `asyncio.wait` in {name}"
    if stack.is_race and any(map(is_only_sleeping, stack.awaited)):
        yield f"a race with `asyncio.sleep` in {name}"
    if stack.timeouts and awaited not in stack.children:
        yield f"a timeout around `asyncio.wait` or `shield` in {name}, which pass no cancellation on"
