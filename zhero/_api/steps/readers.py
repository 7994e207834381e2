"""The calls that receive messages, from a queue or as plain messages."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from itertools import islice

from zhero._model.codec.adapter import AnnotationMismatch
from zhero._model.codec.saved import Saved
from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import MESSAGE_KINDS, Letter, LetterKind, address_of_name, message_id
from zhero._runtime.executor.slots import describe_job
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import StepChanged, TaskInvalid

from .branches import SETTLE_S
from .mail import is_after
from .run import Call, Run
from .waits import BranchWait

QUEUES_MAX_COUNT = 16
"""From how many queues one job can receive, in all its generations. Its header lists them."""
QUEUE_NAME_MAX_BYTES = 64
"""The maximum size of the name of a queued message."""


def reader_of(run: Run, name: str) -> QueueReader:
    """Return the reader of a queue, or raise `TaskInvalid` if the job cannot have that queue."""
    header = run.state.running.run.header
    # A job that gives way to a newer one takes its record along, and with it the knowledge of what was read.
    if header.unique is not None and header.unique.called_at_ms:
        raise TaskInvalid(
            f'task {header.task} cannot receive the queued message {name}, because under `then="replace"` or "again" a '
            'newer job can take its place, and messages would be lost or read twice: use `then="keep"` or a custom id'
        )
    with run.mail.lock:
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
    """One queue of a run. Only the first call in line takes a message, and it stays first until its code has that."""

    def __init__(self, run: Run, name: str) -> None:
        self._run, self._state, self._mail, self._name = run, run.state, run.mail, name
        self._address = address_of_name(name)
        self._passed: set[JobId] = set()  # the messages that this run has returned or skipped
        self._line: list[object] = []

    @contextmanager
    def ticket(self) -> Generator[object]:
        """Return the ticket of a call, with which it can join the line. It leaves the line at the end of the block."""
        ticket = object()
        try:
            yield ticket
        finally:
            self.pass_over(b"", ticket)

    def pass_over(self, letter: bytes, ticket: object = None) -> None:
        """Record that the call with `ticket` has returned a message, or that the message was skipped."""
        with self._mail.lock:
            self._passed.add(JobId(int.from_bytes(letter)))
            if ticket in self._line:
                self._line.remove(ticket)
            if self._line:
                self._mail.ring(self._address)

    async def take(
        self, ticket: object, call: Call, timeout_ms: int | None, types: bytes, encode: Callable[[Letter], Saved]
    ) -> None:
        """Save the outcome of a call. `encode` raises `ValueError` if a message does not fit the type."""
        run, state = self._run, self._state
        with self._mail.lock:
            self._line.append(ticket)
        if not call.saved:
            await run.begin()
        until_ms = 0 if timeout_ms is None else state.now_ms() + timeout_ms
        waiting = call.saved[0] if call.saved else call.entry(EntryOutcome.WAITING, types, until_ms=until_ms)
        wait = BranchWait(waiting.until_ms or None, f"waiting for {self._name}", is_for_message=True, call=call.id)

        async def save_wait() -> None:
            if not call.saved:
                call.saved.append(waiting)
                await state.save(waiting)

        while (
            message := await self._mail.find(self._address, partial(self._look, ticket), wait, save_wait)
        ) is not None:
            with self._mail.lock:
                bell = None if self._line[0] is ticket else self._mail.bell(self._address)
                is_due = bell is None and self._look(ticket) is message
            if bell is not None:
                with state.busy():
                    await bell.nap(5 * SETTLE_S)
                state.require_open()
            elif is_due and (saved := await self._accept(message, encode)) is not None:
                return await self._save_message(call, message, saved)
        await run.timeouts.enforce(wait.until_ms)
        await self._save(call, call.entry(EntryOutcome.TIMED_OUT, until_ms=state.now_ms()))

    def _look(self, ticket: object) -> Letter | None:
        """Return the message that a call gets once it is first in line, or None if the queue has too few."""
        letters = self._mail.letters[self._address]
        while letters and not self._is_unread(next(iter(letters.values()))):
            letters.popitem(last=False)
        return next(islice(filter(self._is_unread, letters.values()), self._line.index(ticket), None), None)

    def _is_unread(self, letter: Letter) -> bool:
        is_passed = letter.id in self._passed or self._mail.reading.has_used(letter)
        return letter.kind in MESSAGE_KINDS and letter.name == self._name and not is_passed

    async def _accept(self, message: Letter, encode: Callable[[Letter], Saved]) -> Saved | None:
        """Return the saved form of a message, or None if it was skipped."""
        try:
            return encode(message)
        except ValueError as error:
            problem = error.describe("value") if isinstance(error, AnnotationMismatch) else "its text cannot be parsed"
        # The entry is no call. It marks the message as refused, and as skipped if it is cancelled.
        note = CallId(CallKind.QUEUED, self._name, b"", b"*", 0)
        refused = RecordEntry(note, EntryOutcome.WAITING, letter=message.id.to_bytes(16))
        if self._mail.reading.has_refused(message):
            LOG.warning(
                "! %s skips a message %s that does not fit its type", describe_job(self._state.running.run), self._name
            )
            await self._state.save(refused._replace(outcome=EntryOutcome.CANCELLED))
            self.pass_over(refused.letter)
            return None
        await self._state.save(refused)
        advice = "A retry of the job skips this message, unless you change the type first"
        self._state.fail(StepChanged(f"the next message {self._name} does not fit its type: {problem}. {advice}"))

    async def _save_message(self, call: Call, message: Letter, saved: Saved) -> None:
        if is_after(message, call.cancel_at_ms):  # A timeout around the call has expired while the job did not run.
            await self._run.timeouts.enforce()
        entry = call.entry(EntryOutcome.RETURNED, saved.data, until_ms=self._state.now_ms())
        await self._save(call, entry._replace(corrections=saved.corrections, letter=message.id.to_bytes(16)))

    async def _save(self, call: Call, entry: RecordEntry) -> None:
        if self._state.deferred:  # A cancelled call may have given this message back.
            await self._state.save_deferred()
        self._state.require_open()
        call.saved.append(entry)
        await self._state.save(entry)


# --- plain readers ----------------------------------------------------------------------------------------------------


class PlainReader:
    """One call of `receive` for the message with a name and a key."""

    def __init__(self, run: Run, name: str, key: str) -> None:
        self._run, self._name, self._key = run, name, key
        self._address = address_of_name(name)
        self.label = f"{name}[{key}]" if key else name

    @contextmanager
    def claim(self) -> Generator[None]:
        """Give the message back if the call is cancelled or interrupted before its code has the value."""
        try:
            yield
        except BaseException:
            if self._run.received.get((self._name, self._key)) is self:
                del self._run.received[self._name, self._key]
            raise

    async def take(self, call: Call, timeout_ms: int | None, types: bytes, encode: Callable[[Letter], Saved]) -> None:
        """Save the outcome of the call. `encode` raises `ValueError` if the message does not fit the type."""
        run, state = self._run, self._run.state
        self._require_unread()
        if not call.saved:
            await run.begin(only_saves=True)
            until_ms = 0 if timeout_ms is None else state.now_ms() + timeout_ms
            call.saved.append(call.entry(EntryOutcome.WAITING, types, until_ms=until_ms))
            await state.save(call.saved[0])
        wait = BranchWait(
            call.saved[0].until_ms or None, f"waiting for {self.label}", is_for_message=True, call=call.id
        )
        rejection_count = run.mail.reading.rejections[message_id(self._name, self._key)]
        if rejection_count:  # The message was in time, and so is the one that replaces it.
            wait = wait._replace(until_ms=None)
            await run.mail.fetch_all(wait)
        if (message := await run.mail.find(self._address, lambda: self._look(rejection_count), wait)) is None:
            await run.timeouts.enforce(wait.until_ms)
            entry = call.entry(EntryOutcome.TIMED_OUT, until_ms=state.now_ms())
        else:
            if is_after(message, call.cancel_at_ms):  # A timeout around the call has expired while the job did not run.
                await run.timeouts.enforce()
            with run.mail.lock:
                self._require_unread(message)
                run.received[self._name, self._key] = self
            saved = await self._accept(call, message, encode, is_rejected=rejection_count > message.number)
            entry = call.entry(EntryOutcome.RETURNED, saved.data, until_ms=state.now_ms())
            entry = entry._replace(corrections=saved.corrections, letter=message.id.to_bytes(16))
        state.require_open()
        call.saved.append(entry)
        await state.save(entry)

    def _look(self, rejection_count: int) -> Letter | None:
        letters = self._run.mail.letters[self._address]
        if (letter := letters.get(message_id(self._name, self._key))) is not None or self._key:
            return letter
        # The sender has passed `queued=True`. A later message then replaces a rejected one.
        matching = [letter for letter in letters.values() if letter.name == self._name and not letter.key]
        return matching[-1 if rejection_count else 0] if matching else None

    async def _accept(
        self, call: Call, message: Letter, encode: Callable[[Letter], Saved], *, is_rejected: bool
    ) -> Saved:
        try:
            return encode(message)
        except ValueError as error:
            problem = error.describe("value") if isinstance(error, AnnotationMismatch) else "its text cannot be parsed"
        if not is_rejected:  # It stays until another one replaces it, because a deploy may make it fit.
            await self._run.state.save(call.entry(EntryOutcome.REJECTED), call.saved[-1])
        advice = "Send another one or change the type, and then retry the job"
        self._run.state.fail(StepChanged(f"the message {self.label} does not fit its type: {problem}. {advice}"))

    def _require_unread(self, message: Letter | None = None) -> None:
        run, header = self._run, self._run.state.running.run.header
        if (message and message.kind is LetterKind.SPENT) or run.mail.reading.was_read_earlier(self._name, self._key):
            raise TaskInvalid(
                f"task {header.task} has read the message {self._name} before it raised Continue, and cannot get it "
                "again: create the message with `queued=True`, or pass the value as an argument of Continue"
            )
        if (self._name, self._key) in run.received or run.mail.reading.has_read(self._name, self._key):
            raise TaskInvalid(
                f"task {header.task} has already received the message {self._name}, and cannot get it again: keep the "
                "value in a variable. For a new message each time, pass another `key=` to `receive` and `send`, or "
                "create the message with `queued=True`"
            )
