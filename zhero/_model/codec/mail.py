"""What the core must know about mailboxes from encoded data: step records, and the message jobs of zhero 0.5.0.

That release has stored each message, key, link and outcome as the arguments of a job of `MESSAGE_TASK`. It has named a
queued message by its position, also in step records and in the header of a job that has started afresh.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from hashlib import blake2b
from itertools import count

from ..schema.continuations import Continuation, continuation_of
from ..schema.ids import NO_JOB, JobId, format_job_id, keyed_id
from ..schema.limits import DURATION_MAX_MS
from ..schema.mail import Letter, LetterKind, MailUse, link, message_id
from ..schema.parcels import Parcel, ParcelAction
from ..schema.payloads import CarriedHeaders
from ..schema.records import JobRecord
from ..schema.requests import Enqueue
from ..schema.stored_as_jobs import MESSAGE_TASK
from ..schema.values import Failure, Outcome, Status
from .step_record import CHILD_SUFFIX, CallId, CallKind, EntryOutcome, RecordEntry, read_entries
from .values import decode, encode

_PARKED_POSITION = 1 << 50
"""The lowest position of a queued message that this release has stored in the old form. No job reaches it."""
_READ_MARKS_MAX_COUNT = 32
"""The maximum number of marks in a job's header. Each shows that the job has read a plain message of zhero 0.5.0."""


class Reading:
    """The messages that a job's current generation has taken or skipped, and what else its record refers to.

    A call that was cancelled or interrupted has given its message back.
    """

    def __init__(self, entries: Iterable[RecordEntry], carried: CarriedHeaders) -> None:
        self._refused: set[JobId | tuple[str, int]] = set()
        self.rejections = Counter[JobId]()
        self._used: set[JobId | tuple[str, int]] = set()
        self._continuation = continuation_of(carried)
        latest: dict[CallId, RecordEntry] = {}
        for entry in entries:
            call, outcome = entry.call, entry.outcome
            if call.kind is CallKind.CHILD and outcome is EntryOutcome.WAITING and entry.data:
                self._used.add(keyed_id(call.name.removesuffix(CHILD_SUFFIX), entry.data.decode()))
            elif outcome is EntryOutcome.REJECTED:
                self.rejections[message_id(call.name, call.digest.decode())] += 1
            elif call.kind is CallKind.QUEUED and not entry.is_call:
                (self._refused if outcome is EntryOutcome.WAITING else self._used).add(_name_in(entry))
            elif call.kind in (CallKind.MESSAGE, CallKind.QUEUED):
                latest[call] = entry
        returned = [entry for entry in latest.values() if entry.outcome is EntryOutcome.RETURNED]
        self._used.update(map(_name_in, returned))
        self._plain = {(it.call.name, it.call.digest) for it in returned if it.call.kind is CallKind.MESSAGE}
        self._calls = latest

    def has_used(self, letter: Letter) -> bool:
        if letter.id in self._used:
            return True
        position = letter.number - 1 if letter.kind is LetterKind.QUEUED else -1
        return position >= 0 and (
            position < self._continuation.positions.get(letter.name, 0) or (letter.name, position) in self._used
        )

    def has_read(self, name: str, key: str) -> bool:
        """Return whether a call has returned the plain message with this name and key."""
        return (name, key.encode()) in self._plain

    def was_read_earlier(self, name: str, key: str) -> bool:
        """Return whether an earlier generation has read the plain message with this name and key in the old form."""
        return _read_mark(name, key.encode()) in self._continuation.read

    def next_continuation(self) -> Continuation:
        """Return the state with which the job starts afresh.

        The primary then removes the letters that were read. It cannot remove a message that is still in the old form,
        so the header must show that such a message was read.
        """
        generation, firsts, marks = self._continuation
        positions = {call.name: 0 for call in self._calls if call.kind is CallKind.QUEUED} | dict(firsts)
        for name, first in positions.items():
            positions[name] = next(position for position in count(first) if (name, position) not in self._used)
        old = [it.call for it in self._calls.values() if it.outcome is EntryOutcome.RETURNED and not it.letter]
        marks += tuple([_read_mark(call.name, call.digest) for call in old if call.kind is CallKind.MESSAGE])
        return Continuation(generation + 1, positions, tuple(dict.fromkeys(marks))[-_READ_MARKS_MAX_COUNT:])

    def has_refused(self, letter: Letter) -> bool:
        """Return whether a queued message has failed the job, because it has not fit the receiver's type."""
        return letter.id in self._refused or (letter.name, letter.number - 1) in self._refused


def _read_mark(name: str, key: bytes) -> str:
    return blake2b(name.encode() + b"\0" + key, digest_size=6).hexdigest()  # A key can be sensitive.


def _name_in(entry: RecordEntry) -> JobId | tuple[str, int]:
    """Return how an entry refers to its message."""
    if entry.letter:
        return JobId(int.from_bytes(entry.letter))
    call = entry.call
    return (
        message_id(call.name, call.digest.decode()) if call.kind is CallKind.MESSAGE else (call.name, entry.duration_ms)
    )


def use_of(record: JobRecord) -> MailUse:
    try:
        reading = Reading(read_entries(record.checkpoint), record.header.carried)
    except Exception:  # msgpack documents no closed set of errors. A damaged record must not lose a message.
        return MailUse({letter.id for letter in record.mailbox if letter.kind is LetterKind.CHILD}, {})
    return MailUse({letter.id for letter in record.mailbox if reading.has_used(letter)}, reading.rejections)


# --- the message jobs of zhero 0.5.0 ----------------------------------------------------------------------------------


def old_message_job(job: JobId, queue: str, letter: Letter, now_us: int) -> Enqueue:
    """Return the call that stores a message while the cluster has a member with zhero 0.5.0.

    That member delivers a plain message. A queued one has no place in its queue, and waits for `convert`.
    """
    params = {"job": format_job_id(job), "name": letter.name, "key": letter.key, "sender": letter.sender.to_bytes(8)}
    values: dict[str, object] = {**params, "value": letter.value, "text": letter.text}
    if letter.kind is LetterKind.PLAIN:
        row, delay_ms = keyed_id(MESSAGE_TASK, repr((params["job"], letter.name, letter.key, 0))), 0
    else:
        row, delay_ms = keyed_id(MESSAGE_TASK, f"{job} {letter.id}"), DURATION_MAX_MS
        values["zhero_role"] = ["queued", _PARKED_POSITION + now_us]
    return Enqueue(MESSAGE_TASK, [(row, encode(values, "message"))], delay_ms=delay_ms, keyed=True, queue=queue)


def convert(records: list[JobRecord], wall_offset_ms: int) -> Iterator[tuple[JobId, Parcel]]:
    """Yield the parcel that replaces each message job of zhero 0.5.0, in the order in which their jobs get them."""
    converted: list[tuple[tuple[bool, int], JobId, Letter, JobId]] = []
    for record in records:
        try:
            converted.append((*_convert(record, 1000 * (record.enqueued_at_ms + wall_offset_ms)), record.job))
        except Exception:  # Any client can have stored any bytes.
            yield record.job, Parcel(ParcelAction.DELIVER, NO_JOB, [])
    last_us: dict[tuple[JobId, str], int] = {}
    for _, job, letter, row in sorted(converted, key=lambda item: (item[0], item[2].at_us)):
        at_us = last_us[job, letter.name] = max(letter.at_us, last_us.get((job, letter.name), 0) + 1)
        yield row, Parcel(ParcelAction.DELIVER, job, [replace(letter, at_us=at_us)])


def _convert(record: JobRecord, at_us: int) -> tuple[tuple[bool, int], JobId, Letter]:
    """Return the sort key, the receiver and the letter of a message job."""
    params = decode(record.params)
    job, name, key = JobId(int(params["job"], 16)), str(params["name"]), str(params["key"])
    role, position = params.get("zhero_role") or ("plain", 0)
    if role == "link":
        return (False, 0), job, replace(link(LetterKind.CHILD, keyed_id(name, key)), at_us=at_us)
    if role == "outcome":
        status, result, texts = decode(params["value"])
        outcome = Outcome(Status(status), bytes(result), texts and Failure(*map(str, texts)))
        letter = Letter(LetterKind.OUTCOME, record.job, job=keyed_id(name, key), outcome=outcome, at_us=at_us)
        return (False, 0), job, letter
    if role in ("claim", "leftover"):  # It matters only if the message with the key is gone.
        return (True, 0), job, Letter(LetterKind.KEY, message_id(name, key), name, key, at_us=at_us)
    kind, sender, text = LetterKind(role), int.from_bytes(params["sender"]) >> 1, params["text"]
    has_place = kind is LetterKind.QUEUED and position < _PARKED_POSITION
    # A client of that release finds a position free again as soon as its message is converted.
    identity = message_id(name, key) if key or kind is LetterKind.PLAIN else keyed_id(name, str(sender))
    values = bytes(params["value"]), text and str(text), sender, (position + 1) * has_place
    return (False, int(position)), job, Letter(kind, identity, name, key, *values, at_us=at_us)
