"""An entry of a damaged journal applies to its remaining jobs, although the damage has removed its first job."""

import pytest

from zhero._core.engine.recovery import rebuild_shard
from zhero._model.schema.entries import Adopted, Assigned, Done, Due, Moved, Put
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import StoredSegment
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.values import SUCCEEDED, Header, JobState, Outcome, Status

NODE = Incarnation(NodeId(bytes(16)), 1, 0)
MISSING, JOB = JobId(1), JobId(2)
BOTH = [MISSING, JOB]


def rebuild(entries, due_at_ms=0):
    put = Put(Header("task"), [(JOB, NO_PARAMS)], 1_000, due_at_ms)
    segment = StoredSegment(1, ShardId("own", NODE, 1), False, 0, NODE, 1, 0, is_damaged=True, entries=[put, *entries])
    return rebuild_shard(segment, Limits())


@pytest.mark.parametrize(
    ("entry", "due_at_ms", "state"),
    [
        (Moved(BOTH), 0, JobState.ABSENT),
        (Assigned(BOTH, NODE), 0, JobState.ASSIGNED),
        (Due(BOTH), 5_000, JobState.READY),
    ],
)
def test_entry_applies_to_the_remaining_job(entry, due_at_ms, state):
    assert rebuild([entry], due_at_ms).jobs.state(JOB) is state


def test_finished_job_keeps_its_own_outcome():
    shard = rebuild([Assigned([JOB], NODE), Done(BOTH, [Outcome(Status.CANCELLED), SUCCEEDED], 2_000)])
    assert not shard.jobs.is_live(JOB)
    assert shard.results.outcome(JOB).status is Status.SUCCEEDED


def test_adopted_job_keeps_its_own_attempt():
    assert rebuild([Adopted(BOTH, [7, 3], NODE)]).jobs.records[JOB].attempt == 3
