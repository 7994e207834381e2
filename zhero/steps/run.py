"""One run of a job with durable steps: which call each branch makes, and when a new call may begin."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncGenerator, Coroutine
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeVar, cast

from ..codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry, is_step_record, read_entries
from ..concurrency.blocking import running_loop, sleep
from ..errors import NotRunning, TaskInvalid
from ..runtime.execution.context import CURRENT_STEP, RUNNING, RunningJob
from ..runtime.execution.django_connections import is_in_transaction
from ..runtime.execution.step_scope import SCOPE, StepScope
from . import timeouts
from .branches import SETTLE_S, current_branch, is_delegate, settle
from .order import UNWIND_ITERATIONS, ReplayOrder
from .replay import Replay, digest_of_call
from .state import RunState
from .waits import Waits

T = TypeVar("T")

CANCELLATION_WAIT_S = 5.0
"""How much longer than in the earlier run a cancelled call waits for its cancellation, before it is made after all."""


class Call(NamedTuple):
    """A call of a step, a sleep or `receive`, with the entries that earlier runs have saved for it."""

    id: CallId
    is_sequential: bool
    saved: list[RecordEntry]

    def entry(self, outcome: EntryOutcome, data: bytes = b"", duration_ms: int = 0, until_ms: int = 0) -> RecordEntry:
        return RecordEntry(self.id, outcome, self.is_sequential, duration_ms, until_ms, data)


_BRANCH: ContextVar[tuple[object, bytes, bool]] = ContextVar("zhero_branch")
"""The asyncio task or thread that has last made a call in this context, its branch id, and whether it is sequential."""
_attach_lock = threading.Lock()


def current_run() -> Run | None:
    """Return the run of the calling code, or None outside a task's function and inside a step."""
    scope = SCOPE.get(None)
    if scope is None or CURRENT_STEP.get(None) is not None or (running := RUNNING.get(None)) is None:
        return None
    with _attach_lock:
        if scope.run is None and scope.main is not None:
            scope.run = Run(running, scope)
    return cast("Run | None", scope.run)


def run_for_wait(operation: str) -> Run:
    """Return the current run for an operation that can suspend it, or raise an error that says where to call it."""
    if (run := current_run()) is not None:
        return run
    if SCOPE.get(None) is not None and CURRENT_STEP.get(None) is not None:
        raise TaskInvalid(f"{operation} was called inside a step, which cannot be suspended: call it in the task")
    raise NotRunning(
        f"{operation} was called outside a job: enqueue the task, and in a test use `zhero.testing.TestNode`. A thread "
        "that a job starts needs a copy of the job's context, as `asyncio.to_thread` makes"
    )


def drive(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine of this package in a thread with no event loop, and in the caller's own context."""
    try:
        while True:
            coroutine.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)


class Run:
    """The calls of one run. Steps, sleeps and messages use it together with its `state` and its `waits`."""

    def __init__(self, running: RunningJob, scope: StepScope) -> None:
        checkpoint = running.run.checkpoint
        if checkpoint and not is_step_record(checkpoint):
            raise TaskInvalid(
                f"task {running.run.header.task}: this job has saved a checkpoint, so it cannot use durable steps: "
                "remove `save` from the task, and return the state from a step"
            )
        entries = [*read_entries(checkpoint)]
        self.state = RunState(running, scope, len(entries))
        self.waits = Waits(self.state)
        self.replay = Replay(entries)
        self._order = ReplayOrder(entries)
        self._settled_claim_count = 0
        self._started_at = time.monotonic()

    @asynccontextmanager
    async def call(self, kind: CallKind, name: str, digest: bytes) -> AsyncGenerator[Call]:
        """Make a call in the calling branch. If the task's code cancels the call, later runs let it do so again."""
        call = await self._identify(kind, name, digest)
        last = call.saved[-1].outcome if call.saved else None
        with self.state.busy():
            await self._order.await_turn(call.id)
            if last is EntryOutcome.CANCELLED:
                await self._await_cancellation(call)
        raises = last in (EntryOutcome.RAISED, EntryOutcome.TIMED_OUT)
        self._order.end_turn(call.id, UNWIND_ITERATIONS if raises else 0)
        call.saved[:] = [entry for entry in call.saved if entry.outcome is not EntryOutcome.CANCELLED]
        try:
            yield call
        except asyncio.CancelledError:
            if self.state.is_open() and running_loop() is not None:
                await self._note_cancellation(call)
            raise

    async def _note_cancellation(self, call: Call) -> None:
        age_ms = round(1000 * (time.monotonic() - self._started_at))
        entry = call.entry(EntryOutcome.CANCELLED, duration_ms=age_ms)._replace(seen_after=self.state.entry_count)
        with self.state.busy():
            try:
                entry = entry._replace(data=await timeouts.locate_expired(self.state.scope))
            finally:
                self.state.defer(entry)

    async def _identify(self, kind: CallKind, name: str, digest: bytes) -> Call:
        """Count a call of the calling branch, and find what earlier runs have saved for it."""
        self.state.require_open()  # A saved step in a `finally` block must not hide the suspension.
        if is_in_transaction():
            raise TaskInvalid(
                f"the {kind.name.lower()} {name} is inside a database transaction, whose rollback would undo work that "
                "counts as done: move `transaction.atomic` into a step"
            )
        self.state.activity += 1
        current, (owner, branch, is_sequential) = current_branch(), _BRANCH.get((None, b"", True))
        if current == self.state.scope.main:  # asgiref copies the context variables of a thread back to its caller.
            owner, branch, is_sequential = current, b"", True
        call = self.replay.next_call(kind, name, digest, branch if owner == current else branch + b"*")
        if self.replay.can_adopt(call):
            await self.state.let_others_run()
            call = self.replay.adopt(call)
        if owner != current:
            _BRANCH.set((current, digest_of_call(call), False))
            is_new_in_thread = isinstance(current, int) and not self.replay.entries_of(call)
            if is_new_in_thread and await timeouts.surrounds_thread(self.state.scope, _BRANCH):
                raise TaskInvalid(
                    f"the {kind.name.lower()} {name} runs in a thread, which the timeout of asyncio around it cannot "
                    "stop: write an `async def` step, and move the timeout and `to_thread` into it"
                )
            is_sequential = await is_delegate(self.state.scope, _BRANCH)
            _BRANCH.set((current, digest_of_call(call), is_sequential))
        return Call(call, is_sequential, [*self.replay.entries_of(call)])

    async def has_skipped(self, call: Call) -> bool:
        """Return whether a call is new, although the code should first have replayed saved calls with its name."""
        if call.is_sequential or not self.state.settings.replays:
            return call.is_sequential and self.replay.has_skipped(call.id)
        # In a test, the job would otherwise start again forever. Elsewhere, a late branch must not fail the job.
        if self.replay.entries_of(call.id) or not self.replay.has_unclaimed(call.id):
            return False
        with self.state.busy():
            while True:
                claim_count = self.replay.claim_count
                await settle()
                await settle()
                if claim_count == self.replay.claim_count:
                    return self.replay.has_unclaimed(call.id) and not await self.waits.working_tasks()

    async def _await_cancellation(self, call: Call) -> None:
        """Expire the call's timeout, or wait for its task group. Return only if the code no longer cancels the call."""
        last = call.saved[-1]
        until = time.monotonic() + last.duration_ms / 1000 + CANCELLATION_WAIT_S
        try:
            if last.data:
                await timeouts.expire(self.state.scope, last.data)
            while time.monotonic() < until:
                await sleep(SETTLE_S)
                self.state.require_open()
        finally:
            self._order.end_turn(call.id, UNWIND_ITERATIONS)
        earlier = [entry for entry in call.saved if entry.outcome is not EntryOutcome.CANCELLED]
        if earlier and call.id.kind is not CallKind.STEP:  # The record must show again that the call waits.
            await self.state.save(earlier[-1])

    async def begin(self) -> None:
        """Return when the calling branch may do something that is not in the record. Otherwise unwind the branch."""
        await self.waits.memory.resume()
        current, claim_count = current_branch(), self.replay.claim_count
        is_main, has_replayed = current == self.state.scope.main, claim_count != self._settled_claim_count
        has_foreign_error = any(branch != current for branch in [*self.state.deferred.values()])
        # Another branch may have outcomes to replay first. Its error, new or replayed, may also cancel this branch.
        if (has_replayed and not self._order.is_finished) if is_main else (has_replayed or has_foreign_error):
            await self.state.let_others_run()
            self._settled_claim_count = claim_count
        self.state.require_open()
        # An empty append shows that the cluster can store steps, before the first one has any effect.
        if self.state.deferred or not self.state.running.run.checkpoint:
            await self.state.save_deferred()
        await self.waits.leave_if_stopping()
        self.state.require_open()

    async def finish(self, *, has_returned: bool) -> BaseException | None:
        """Implements `AttachedRun`."""
        self.waits.memory.end()
        return await self.state.finish(has_returned=has_returned)
