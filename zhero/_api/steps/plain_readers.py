"""A call that receives a plain message. Only one call of a job gets each of them."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from hashlib import blake2b

from zhero._model.codec.adapter import AnnotationMismatch
from zhero._model.codec.saved import Saved
from zhero._model.codec.step_record import EntryOutcome
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.mail import Letter, LetterKind, address_of_name, message_id
from zhero._system.errors import StepChanged, TaskInvalid

from .mail import is_after
from .run import Call, Run
from .waits import BranchWait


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
        # zhero 0.5.0 has listed the messages of earlier generations in the job's header.
        old_mark = blake2b(f"{self._name}\0{self._key}".encode(), digest_size=6).hexdigest()
        if (message and message.kind is LetterKind.SPENT) or old_mark in continuation_of(header.carried).read:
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
