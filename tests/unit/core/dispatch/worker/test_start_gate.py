"""Tests of the start gate: a job sent to its only backup starts once that backup's journal has it."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import WRITE_DURATION_MS, Peer
from tests.support.replication import backup_of, cluster_with_slotless_primary
from tests.support.restarts import crash, restart
from tests.support.seeds import variants
from zhero._model.schema.effects import Send, Start
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.members import ShardId
from zhero._model.schema.messages import AssignJobs, ReplicaAck
from zhero._model.schema.requests import Accepted, ActionResult, AwaitResult, CancelJob, Leave, LeaveResult

SLOW_MS = 300


def executor_jobs(peer: Peer) -> list[JobId]:
    """Return the jobs that `peer` has passed to its executor."""
    return [run.job for run in peer.runs]


@pytest.mark.parametrize("count", variants([1, 3], in_ci=[3]))
def test_worker_starts_a_job_as_soon_as_the_job_is_in_its_journal(count: int) -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True)
    jobs = a.put("t", count)
    cluster.run(WRITE_DURATION_MS)
    assert executor_jobs(b) == []
    cluster.run(1)
    assert executor_jobs(b) == jobs
    assert a.answer is None
    cluster.run(1)
    assert a.answer == Accepted(jobs)


def test_worker_acknowledges_replication_before_starting_the_job() -> None:
    """Otherwise a job that blocks the event loop would delay its own enqueue call."""
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True)
    b.can_write = False
    a.put("t")
    cluster.run(10)
    sent, started = b.engine.disk.handle_persisted(1 << 40, b.clock_ms)
    assert isinstance(sent, Send)
    assert [type(item) for item in sent.frame.reliable] == [ReplicaAck]
    assert isinstance(started, Start)


@pytest.mark.parametrize("slow", variants(["a", "b"], in_ci=["a"]))
def test_caller_gets_no_reply_until_primary_and_backup_have_written_their_journals(slow: str) -> None:
    cluster, a, _ = cluster_with_slotless_primary("a", "b", disks=True)
    cluster.peers[slow].write_duration_ms = SLOW_MS
    (job,) = a.put("t")
    ref = a.ask(AwaitResult(job))
    cluster.run(SLOW_MS - 1)
    assert ref - 1 not in a.replies
    assert ref not in a.replies
    assert bool(cluster.runs_of([job])) is (slow == "a")
    cluster.until(lambda: ref in a.replies)
    assert a.replies[ref - 1] == Accepted([job])


def test_started_job_is_recovered_from_the_workers_journal() -> None:
    cluster, a, _ = cluster_with_slotless_primary("a", "b", disks=True, run_duration_ms=60_000)
    a.can_write = False
    jobs = a.put("t")
    cluster.until(lambda: bool(cluster.runs_of(jobs)))
    crash(cluster, "a", "b")
    a = restart(cluster, "a", "b")
    restart(cluster, "b", "a")
    assert a.outcomes(jobs) == {"succeeded": 1}
    assert [item.run.attempt for item in cluster.runs_of(jobs)] == [1, 2]


def test_jobs_start_in_assignment_order_while_the_workers_journal_is_slow() -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True, slots=2, run_duration_ms=50)
    jobs = a.put("t", 3)
    cluster.until(lambda: len(executor_jobs(b)) == 2)
    b.write_duration_ms = SLOW_MS
    jobs += a.put("t") + a.put("t")
    cluster.until(lambda: len(executor_jobs(b)) == 5)
    assert executor_jobs(b) == jobs


def test_cancelling_one_job_does_not_start_other_jobs_before_they_are_journaled() -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True)
    b.write_duration_ms = SLOW_MS
    jobs = a.put("t", 3)
    ref = a.ask(CancelJob(jobs[1]))
    cluster.run(10)
    assert executor_jobs(b) == [jobs[1]]  # passed to the executor together with a `Stop`
    cluster.until(lambda: ref in a.replies)
    assert a.replies[ref] == ActionResult(True)
    assert a.outcomes(jobs) == {"succeeded": 2, "cancelled": 1}
    assert not cluster.repeated_jobs(jobs)


def test_worker_starts_a_job_even_if_a_full_disk_prevents_the_journal_write() -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True)
    b.can_write = False
    jobs = a.put("t")
    cluster.run(10)
    b.do(partial(b.engine.disk.handle_persist_failed, DiskFault.FULL, "full"))
    assert executor_jobs(b) == jobs


def test_jobs_still_run_if_the_backup_cannot_finish_its_journal_write() -> None:
    cluster, a, _ = cluster_with_slotless_primary("a", "b", "c", disks=True)
    stuck = backup_of(cluster, a)
    while not cluster.started_runs or cluster.started_runs[-1].peer == stuck.name:  # until the backup is next in turn
        a.outcomes(a.put("t"))
    stuck.can_write = False
    jobs = a.put("t") + a.put("t")
    assert any(isinstance(item, AssignJobs) and item.after_index for item in cluster.sent(AssignJobs))
    assert a.outcomes(jobs) == {"succeeded": 2}
    assert set(jobs) & set(executor_jobs(stuck))
    assert not cluster.repeated_jobs(jobs)


def test_job_runs_once_if_the_primary_dies_while_the_worker_writes_its_journal() -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True)
    b.write_duration_ms = SLOW_MS
    jobs = a.put("t", 2)
    cluster.run(1)
    cluster.kill("a")
    assert b.outcomes(jobs) == {"succeeded": 2}
    assert not cluster.repeated_jobs(jobs)


def test_worker_does_not_start_a_job_if_declared_dead_during_the_journal_write() -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True)
    jobs = a.put("t")
    cluster.run(1)
    b.stopped = True
    a.do(partial(a.engine.executor.set_capacity, 1))
    cluster.until(lambda: bool(cluster.runs_of(jobs)), 30_000)
    b.stopped = False
    b.do(partial(b.engine.disk.handle_persisted, 1 << 40))
    assert executor_jobs(b) == []
    cluster.run(5_000)
    assert not b.executing
    assert a.outcomes(jobs) == b.outcomes(jobs) == {"succeeded": 1}


def test_worker_that_leaves_during_a_journal_write_does_not_start_the_job() -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True)
    b.write_duration_ms = SLOW_MS
    jobs = a.put("t")
    cluster.run(1)
    assert isinstance(b.ask_and_wait(Leave(0)), LeaveResult)
    a.do(partial(a.engine.executor.set_capacity, 1))
    cluster.run(3 * SLOW_MS)
    assert cluster.runs_by_peer(jobs) == {"a": 1}


@pytest.mark.parametrize("is_same_primary", variants([True, False], in_ci=[True]))
def test_waiting_job_holds_back_only_the_later_jobs_of_its_own_primary(is_same_primary: bool) -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", disks=True)
    b.can_write = False
    a.put("t")
    cluster.run(10)
    gate = b.engine._parts.worker.start_gate
    ((_, _, (run,)),) = gate.waiting
    sender = a.incarnation if is_same_primary else b.incarnation
    gate.start([replace(run, job=cluster.new_id())], ShardId("delayed", sender, 1), 0)
    gate.process_pending()
    assert [shard_id.name for shard_id, _, _ in gate.waiting] == (["own", "delayed"] if is_same_primary else ["own"])
