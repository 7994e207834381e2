"""Tests of job results that reach a primary before the handoff that contains their jobs."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.dispatch.primary.results import EARLY_REPORT_MS
from zhero._model.schema.ids import JobId
from zhero._model.schema.messages import Frame, ReportsAcked, RunsFinished, ShardMoved
from zhero._model.schema.requests import Leave
from zhero._model.schema.values import SUCCEEDED, Disposition, RunReport


def idle_cluster() -> Cluster:
    """Return a cluster in which only `worker` runs jobs. No run finishes unless the test reports it."""
    cluster = form_cluster("leaving", "successor", slots=0)
    worker = cluster.start("worker", "successor")  # It joins last, because the oldest member receives a handoff.
    worker.run_duration_ms = 3_600_000
    worker.define(T)
    cluster.run(2 * EARLY_REPORT_MS)
    return cluster


def start_job(primary: Peer) -> JobId:
    (job,) = primary.put("t")
    primary.cluster.until(lambda: job in primary.cluster.peers["worker"].executing)
    return job


def add_member(cluster: Cluster) -> None:
    cluster.start("new", "successor", slots=0)
    cluster.until(lambda: "new" in cluster.peers["successor"].member_names)


def report_to_successor(cluster: Cluster, *jobs: JobId) -> None:
    worker, successor = cluster.peers["worker"], cluster.peers["successor"]
    reports = [RunReport(job, 1, Disposition.DONE, SUCCEEDED) for job in jobs]
    message = RunsFinished(successor.engine.status.shards.own.id, reports, None)
    cluster.deliver(worker, successor.endpoint, Frame(worker.incarnation, successor.incarnation, [message]))
    cluster.run(100)


def acknowledged(cluster: Cluster) -> set[JobId]:
    return {job for ack in cluster.sent(ReportsAcked) if isinstance(ack, ReportsAcked) for job in ack.jobs}


def test_early_result_is_applied_when_its_job_arrives() -> None:
    cluster = idle_cluster()
    successor, leaving = cluster.peers["successor"], cluster.peers["leaving"]
    known, early, unknown = start_job(successor), start_job(leaving), cluster.new_id()
    add_member(cluster)
    report_to_successor(cluster, known, early, unknown)
    assert acknowledged(cluster) == {known}

    leaving.ask(Leave(5_000))
    cluster.run(1_000)
    assert acknowledged(cluster) == {known, early}
    assert successor.outcomes([known, early]) == {"succeeded": 2}
    assert not cluster.repeated_jobs([known, early])

    cluster.run(EARLY_REPORT_MS)
    assert acknowledged(cluster) == {known, early, unknown}


def test_early_result_is_acknowledged_when_the_wait_expires() -> None:
    cluster = idle_cluster()
    job = cluster.new_id()
    add_member(cluster)
    expires_at_ms = cluster.now_ms + EARLY_REPORT_MS
    report_to_successor(cluster, job)
    cluster.run(expires_at_ms - cluster.now_ms - 20)
    assert not acknowledged(cluster)
    cluster.run(40)
    assert acknowledged(cluster) == {job}


def test_unknown_result_is_not_kept_if_no_member_has_joined_recently() -> None:
    cluster = idle_cluster()
    job = cluster.new_id()
    report_to_successor(cluster, job)
    assert acknowledged(cluster) == {job}


def test_successor_keeps_its_own_early_result() -> None:
    cluster = form_cluster("leaving", "successor", slots=0, run_duration_ms=None)
    leaving, successor = cluster.peers["leaving"], cluster.peers["successor"]
    successor.do(partial(successor.engine.executor.set_capacity, 1))
    cluster.run(2 * EARLY_REPORT_MS)
    (job,) = leaving.put("t")
    cluster.until(lambda: bool(successor.runs))
    add_member(cluster)
    new = cluster.peers["new"]
    moved = ShardMoved(leaving.engine.status.shards.own.id, successor.engine.status.shards.own.id)
    successor.do(partial(successor.engine.receive, Frame(new.incarnation, successor.incarnation, [moved])))
    successor.do(partial(successor.engine.executor.handle_finished, [RunReport(job, 1, Disposition.DONE, SUCCEEDED)]))
    leaving.ask(Leave(5_000))
    cluster.run(3 * EARLY_REPORT_MS)
    assert successor.outcomes([job]) == {"succeeded": 1}
    assert len(successor.runs) == 1
    assert not successor.engine._parts.worker.assignments.unacked_reports


@pytest.mark.parametrize("is_gated", variants([True, False], in_ci=[True]))
def test_result_of_a_waiting_job_is_kept_until_the_gate_opens(is_gated: bool) -> None:
    cluster = idle_cluster()
    successor, worker = cluster.peers["successor"], cluster.peers["worker"]
    worker.do(partial(worker.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    (job,) = successor.put("t")
    add_member(cluster)
    cluster.cut("successor", "new")  # The survey gets no reply.
    if is_gated:
        successor.engine.status.shards.own.close_gate()
        successor.do(successor.engine._rounds.process_all)
    report_to_successor(cluster, job)
    assert acknowledged(cluster) == (set() if is_gated else {job})
    cluster.heal()
    cluster.until(lambda: not successor.engine.status.shards.own.is_gated)
    cluster.run(100)
    assert acknowledged(cluster) == {job}
