"""Tests that a message of zhero 0.5.0 stays read after its job has raised `Continue`."""

import pytest

from zhero._model.codec.mail import Reading
from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry
from zhero._model.schema.continuations import Continuation, with_continuation
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import Letter, LetterKind

LETTER_ID = JobId(77).to_bytes(16)


def queued(number, outcome=EntryOutcome.RETURNED, *, position=0, letter=b""):
    call = CallId(CallKind.QUEUED, "items", b"", b"", number)
    return RecordEntry(call, outcome, duration_ms=position, letter=letter)


def plain(key, outcome=EntryOutcome.RETURNED, *, letter=b""):
    return RecordEntry(CallId(CallKind.MESSAGE, "go", key.encode(), b"", 1), outcome, letter=letter)


def after_continue(entries, first_position=0):
    carried = with_continuation((), Continuation(1, {"items": first_position}).text)
    return Reading([], with_continuation((), Reading(entries, carried).next_continuation().text))


@pytest.mark.parametrize(
    ("entries", "first_position", "read"),
    [
        ([queued(1, position=2), queued(2, position=3)], 2, [0, 1, 2, 3]),
        ([queued(1), queued(2, position=1), queued(2, EntryOutcome.CANCELLED)], 0, [0]),
        ([queued(1), queued(0, EntryOutcome.CANCELLED, position=1)], 0, [0, 1]),
        ([queued(1, EntryOutcome.WAITING), queued(2, EntryOutcome.TIMED_OUT)], 0, []),
        ([queued(1, letter=LETTER_ID)], 0, []),
        ([], 1, [0]),
    ],
    ids=["read", "given back", "skipped", "not received", "in the mailbox", "read before"],
)
def test_queued_message_in_the_old_form_stays_read(entries, first_position, read):
    reading = after_continue(entries, first_position)
    converted = [Letter(LetterKind.QUEUED, JobId(number), "items", number=number) for number in range(1, 6)]
    assert [letter.number - 1 for letter in converted if reading.has_used(letter)] == read


def test_plain_message_in_the_old_form_stays_read():
    entries = [plain("read"), plain("back"), plain("back", EntryOutcome.CANCELLED), plain("new", letter=LETTER_ID)]
    reading = after_continue(entries)
    assert [key for key in ("read", "back", "new", "other") if reading.was_read_earlier("go", key)] == ["read"]
