"""Tests of replaying a log whose writer has evicted failed jobs without an entry, as zhero 0.5.0 did."""

from __future__ import annotations

import pytest

from zhero._core.engine.recovery import rebuild_shard
from zhero._model.schema.entries import Assigned, Entry, Imported, MarkedFailed, Put
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import StoredSegment
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.values import Header, JobState, Outcome, Status

NODE = Incarnation(NodeId(bytes(16)), 1, 1)
SHARD = ShardId("own", NODE, 1)
MAIL = Header("mail")
REUSED, OTHER = JobId(1), JobId(2)


@pytest.mark.parametrize(
    "reuse",
    [
        Put(MAIL, [(REUSED, NO_PARAMS)], 3),
        Imported(SHARD, Chunk(records=[JobRecord(REUSED, MAIL, NO_PARAMS, 3, JobState.READY)])),
    ],
    ids=["enqueued", "imported"],
)
def test_replay_keeps_an_evicted_job_unless_its_id_was_used_again(reuse: Entry) -> None:
    entries: list[Entry] = [
        Put(MAIL, [(REUSED, NO_PARAMS), (OTHER, NO_PARAMS)], 1),
        Assigned([REUSED, OTHER], NODE),
        *[MarkedFailed(job, Outcome(Status.FAILED), 2) for job in (REUSED, OTHER)],
        reuse,
    ]
    shard = rebuild_shard(StoredSegment(1, SHARD, False, 0, NODE, 1, 0, entries=entries), Limits())
    assert (shard.jobs.state(REUSED), shard.jobs.state(OTHER)) == (JobState.READY, JobState.DEAD)
