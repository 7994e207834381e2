"""One run of a job with durable steps: which call each branch makes, and when a new call may begin."""

import asyncio
import sys
import threading
import time
from collections.abc import AsyncGenerator, Generator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import Any, NamedTuple, NoReturn, cast

from zhero._model.codec.step_record import (
    CallId,
    CallKind,
    EntryOutcome,
    RecordEntry,
    digest_of_call,
    is_step_record,
    patch_entry,
    read_entries,
    read_patches,
)
from zhero._model.codec.values import encode
from zhero._model.schema.cleanups import is_cleanup
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.idempotency import KEY_BYTES, idempotency_key_of
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._runtime.executor import step_scope
from zhero._runtime.executor.batch_calls import refuse_in_batch
from zhero._runtime.executor.context import CURRENT_STEP, RUNNING, RunningJob
from zhero._runtime.executor.django_connections import is_caller_in_transaction, is_in_transaction
from zhero._runtime.executor.lost_context import calling_scope, watch_threads
from zhero._runtime.executor.slots import describe_job
from zhero._runtime.executor.step_scope import SCOPE, Continuing, EarlyCall, StepScope
from zhero._system.concurrency.blocking import running_loop, sleep
from zhero._system.concurrency.thread_context import has_context_of_pool, has_inherited_context
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import Discard, NotRunning, Retry, Signal, Skip, Snooze, StepChanged, TaskInvalid, ZheroError

from .asyncio_internals import is_in_finally
from .branches import BRANCH, SETTLE_S, Branch, current_branch, settle
from .mail import RunMail
from .names import describe
from .new_calls import NewCalls
from .order import ReplayOrder
from .parts import unsaved_layout
from .replay import EARLY, FIRST_CALL, Replay, Request, is_first
from .saved_errors import dump_error, load_error
from .state import RunState
from .timeouts import Timeouts
from .twins import Twins
from .waits import Waits

CANCELLATION_WAIT_S = 5.0
"""How long a call that an earlier run has cancelled waits for its cancellation, before it counts as a new call."""
_IS_UNCHANGED = nullcontext()
_NO_CLEANUP = (
    "the code has returned before the wait at which the job was cancelled, so it has not cleaned up. Move whatever "
    "decides that into a step, or put a change under `zhero.patched`. Then retry the job"
)


class Call(NamedTuple):
    """A call of a step, a sleep or `receive`. `RecordEntry` describes the other attributes.

    Attributes:
        saved: The entries that this run and earlier ones have saved for the call.
        cancel_at_ms: The first saved deadline of the timeouts around the call, or None.
        is_sensitive: Whether views must hide the message that the call receives.
    """

    id: CallId
    origin: bytes
    reached_after_s: int
    saved: list[RecordEntry]
    cancel_at_ms: int | None = None
    is_sensitive: bool = False

    def entry(self, outcome: EntryOutcome, data: bytes = b"", duration_ms: int = 0, until_ms: int = 0) -> RecordEntry:
        entry = RecordEntry(self.id, outcome, not self.id.branch, duration_ms, until_ms, data)
        is_sensitive = self.is_sensitive and outcome is EntryOutcome.RETURNED
        return entry._replace(reached_after_s=self.reached_after_s, origin=self.origin, is_sensitive=is_sensitive)

    @property
    def is_unfinished(self) -> bool:
        return not self.saved or self.saved[-1].outcome is EntryOutcome.WAITING


_attach_lock = threading.Lock()


def current_run(operation: str) -> Run | None:
    """Return the run of the calling code, or None outside a task's function and inside a step.

    Raises:
        TaskInvalid: The job has passed the calling code to a thread without its context.
    """
    scope = calling_scope()
    if scope is None:
        # An asyncio task that outlives the function must not run its steps as ordinary calls.
        ended = SCOPE.get(None) if CURRENT_STEP.get(None) is None and not has_inherited_context() else None
        return None if ended is None else cast("Run | None", ended.run)
    if scope is not SCOPE.get(None) or has_context_of_pool():
        raise TaskInvalid(
            f"{operation} was called in a thread that lacks the job's context, so it could not be saved: use "
            "`asyncio.to_thread`, or pass a copy, as in `pool.submit(contextvars.copy_context().run, function)`"
        )
    if (running := RUNNING.get(None)) is None:
        return None
    refuse_in_batch("durable steps, sleeps, `receive` or `invoke`")
    with _attach_lock:
        if scope.run is None:
            scope.run = Run(running, scope)
    return cast("Run", scope.run)


async def note_early_call(scope: StepScope, call: EarlyCall) -> None:
    """Remember a call that has begun before the job had a record. Another branch may have begun one meanwhile."""
    with _attach_lock:
        if (run := cast("Run | None", scope.run)) is None:
            scope.add_early_call(call)
    if run is not None and not run.state.has_old_record and scope.main is not None:
        await run.save_early_call(call)


def run_for_wait(operation: str) -> Run:
    """Return the current run for an operation that can suspend it, or raise an error that says where to call it."""
    if (run := current_run(operation)) is not None:
        return run
    if SCOPE.get(None) is not None and CURRENT_STEP.get(None) is not None:
        raise TaskInvalid(f"{operation} was called inside a step, which cannot be suspended: call it in the task")
    raise NotRunning(
        f"{operation} was called outside a job: enqueue the task, and in a test use `zhero.testing.TestNode`"
    )


def _is_unwinding() -> bool:
    """Return whether the caller is in an `except` or a `finally` block. A thread can end `try` without an error."""
    return sys.exception() is not None or is_in_finally(step_scope.__name__)


class Run:
    """The calls of one run. Steps, sleeps and messages use it together with its `state` and its `waits`.

    Attributes:
        signal: The signal that a step has raised, if any.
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
        self.mail = RunMail(self.state, self.waits, entries)
        self.signal: Signal | None = None
        self.received: dict[tuple[str, str], object] = {}
        self.queues: dict[str, Any] = {}
        self._order = ReplayOrder(self.state, entries)
        self._new_calls = NewCalls(self.state, self.replay, self._order, self.waits)
        self._twins = Twins(self.state, self.replay, self._order, entries)
        self._patches = dict.fromkeys(read_patches(entries), True)
        self._is_cleanup = is_cleanup(running.run.header)
        self._is_cancelling = False
        self._settled_claim_count = 0
        self._receiving: dict[CallId, Call] = {}
        for call in () if self.state.has_old_record else scope.early_calls:
            self.state.defer(self._entry_of(call)._replace(is_sequential=True))
        watch_threads()

    def _entry_of(self, early: EarlyCall) -> RecordEntry:
        call = Call(self.replay.identify(early.request, EARLY), early.request.origin, 0, [])
        outcome = EntryOutcome.RAISED if early.error else EntryOutcome.RETURNED
        return call.entry(outcome, early.error or encode(early.result, "result"), until_ms=self.state.now_ms())

    async def save_early_call(self, call: EarlyCall) -> None:
        """Save an early call that has ended after the first call of another branch, and so has a turn like a step."""
        if call.error:
            return self.state.defer(self._entry_of(call))
        with self._order.calling(), self.state.busy():
            await self.state.save(self._entry_of(call))
            await self._order.await_gap()

    async def replay_early_call(self, request: Request) -> RecordEntry | None:
        """Return the saved outcome of an early call that equals a request, or None if there is none."""
        if (call := self.replay.claim_equal(request, is_early=True)) is None:
            return None
        with self._order.calling(), self.state.busy():
            await self._order.await_turn(call)
        self._order.end_turn(call)
        return self.replay.entries_of(call)[-1]

    def is_patched(self, name: str) -> bool:
        """Implements `patched`. A job that still has calls to replay has passed this place in an earlier run."""
        if name not in self._patches and self._patches.setdefault(name, self._new_calls.first_missing() is None):
            self.state.defer(patch_entry(name))
        return self._patches[name]

    @asynccontextmanager
    async def call(self, request: Request) -> AsyncGenerator[Call]:
        """Make a call in the calling branch. If the task's code cancels the call, later runs let it do so again."""
        with await self._cleanup_if_cancelled(request), self._order.calling():
            call = await self._identify(request)
            if not call.saved:
                async with self._noting_interruption(call):
                    call = await self._admit(call, request)
            with self._keeping_message(call):
                call = await self._await_turn(call)
                if request.kind is not CallKind.STEP and call.saved and call.saved[-1].outcome is EntryOutcome.RAISED:
                    raise load_error(request.name, call.saved[-1].data)
                async with self._noting_interruption(call):
                    if is_new := call.is_unfinished:
                        await self._prepare_outcome(call)
                    yield call
                    if is_new:
                        with self.state.busy():
                            await self._order.await_gap()
                if (
                    self.state.is_cancelled and not _is_unwinding()
                ):  # A thread cannot be interrupted, so its step has finished.
                    self.state.require_open()
                await self.timeouts.replay_expiry(call.id)

    async def _cleanup_if_cancelled(self, request: Request) -> AbstractContextManager[None]:
        """Let a step of a cancelled job run if an `except` or `finally` block makes the call or starts its branch."""
        if not self.state.is_cancelled or request.kind is not CallKind.STEP:
            return _IS_UNCHANGED
        main, current, known = self.state.scope.main, current_branch(), BRANCH.get(Branch(None, b""))
        # A plain function may start further threads because it has not noticed the cancellation.
        is_new_branch = isinstance(main, asyncio.Task) and current not in (main, known.owner)
        cleans_up = _is_unwinding() or is_new_branch or known.is_cleanup
        return self.state.cleanup_call() if cleans_up and await self.state.begin_cleanup() else _IS_UNCHANGED

    @asynccontextmanager
    async def _noting_interruption(self, call: Call) -> AsyncGenerator[None]:
        try:
            yield
        except asyncio.CancelledError:
            if self.state.is_open() and running_loop() is not None:
                await self._note_cancellation(call)
            raise
        except Exception as error:  # A signal handler can raise an error in a thread that waits.
            if call.id.kind is not CallKind.STEP and self.state.is_open() and not isinstance(error, ZheroError):
                self.state.defer(call.entry(EntryOutcome.RAISED, dump_error(error)))
            raise

    async def _admit(self, call: Call, request: Request) -> Call:
        """Return when a call without a saved form may begin. It may turn out to be the call of another branch."""
        if self._is_cleanup and not self.state.is_cancelled:
            await self._raise_cancellation(call)
        if (equal := await self._new_calls.require_replayed(call.id, request)) == call.id:
            return call
        if call.id.branch and equal.branch:  # The calls that follow are likely to be those of that branch too.
            self._enter_branch(equal)
        return call._replace(id=equal, saved=[*self.replay.entries_of(equal)])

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

    async def _prepare_outcome(self, call: Call) -> None:
        """Return when a call that has no saved outcome may get one."""
        if self._is_cleanup and not self.state.is_cancelled:
            await self._raise_cancellation(call)
        if call.saved and self.state.settings.is_dry:
            # An old record may lack the end of a sleep, and then only its later calls show that the job has gone on.
            is_over = call.id.kind is CallKind.SLEEP and call.saved[0].until_ms <= self.state.now_ms()
            if is_over and self.state.has_old_record:
                await self._new_calls.await_stall()
                if self._new_calls.first_missing() is not None:
                    return
            await self._new_calls.require_replayed(call.id)
        with self.state.busy():
            await self.timeouts.watch(call.id)
        if self.state.settings.is_dry:
            await self.waits.restart("its replay matches its record", DURATION_MAX_MS)
        # The new outcome could cancel another branch that has not yet replayed what it has done.
        if (call.id.branch or call.saved) and not self._order.is_finished:
            await self._new_calls.await_stall()

    async def _raise_cancellation(self, call: Call) -> NoReturn:
        """In a cleanup job, cancel the task's function once all branches have come as far as in the cancelled job."""
        is_first_branch, self._is_cancelling = not self._is_cancelling, True
        with self._new_calls.holding():
            if is_first_branch:
                await self._new_calls.await_stall()
                if (wait := self._new_calls.missing_wait()) is not None:
                    self.state.fail(self._new_calls.error(call.id, wait))
                self.state.cancel()
            while self.state.is_open():
                await sleep(SETTLE_S)
            await settle()  # The cancellation of the main task arrives here, unless that task does not await this one.
        raise asyncio.CancelledError

    async def _await_turn(self, call: Call) -> Call:
        """Wait until a call may get its saved outcome, and return the call without its earlier cancellations."""
        last = call.saved[-1].outcome if call.saved else None
        with self.state.busy():
            if self.timeouts.has_saved(call.id):
                call = call._replace(cancel_at_ms=await self._restore_timeouts(call))
            await self._order.await_turn(call.id)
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
        await self._new_calls.await_stall()
        cancel_at_ms = await self.timeouts.restore(call.id, is_waiting=True)
        await self.timeouts.enforce(until_ms=0)  # The wait itself decides about the deadlines that have passed.
        return cancel_at_ms

    async def _note_cancellation(self, call: Call) -> None:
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
        if (signal := self.signal or sys.exception()) is not None and self._runs_again_after(signal):
            raise signal  # The next run returns to the `try` block, so its `finally` block must not be saved.
        is_own_call = request.kind is CallKind.STEP and not request.is_step  # No rollback undoes an `enqueue`.
        if not is_own_call and (is_in_transaction() or await self._is_in_outer_transaction()):
            raise TaskInvalid(
                f"{describe(request)} is inside a database transaction, whose rollback would undo work that counts as "
                "done: move `transaction.atomic` into a step"
            )
        if (unrecorded := self.state.scope.unrecorded) and not self.state.has_old_record:
            raise TaskInvalid(
                f"{describe(request)} comes after {unrecorded}, so every later run of the job would repeat that: move "
                "it into a step"
            )
        self.state.activity += 1
        current, branch = current_branch(), BRANCH.get(Branch(None, b""))
        if current == self.state.scope.main:  # asgiref copies the context variables of a thread back to its caller.
            branch = Branch(current, b"")
        is_new_branch = branch.owner != current
        call = self.replay.identify(request, branch.id + FIRST_CALL * is_new_branch)
        saved = [*self.replay.entries_of(call)]
        if is_new_branch:
            self._enter_branch(call)
            if not self.state.has_old_record:  # There, the calls of different objects look equal.
                self._twins.check(call)
            if isinstance(current, int) and not saved and await self.timeouts.surround_thread():
                raise TaskInvalid(
                    f"{describe(request)} runs in a thread, which the timeout of asyncio around it cannot stop: write "
                    "an `async def` step, and move the timeout and `to_thread` into it"
                )
        return Call(call, b"" if self.state.has_old_record else request.origin, round(self.state.age_s()), saved)

    def _runs_again_after(self, error: BaseException) -> bool:
        if isinstance(error, Continuing):
            return False
        return isinstance(error, Snooze) or (isinstance(error, Retry) and not self.state.running.is_last_attempt)

    def _enter_branch(self, call: CallId) -> None:
        branch_id = digest_of_call(call) if is_first(call.branch) else call.branch
        BRANCH.set(branch := Branch(current_branch(), branch_id, self.state.is_cancelled))
        self.state.owners[branch.id] = branch.owner

    async def _is_in_outer_transaction(self) -> bool:
        """Return whether a plain function has passed the calling coroutine to `async_to_sync` in a transaction."""
        main = self.state.scope.main
        is_nested = isinstance(main, int) and main != threading.get_ident() and running_loop() is not None
        return is_nested and await is_caller_in_transaction()

    async def _await_cancellation(self, call: Call) -> None:
        """Expire the call's timeout, or wait for its task group. Return only if the code no longer cancels the call."""
        until = time.monotonic() + CANCELLATION_WAIT_S
        try:
            with self.state.busy():
                if location := call.saved[-1].data:
                    await self.timeouts.expire(location)
                while time.monotonic() < until:
                    await sleep(SETTLE_S)
                    self.state.require_open()
        finally:
            self._order.end_turn(call.id)
        await self._new_calls.require_replayed(call.id)
        earlier = [entry for entry in call.saved if entry.outcome is not EntryOutcome.CANCELLED]
        if earlier and call.id.kind is not CallKind.STEP:  # The record must show again that the call waits.
            await self.state.save(earlier[-1])

    def key_of(self, call: CallId) -> bytes:
        """Return the idempotency key of a call. It is equal in all runs of one generation of the job."""
        run = self.state.running.run
        if not self.state.has_old_record:
            return digest_of_call(call, KEY_BYTES, idempotency_key_of(run))
        generation = continuation_of(run.header.carried).generation
        return digest_of_call(call, KEY_BYTES, run.job.to_bytes(16) + (b"%d" % generation if generation else b""))

    async def begin(self, *, only_saves: bool = False) -> None:
        """Return when the calling branch may do something that is not in the record. Otherwise unwind the branch.

        Args:
            only_saves: Whether the branch begins by saving an entry.
        """
        current, claim_count = current_branch(), self.replay.claim_count
        is_main, has_replayed = current == self.state.scope.main, claim_count != self._settled_claim_count
        has_foreign_error = any(branch != current for branch in [*self.state.deferred.values()])
        # Another branch may have outcomes to replay first. Its error, new or replayed, may also cancel this branch.
        if (has_replayed and not self._order.is_finished) if is_main else (has_replayed or has_foreign_error):
            await self.state.let_others_run()
            self._settled_claim_count = claim_count
        self.state.require_open()
        # An empty append shows that the cluster can store steps, before the first one has any effect.
        if self.state.deferred or not (only_saves or self.state.running.run.checkpoint):
            await self.state.save_deferred()
        if not self.state.is_cancelled:
            await self.waits.leave_if_stopping()
        self.state.require_open()

    def last_entries(self) -> list[RecordEntry]:
        """Return the unsaved entries as if the function ended now. A cancelled `receive` leaves its message unread."""
        return [*self.state.deferred.copy(), *self._abandoned_receives()]

    def _abandoned_receives(self) -> list[RecordEntry]:
        return [call.entry(EntryOutcome.CANCELLED) for call in self._receiving.copy().values()]

    @property
    def is_suspended(self) -> bool:
        """Implements `AttachedRun`."""
        return self.state.is_suspended

    async def await_cleanup(self) -> None:
        """Implements `AttachedRun`."""
        await self.state.await_cancelled_branches()

    async def finish(self, error: BaseException | None) -> BaseException | None:
        """Implements `AttachedRun`."""
        self.waits.memory.end()
        self.mail.close()
        after_error = self.timeouts.entries_after_error(is_snooze=isinstance(error, Snooze))
        if not (isinstance(error, Snooze) or self.state.is_suspended):
            after_error += self.state.unsaved_failures()
        if is_over := error is None or isinstance(error, Continuing):
            for entry in self._abandoned_receives():
                self.state.defer(entry)
        outcome = await self.state.finish(after_error, is_over=is_over)
        if self.state.is_suspended and (layout := unsaved_layout(self.state.running)) is not None:
            await self.state.save_if_space(layout)
        if outcome is None and self._is_cleanup and error is None and self._new_calls.missing_wait() is not None:
            return StepChanged(_NO_CLEANUP)
        if self.state.has_begun_cleanup and not self._is_cleanup and isinstance(error or outcome, Exception | Discard):
            LOG.error(
                "! the cleanup of the cancelled %s has failed: %s",
                describe_job(self.state.running.run),
                type(error or outcome).__name__,
            )
        if outcome is None and self.state.scope.is_cancelled and isinstance(error, asyncio.CancelledError):
            return None if self.state.running.stop else Skip("the cancelled job has cleaned up")
        return outcome
