"""The jobs of a worker that departs."""

from __future__ import annotations

import pytest

from zhero._core.failover.recovery_query import RecoveryQuery
from zhero._core.failover.workers import adopt_reported, requeue_jobs_of
from zhero._core.replication.log import ShardLog
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Assigned, BroadcastStarted, Put
from zhero._model.schema.ids import JobId, NodeId, child_job_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberState, ShardId
from zhero._model.schema.messages import ActiveAssignment
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import JobState, Run, Status, TaskSpec

PRIMARY, WORKER = (Incarnation(NodeId(number.to_bytes(16)), 1, 0) for number in (1, 2))
JOB = JobId(7)


def log_with(spec: TaskSpec) -> ShardLog:
    log = ShardLog(Shard("own", PRIMARY, 1, Limits()))
    log.append(Put(spec.header(), [(JOB, NO_PARAMS)], 1_000))
    return log


@pytest.mark.parametrize(
    ("has_started", "is_progress_unknown", "status"),
    [(False, False, Status.SKIPPED), (True, False, Status.LOST), (False, True, Status.LOST)],
)
def test_broadcast_that_was_on_its_way_to_a_leaving_member_is_skipped(
    has_started: bool, is_progress_unknown: bool, status: Status
) -> None:
    log, child = log_with(TaskSpec("all", scope="all")), child_job_id(JOB, WORKER.node)
    log.append(BroadcastStarted(JOB, [PRIMARY, WORKER], [], 1_000))
    log.append(Assigned([child], WORKER))
    if has_started:
        log.shard.jobs.mark_started(child, 1_000)
    requeue_jobs_of(log, WORKER, 2_000, final_state=MemberState.LEFT, is_progress_unknown=is_progress_unknown)
    assert log.shard.broadcasts[JOB].finished[WORKER].status is status


@pytest.mark.parametrize(
    ("task", "final_state", "state"),
    [
        ("t", MemberState.DEAD, JobState.DELAYED),
        ("t", MemberState.LEFT, JobState.READY),
        (WORKFLOW_TASK, MemberState.DEAD, JobState.READY),
    ],
    ids=["died", "left", "built-in"],
)
def test_job_waits_only_if_it_may_have_killed_two_workers(task: str, final_state: MemberState, state: JobState) -> None:
    log = log_with(TaskSpec(task))
    for _ in range(2):
        log.append(Assigned([JOB], WORKER))
        requeue_jobs_of(log, WORKER, 2_000, final_state=final_state)
    assert log.shard.jobs.state(JOB) is state


def test_job_that_only_its_worker_knows_raises_the_epoch_of_the_new_shard() -> None:
    log = ShardLog(Shard("own", PRIMARY, 1, Limits()))
    run = Run(JOB, TaskSpec("t").header(), NO_PARAMS, attempt=1, tries=1, epoch=7, enqueued_at_ms=1_000)
    source = ShardId("own", Incarnation(NodeId((3).to_bytes(16)), 1, 0), 1)
    query = RecoveryQuery(source, 0, lambda *_: None, {})
    adopt_reported(log, query, WORKER, [ActiveAssignment(run, started=True)], 2_000, lambda _: True)
    assert log.shard.jobs.state(JOB) is JobState.ASSIGNED
    assert log.shard.epoch > run.epoch


@pytest.mark.parametrize("has_departed", [True, False])
def test_reported_run_replaces_only_the_assignment_to_a_departed_worker(has_departed: bool) -> None:
    log, earlier = log_with(TaskSpec("t")), Incarnation(NodeId((3).to_bytes(16)), 1, 0)
    log.append(Assigned([JOB], earlier))
    run = Run(JOB, TaskSpec("t").header(), NO_PARAMS, attempt=2, tries=1, epoch=1, enqueued_at_ms=1_000)
    members = {WORKER} if has_departed else {WORKER, earlier}
    query = RecoveryQuery(log.id, 0, lambda *_: None, {})
    adopt_reported(log, query, WORKER, [ActiveAssignment(run, started=True)], 2_000, members.__contains__)
    assert log.shard.jobs.record_of(JOB).worker == (WORKER if has_departed else earlier)
