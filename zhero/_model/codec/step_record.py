"""The format of a *step record*: the checkpoint of a job that uses durable steps, sleeps or messages.

A record begins with `STEP_RECORD_PREFIX` and only grows. Each write adds one msgpack array for each entry, and then a
checksum of the whole record so far:

    [kind, name, digest, branch, number, outcome, is_sequential, duration_ms, until_ms, data, seen_after,
     reached_after_s, unused, origin, corrections, is_sensitive, parts, has_lost_parts, letter] ... crc32

To save space, the last fields are omitted if they are empty. `origin` may then be omitted too, if it is that of the
previous entry with the same kind and name. For the result of a step, a small `until_ms` is relative: it is 1 plus the
time since the previous such entry.

An append repeats the previous checksum. The primary compares it with the stored bytes, and so refuses a run whose
record was replaced with another one when a partition healed.

The entries of zhero 0.4.0 lack the last eight fields. The error of an interrupted wait, and each entry about a queued
message or a child job, is stored as the `data` of an unused sleep.

A record keeps the version in its prefix. In version 1, which zhero 0.5.0 reads and writes, `self` and the variables of
a closure do not identify a call, `enqueue` and `send` are not saved, and step keys derive from the job's id.
"""

from binascii import crc32
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from functools import cache
from hashlib import blake2b
from itertools import accumulate
from typing import NamedTuple

from msgpack import Unpacker, packb, unpackb

from ..schema.continuations import continuation_of
from ..schema.limits import OUTPUT_MAX_BYTES, OUTPUT_MAX_COUNT
from ..schema.records import JobRecord
from ..schema.values import OVERLAP_BYTES, STEP_RECORD_PREFIX, STEP_RECORD_PREFIXES, JobInfo
from .output import STORED_HEADER_BYTES, Output, pack_stored, split_parts, unpack_stored

CHILD_SUFFIX = ".invoke"
"""The suffix of a task's name in a call of a child, by which that call differs from a call of a step."""
_UINT32 = b"\xce"
_BRANCH_BYTES = 6
_RELATIVE_MAX_MS = 1 << 32


class CallKind(IntEnum):
    STEP = 0
    SLEEP = 1
    MESSAGE = 2
    QUEUED = 3
    """A `receive` of a queued message. zhero 0.5.0 names that message by its position, in `duration_ms`."""
    CHILD = 4
    """An `invoke`. The `data` of its first entry is the child's id, and a second one shows that the child exists."""

    @property
    def is_wrapped(self) -> bool:
        """Whether an entry of this kind is stored as the `data` of a sleep."""
        return self in (CallKind.QUEUED, CallKind.CHILD)


class EntryOutcome(IntEnum):
    """The outcome that an entry records. A call can have several entries, and the last one gives its state."""

    RETURNED = 0
    """A step has returned, a sleep has ended, or a message has arrived. `data` is the encoded value."""
    RAISED = 1
    """The job has handled a step's last error, or one that has interrupted a wait.

    `data` is the encoded error, whose first item is the class name.
    """
    WAITING = 2
    """The call waits until `until_ms`, or without a limit if that is 0.

    For a step, a try has failed and `data` is the error's class name. For a message, `data` names the expected types.
    """
    TIMED_OUT = 3
    """A message has not arrived in time."""
    CANCELLED = 4
    """The task's own code has cancelled the call and has gone on.

    `duration_ms` is the age of the run at that time. `data` is the location of the timeout that has expired, if any.
    """
    REJECTED = 5
    """A stored message has not fit its type, so another one may be sent in its place."""


class CallId(NamedTuple):
    """The identity of a call, which is the same in every run of its job.

    Attributes:
        name: The name of the step, sleep or message.
        digest: A hash of a step's arguments, the duration of a sleep, or the key of a message.
        branch: The id of the parallel branch that makes the call, or empty for the task's own calls. The first call
            of a branch has the id of the parent branch, followed by "*".
        number: The count among the calls that are equal in all other fields, starting at 1.
    """

    kind: CallKind
    name: str
    digest: bytes
    branch: bytes
    number: int


class RecordEntry(NamedTuple):
    """One saved outcome of a call.

    Attributes:
        is_sequential: Whether the task itself made the call, and not one of its parallel branches.
        duration_ms: How long a step has run, or how long a sleep lasts.
        until_ms: The end of a wait, or of a call that has finished, in milliseconds since the Unix epoch.
        seen_after: For an error or a cancellation, which is saved late, the number of entries that the code had seen.
        reached_after_s: The age of the run when it has made the call. It is None in the entries of zhero 0.4.0.
        unused: Keeps the position of a field of zhero 0.5.0.
        origin: For a step, it begins with the hash of its module. For a call of a renamed task, its earlier names.
        corrections: For a value, what `saved.py` needs beside `data` to load it exactly.
        is_sensitive: Whether views must hide the value.
        parts: For the result of a step, the output that the step has emitted (see `output.py`).
        has_lost_parts: Whether the step has emitted further parts, which exceeded the limit.
        letter: The id of the message that a call has taken, or of a child's outcome that it no longer wants.
    """

    call: CallId
    outcome: EntryOutcome
    is_sequential: bool = False
    duration_ms: int = 0
    until_ms: int = 0
    data: bytes = b""
    seen_after: int | None = None
    reached_after_s: int | None = None
    unused: None = None
    origin: bytes = b""
    corrections: bytes = b""
    is_sensitive: bool = False
    parts: bytes = b""
    has_lost_parts: bool = False
    letter: bytes = b""

    @property
    def has_step_end(self) -> bool:
        """Whether the entry is the result of a step, with the time of its end."""
        return self.call.kind is CallKind.STEP and self.outcome is EntryOutcome.RETURNED and self.until_ms > 0

    @property
    def is_call(self) -> bool:
        """Whether the entry describes a call, and not timeouts, a patch, output or the failure of a run."""
        return self.call.number != _DEADLINES.number


_ORIGIN_INDEX = RecordEntry._fields.index("origin")
_DEADLINES = CallId(CallKind.SLEEP, "(timeout)", b"", b"", 0)
_PATCH = CallId(CallKind.SLEEP, "(patch)", b"", b"*", 0)
_UNORDERED = CallId(CallKind.SLEEP, "(unordered)", b"", b"*", 0)
_FAILURE = CallId(CallKind.SLEEP, "(failure)", b"", b"*", 0)
_REWIND = CallId(CallKind.SLEEP, "(rewind)", b"", b"*", 0)
REWIND = RecordEntry(_REWIND, EntryOutcome.WAITING)
"""The entry that marks where a retry from a step has removed calls."""
_ENVELOPE = CallId(CallKind.SLEEP, "(envelope)", b"", b"", 0)
DEADLINES_RESET = RecordEntry(_DEADLINES, EntryOutcome.CANCELLED)
"""An entry that withdraws all earlier deadlines."""


def digest_of_call(call: CallId, size: int = _BRANCH_BYTES, key: bytes = b"") -> bytes:
    return blake2b(packb(call), digest_size=size, key=key).digest()


def deadlines_entry(wait: bytes, deadlines_ms: list[int]) -> RecordEntry:
    """Return an entry with the deadlines of the timeouts around the call whose digest is `wait`, outermost first."""
    call = _DEADLINES._replace(digest=wait)
    return RecordEntry(call, EntryOutcome.WAITING, until_ms=min(deadlines_ms, default=0), data=packb(deadlines_ms))


def read_deadlines(entries: Iterable[RecordEntry]) -> dict[bytes, list[int]]:
    """Return the arguments of each `deadlines_entry` that still applies."""
    deadlines: dict[bytes, list[int]] = {}
    for entry in entries:
        if entry == DEADLINES_RESET:
            deadlines.clear()
        elif not entry.is_call and not entry.call.branch:
            deadlines[entry.call.digest] = unpackb(entry.data)
    return deadlines


def expiry_entry(after: CallId, location: bytes) -> RecordEntry:
    """Return an entry for a timeout that has expired between calls. `after` is the last call inside it."""
    return RecordEntry(_DEADLINES._replace(digest=digest_of_call(after), branch=location), EntryOutcome.CANCELLED)


def read_expiries(entries: Iterable[RecordEntry]) -> dict[bytes, bytes]:
    """Return the location of each `expiry_entry`, by the digest of its call."""
    expiries = [entry.call for entry in entries if not entry.is_call and entry.call.name == _DEADLINES.name]
    return {call.digest: call.branch for call in expiries if call.branch}


def patch_entry(name: str) -> RecordEntry:
    """Return the entry by which `zhero.patched` is true for a name."""
    return RecordEntry(_PATCH, EntryOutcome.WAITING, data=name.encode())


def read_patches(entries: Iterable[RecordEntry]) -> list[str]:
    """Return the name of each `patch_entry`."""
    return [entry.data.decode() for entry in entries if entry.call == _PATCH]


def unordered_entry(call: CallId) -> RecordEntry:
    """Return the entry by which parallel branches have begun with calls like this one in no fixed order."""
    return RecordEntry(_UNORDERED, EntryOutcome.WAITING, data=digest_of_call(call._replace(number=0)))


def read_unordered(entries: Iterable[RecordEntry]) -> set[bytes]:
    """Return the `data` of each `unordered_entry`."""
    return {entry.data for entry in entries if entry.call == _UNORDERED}


def failure_entry(call: CallId, error: tuple[str, str], duration_ms: int, ended_at_ms: int) -> RecordEntry:
    """Return an entry for the try of a step whose error has ended the run. Only views read it: the step runs again."""
    return RecordEntry(_FAILURE, EntryOutcome.WAITING, False, duration_ms, ended_at_ms, packb([*call, *error]))


def read_failure(entry: RecordEntry) -> tuple[CallId, str, str] | None:
    """Return the call, the error's class and the error's message of a `failure_entry`, or None for any other entry."""
    if entry.call != _FAILURE:
        return None
    kind, name, digest, branch, number, error_class, *message = unpackb(entry.data)
    return CallId(CallKind(kind), name, digest, branch, number), error_class, "".join(message)


def summary_of(error: bytes) -> tuple[str, str]:
    """Return the name of an error's class, without its module, and its message, given the `data` of a RAISED entry."""
    # The other items can have types that this process cannot decode.
    reader = Unpacker()
    reader.feed(error)
    reader.read_array_header()
    name = str(reader.unpack()).rpartition(".")[2]
    reader.skip()
    return name, str(reader.unpack())


def is_step_record(checkpoint: bytes) -> bool:
    return checkpoint.startswith(STEP_RECORD_PREFIXES)


def pack_entry(entry: RecordEntry, previous_origin: bytes | None = None, previous_end_ms: int = 0) -> bytes:
    if entry.has_step_end and previous_end_ms and 0 <= entry.until_ms - previous_end_ms < _RELATIVE_MAX_MS - 1:
        entry = entry._replace(until_ms=1 + entry.until_ms - previous_end_ms)
    data: bytes = packb([*entry.call, *entry[1 : _stored_count(entry, previous_origin)]])
    is_interrupted_wait = entry.outcome is EntryOutcome.RAISED and entry.call.kind is not CallKind.STEP
    if is_interrupted_wait or entry.call.kind.is_wrapped:
        return pack_entry(RecordEntry(_ENVELOPE, EntryOutcome.WAITING, data=data))
    return data


def _stored_count(entry: RecordEntry, previous_origin: bytes | None) -> int:
    """Return the number of an entry's fields without the last ones that can be omitted."""
    count = len(entry)
    while count > _ORIGIN_INDEX + 1 and not entry[count - 1]:
        count -= 1
    return _ORIGIN_INDEX if count == _ORIGIN_INDEX + 1 and entry.origin == previous_origin else count


class EntryPacker:
    """Packs consecutive entries, and leaves out what a reader can take from the entries before."""

    def __init__(self) -> None:
        self._origins: dict[tuple[int, str], bytes] = {}  # of the last entry with each kind and name
        self._end_ms = 0  # of the last step that has returned

    def pack(self, entry: RecordEntry) -> bytes:
        previous, self._origins[entry.call[:2]] = self._origins.get(entry.call[:2]), entry.origin
        packed = pack_entry(entry, previous, self._end_ms)
        self._end_ms = entry.until_ms if entry.has_step_end else self._end_ms
        return packed


def pack_append(record: bytes, entries: Iterable[bytes]) -> tuple[bytes, int]:
    """Return the data and the offset of the append that adds packed entries to a record. There may be none."""
    overlap, data = record[-OVERLAP_BYTES:], b"".join(entries)
    checksum = _UINT32 + crc32(data, int.from_bytes(overlap)).to_bytes(OVERLAP_BYTES) if data else b""
    return overlap + data + checksum, len(record) - OVERLAP_BYTES


# The call of an enumeration would take a third of the time for which a record is read.
_kind_of, _outcome_of = cache(CallKind), cache(EntryOutcome)


def read_entries(checkpoint: bytes) -> Iterator[RecordEntry]:
    """Yield the entries of a step record, oldest first. Any other checkpoint has none.

    Raises:
        ValueError, TypeError: The record is damaged.
    """
    if not is_step_record(checkpoint):
        return
    reader = Unpacker()
    reader.feed(checkpoint[len(STEP_RECORD_PREFIX) :])
    origins: dict[tuple[int, str], bytes] = {}
    end_ms = 0
    for row in reader:
        if type(row) is not int:
            kind, name, digest, branch, number, outcome, *details = row
            if (kind, name, digest, branch, number) == _ENVELOPE:
                kind, name, digest, branch, number, outcome, *details = unpackb(details[3])
            if len(details) > 5:
                origin = details[7:8]
                origins[kind, name] = origin[0] if origin else origins.get((kind, name), b"")
                details[6:] = None, origins[kind, name], *details[8:13]
            entry = RecordEntry(CallId(_kind_of(kind), name, digest, branch, number), _outcome_of(outcome), *details)
            if entry.has_step_end:
                end_ms = end_ms + entry.until_ms - 1 if entry.until_ms < _RELATIVE_MAX_MS else entry.until_ms
                entry = entry._replace(until_ms=end_ms)
            yield entry


# --- rewind -----------------------------------------------------------------------------------------------------------
# Removes the later calls from a step record, so that a retry of the job makes them again.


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


# --- recorded output --------------------------------------------------------------------------------------------------
# The output that a step record contains.
#
# The entry of a step's result has the step's parts, which follow those of earlier entries. That leaves out the parts
# that the task has emitted between its steps, and the order in which parallel steps have emitted theirs. A suspended
# run therefore adds a *layout*, an entry that rebuilds its whole output from the output of the entries before it:
#
#     [[position, count] or the bytes of further parts, ...]
#
# Only readers use a layout. A run gets its output by running the task and replaying the steps.

_LAYOUT = CallId(CallKind.SLEEP, "(output)", b"", b"*", 0)


def recorded_output(checkpoint: bytes, generation: int) -> Output:
    """Return the output in a checkpoint. There is none unless it is an intact step record."""
    parts: list[bytes] = []
    of_steps: list[bytes] = []
    try:
        for entry in read_entries(checkpoint):
            if entry.call == _LAYOUT:
                parts = _apply_layout(unpackb(entry.data), parts)
            elif entry.call == REWIND.call:  # The earlier layouts describe calls that have been removed.
                parts = [*of_steps]
            elif entry.parts:
                of_steps += (further := split_parts(entry.parts))
                parts += further
    except ValueError, TypeError:
        return Output(generation)
    return Output(generation, parts)


def pack_recorded(record: JobRecord) -> bytes:
    """Return the output in a job's checkpoint as an outcome stores it, or no bytes. Implements `Codec.pack_output`."""
    output = recorded_output(record.checkpoint, continuation_of(record.header.carried).generation)
    return pack_stored(output, OUTPUT_MAX_BYTES + STORED_HEADER_BYTES) if output.parts else b""


def stored_output(info: JobInfo) -> Output:
    """Return the output of a job that is not running, from a lookup with its steps and its output."""
    if info.output:
        return unpack_stored(info.output)
    return recorded_output(info.checkpoint, continuation_of(info.carried).generation)


def _apply_layout(layout: list[bytes | list[int]], earlier: list[bytes]) -> list[bytes]:
    parts: list[bytes] = []
    for item in layout:
        parts += split_parts(item) if isinstance(item, bytes) else earlier[item[0] : item[0] + item[1]]
        del parts[OUTPUT_MAX_COUNT:]
    return parts


def layout_entry(recorded: Sequence[bytes], parts: Sequence[bytes]) -> RecordEntry:
    """Return an entry that changes the output of a record from `recorded` to `parts`."""
    positions = {part: position for position, part in reversed([*enumerate(recorded)])}
    layout: list[bytearray | list[int]] = []
    following = 0  # the position in `recorded` after the last part that was taken from there
    for part in parts:
        is_following = following < len(recorded) and recorded[following] == part
        position, last = following if is_following else positions.get(part), layout[-1] if layout else None
        if position is None:
            if isinstance(last, bytearray):
                last += part
            else:
                layout.append(bytearray(part))
            continue
        if is_following and isinstance(last, list):
            last[1] += 1
        else:
            layout.append([position, 1])
        following = position + 1
    return RecordEntry(_LAYOUT, EntryOutcome.WAITING, data=packb(layout))
