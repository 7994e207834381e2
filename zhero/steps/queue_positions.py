"""How far a job has read a message queue. Senders and the receiver compute that from the job's header and record."""

from collections.abc import Iterable
from typing import NamedTuple

from ..codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry, read_entries
from ..core.schema.continuations import continuation_of
from ..core.schema.payloads import CarriedHeaders
from ..core.schema.values import JobInfo


class QueuePosition(NamedTuple):
    """The state of one queue of a job.

    Attributes:
        next: The first position that the job has neither taken nor skipped.
        passed: The positions that the current generation has taken or skipped. A retry from a step can leave gaps.
        refused: The positions of the messages that have failed the job, because they have not fit the type.
        waiting_count: The number of calls that wait for a message.
    """

    next: int
    passed: frozenset[int]
    refused: frozenset[int]
    waiting_count: int


def first_kept(carried: CarriedHeaders, name: str) -> int:
    """Return the position at which the current generation of a job has begun. No run needs an earlier message."""
    return continuation_of(carried).positions.get(name, 0)


def has_queue(receiver: JobInfo, name: str) -> bool:
    """Return whether a job has asked for queued messages with this name."""
    calls = (entry.call[:2] for entry in read_entries(receiver.checkpoint))
    return name in continuation_of(receiver.carried).positions or (CallKind.QUEUED, name) in calls


def queue_position(carried: CarriedHeaders, entries: Iterable[RecordEntry], name: str) -> QueuePosition:
    """Return the state of a queue. A call that was cancelled or interrupted has given its message back."""
    own = [entry for entry in entries if entry.call.kind is CallKind.QUEUED and entry.call.name == name]
    calls = {entry.call: entry for entry in own if entry.is_call}.values()
    notes = [entry for entry in own if not entry.is_call]
    passed = {entry.duration_ms for entry in calls if entry.outcome is EntryOutcome.RETURNED}
    passed |= {entry.duration_ms for entry in notes if entry.outcome is EntryOutcome.CANCELLED}
    position = first_kept(carried, name)
    while position in passed:
        position += 1
    refused = frozenset(entry.duration_ms for entry in notes if entry.outcome is EntryOutcome.WAITING)
    waiting_count = sum(entry.outcome is EntryOutcome.WAITING for entry in calls)
    return QueuePosition(position, frozenset(passed), refused, waiting_count)


def refused_entry(name: str, position: int) -> RecordEntry:
    """Return an entry for a message that has not fit the type. A retry skips it, unless a deploy has made it fit."""
    return RecordEntry(CallId(CallKind.QUEUED, name, b"", b"*", 0), EntryOutcome.WAITING, duration_ms=position)


def skipped_entry(name: str, position: int) -> RecordEntry:
    """Return an entry for a message that no call gets."""
    return refused_entry(name, position)._replace(outcome=EntryOutcome.CANCELLED)
