"""The life cycle of one run of a job with durable steps.

A *branch* is an asyncio task or a thread of the job. The run is open until it is suspended, fails permanently, or its
function ends. A closed run begins no further call, and its outcome is fixed, whatever the task's code does afterwards.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, NoReturn, TypeVar, cast

from ..channel import Channel, channel_of, parent_node
from ..codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry, is_step_record, read_entries
from ..concurrency.blocking import result_of, running_loop, sleep
from ..core.limits import DURATION_MAX_MS
from ..diagnostics.logger import LOG
from ..errors import Discard, NotRunning, RecordFull, Snooze, TaskInvalid
from ..runtime.execution.context import CURRENT_STEP, ON_SAVE, RUNNING, RunningJob
from ..runtime.execution.django_connections import is_in_transaction
from ..runtime.execution.slots import describe_job
from ..runtime.execution.step_scope import SCOPE, StepScope
from .branches import working_tasks
from .replay import Replay, digest_of_call
from .writer import RecordWriter

T = TypeVar("T")

LIVE_WAIT_MS = 1_000
"""A wait of at most this length keeps the job running, because a suspension would cost more."""
RESUME_MS = 1_000
"""The delay of the next run, if the cluster has not stored an entry or could not answer."""
SETTLE_S = 0.02
SETTLE_ITERATIONS = 20
"""Other branches get `SETTLE_S`, and then this many iterations of a busy event loop, to reach their next call."""
POLL_MAX_S = 1.0
"""The longest interval at which a waiting branch checks whether it can go on, or whether the run can be suspended."""
CANCELLATION_WAIT_S = 5.0
"""How much longer than in the earlier run a cancelled call waits for its cancellation, before it is made after all."""
WARN_AFTER_S = 30.0
"""How long other asyncio tasks may keep a waiting job from being suspended before that is logged."""


class JobSleeping(Snooze):
    """The end of a run that is suspended until a time. Only middleware sees it."""


class JobWaiting(Snooze):
    """The end of a run that is suspended until a message arrives. Only middleware sees it."""


class RunClosed(BaseException):
    """Unwinds the code of a closed run, if it cannot be cancelled as an asyncio task."""


class Wait(NamedTuple):
    """The reason why a branch waits. `until_ms` is None if the wait has no limit."""

    until_ms: int | None
    text: str
    is_for_message: bool = False


class Call(NamedTuple):
    """A call of a step, a sleep or `receive`, with the entries that earlier runs have saved for it."""

    id: CallId
    is_sequential: bool
    saved: list[RecordEntry]

    def entry(self, outcome: EntryOutcome, data: bytes = b"", duration_ms: int = 0, until_ms: int = 0) -> RecordEntry:
        return RecordEntry(self.id, outcome, self.is_sequential, duration_ms, until_ms, data)


_BRANCH: ContextVar[tuple[object, bytes]] = ContextVar("zhero_branch")
"""The asyncio task or thread that has last made a call in this context, and the id of its branch."""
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


def _current_branch() -> object:
    return (running_loop() and asyncio.current_task()) or threading.get_ident()


class Run:
    """The state that the branches of one run share.

    Attributes:
        on_return: Functions to call if the task's function returns.
    """

    def __init__(self, running: RunningJob, scope: StepScope) -> None:
        checkpoint = running.run.checkpoint
        if checkpoint and not is_step_record(checkpoint):
            raise TaskInvalid(
                f"task {running.run.header.task}: this job has saved a checkpoint, so it cannot use durable steps: "
                "remove `save` from the task, and return the state from a step"
            )
        self.running = running
        node: Any = running.node or parent_node()
        self.channel: Channel = channel_of(node)
        self.settings = running.step_settings()
        self.replay = Replay(read_entries(checkpoint))
        self.on_return: list[Callable[[], object]] = []
        self._scope = scope
        self._writer = RecordWriter(running, ON_SAVE.get())
        self._lock = threading.Lock()
        self._busy_count = 0
        self._activity = 0  # changes whenever a branch makes progress
        self._waits: dict[object, Wait] = {}  # by branch
        self._deferred: dict[RecordEntry, object] = {}  # each with the branch that has got it
        self._sent: set[RecordEntry] = set()
        self._settled_claim_count = 0
        self._started_at = time.monotonic()
        self._inspect_at = 0.0
        self._warn_at: float | None = None
        self._outcome: Discard | Snooze | None = None

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000 + self.settings.clock_offset_ms

    # --- calls --------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def call(self, kind: CallKind, name: str, digest: bytes) -> AsyncGenerator[Call]:
        """Make a call in the calling branch. If the task's code cancels the call, later runs let it do so again."""
        call = await self._identify(kind, name, digest)
        if call.saved and call.saved[-1].outcome is EntryOutcome.CANCELLED:
            await self._await_cancellation(call)
        call.saved[:] = [entry for entry in call.saved if entry.outcome is not EntryOutcome.CANCELLED]
        try:
            yield call
        except asyncio.CancelledError:
            if self._is_open():
                age_ms = round(1000 * (time.monotonic() - self._started_at))
                self.defer(call.entry(EntryOutcome.CANCELLED, duration_ms=age_ms))
            raise

    async def _identify(self, kind: CallKind, name: str, digest: bytes) -> Call:
        """Count a call of the calling branch, and find what earlier runs have saved for it."""
        self._require_open()  # A saved step in a `finally` block must not hide the suspension.
        if is_in_transaction():
            raise TaskInvalid(
                f"the {kind.name.lower()} {name} is inside a database transaction, whose rollback would undo work that "
                "counts as done: move `transaction.atomic` into a step"
            )
        self._activity += 1
        current, (owner, branch) = _current_branch(), _BRANCH.get((None, b""))
        is_sequential = current == self._scope.main
        is_first = not is_sequential and owner != current
        if is_sequential:  # asgiref copies the context variables of a thread back to its caller.
            branch = b""
        call = self.replay.next_call(kind, name, digest, branch + b"*" if is_first else branch)
        if self.replay.can_adopt(call):
            await self._let_others_run()
            call = self.replay.adopt(call)
        if is_first:
            _BRANCH.set((current, digest_of_call(call)))
        if not is_sequential and self.replay.follows_other_error(call):
            await self._let_others_run()  # `gather` must raise the error that it has raised in the earlier run.
        self.replay.mark_replayed(call)
        return Call(call, is_sequential, [*self.replay.entries_of(call)])

    async def _await_cancellation(self, call: Call) -> None:
        """Wait until the timeout or the task group cancels a call again. Return if the code no longer does that."""
        until = time.monotonic() + call.saved[-1].duration_ms / 1000 + CANCELLATION_WAIT_S
        with self.busy():
            while time.monotonic() < until:
                await sleep(SETTLE_S)
                self._require_open()
        earlier = [entry for entry in call.saved if entry.outcome is not EntryOutcome.CANCELLED]
        if earlier and call.id.kind is not CallKind.STEP:  # The record must show again that the call waits.
            await self.save(earlier[-1])

    async def begin(self) -> None:
        """Return when the calling branch may do something that is not in the record. Otherwise unwind the branch."""
        current, claim_count = _current_branch(), self.replay.claim_count
        has_foreign_error = any(branch != current for branch in [*self._deferred.values()])
        # Another branch's error, new or replayed, may be about to cancel this branch or to end the run.
        if current != self._scope.main and (has_foreign_error or claim_count != self._settled_claim_count):
            await self._let_others_run()
            self._settled_claim_count = claim_count
        self._require_open()
        # An empty append shows that the cluster can store steps, before the first one has any effect.
        if self._deferred or not self.running.run.checkpoint:
            await self._save_deferred()
        if self.running.must_yield:
            await self.restart("continuing on another node")
        self._require_open()

    def defer(self, entry: RecordEntry) -> None:
        """Keep a call's last error or its cancellation until the code shows that it has handled that, by going on."""
        self._deferred[entry] = _current_branch()

    async def _save_deferred(self) -> None:
        """Save the handled errors and cancellations, so that later runs take the same path as this one."""
        with self._lock:
            handled = [*self._deferred]
            new = [entry for entry in handled if entry not in self._sent]
            self._sent.update(new)
        await self.save(*new)  # Appends are ordered, so this also waits for the entries that another branch has sent.
        for entry in handled:
            self._deferred.pop(entry, None)

    async def _let_others_run(self) -> None:
        with self.busy():
            await _settle()

    async def save(self, *entries: RecordEntry) -> None:
        """Append entries to the record, and return when they are replicated."""
        with self.busy():
            try:
                error = await result_of(self._writer.add(entries))
            except RecordFull as full:
                self.fail(full)
        if error:  # The next run starts from the record that the cluster has.
            self._suspend(JobSleeping(f"its steps could not be saved: {error}", run_in=RESUME_MS / 1000))

    @contextmanager
    def busy(self) -> Generator[None]:
        """Keep the run from being suspended while the calling branch works."""
        with self._lock:
            self._busy_count += 1
        try:
            yield
        finally:
            with self._lock:
                self._busy_count -= 1
                self._activity += 1

    # --- waits --------------------------------------------------------------------------------------------------------

    async def wait(self, wait: Wait, is_over: Callable[[], Awaitable[bool]] | None = None) -> None:
        """Return at the end of a wait, or as soon as `is_over` is true. If no branch works, suspend the run instead."""
        interval_s, live_ms = SETTLE_S, 0 if self.settings.is_test else LIVE_WAIT_MS
        with self._waiting(wait):
            while (left_ms := DURATION_MAX_MS if wait.until_ms is None else wait.until_ms - self.now_ms()) > 0:
                if left_ms <= live_ms:
                    with self.busy():
                        await sleep(min(left_ms / 1000, SETTLE_S * 5))
                else:
                    await self._suspend_if_idle()
                    await sleep(min(left_ms / 1000, interval_s))
                    interval_s = min(2 * interval_s, POLL_MAX_S)
                self._require_open()
                if is_over is not None and await is_over():
                    return

    async def restart(self, text: str) -> NoReturn:
        """End the run as soon as no branch works, so that the job continues at once in a new run."""
        with self._waiting(Wait(self.now_ms(), text)):
            while True:
                await self._suspend_if_idle(is_forced=True)
                await sleep(SETTLE_S)
                self._require_open()

    @contextmanager
    def _waiting(self, wait: Wait) -> Generator[None]:
        with self._lock:
            self._waits[branch := _current_branch()] = wait
        try:
            yield
        finally:
            with self._lock:
                del self._waits[branch]
                self._activity += 1

    async def _suspend_if_idle(self, *, is_forced: bool = False) -> None:
        """Suspend the run unless a branch works. With `is_forced`, only steps count as work."""
        if self._busy_count:
            return
        activity = self._activity
        await _settle()
        self._require_open()
        is_working = self._activity == activity and not is_forced and await self._has_working_tasks()
        self._require_open()
        if self._busy_count or self._activity != activity or is_working:
            return
        if self._deferred:
            await self._save_deferred()
            return
        with self._lock:
            waits = [*self._waits.values()]
        now_ms = self.now_ms()
        delay_ms = min([DURATION_MAX_MS, *[wait.until_ms - now_ms for wait in waits if wait.until_ms is not None]])
        kind = JobWaiting if any(wait.is_for_message for wait in waits) else JobSleeping
        self._suspend(kind(_describe(waits), run_in=max(0, delay_ms) / 1000))

    async def _has_working_tasks(self) -> bool:
        """Return whether an asyncio task of the job waits for something that a suspension would interrupt."""
        main, now = self._scope.main, time.monotonic()
        loop = main.get_loop() if isinstance(main, asyncio.Task) else running_loop()
        if loop is None:
            return False
        if now < self._inspect_at:  # Another branch has just looked.
            return True
        self._inspect_at = now + SETTLE_S
        found: concurrent.futures.Future[list[str]] = concurrent.futures.Future()

        def inspect() -> None:
            if found.set_running_or_notify_cancel():
                found.set_result(working_tasks(loop, self._scope, {*self._waits.copy()}))

        loop.call_soon_threadsafe(inspect)
        if not (names := await result_of(found)):
            return False
        self._warn_at = self._warn_at or now + WARN_AFTER_S
        if now >= self._warn_at:
            self._warn_at = math.inf
            LOG.warning(
                "! %s waits but cannot be suspended, because %s awaits something outside a step or has a timeout of "
                "asyncio: move that work into a step, and use the `timeout` of `receive`",
                describe_job(self.running.run),
                names[0],
            )
        return True

    # --- the end of the run -------------------------------------------------------------------------------------------

    def fail(self, error: Discard) -> NoReturn:
        """Fail the job permanently, even if its code catches the error."""
        self._require_open()
        self._outcome = error
        raise error

    def _suspend(self, snooze: Snooze) -> NoReturn:
        self._require_open()
        self._outcome, main = snooze, self._scope.main
        # Without this, `gather(return_exceptions=True)` and `TaskGroup` would let the task's code go on.
        if isinstance(main, asyncio.Task) and main is not _current_branch():
            if main.get_loop() is running_loop():
                main.cancel()
            else:  # By then, the asyncio task may be running another job.
                main.get_loop().call_soon_threadsafe(lambda: self._scope.main is main and main.cancel())
        self._unwind()

    def _is_open(self) -> bool:
        return self._outcome is None and self._scope.main is not None and self.running.stop is None

    def _require_open(self) -> None:
        if not self._is_open():
            self._unwind()

    def _unwind(self) -> NoReturn:
        if isinstance(self._outcome, Discard) and self._scope.main is not None:
            raise self._outcome
        if self._outcome is None or (running_loop() is not None and not isinstance(self._scope.main, int)):
            raise asyncio.CancelledError
        raise RunClosed

    async def finish(self, *, has_returned: bool) -> BaseException | None:
        """Implements `AttachedRun`. The steps of other branches may finish, so that no later run repeats them."""
        while self._busy_count and self.running.stop is None:
            await sleep(SETTLE_S)
        if self._writer.latest is not None and not self._writer.latest.done() and self.running.stop is None:
            await result_of(self._writer.latest)  # Its branch was cancelled.
        if has_returned and self._outcome is None:
            for function in self.on_return:
                function()
        return self._outcome


async def _settle() -> None:
    await sleep(SETTLE_S)
    for _ in range(SETTLE_ITERATIONS if running_loop() else 0):
        await asyncio.sleep(0)


def _describe(waits: list[Wait], max_count: int = 3) -> str:
    texts = [*dict.fromkeys(wait.text for wait in sorted(waits, key=lambda wait: not wait.is_for_message))]
    return ", ".join(texts[:max_count]) + (f" and {len(texts) - max_count} more" if len(texts) > max_count else "")
