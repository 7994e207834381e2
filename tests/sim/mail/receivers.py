"""The code of a simulated job that receives a few queued and plain messages, with and without timeouts."""

from collections.abc import Iterable
from random import Random

from zhero._model.codec.mail import Reading
from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry
from zhero._model.schema.mail import Letter, LetterKind, address_of_name, message_id

from .runs import MailRun

RECEIVER_TASKS = ("cart", "confirm")
"""The task to which callers send messages, and a child that gets none."""
QUEUED_NAME, PLAIN_NAME = "item", "approval"
_RECEIVES_MAX_COUNT = 4


async def receive_messages(run: MailRun) -> None:
    plan = Random(f"{run.run.job} {run.generation}")  # Every run of a generation makes the same calls.
    # The numbers differ between generations, so that a checker can tell all calls of a job apart.
    numbers = range(first := 1 + _RECEIVES_MAX_COUNT * run.generation, first + plan.randint(0, _RECEIVES_MAX_COUNT))
    calls = [CallId(CallKind.QUEUED, QUEUED_NAME, b"", b"", number) for number in numbers]
    if not run.run.header.key and plan.random() < 0.6:  # The key of the plain message is the generation.
        plain = CallId(CallKind.MESSAGE, PLAIN_NAME, str(run.generation).encode(), b"", 1)
        calls.insert(plan.randint(0, len(calls)), plain)
    for call in calls:
        timeout_ms = plan.choice((0, 0, 300, 3_000))
        if all(entry.outcome is EntryOutcome.WAITING for entry in run.saved(call)):
            await _receive(run, call, timeout_ms)
            if run.rng.random() < 0.1:
                run.fail()


async def _receive(run: MailRun, call: CallId, timeout_ms: int) -> None:
    has_waited = bool(run.saved(call))
    await run.fetch()
    while (message := _next_message(call, run.letters.values(), run.entries)) is None:
        if has_waited and timeout_ms:
            run.coverage["wait for a message timed out"] += 1
            return await run.save(RecordEntry(call, EntryOutcome.TIMED_OUT))
        if not run.saved(call):
            await run.save(RecordEntry(call, EntryOutcome.WAITING))
        await run.wait([address_of_name(call.name)], timeout_ms)
    await run.save(RecordEntry(call, EntryOutcome.RETURNED, data=message.value, letter=message.id.to_bytes(16)))


def _next_message(call: CallId, letters: Iterable[Letter], entries: Iterable[RecordEntry]) -> Letter | None:
    """Return the message that a call of `receive` gets, given the job's step record."""
    if call.kind is CallKind.MESSAGE:
        wanted = message_id(call.name, call.digest.decode())
        return next((it for it in letters if it.kind is LetterKind.PLAIN and it.id == wanted), None)
    reading = Reading(entries, ())
    return next((it for it in letters if it.kind is LetterKind.QUEUED and not reading.has_used(it)), None)
