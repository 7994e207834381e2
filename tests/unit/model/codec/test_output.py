"""The stored forms of a job's output. Journals and exports contain these bytes, so they must stay readable."""

from __future__ import annotations

import random

import pytest

from zhero._model.codec.output import Cursor, Output, first_cursor, pack_stored, split_parts, unpack_stored
from zhero._model.codec.output_polls import POLL_PREFIX, unpack_news, unpack_poll
from zhero._model.codec.step_record import (
    CallId,
    CallKind,
    EntryOutcome,
    RecordEntry,
    layout_entry,
    pack_entry,
    recorded_output,
)
from zhero._model.codec.values import encode
from zhero._model.schema.stored_output import split_output, with_output
from zhero._model.schema.values import OLD_STEP_RECORD_PREFIX, STEP_RECORD_PREFIX, Outcome, Status

A, B, C = (encode(word, "part") for word in "abc")
PLAIN = Outcome(Status.SUCCEEDED, encode(7, "result"))
STEP = RecordEntry(CallId(CallKind.STEP, "s", b"", b"", 1), EntryOutcome.RETURNED, data=b"\xc0")
RESULT_1 = bytes.fromhex("c17a6f01 0000000d 01 0000000000000002 a161 a162 07")
RECORD_1 = bytes.fromhex(
    "c17a7301"
    "dc0011 00 a173 c400 c400 01 00 c2 00 00 c401c0 c0 c0 c0 c400 c400 c2 c404a162a163"
    "9e 01 a8286f757470757429 c400 c4012a 00 02 c2 00 00 c40892c402a161920002 c0 c0 c0 c400"
)


def test_result_with_output_has_the_bytes_of_version_1():
    assert with_output(PLAIN, pack_stored(Output(2, [A, B], True), 100)).result == RESULT_1
    plain, stored = split_output(Outcome(Status.SUCCEEDED, RESULT_1))
    output = unpack_stored(stored)
    assert (plain, output.generation, output.parts, output.is_truncated) == (PLAIN, 2, [A, B], True)


def test_result_without_output_is_unchanged():
    assert split_output(PLAIN) == (PLAIN, b"")


def test_record_with_parts_and_a_layout_has_the_bytes_of_version_1():
    entries = STEP._replace(parts=B + C), layout_entry([B, C], [A, B, C])
    assert OLD_STEP_RECORD_PREFIX + b"".join(map(pack_entry, entries)) == RECORD_1
    assert recorded_output(RECORD_1, 0).parts == [A, B, C]


def test_layout_rebuilds_any_output():
    rng = random.Random(1)
    for _ in range(500):
        recorded, parts = (rng.choices([A, B, C, b"\x01"][:kinds], k=rng.randrange(8)) for kinds in (3, 4))
        entries = STEP._replace(parts=b"".join(recorded)), layout_entry(recorded, parts)
        assert recorded_output(STEP_RECORD_PREFIX + b"".join(map(pack_entry, entries)), 0).parts == parts


def test_cursor_keeps_its_text_between_releases():
    assert str(first_cursor().after(A).after(B)) == "2-b76eddf6352fb5d7"


@pytest.mark.parametrize("cursor", [first_cursor(1).after(A), first_cursor().after(B), Cursor(9, bytes(8))])
def test_cursor_of_another_generation_or_other_parts_causes_a_reset(cursor):
    batch = Output(0, [A, B]).read(cursor)
    assert (batch.is_reset, batch.start, batch.parts) == (True, first_cursor(), [A, B])


def test_damaged_data_is_refused():
    with pytest.raises(ValueError, match="damaged"):
        split_parts(A + b"\xa5ab")
    assert recorded_output(STEP_RECORD_PREFIX + pack_entry(STEP._replace(parts=b"\xc1")), 0).parts == []
    assert unpack_poll(POLL_PREFIX + b"\xc1").wants == []
    assert unpack_news(POLL_PREFIX + b"\xc1") is None
