"""The output that a step record contains.

The entry of a step's result has the step's parts, which follow those of earlier entries. That leaves out the parts that
the task has emitted between its steps, and the order in which parallel steps have emitted theirs. A suspended run
therefore adds a *layout*, an entry that rebuilds its whole output from the output of the entries before it:

    [[position, count] or the bytes of further parts, ...]

Only readers use a layout. A run gets its output by running the task and replaying the steps.
"""

from collections.abc import Sequence

from msgpack import packb, unpackb

from ..schema.continuations import continuation_of
from ..schema.limits import OUTPUT_MAX_BYTES, OUTPUT_MAX_COUNT
from ..schema.records import JobRecord
from ..schema.values import JobInfo
from .output import STORED_HEADER_BYTES, Output, pack_stored, split_parts, unpack_stored
from .step_record import REWIND, CallId, CallKind, EntryOutcome, RecordEntry, read_entries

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
