from __future__ import annotations

import json
import random

from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry, pack_entry
from zhero._model.codec.values import encode
from zhero._model.schema.values import STEP_RECORD_PREFIX
from zhero._model.views.durable_steps import step_views
from zhero._model.views.models import to_json_value

PAY, APPROVAL = CallId(CallKind.STEP, "pay", b"1", b"", 1), CallId(CallKind.MESSAGE, "approval", b"7", b"", 1)
ENTRIES = [
    RecordEntry(PAY, EntryOutcome.WAITING, True, 5, 1_000, b"OSError"),
    RecordEntry(PAY, EntryOutcome.RAISED, True, 7, 0, encode(["Bank.Down", [], "text"], "error")),
    RecordEntry(APPROVAL, EntryOutcome.WAITING, True, 0, 9_000),
    RecordEntry(APPROVAL, EntryOutcome.TIMED_OUT, True),
]
RECORD = STEP_RECORD_PREFIX + b"".join(map(pack_entry, ENTRIES))


def test_entries_of_one_call_become_one_view() -> None:
    pay, approval = step_views(RECORD, str, 10_000)
    assert (pay.outcome, pay.tries, pay.duration_ms, pay.error, pay.until) == ("failed", 2, 12, "Down", None)
    assert approval.until is not None
    assert (approval.label, approval.outcome, approval.until.timestamp()) == ("approval[7]", "timed_out", 9)


def test_damaged_record_keeps_its_first_calls() -> None:
    assert len(step_views(RECORD + b"\xc1\x01", str, 0)) == 2


def test_no_damage_raises() -> None:
    rng = random.Random(1)
    for _ in range(3_000):
        damaged = bytearray(RECORD)
        for _ in range(rng.randint(1, 3)):
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        json.dumps(to_json_value(step_views(bytes(damaged), str, 0)))
