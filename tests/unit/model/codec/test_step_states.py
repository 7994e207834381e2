"""Tests that the states of workflow steps are sent and stored in the format that all releases use."""

from __future__ import annotations

from dataclasses import replace

import pytest

from zhero._model.codec.records import packer
from zhero._model.schema.entries import Entry, RetryAt, StepCompleted
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.values import SUCCEEDED, Header, JobState
from zhero._model.schema.workflows import NEVER_MS, StepSpec

JOB = JobId(7)
DELAYED = JobRecord(JOB, Header("mail", step=StepSpec(JobId(1), 2)), NO_PARAMS, 5, JobState.DELAYED, due_at_ms=NEVER_MS)


def test_completed_step_is_logged_as_a_retry_that_is_never_due() -> None:
    pack, unpack = packer(list[Entry], "entries")
    completed = StepCompleted(JOB, SUCCEEDED, 20)
    assert pack([completed]) == pack([RetryAt(JOB, SUCCEEDED, NEVER_MS + 20, False)])
    assert unpack(pack([completed])) == [completed]


@pytest.mark.parametrize(
    ("record", "released"),
    [
        (replace(DELAYED, state=JobState.WAITING), DELAYED),
        (
            replace(DELAYED, state=JobState.COMPLETED, outcome=SUCCEEDED, due_at_ms=0),
            replace(DELAYED, outcome=SUCCEEDED),
        ),
        (replace(DELAYED, due_at_ms=90), replace(DELAYED, due_at_ms=90)),
    ],
)
def test_record_of_a_step_is_encoded_as_a_delayed_job(record: JobRecord, released: JobRecord) -> None:
    pack, unpack = packer(Chunk, "chunk")
    data = pack(Chunk(records=[record]))
    assert data == pack(Chunk(records=[released]))
    assert unpack(data).records == [record]
