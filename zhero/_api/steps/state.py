"""The state that the branches of one run share, and the ways in which the run ends.

A *branch* is an asyncio task or a thread of the job. The run is open until it is suspended, fails permanently, or its
function ends. A closed run begins no further call, and its outcome is fixed, whatever the task's code does afterwards.
A cancellation closes the run too, except for the calls that clean up after it.
"""

import asyncio
import concurrent.futures
import threading
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, NoReturn

from zhero._model.codec.step_record import (
    CallId,
    CallKind,
    EntryOutcome,
    EntryPacker,
    RecordEntry,
    failure_entry,
    pack_append,
    read_entries,
    read_failure,
    summary_of,
)
from zhero._model.schema.limits import STEP_RECORD_MAX_BYTES
from zhero._model.schema.requests import FindJob
from zhero._model.schema.values import OLD_STEP_RECORD_PREFIX, STEP_RECORD_PREFIX, Status
from zhero._runtime.channel import Channel, channel_of, parent_node
from zhero._runtime.executor.context import ON_SAVE, ON_TIMEOUT, RunningJob, SaveCallback, pending_save
from zhero._runtime.executor.slots import describe_job
from zhero._runtime.executor.step_scope import StepScope
from zhero._system.concurrency.blocking import result_of, running_loop, sleep
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import Discard, RecordFull, Snooze, ZheroError

from .branches import SETTLE_S, JobTasks, current_branch, settle
from .inspector import Inspector

CLEANUP_MS = 30_000
"""How long the steps of a cancelled job's `finally` blocks may take together."""
RESUME_MS = 1_000
"""The delay of the next run, if the cluster has not stored an entry or could not answer."""
_IS_CLEANUP_CALL: ContextVar[bool] = ContextVar("zhero_is_cleanup_call", default=False)


class JobSleeping(Snooze):
    """The end of a run that is suspended until a time. Only middleware sees it."""


class RunClosed(BaseException):
    """Unwinds the code of a closed run, if it cannot be cancelled as an asyncio task."""


class RunState:
    """Whether a run is open, whether its branches work, and what it still has to save.

    Attributes:
        entry_count: The number of entries whose save has returned, in this run and in earlier ones.
        busy_count: The number of branches that must not be interrupted by a suspension.
        activity: A number that changes whenever a branch makes progress.
        deferred: The errors and cancellations that are not saved yet, each with its branch.
        owners: The asyncio task or thread of each branch that has made a call, by the branch's id.
        on_handled: Functions to call when the error or the cancellation of a call has been saved.
        running_tries: The tries whose step functions are running.
    """

    def __init__(self, running: RunningJob, scope: StepScope, entry_count: int) -> None:
        node: Any = running.node or parent_node()
        self.channel: Channel = channel_of(node)
        self.running = running
        self.scope = scope
        self.inspector = Inspector(scope)
        self.settings = running.step_settings()
        self.entry_count = entry_count
        self.busy_count = self.activity = 0
        self.deferred: dict[RecordEntry, object] = {}
        self.owners: dict[bytes, object] = {b"": scope.main}
        self.on_handled: dict[CallId, Callable[[], object]] = {}
        self.running_tries: set[object] = set()
        self._sent: set[RecordEntry] = set()
        self._timed_out: list[RecordEntry] = []
        self._writer = RecordWriter(running, ON_SAVE.get())
        self._lock = threading.Lock()
        self._outcome: Discard | Snooze | None = None
        self._started_at = time.monotonic()
        self._cleanup_until: float | None = None
        self._is_cancel_confirmed = False

    @property
    def has_old_record(self) -> bool:
        """Whether the record has the version of zhero 0.5.0."""
        return self._writer.is_old

    def age_s(self) -> float:
        """Return the time since the run's first call."""
        return time.monotonic() - self._started_at

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000 + self.settings.clock_offset_ms

    @contextmanager
    def busy(self) -> Generator[None]:
        """Keep the run from being suspended while the calling branch works."""
        with self._lock:
            self.busy_count += 1
        try:
            yield
        finally:
            with self._lock:
                self.busy_count -= 1
                self.activity += 1

    async def let_others_run(self) -> None:
        with self.busy():
            await settle()

    # --- saving -------------------------------------------------------------------------------------------------------

    async def save(self, *entries: RecordEntry) -> None:
        """Append entries to the record, and return when they are replicated."""
        with self.busy():
            try:
                error = await result_of(self._writer.add(entries))
            except RecordFull as full:
                self.fail(full)
            finally:
                self.entry_count += len(entries)
        if error:  # The next run starts from the record that the cluster has.
            self.suspend(JobSleeping(f"its steps could not be saved: {error}", run_in=RESUME_MS / 1000))

    async def save_if_space(self, entry: RecordEntry) -> None:
        """Append an entry that no run needs, unless it would take the space of later steps."""
        if self._writer.has_space_for(len(entry.data)):
            await result_of(self._writer.add([entry]))

    def defer(self, entry: RecordEntry) -> None:
        """Keep a call's last error or its cancellation until the code shows that it has handled that, by going on."""
        seen_after = self.entry_count if entry.seen_after is None else entry.seen_after
        self.deferred[entry._replace(seen_after=seen_after)] = current_branch()

    async def save_deferred(self) -> None:
        """Save the handled errors and cancellations, so that later runs take the same path as this one."""
        with self._lock:
            handled = [*self.deferred]
            new = [entry for entry in handled if entry not in self._sent]
            self._sent.update(new)
        await self.save(*new)  # Appends are ordered, so this also waits for the entries that another branch has sent.
        for entry in handled:
            self.deferred.pop(entry, None)
            if (function := self.on_handled.pop(entry.call, None)) is not None:
                function()

    def note_cancelled_try(self, call: CallId, duration_ms: int) -> None:
        """Remember the try of a step if the job's timeout has ended it."""
        if self.running.stop is Status.TIMED_OUT:
            self._timed_out.append(failure_entry(call, ("JobTimedOut", ""), duration_ms, self.now_ms()))

    def unsaved_failures(self) -> list[RecordEntry]:
        """Return entries that show the steps and children whose errors the code has not handled by going on."""
        # A job with endless retries must not fill its record with them. Only that of a child affects the next run.
        has_space = self._writer.has_spare_space
        kinds = (CallKind.STEP, CallKind.CHILD) if has_space else (CallKind.CHILD,)
        raised = [it for it in [*self.deferred] if it.outcome is EntryOutcome.RAISED and it not in self._sent]
        has_gone_on = self._timed_out or any(entry.call.kind is not CallKind.CHILD for entry in raised)
        reopened = {} if has_gone_on else _unhandled_children(read_entries(self.running.run.checkpoint))
        failures = [
            failure_entry(entry.call, summary_of(entry.data), entry.duration_ms, entry.until_ms)
            for entry in [*reopened, *raised]
            if entry.call.kind in kinds
        ]
        return [*reopened.values(), *self._timed_out * has_space, *failures]

    async def _save_last_entries(self) -> None:
        """Save the failed children, and the messages that calls have given back, which would count as read."""
        unsent = [entry for entry in [*self.deferred] if entry not in self._sent and entry.is_call]
        with suppress(RecordFull):
            if entries := [entry for entry in unsent if entry.call.kind not in (CallKind.STEP, CallKind.SLEEP)]:
                await result_of(self._writer.add(entries))

    # --- the end of the run -------------------------------------------------------------------------------------------

    @property
    def is_cancelled(self) -> bool:
        return self.scope.is_cancelled or (self.running.stop is Status.CANCELLED and not self.running.interrupted)

    @property
    def has_begun_cleanup(self) -> bool:
        return self._is_cancel_confirmed

    def cancel(self) -> None:
        """Raise the cancellation in a cleanup job."""
        self.scope.is_cancelled = True
        self._cancel_main()

    async def begin_cleanup(self) -> bool:
        """Give the run `CLEANUP_MS` from the first such call, and return whether its job is really cancelled.

        A run is also stopped if another node has taken its job over, and the job then goes on there.
        """
        from ..queries.jobs import find  # A module that only defines tasks does not load the queries.

        if self._cleanup_until is None:
            self._cleanup_until = time.monotonic() + CLEANUP_MS / 1000
            ON_TIMEOUT.get()(self.running, CLEANUP_MS)
        if not (self.scope.is_cancelled or self._is_cancel_confirmed):
            with suppress(ZheroError), self.busy():
                jobs = await find(self.channel, FindJob(self.running.run.job))
                self._is_cancel_confirmed = any(job.is_cancel_requested for job in jobs)
        return self.scope.is_cancelled or self._is_cancel_confirmed

    async def await_cancelled_branches(self) -> None:
        """Let the branches of a cancelled job finish their cleanup. `gather` raises as soon as the first has ended."""
        until = time.monotonic() + CLEANUP_MS / 1000

        def has_unwinding_task(tasks: JobTasks) -> bool:
            # A task that is inside a step is not listed.
            return bool(self.busy_count) or any(task.cancelling() for task in tasks.all if task is not self.scope.main)

        while self.is_cancelled and self._outcome is None and time.monotonic() < (self._cleanup_until or until):
            if not await self.inspector.ask(has_unwinding_task, False):
                return
            await sleep(SETTLE_S)

    @contextmanager
    def cleanup_call(self) -> Generator[None]:
        """Keep a cancelled run open for the caller."""
        token = _IS_CLEANUP_CALL.set(True)
        try:
            yield
        finally:
            with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
                _IS_CLEANUP_CALL.reset(token)

    def fail(self, error: Discard) -> NoReturn:
        """Fail the job permanently, even if its code catches the error."""
        if self._outcome is not None or not self.is_cancelled:
            self.require_open()
        self._outcome = error
        raise error

    def suspend(self, snooze: Snooze) -> NoReturn:
        self.require_open()
        self._outcome = snooze
        self._cancel_main()
        self._unwind()

    def _cancel_main(self) -> None:
        # Without this, `gather(return_exceptions=True)` and `TaskGroup` would let the task's code go on.
        if isinstance(main := self.scope.main, asyncio.Task) and main is not current_branch():
            if main.get_loop() is running_loop():
                main.cancel()
            else:  # By then, the asyncio task may be running another job.
                main.get_loop().call_soon_threadsafe(lambda: self.scope.main is main and main.cancel())

    @property
    def is_suspended(self) -> bool:
        return isinstance(self._outcome, Snooze)

    def is_open(self) -> bool:
        if self._outcome is not None or self.scope.main is None:
            return False
        if self.is_cancelled and self.running.stop is not Status.TIMED_OUT and not self.running.interrupted:
            return _IS_CLEANUP_CALL.get() and time.monotonic() < (self._cleanup_until or 0)
        return self.running.stop is None

    def require_open(self) -> None:
        if not self.is_open():
            self._unwind()

    def _unwind(self) -> NoReturn:
        if isinstance(self._outcome, Discard) and self.scope.main is not None:
            raise self._outcome
        if self._outcome is None or (running_loop() is not None and not isinstance(self.scope.main, int)):
            raise asyncio.CancelledError
        raise RunClosed

    async def finish(self, after_error: Sequence[RecordEntry], *, is_over: bool) -> BaseException | None:
        """Let the running steps finish, so that no later run repeats them. Return the outcome of a closed run.

        Args:
            after_error: The entries to save if the task's function has raised an error of its own, or has timed out.
            is_over: Whether the function has returned or has raised `Continue`, so that no run replays this record.
        """
        while self.busy_count and self.running.stop is None:
            await sleep(SETTLE_S)
        if is_over and self._outcome is None:
            await self._save_last_entries()
        elif after_error and not (self._outcome or self.running.interrupted):
            with suppress(RecordFull):
                await result_of(self._writer.add(after_error))
        if self._writer.latest is not None and not self._writer.latest.done() and self.running.stop is None:
            await result_of(self._writer.latest)  # Its branch was cancelled.
        return self._outcome


def _unhandled_children(entries: Iterable[RecordEntry]) -> dict[RecordEntry, RecordEntry]:
    """Return the saved errors of children after which no call has begun, each with the entry that reopens its call.

    Such an error was saved only because the run had to wait for other calls, as with `return_exceptions=True`.
    """
    latest, waiting, last_begun = dict[CallId, RecordEntry](), dict[CallId, RecordEntry](), -1
    for index, entry in enumerate(entries):
        if entry.is_call:
            last_begun = last_begun if entry.call in latest else index
            latest[entry.call] = entry
            if entry.call.kind is CallKind.CHILD and entry.outcome is EntryOutcome.WAITING:
                waiting[entry.call] = entry
        elif (failure := read_failure(entry)) is not None and failure[0].kind is CallKind.STEP:
            last_begun = index
    errors = [latest[call] for call in waiting if latest[call].outcome is EntryOutcome.RAISED]
    return {entry: waiting[entry.call] for entry in errors if (entry.seen_after or 0) > last_begun}


# --- writer -----------------------------------------------------------------------------------------------------------

Saved = concurrent.futures.Future[str]
"""A future that resolves to "" when entries are replicated, and otherwise to the reason why they are not."""

_CHECKSUM_BYTES = 5
_ADVICE = "return keys in place of large values, or start afresh with `raise zhero.Continue(...)`"


class RecordWriter:
    """Sends one append at a time. The entries that arrive meanwhile share the next one. Any thread may use it."""

    def __init__(self, running: RunningJob, save: SaveCallback) -> None:
        self._running = running
        self._save = save
        self._lock = threading.Lock()
        self._unsent: list[bytes] = []
        self._packer = EntryPacker()
        self._next: Saved | None = None  # the future of `_unsent`
        self._latest: Saved | None = None
        self._is_writing = False
        self._error = ""
        new_prefix = OLD_STEP_RECORD_PREFIX if running.step_settings().has_old_member else STEP_RECORD_PREFIX
        self._prefix = running.run.checkpoint[: len(STEP_RECORD_PREFIX)] or new_prefix
        self._size = len(running.run.checkpoint or self._prefix)  # includes the unsent entries

    @property
    def is_old(self) -> bool:
        """Whether the record has the version of zhero 0.5.0."""
        return self._prefix == OLD_STEP_RECORD_PREFIX

    @property
    def latest(self) -> Saved | None:
        """The future of the last entries that were added, or None if there are none."""
        return self._latest

    @property
    def has_spare_space(self) -> bool:
        """Whether the record can take entries that no run needs."""
        return self._size < STEP_RECORD_MAX_BYTES // 4

    def has_space_for(self, size_bytes: int) -> bool:
        """Return whether half of the record stays free after this many further bytes."""
        return self._size + size_bytes < STEP_RECORD_MAX_BYTES // 2

    def add(self, entries: Iterable[RecordEntry]) -> Saved:
        """Append entries, and create the record if the job has none.

        Raises:
            RecordFull: The entries do not fit, and were not added.
        """
        with self._lock:
            packed = [*map(self._packer.pack, entries)]
            self._grow(sum(map(len, packed)) + _CHECKSUM_BYTES * bool(packed))
            self._unsent += packed
            saved = self._latest = self._next = self._next or pending_save()
            must_write, self._is_writing = not self._is_writing, True
        if must_write:
            self._write()
        return saved

    def _grow(self, count: int) -> None:
        size = self._size + count
        if size > STEP_RECORD_MAX_BYTES:
            self._packer = EntryPacker()  # Later entries must not refer to the refused ones.
            raise RecordFull(f"the job's steps need {size} bytes, and the limit is {STEP_RECORD_MAX_BYTES}: {_ADVICE}")
        if self._size <= STEP_RECORD_MAX_BYTES // 2 < size:
            LOG.warning("! %s has used half of the space for its steps: %s", describe_job(self._running.run), _ADVICE)
        self._size = size

    def _write(self) -> None:
        with self._lock:
            entries, saved, self._unsent, self._next = self._unsent, self._next, [], None
            self._is_writing = saved is not None
        if saved is None:
            return
        if self._error:  # Later entries must not be stored without the earlier ones.
            self._finish(saved, self._error)
            return
        record = self._running.run.checkpoint
        data, offset = pack_append(record or self._prefix, entries)
        try:
            self._save(self._running, data, offset).add_done_callback(partial(self._on_reply, saved))
        except ZheroError as error:
            self._finish(saved, str(error))

    def _on_reply(self, saved: Saved, reply: Saved) -> None:
        error = reply.exception()
        self._finish(saved, reply.result() if error is None else str(error) or type(error).__name__)

    def _finish(self, saved: Saved, error: str) -> None:
        self._error = error
        self._write()
        saved.set_result(error)
