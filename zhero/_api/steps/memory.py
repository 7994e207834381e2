"""A run's side of a wait in memory. `_runtime/executor/memory_waits.py` describes the executor's side."""

import asyncio
import concurrent.futures
import threading
from collections.abc import Iterable

from zhero._runtime.executor.context import ON_WAIT, WaitReply, WaitRequest
from zhero._system.concurrency.blocking import result_of, running_loop

from ..tasks.uncommitted import open_connections
from .branches import JobTasks, current_branch, shield_from_anyio
from .state import RunState
from .suspension import find_work, unsaved_timers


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
