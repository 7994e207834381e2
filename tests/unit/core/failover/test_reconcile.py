"""The rules for merging a chunk of another shard into a local shard."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import ALL, ONCE, T
from zhero._core.failover.reconcile import merge
from zhero._core.failover.schedule_merge import merge_schedules
from zhero._core.replication.log import ShardLog
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Adopted, MarkedFailed, Orphaned, Put, Revived
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import BroadcastRecord, Chunk, JobRecord, ScheduleState, StoredResult
from zhero._model.schema.timestamps import NO_VERSION, Version
from zhero._model.schema.values import EXPIRED, SUCCEEDED, JobState, Outcome, Status

LOCAL, OTHER = (Incarnation(NodeId(number.to_bytes(16)), 1, 0) for number in (1, 2))


def test_waiting_broadcast_gets_the_outcomes_of_the_members_that_ran_it_elsewhere():
    job, log = JobId(7), ShardLog(Shard("delayed", LOCAL, 0, Limits()), 1)
    log.append(Put(ALL.header(), [(job, NO_PARAMS)], 1_000))
    result = StoredResult(job, SUCCEEDED, 2_000, 60_000, [(OTHER, SUCCEEDED)])
    merge(log, Chunk(results=[result]), ShardId("delayed", OTHER, 1), 3_000)
    assert log.shard.results.child_outcomes(job) == {OTHER: SUCCEEDED}
    assert [finished.child_outcomes for finished in log.shard.endings.finished] == [{OTHER: SUCCEEDED}]


@pytest.mark.parametrize(("is_member", "state"), [(False, JobState.READY), (True, JobState.ASSIGNED)])
def test_run_whose_worker_has_been_counted_as_dead_is_adopted_only_if_it_is_a_member(is_member, state):
    job, log = JobId(7), ShardLog(Shard("delayed", LOCAL, 0, Limits()), 1)
    for entry in (Put(T.header(), [(job, NO_PARAMS)], 1_000), Adopted([job], [1], OTHER)):
        log.append(entry)
    older = replace(log.shard.jobs.records[job])
    log.append(Orphaned([job], [job]))
    merge(log, Chunk(records=[older]), ShardId("delayed", OTHER, 1), 3_000, is_member=lambda _: is_member)
    assert log.shard.jobs.state(job) is state


def test_merged_schedule_keeps_the_higher_run_number():
    behind, ahead = (ScheduleState("tick", 1_000, False, number, 5_000) for number in (7, 9))
    assert merge_schedules(behind, ahead).number == merge_schedules(ahead, behind).number == 9


@pytest.mark.parametrize("outcome", [Outcome(Status.LOST), EXPIRED])
def test_old_result_does_not_finish_a_job_that_was_retried(outcome):
    job, log = JobId(7), ShardLog(Shard("delayed", LOCAL, 0, Limits()), 1)
    log.append(Put(ONCE.header(), [(job, NO_PARAMS)], 1_000))
    for entry in (Adopted([job], [1], LOCAL), MarkedFailed(job, outcome, 2_000), Revived(job)):
        log.append(entry)
    merge(log, Chunk(results=[StoredResult(job, outcome, 2_000, 60_000, None)]), ShardId("delayed", OTHER, 1), 3_000)
    assert log.shard.jobs.state(job) is JobState.READY


@pytest.mark.parametrize(("outcome", "is_finished"), [(SUCCEEDED, True), (Outcome(Status.LOST), False)])
def test_child_job_that_ran_elsewhere_is_finished_after_its_result_has_expired(outcome, is_finished):
    job, first, second = JobId(7), JobId(8), JobId(9)
    log, source = ShardLog(Shard("delayed", LOCAL, 0, Limits()), 1), ShardId("delayed", OTHER, 1)
    records = [JobRecord(job, ALL.header(), NO_PARAMS, 1_000, JobState.BROADCAST)]
    records += [
        JobRecord(child, ALL.header(), NO_PARAMS, 1_000, JobState.READY, parent=job, target=member)
        for child, member in ((first, LOCAL), (second, OTHER))
    ]
    started = BroadcastRecord(job, [(first, LOCAL), (second, OTHER)], [])
    merge(log, Chunk(records=records, broadcasts=[started]), source, 2_000)

    half_done = BroadcastRecord(job, [(first, LOCAL)], [(OTHER, outcome)])
    merge(log, Chunk(records=records[:2], broadcasts=[half_done]), source, 3_000)
    assert log.shard.broadcasts[job].finished == ({OTHER: SUCCEEDED} if is_finished else {})
    assert (first in log.shard, second in log.shard) == (True, not is_finished)


def test_finished_broadcast_gives_its_outcome_to_a_child_job_that_has_no_result():
    job, child = JobId(7), JobId(8)
    log, source = ShardLog(Shard("delayed", LOCAL, 0, Limits()), 1), ShardId("delayed", OTHER, 1)
    records = [
        JobRecord(job, ALL.header(), NO_PARAMS, 1_000, JobState.BROADCAST),
        JobRecord(child, ALL.header(), NO_PARAMS, 1_000, JobState.READY, parent=job, target=OTHER),
    ]
    merge(log, Chunk(records=records, broadcasts=[BroadcastRecord(job, [(child, OTHER)], [])]), source, 2_000)
    merge(log, Chunk(results=[StoredResult(job, SUCCEEDED, 2_500, 60_000, [(OTHER, SUCCEEDED)])]), source, 3_000)
    assert log.shard.results.outcome(child) == SUCCEEDED
    assert log.shard.results.child_outcomes(job) == {OTHER: SUCCEEDED}


def progress(checkpoint, *, saved_at=0, changed_at):
    """Return a ready job. A `saved_at` of 0 gives it no checkpoint version, as in a record of zhero 0.3.0."""
    record = JobRecord(JobId(7), T.header(), NO_PARAMS, 1_000, JobState.READY, checkpoint=checkpoint)
    record.checkpoint_version = Version(1, saved_at) if saved_at else NO_VERSION
    record.progress_version = Version(1, changed_at)
    return record


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        (progress(b"new", saved_at=5, changed_at=5), progress(b"old", saved_at=2, changed_at=9)),
        (progress(b"new", saved_at=5, changed_at=5), progress(b"", changed_at=9)),
        (progress(b"new", changed_at=5), progress(b"old", saved_at=2, changed_at=3)),
        (progress(b"same", saved_at=2, changed_at=9), progress(b"same", changed_at=5)),
    ],
    ids=["later checkpoint", "only checkpoint", "later checkpoint of 0.3.0", "retry after a takeover from 0.3.0"],
)
def test_later_checkpoint_wins_and_otherwise_the_later_retry(winner, loser):
    for order in ((winner, loser), (loser, winner)):
        log = ShardLog(Shard("delayed", LOCAL, 0, Limits()), 1)
        for record in order:
            merge(log, Chunk(records=[replace(record)]), ShardId("delayed", OTHER, 1), 3_000)
        assert log.shard.jobs.record(winner.job) == winner
