"""Removes the later calls from a step record, so that a retry of the job makes them again."""

from itertools import accumulate

from ..schema.values import STEP_RECORD_PREFIX
from .step_record import (
    REWIND,
    CallId,
    EntryPacker,
    RecordEntry,
    digest_of_call,
    pack_append,
    read_entries,
    read_failure,
)


def calls_in(record: bytes) -> list[CallId]:
    """Return the calls of a record, in the order in which its views number them."""
    return [*dict.fromkeys(filter(None, map(_call_of, read_entries(record))))]


def without_calls(record: bytes, calls: list[CallId]) -> bytes:
    """Return a record that has no entry about these calls.

    Cutting the record off would not do, because a parallel branch may have finished an earlier call after them.
    """
    dropped, digests = set(calls), {digest_of_call(call) for call in calls}

    def is_kept(entry: RecordEntry) -> bool:
        call = _call_of(entry)
        # An entry about timeouts names its call by a digest.
        return entry.call.digest not in digests if call is None else call not in dropped

    entries = [*read_entries(record)]
    kept_counts = [0, *accumulate(map(is_kept, entries))]
    packer = EntryPacker()
    packed = [packer.pack(_renumbered(entry, kept_counts)) for entry in [*filter(is_kept, entries), REWIND]]
    prefix = record[: len(STEP_RECORD_PREFIX)]  # The remaining calls keep the identities of their version.
    data, offset = pack_append(prefix, packed)
    return prefix[:offset] + data


def _call_of(entry: RecordEntry) -> CallId | None:
    if (failure := read_failure(entry)) is not None:
        return failure[0]
    return entry.call if entry.is_call else None


def _renumbered(entry: RecordEntry, kept_counts: list[int]) -> RecordEntry:
    """Correct the count of earlier entries. `kept_counts[n]` is how many of the first n entries are kept."""
    if entry.seen_after is None:
        return entry
    return entry._replace(seen_after=kept_counts[min(entry.seen_after, len(kept_counts) - 1)])
