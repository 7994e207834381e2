"""One run of a job with durable steps: which call each branch makes, and when a new call may begin."""

import asyncio
import threading
import time
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, NamedTuple, cast

from ..codec.step_record import (
    CallId,
    CallKind,
    EntryOutcome,
    Pause,
    RecordEntry,
    digest_of_call,
    is_step_record,
    read_entries,
)
from ..concurrency.blocking import running_loop, sleep
from ..concurrency.thread_context import has_context_of_pool, has_inherited_context
from ..core.schema.continuations import continuation_of
from ..errors import NotRunning, Snooze, TaskInvalid, ZheroError
from ..runtime.execution.batch_calls import refuse_in_batch
from ..runtime.execution.context import CURRENT_STEP, RUNNING, RunningJob
from ..runtime.execution.django_connections import is_caller_in_transaction, is_in_transaction
from ..runtime.execution.step_scope import SCOPE, Continuing, StepScope
from .branches import BRANCH, SETTLE_S, Branch, current_branch
from .callees import Description
from .divergence import Divergence
from .identities import Identities
from .mail import RunMail
from .order import ReplayOrder
from .overtaking import OvertakingTimers
from .parts import unsaved_layout
from .pauses import Pauses
from .replay import FIRST_CALL, Replay, Request, is_first
from .saved_errors import dump_error, load_error
from .state import RunState
from .timeouts import Timeouts
from .waits import BranchWait, Waits

KEY_BYTES = 16
CANCELLATION_WAIT_S = 5.0
"""How much longer than in the earlier run a cancelled call waits for its cancellation, before it is made after all."""


class Call(NamedTuple):
    """A call of a step, a sleep or `receive`. `RecordEntry` describes the other attributes.

    Attributes:
        saved: The entries that this run and earlier ones have saved for the call.
        cancel_at_ms: The first saved deadline of the timeouts around the call, or None.
    """

    id: CallId
    origin: bytes
    reached_after_s: int
    pause: Pause | None
    saved: list[RecordEntry]
    cancel_at_ms: int | None = None

    def entry(self, outcome: EntryOutcome, data: bytes = b"", duration_ms: int = 0, until_ms: int = 0) -> RecordEntry:
        entry = RecordEntry(self.id, outcome, not self.id.branch, duration_ms, until_ms, data)
        pause = None if self.saved else self.pause
        return entry._replace(reached_after_s=self.reached_after_s, pause=pause, origin=self.origin)


_attach_lock = threading.Lock()


def current_run() -> Run | None:
    """Return the run of the calling code, or None outside a task's function and inside a step."""
    scope = SCOPE.get(None)
    if scope is None or CURRENT_STEP.get(None) is not None or (running := RUNNING.get(None)) is None:
        return None
    if has_context_of_pool() or (scope.main is None and has_inherited_context()):  # The thread works for others.
        return None
    refuse_in_batch("durable steps, sleeps, `receive` or `invoke`")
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


class Run:
    """The calls of one run. Steps, sleeps and messages use it together with its `state` and its `waits`.

    Attributes:
        seen: The objects whose methods the run has called, for `StepFunction.describe`.
        received: The `PlainReader` that has taken each plain message in this run, by its name and its key.
        queues: The `QueueReader` of each queued message, by name.
    """

    def __init__(self, running: RunningJob, scope: StepScope) -> None:
        checkpoint = running.run.checkpoint
        if checkpoint and not is_step_record(checkpoint):
            raise TaskInvalid(
                f"task {running.run.header.task}: this job has saved a checkpoint, so it cannot use durable steps: "
                "remove `save` from the task, and return the state from a step"
            )
        entries = [*read_entries(checkpoint)]
        self.state = RunState(running, scope, len(entries))
        self.timeouts = Timeouts(self.state, entries)
        self.waits = Waits(self.state, self.timeouts)
        self.replay = Replay(entry for entry in entries if entry.is_call)
        self.seen: dict[int, Description] = {}
        self.mail = RunMail(self.state, self.waits, entries)
        self.received: dict[tuple[str, str], object] = {}
        self.queues: dict[str, Any] = {}
        self._pauses = Pauses(self.state)
        self._order = ReplayOrder(
            entries, self._pauses, scope.main.get_loop() if isinstance(scope.main, asyncio.Task) else None
        )
        self._identities = Identities(self.state, self.replay, self._order, self.waits)
        self._timers = OvertakingTimers(self.state, self._pauses, self._order, entries)
        self._divergence = Divergence(self.replay)
        self._settled_claim_count = 0
        self._receiving: dict[CallId, Call] = {}

    @asynccontextmanager
    async def call(self, request: Request) -> AsyncGenerator[Call]:
        """Make a call in the calling branch. If the task's code cancels the call, later runs let it do so again."""
        call = await self._identify(request)
        branch = digest_of_call(call.id) if is_first(call.id.branch) else call.id.branch
        with self._pauses.during(call.id, branch), self._keeping_message(call):
            call = await self._await_turn(call)
            if request.kind is not CallKind.STEP and call.saved and call.saved[-1].outcome is EntryOutcome.RAISED:
                raise load_error(request.name, call.saved[-1].data)
            try:
                if is_new := not call.saved or call.saved[-1].outcome is EntryOutcome.WAITING:
                    await self._prepare_outcome(call, request)
                yield call
                if is_new:
                    await self._deliver(call)
            except asyncio.CancelledError:
                if self.state.is_open() and running_loop() is not None:
                    await self._note_cancellation(call)
                raise
            except Exception as error:  # A signal handler can raise an error in a thread that waits.
                if request.kind is not CallKind.STEP and self.state.is_open() and not isinstance(error, ZheroError):
                    self.state.defer(call.entry(EntryOutcome.RAISED, dump_error(error)))
                raise
            finally:
                self._timers.end(call.id)
            await self.timeouts.replay_expiry(call.id)

    @contextmanager
    def _keeping_message(self, call: Call) -> Generator[None]:
        """Let `finish` give the message of a `receive` back, unless the call returns before the function."""
        if call.id.kind not in (CallKind.MESSAGE, CallKind.QUEUED):
            yield
            return
        self._receiving[call.id] = call
        try:
            yield
            if self.state.scope.main is None:
                self.state.require_open()
        finally:
            if self.state.scope.main is not None:
                del self._receiving[call.id]

    async def _deliver(self, call: Call) -> None:
        """Return when a new outcome may reach the code."""
        with self.state.busy():
            await self._order.await_gap(has_rivals=self._pauses.unfinished_count > 1)
        self._timers.note_outcome(call.id)

    async def _prepare_outcome(self, call: Call, request: Request) -> None:
        """Return when a call that has no saved outcome may get one."""
        with self.state.busy():
            await self.timeouts.watch(call.id)
            if call.id.branch or call.saved:  # A call that a deploy has added to the task itself precedes the replay.
                await self._order.replay_pauses()
        if call.pause is not None:
            self._timers.take_expired()  # The pause accounts for them.
        if call.id.branch:
            self._timers.begin(call.id)
        if request.function is not None and not self.replay.entries_of(call.id):
            await self._identities.require_replayed(call.id, request.function)
            self._divergence.note_new_step(call.id)
        # The new outcome could cancel another branch that has not yet replayed what it has done.
        if (call.id.branch or call.saved) and not self._order.is_finished:
            await self._identities.await_stall()

    async def _await_turn(self, call: Call) -> Call:
        """Wait until a call may get its saved outcome, and return the call without its earlier cancellations."""
        last = call.saved[-1].outcome if call.saved else None
        with self.state.busy():
            if self.timeouts.has_saved(call.id):
                call = call._replace(cancel_at_ms=await self._restore_timeouts(call))
            await self._order.await_turn(call.id)
            with self._order.patience():
                await self._timers.replay(call.id)
        if last is EntryOutcome.CANCELLED:
            if call.id.kind is CallKind.QUEUED:  # The call has given its message back.
                call.saved[:] = [entry for entry in call.saved if entry.outcome is not EntryOutcome.RETURNED]
            elif call.id.kind is CallKind.CHILD:  # Its child was cancelled with it, so it would need a new one.
                call.saved[:] = [entry for entry in call.saved if entry.outcome is not EntryOutcome.WAITING]
            await self._await_cancellation(call)
        self._order.end_turn(call.id)
        call.saved[:] = [entry for entry in call.saved if entry.outcome is not EntryOutcome.CANCELLED]
        return call

    async def _restore_timeouts(self, call: Call) -> int | None:
        if call.saved[-1].outcome is not EntryOutcome.WAITING:
            return await self.timeouts.restore(call.id)
        # A deadline that has passed must not cancel other branches before they have replayed their outcomes.
        await self._identities.await_stall()
        cancel_at_ms = await self.timeouts.restore(call.id, is_waiting=True)
        await self.timeouts.enforce(until_ms=0)  # The wait itself decides about the deadlines that have passed.
        return cancel_at_ms

    async def _note_cancellation(self, call: Call) -> None:
        self._timers.note_outcome(call.id)
        age_ms = round(1000 * self.state.age_s())
        entry = call.entry(EntryOutcome.CANCELLED, duration_ms=age_ms)._replace(seen_after=self.state.entry_count)
        with self.state.busy():
            try:
                entry = entry._replace(data=await self.timeouts.locate_expired())
            finally:
                self.state.defer(entry)

    async def _identify(self, request: Request) -> Call:
        """Count a call of the calling branch, and find what earlier runs have saved for it."""
        self.state.require_open()  # A saved step in a `finally` block must not hide the suspension.
        kind, name = request.kind, request.name
        if is_in_transaction() or await self._is_in_outer_transaction():
            raise TaskInvalid(
                f"the {kind.name.lower()} {name} is inside a database transaction, whose rollback would undo work that "
                "counts as done: move `transaction.atomic` into a step"
            )
        self.state.activity += 1
        current, branch = current_branch(), BRANCH.get(Branch(None, b""))
        if current == self.state.scope.main:  # asgiref copies the context variables of a thread back to its caller.
            branch = Branch(current, b"")
        is_new_branch = branch.owner != current
        reached_after_s, pause = round(self.state.age_s()), self._pauses.measure(branch.id, is_parent=is_new_branch)
        call, origin = await self._identities.identify(request, branch.id + FIRST_CALL * is_new_branch)
        saved = [*self.replay.entries_of(call)]
        if is_new_branch:
            BRANCH.set(branch := Branch(current, digest_of_call(call)))
            self.state.owners[branch.id] = current
            if isinstance(current, int) and not saved and await self.timeouts.surround_thread():
                raise TaskInvalid(
                    f"the {kind.name.lower()} {name} runs in a thread, which the timeout of asyncio around it cannot "
                    "stop: write an `async def` step, and move the timeout and `to_thread` into it"
                )
        return Call(call, origin, reached_after_s, pause, saved)

    async def _is_in_outer_transaction(self) -> bool:
        """Return whether a plain function has passed the calling coroutine to `async_to_sync` in a transaction."""
        main = self.state.scope.main
        is_nested = isinstance(main, int) and main != threading.get_ident() and running_loop() is not None
        return is_nested and await is_caller_in_transaction()

    async def _await_cancellation(self, call: Call) -> None:
        """Expire the call's timeout, or wait for its task group. Return only if the code no longer cancels the call."""
        last = call.saved[-1]
        until = time.monotonic() + CANCELLATION_WAIT_S
        try:
            with self.state.busy():
                if last.data:
                    await self.timeouts.expire(last.data)
                while time.monotonic() < until:
                    await sleep(SETTLE_S)
                    self.state.require_open()
            # A timeout that zhero does not know takes as long as in the earlier run.
            obstacle = "something that zhero cannot replay has cancelled this call in an earlier run"
            until_ms = self.state.now_ms() + last.duration_ms
            await self.waits.wait(BranchWait(until_ms, "waiting to be cancelled again", obstacle=obstacle))
        finally:
            self._order.end_turn(call.id)
        earlier = [entry for entry in call.saved if entry.outcome is not EntryOutcome.CANCELLED]
        if earlier and call.id.kind is not CallKind.STEP:  # The record must show again that the call waits.
            await self.state.save(earlier[-1])

    def key_of(self, call: CallId) -> bytes:
        """Return the idempotency key of a call. It is equal in all runs of one generation of the job."""
        run = self.state.running.run
        generation = continuation_of(run.header.carried).generation
        return digest_of_call(call, KEY_BYTES, run.job.to_bytes(16) + (b"%d" % generation if generation else b""))

    async def begin(self) -> None:
        """Return when the calling branch may do something that is not in the record. Otherwise unwind the branch."""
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

    @property
    def is_suspended(self) -> bool:
        """Implements `AttachedRun`."""
        return self.state.is_suspended

    async def finish(self, error: BaseException | None) -> BaseException | None:
        """Implements `AttachedRun`."""
        self.waits.memory.end()
        self.mail.close()
        if running_loop() is not None:
            self._timers.close()
        after_error = self.timeouts.entries_after_error(is_snooze=isinstance(error, Snooze))
        if not isinstance(error, Snooze):
            after_error += self.state.unsaved_failures()
        if is_over := error is None or isinstance(error, Continuing):
            for call in self._receiving.copy().values():
                self.state.defer(call.entry(EntryOutcome.CANCELLED))
        outcome = await self.state.finish(after_error, is_over=is_over)
        if self.state.is_suspended and (layout := unsaved_layout(self.state.running)) is not None:
            await self.state.save_if_space(layout)
        is_restart = self.state.settings.replays or self.state.running.must_yield
        if (error is None and outcome is None) or (isinstance(outcome, Snooze) and not is_restart):
            self._divergence.report(self.state.running.run)
        return outcome
