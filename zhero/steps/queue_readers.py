"""The calls of one run that receive from one message queue. They get its messages in the order of their arrival."""

import math
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress

from ..codec.adapter import AnnotationMismatch
from ..codec.saved import Saved
from ..codec.step_record import EntryOutcome, read_entries
from ..concurrency.blocking import sleep
from ..core.schema.continuations import continuation_of
from ..core.schema.requests import CancelJob, WakeJob
from ..diagnostics.logger import LOG
from ..errors import NotReached, StepChanged, TaskInvalid
from ..runtime.execution.slots import describe_job
from .branches import SETTLE_S
from .kept_values import TRANSIENT_ERRORS, Kept, Role, ask_and_forget, find_job, is_later_job
from .plain_messages import CLOCK_SKEW_MS
from .queue_jobs import is_duplicate
from .queue_positions import first_kept, queue_position, refused_entry, skipped_entry
from .run import Call, Run
from .state import RESUME_MS
from .waits import BranchWait

QUEUES_MAX_COUNT = 16
"""From how many queues one job can receive, in all its generations. Its header stores a position for each."""
QUEUE_NAME_MAX_BYTES = 64
"""The maximum size of the name of a queued message."""

_readers_lock = threading.Lock()


def reader_of(run: Run, name: str) -> QueueReader:
    """Return the reader of a queue, or raise `TaskInvalid` if the job cannot have that queue."""
    header = run.state.running.run.header
    # A job that gives way to a newer one takes its record along, and with it the knowledge of what was read.
    if header.unique is not None and header.unique.called_at_ms:
        raise TaskInvalid(
            f'task {header.task} cannot receive the queued message {name}, because under `then="replace"` or "again" a '
            'newer job can take its place, and messages would be lost or read twice: use `then="keep"` or a custom id'
        )
    with _readers_lock:
        if name not in run.queues:
            carried = continuation_of(header.carried).positions
            if len({*carried, *run.queues, name}) > QUEUES_MAX_COUNT:
                raise TaskInvalid(
                    f"message {name}: a job can receive queued messages with {QUEUES_MAX_COUNT} names at most: use "
                    "one name, and put the kind into the value"
                )
            run.queues[name] = QueueReader(run, name)
        reader: QueueReader = run.queues[name]
        return reader


class QueueReader:
    """One queue of a run. Only the first call in line takes a message, and it stays first until its code has that.

    Attributes:
        position: The first position that the code has not got and that was not skipped.
    """

    def __init__(self, run: Run, name: str) -> None:
        job = run.state.running.run
        saved = queue_position(job.header.carried, read_entries(job.checkpoint), name)
        self.position = saved.next
        self._run, self._state, self._name = run, run.state, name
        self._passed, self._refused = {*saved.passed}, saved.refused
        self._first = first_kept(job.header.carried, name)
        self._line: list[object] = []
        self._lock = threading.Lock()
        self._state.on_return.append(self._delete_read)
        if self._first and not self._passed:  # The last message of the previous generation deletes the others.
            ask_and_forget(self._state.channel, WakeJob(self._at(self._first - 1).job))

    def _at(self, position: int) -> Kept:
        return Kept(Role.QUEUED, self._state.running.run.job, self._name, number=position)

    def _delete_read(self) -> None:
        for position in range(self._first, self.position):
            ask_and_forget(self._state.channel, CancelJob(self._at(position).job))

    @contextmanager
    def ticket(self) -> Generator[object]:
        """Return the ticket of a call, with which it can join the line. It leaves the line at the end of the block."""
        ticket = object()
        try:
            yield ticket
        finally:
            with self._lock, suppress(ValueError):
                self._line.remove(ticket)

    def pass_over(self, position: int, ticket: object = None) -> None:
        """Record that the call with `ticket` has returned a message, or that the message was skipped."""
        with self._lock:
            if ticket in self._line:  # Otherwise the other calls would briefly look too far ahead.
                self._line.remove(ticket)
            self._passed.add(position)
            while self.position in self._passed:
                self.position += 1

    async def take(
        self, ticket: object, call: Call, timeout_ms: int | None, types: bytes, encode: Callable[[Kept], Saved]
    ) -> None:
        """Save the outcome of a call. `encode` raises `ValueError` if a message does not fit the type."""
        run, state = self._run, self._state
        with self._lock:
            self._line.append(ticket)
        if not call.saved:
            await run.begin()
        until_ms = 0 if timeout_ms is None else state.now_ms() + timeout_ms
        waiting = call.saved[0] if call.saved else call.entry(EntryOutcome.WAITING, types, until_ms=until_ms)
        deadline_ms = waiting.until_ms or None
        while True:
            # The time is read first, so that a message wins if it was stored before the deadline.
            is_late, wake_at_ms = deadline_ms is not None and state.now_ms() >= deadline_ms, deadline_ms
            try:
                with state.busy():
                    found = await self._next_for(ticket, deadline_ms if is_late else None, encode)
            except TRANSIENT_ERRORS:
                found, is_late, wake_at_ms = None, False, state.now_ms() + 2 * RESUME_MS
            if found is not None or is_late:
                break
            if not call.saved:  # The call then looks again, so that it or the message's job sees the other.
                call.saved.append(waiting)
                await state.save(waiting)
                continue
            wait = BranchWait(wake_at_ms, f"waiting for {self._name}", is_for_message=True, call=call.id)
            await run.waits.wait(wait, lambda: self._has_arrived(ticket))
        await self._save_outcome(call, found, deadline_ms)

    async def _save_outcome(self, call: Call, found: tuple[Kept, Saved] | None, deadline_ms: int | None) -> None:
        run, state = self._run, self._state
        if found is None:
            await run.timeouts.enforce(deadline_ms)
            entry = call.entry(EntryOutcome.TIMED_OUT, until_ms=state.now_ms())
        else:
            message, saved = found
            # A timeout around the call can also have expired while no node could run the job.
            if message.stored_at_ms > (call.cancel_at_ms or math.inf) + CLOCK_SKEW_MS:
                await run.timeouts.enforce()
            entry = call.entry(EntryOutcome.RETURNED, saved.data, message.number, state.now_ms())
            entry = entry._replace(corrections=saved.corrections)
        if state.deferred:  # A cancelled call may have given this message back.
            await state.save_deferred()
        call.saved.append(entry)
        await state.save(entry)

    def _place_of(self, ticket: object) -> tuple[int, int]:
        """Return the position of the first call in line, and how many calls are ahead of this one."""
        with self._lock:
            return self.position, self._line.index(ticket)

    async def _next_for(
        self, ticket: object, passed_deadline_ms: int | None, encode: Callable[[Kept], Saved]
    ) -> tuple[Kept, Saved] | None:
        """Return the message for a call once it is first in line, or None if the queue has too few messages."""
        while True:
            position, ahead_count = place = self._place_of(ticket)
            message = await self._fetch(position + ahead_count)
            if place != self._place_of(ticket):
                continue
            # The job may resume long after its deadline, for example after a pause.
            if message is None or message.stored_at_ms > (passed_deadline_ms or math.inf) + CLOCK_SKEW_MS:
                return None
            if ahead_count:
                await self._await_front(ticket, sum(place))
            elif (saved := await self._accept(message, encode)) is not None:
                return message, saved
            else:
                await self._state.save(skipped_entry(self._name, position))
                self.pass_over(position)

    async def _await_front(self, ticket: object, position: int) -> None:
        """Wait until a call is first in line, or until the message at `position` is no longer the one for it."""
        while (place := self._place_of(ticket))[1] and sum(place) <= position:
            await sleep(SETTLE_S)
            self._state.require_open()

    async def _accept(self, message: Kept, encode: Callable[[Kept], Saved]) -> Saved | None:
        """Return the saved form of a message, or None if it must be skipped."""
        job = self._state.running.run
        if await is_duplicate(self._state.channel, message, job.header):
            return None
        try:
            return encode(message)
        except ValueError as error:
            problem = error.describe("value") if isinstance(error, AnnotationMismatch) else "its text cannot be parsed"
        if message.number in self._refused:
            LOG.warning("! %s skips a message %s that does not fit its type", describe_job(job), self._name)
            return None
        await self._state.save(refused_entry(self._name, message.number))
        advice = "A retry of the job skips this message, unless you change the type first"
        self._state.fail(StepChanged(f"the next message {self._name} does not fit its type: {problem}. {advice}"))

    async def _fetch(self, position: int) -> Kept | None:
        channel, job = self._state.channel, self._state.running.run
        message = await self._at(position).fetch(channel)
        if message is None or not job.header.key or (receiver := await find_job(channel, job.job)) is None:
            return message
        return None if is_later_job(receiver, message.stored_at_ms) else message

    async def _has_arrived(self, ticket: object) -> bool:
        with suppress(NotReached):
            return await self._fetch(sum(self._place_of(ticket))) is not None
        return False
