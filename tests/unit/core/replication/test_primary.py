"""Tests of replication: jobs are accepted and started only once replicated, and lost or slow backups are replaced."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from tests.support.engine_cluster import TICK, Cluster, T, form_cluster
from tests.support.replication import backup_names, backup_of, cluster_with_slotless_primary
from tests.support.seeds import variants
from zhero._model.schema.entries import Done, Put
from zhero._model.schema.events import Degraded, PeerDied
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import AppendEntries, ReplicaAck, RunsFinished, SnapshotChunk, StartReplica
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    AwaitResult,
    CancelJob,
    ClusterStatus,
    Enqueue,
    GetStatus,
    JobResult,
    Leave,
    Refusal,
    Refused,
)
from zhero._model.schema.values import JobState, TaskSpec


def test_job_is_accepted_and_started_only_after_replication() -> None:
    cluster = form_cluster("a", "b", "c")
    a = cluster.peers["a"]
    (job,) = a.put("t")
    assert a.answer is None
    cluster.run(1)
    assert a.answer is None  # the backup has the entries, but its ack has not arrived
    assert not cluster.runs_of([job])
    cluster.run(1)
    assert a.answer == Accepted([job])
    cluster.run(2)
    (started,) = cluster.runs_of([job])
    assert started.run.attempt == 1


def test_backup_node_can_start_jobs_before_the_primary_receives_its_ack() -> None:
    cluster, a, _ = cluster_with_slotless_primary("a", "b")
    jobs = a.put("t", 3)
    cluster.run(1)
    assert cluster.runs_by_peer(jobs) == {"b": 3}
    assert a.answer is None  # the ack has not arrived yet
    cluster.run(1)
    assert a.answer == Accepted(jobs)


def test_job_reports_from_one_loop_iteration_are_replicated_together() -> None:
    """Otherwise a busy primary would send one frame, and receive one ack, for every report."""
    cluster, a, _ = cluster_with_slotless_primary("a", "b", "c", "d", "e", slots=1)
    jobs = a.put("t", 4)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 4)
    assert len({item.at_ms for item in cluster.runs_of(jobs)}) <= 2  # the backup starts its job earlier than the others
    cluster.run(10)
    batches = [item.entries for item in cluster.sent(AppendEntries) if isinstance(item, AppendEntries)]
    ends = [sum(isinstance(item, Done) and item.jobs[0] in jobs for item in entries) for entries in batches]
    assert sum(ends) == 4
    assert max(ends) >= 3


def test_backup_finishes_the_jobs_if_the_primary_dies_right_after_sending_them() -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b", run_duration_ms=500)
    jobs = a.put("t", 6)
    cluster.run(1)
    cluster.kill("a")
    assert b.outcomes(jobs) == {"succeeded": 6}
    assert not cluster.repeated_jobs(jobs)


@pytest.mark.parametrize("options", [{"limits": Limits(backups=0)}, {"disks": True}, {"limits": Limits(majority=True)}])
def test_job_starts_only_after_the_required_replicas_are_confirmed(options: dict[str, Any]) -> None:
    cluster, a, _ = cluster_with_slotless_primary("a", "b", **options)
    jobs = a.put("t")
    cluster.run(1)
    has_no_backups = "limits" in options and options["limits"].backups == 0
    assert bool(cluster.runs_of(jobs)) is has_no_backups
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 1)


def test_new_job_does_not_start_before_older_jobs_on_the_backup_node() -> None:
    cluster, a, _ = cluster_with_slotless_primary("a", "b")
    jobs = a.put("t", 4) + a.put("t", 6)  # more jobs than slots
    cluster.run(3)
    jobs += a.put("t")
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 11)
    assert [item.run.job for item in cluster.runs_of(jobs)] == jobs


def test_at_most_once_job_is_not_assigned_before_it_is_replicated() -> None:
    cluster, a, _ = cluster_with_slotless_primary("a", "b")
    jobs = a.put("once")
    cluster.run(2)
    assert not cluster.runs_of(jobs)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 1)


def test_jobs_enqueued_together_start_in_priority_order_on_the_backup_node() -> None:
    cluster, a, _ = cluster_with_slotless_primary("a", "b", slots=1, specs=(TaskSpec("high", priority=5),))
    jobs = [cluster.new_id() for _ in range(2)]
    calls = [Enqueue(task, [(job, NO_PARAMS)]) for task, job in zip(("t", "high"), jobs, strict=True)]
    a.do_batch([partial(a.engine.call, 10_000 + n, call, more=True) for n, call in enumerate(calls)])
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 2)
    assert [item.run.job for item in cluster.runs_of(jobs)] == jobs[::-1]


def test_result_of_a_job_that_ran_on_the_backup_survives_a_failover() -> None:
    cluster, a, b = cluster_with_slotless_primary("a", "b")
    (job,) = a.put("t")
    ref = a.ask(AwaitResult(job))
    cluster.until(lambda: bool(cluster.sent(RunsFinished)), 100)
    cluster.run(1)
    assert isinstance(result := a.replies[ref], JobResult)
    cluster.kill("a")
    assert b.ask_and_wait(AwaitResult(job)) == result
    assert not cluster.repeated_jobs([job])


def test_no_job_starts_while_the_only_backup_is_suspended() -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    b.stopped = True
    jobs = a.put("t", 3)
    cluster.run(1_500)  # too short for the backup to be declared dead
    assert a.answer is None
    assert not cluster.runs_of(jobs)
    b.stopped = False
    cluster.run(1_000)
    assert a.answer is not None
    assert len(cluster.runs_of(jobs)) == 3


def test_job_can_still_run_after_its_enqueue_call_times_out() -> None:
    cluster = form_cluster("a", "b", limits=Limits(accept_timeout_ms=1_000))
    a, b = cluster.peers.values()
    b.blocked_since_ms = cluster.now_ms  # block its event loop, so that it is lagging but not dead
    (job,) = a.put("t")
    cluster.run(999)
    assert a.answer is None
    cluster.run(1)
    assert a.answer == Refused(Refusal.NOT_ACCEPTED, f"{job:032x}")
    assert not cluster.runs_of([job])
    cluster.run(10_000)
    assert not cluster.runs_of([job])
    assert not a.events_of(PeerDied)
    b.blocked_since_ms = None
    cluster.run(1_000)
    assert len(cluster.runs_of([job])) == 1
    assert a.outcomes([job]) == {"succeeded": 1}


def test_slow_backup_is_replaced() -> None:
    cluster = form_cluster("a", "b", "c")
    a = cluster.peers["a"]
    slow = backup_of(cluster, a)
    slow.blocked_since_ms = cluster.now_ms
    jobs = a.put("t", 5)
    cluster.until(lambda: isinstance(a.answer, Accepted), 3_000)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 5, 1_000)
    assert slow.name not in cluster.runs_by_peer(jobs)
    cluster.run(3_000)
    assert backup_names(a) != [slow.name]
    slow.blocked_since_ms = None
    cluster.run(3_000)
    assert len(backup_names(a)) == 1  # the surplus backup was removed


def test_member_that_is_shutting_down_is_not_chosen_as_a_new_backup() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20_000)
    a = cluster.peers["a"]
    leaver = backup_of(cluster, a)
    (slow,) = set(cluster.peers.values()) - {a, leaver}
    a.put("t", 12)
    cluster.run(100)
    leaver.ask(Leave(60_000))  # the member stays until its jobs finish
    cluster.until(lambda: backup_names(a) == [slow.name], 5_000)
    offered = len(cluster.sent(StartReplica))
    slow.blocked_since_ms = cluster.now_ms
    for _ in range(30):
        a.put("t")
        cluster.run(100)
    assert leaver.running
    assert len(cluster.sent(StartReplica)) == offered


def test_killing_a_backup_neither_stalls_nor_repeats_jobs() -> None:
    cluster = form_cluster("a", "b", "c")
    a = cluster.peers["a"]
    victim = backup_of(cluster, a)
    victim.do(partial(victim.engine.executor.set_capacity, 0))  # jobs that ran on the victim would be repeated
    cluster.run(1_000)
    jobs: list[JobId] = []
    for number in range(60):
        new = a.put("t", 3)
        jobs += new
        if number == 30:
            cluster.kill(victim.name)
        cluster.until(lambda new=new: a.answer == Accepted(new), 990)
    assert a.outcomes(jobs) == {"succeeded": 180}
    assert not cluster.repeated_jobs(jobs)


def test_dead_backup_is_replaced() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=2_000)
    a = cluster.peers["a"]
    first = backup_of(cluster, a)
    jobs = a.put("t", 40)
    cluster.run(100)
    cluster.kill(first.name)
    cluster.until(lambda: backup_names(a) not in ([], [first.name]), 5_000)
    second = backup_of(cluster, a)
    assert second is not first
    cluster.run(500)
    cluster.kill("a")
    cluster.run(30_000)
    assert second.outcomes(jobs) == {"succeeded": 40}


def test_adding_a_member_neither_moves_replicas_nor_stalls_jobs() -> None:
    cluster = form_cluster("a", "b", "c")
    a = cluster.peers["a"]
    before = backup_names(a)
    cluster.start("d", "a", slots=0).define(T)
    jobs = a.put("t", 20)
    cluster.run(50)
    assert isinstance(a.answer, Accepted)
    cluster.run(3_000)
    assert len(cluster.runs_of(jobs)) == 20
    assert backup_names(a) == before


def test_single_node_replicates_to_first_member_that_joins() -> None:
    cluster = Cluster()
    a = cluster.start("a", slots=0)
    a.define(T)
    cluster.run(6_000)
    jobs = a.put("t", 30)
    assert isinstance(a.answer, Accepted)
    b = cluster.start("b", "a", slots=0)
    b.define(T)
    cluster.run(6_000)
    assert backup_names(a) == ["b"]
    cluster.kill("a")
    b.run_duration_ms = 5
    b.do(partial(b.engine.executor.set_capacity, 4))
    cluster.run(10_000)
    assert b.outcomes(jobs) == {"succeeded": 30}


def test_jobs_are_accepted_immediately_when_no_backups_are_required() -> None:
    cluster = form_cluster("a", "b", "c", limits=Limits(backups=0))
    a = cluster.peers["a"]
    (job,) = a.put("t")
    assert a.answer == Accepted([job])
    cluster.run(5)
    assert len(cluster.runs_of([job])) == 1
    assert not cluster.sent(AppendEntries)


def test_task_can_override_the_number_of_backups() -> None:
    unreplicated, two_backups = TaskSpec("careless", backups=0), TaskSpec("careful", backups=2)
    cluster = form_cluster("a", "b", "c", "d", specs=(unreplicated, two_backups))
    a = cluster.peers["a"]
    a.put("careless")
    assert isinstance(a.answer, Accepted)
    (job,) = a.put("careful")
    cluster.run(1)
    assert not cluster.runs_of([job])
    cluster.until(lambda: isinstance(a.answer, Accepted), 1_000)
    assert len(backup_names(a)) == 2
    assert len(cluster.runs_of([job])) <= 1


def test_jobs_with_two_backups_survive_the_death_of_two_nodes() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=300, limits=Limits(backups=2))
    a = cluster.peers["a"]
    assert len(backup_names(a)) == 2
    jobs = a.put("t", 100)
    cluster.until(lambda: isinstance(a.answer, Accepted))
    dead = ["a", backup_names(a)[0]]
    for name in dead:
        cluster.kill(name)
    (survivor, _) = (peer for peer in cluster.peers.values() if peer.running)
    cluster.run(20_000)
    assert survivor.outcomes(jobs) == {"succeeded": 100}


def test_enqueue_waits_for_both_of_two_backups() -> None:
    cluster = form_cluster("a", "b", "c", limits=Limits(backups=2))
    a, b, _ = cluster.peers.values()
    b.blocked_since_ms = cluster.now_ms
    (job,) = a.put("t")
    cluster.run(3_000)
    assert a.answer is None
    assert not cluster.runs_of([job])
    b.blocked_since_ms = None
    cluster.run(500)
    assert a.answer == Accepted([job])


def test_batch_is_replicated_atomically() -> None:
    """A large batch takes several entries. A backup that has only the first one has none of its jobs."""
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    jobs = [cluster.new_id() for _ in range(60)]
    a.ask(Enqueue("t", [(job, bytes(10_000)) for job in jobs]))
    at_ms, frame = next(
        item for item in b.inbox if any(isinstance(message, AppendEntries) for message in item[1].reliable)
    )
    first = next(message for message in frame.reliable if isinstance(message, AppendEntries))
    assert all(isinstance(entry, Put) and entry.more for entry in first.entries[:1])
    b.inbox.clear()  # the other entries are lost with the primary
    b.inbox.append((at_ms, replace(frame, reliable=[replace(first, entries=first.entries[:1])])))
    cluster.kill("a")
    cluster.run(10_000)
    assert not cluster.runs_of(jobs)
    assert b.engine.status.shards.jobs_count == 0


def test_batch_starts_once_it_is_fully_replicated() -> None:
    cluster = form_cluster("a", "b")
    a, _ = cluster.peers.values()
    jobs = [cluster.new_id() for _ in range(300)]
    a.ask(Enqueue("t", [(job, bytes(10_000)) for job in jobs]))
    cluster.until(lambda: isinstance(a.answer, Accepted))
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 300)
    last = max(item.last_index for item in cluster.sent(ReplicaAck) if isinstance(item, ReplicaAck))
    assert last >= 3
    assert not cluster.repeated_jobs(jobs)


def test_large_shard_is_replicated_in_chunks() -> None:
    cluster = Cluster()
    a = cluster.start("a", slots=0)
    a.define(T)
    cluster.run(6_000)
    jobs = [cluster.new_id() for _ in range(100)]
    a.ask(Enqueue("t", [(job, bytes(10_000)) for job in jobs]))
    cluster.start("b", "a", slots=0)
    cluster.run(5_000)
    assert len(cluster.sent(SnapshotChunk)) > 5
    assert backup_names(a) == ["b"]


def test_jobs_that_stay_under_replicated_are_reported() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None)
    a, b = cluster.peers.values()
    a.put("t", 7)
    cluster.run(1_000)
    assert not a.events_of(Degraded)
    cluster.kill(b.name)
    cluster.run(20_000)
    assert not a.events_of(Degraded)
    cluster.run(20_000)
    assert [event.jobs for event in a.events_of(Degraded)] == [7]
    status = a.ask_and_wait(GetStatus())
    assert isinstance(status, ClusterStatus)
    assert [item.degraded for item in status.members] == [7]
    cluster.start("c", "a", slots=0)
    cluster.run(6_000)
    assert [event.jobs for event in a.events_of(Degraded)] == [7, 0]


def test_at_most_once_job_starts_after_its_assignment_is_replicated() -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    b.do(partial(b.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    (job,) = a.put("once")
    cluster.run(2)
    assert a.answer == Accepted([job])
    assert not cluster.runs_of([job])  # the ack for `Assigned` has not arrived yet
    cluster.run(2)
    assert len(cluster.runs_of([job])) == 1
    assert a.outcomes([job]) == {"succeeded": 1}


def test_jobs_in_every_state_survive_failover() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None)
    a, b = cluster.peers.values()
    a.do(partial(a.engine.executor.set_capacity, 2))
    b.do(partial(b.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    jobs: list[JobId] = a.put("t", 5) + a.put("t", 2, delay_ms=60_000) + a.put("all", 1)
    a.ask(Enqueue("t", [(JobId(5), NO_PARAMS)], keyed=True))
    cluster.run(1_000)
    cluster.kill("a")
    cluster.run(5_000)
    shards = {log.name: log.shard for log in b.engine.status.shards}
    states = {job: [item.jobs.state(job) for item in shards.values() if job in item] for job in [*jobs, JobId(5)]}
    assert all(len(found) == 1 for job, found in states.items() if job != jobs[-1]), states
    assert [states[job] for job in jobs[5:7]] == [[JobState.DELAYED]] * 2
    assert JobId(5) in shards["delayed"].jobs.keyed


# --- full backups -----------------------------------------------------------------------------------------------------


def test_nearly_full_backup_is_replaced() -> None:
    # Enough members for every replica.
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=None, limits=Limits(jobs_max=100))
    a = cluster.peers["a"]
    a.put("t", 10)
    cluster.run(1_000)
    (before,) = backup_names(a)
    full = cluster.peers[before]
    full.put("t", 88)
    cluster.run(3_000)
    (after,) = backup_names(a)
    assert after != before
    a.put("t", 10)
    cluster.run(1_000)
    assert isinstance(a.answer, Accepted)
    assert not any(isinstance(item, Refused) for item in full.replies.values())


def test_enqueue_is_refused_while_full_backup_cannot_be_replaced() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, limits=Limits(jobs_max=100))
    a, b = cluster.peers.values()
    jobs = b.put("t", 60)
    cluster.run(1_000)
    a.put("t", 36)
    cluster.run(1_000)
    assert isinstance(a.answer, Accepted)  # the primary itself is below its limits
    a.put("t")
    reason = "the backup b is more than 95 % full and no other member can replace it"
    assert a.answer == Refused(Refusal.QUEUE_FULL, f"{reason} (max_jobs, max_bytes, or its journal disk)")
    for job in jobs[:20]:
        b.ask(CancelJob(job))
    cluster.run(1_000)
    a.put("t")
    cluster.run(1_000)
    assert isinstance(a.answer, Accepted)


def test_failover_keeps_all_jobs_even_if_they_exceed_the_queue_size_limit() -> None:
    """Replicas, retries, scheduled runs and takeovers may exceed the limits."""
    cluster = form_cluster("a", "b", run_duration_ms=5, limits=Limits(jobs_max=50), specs=(TICK,))
    for peer in cluster.peers.values():
        peer.run_duration_ms = None
        peer.do(partial(peer.engine.executor.set_capacity, 0))
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t", 48)]
    cluster.run(3_000)
    cluster.kill("a")
    b = cluster.peers["b"]
    cluster.run(8_000)
    assert all(b.engine.status.shards.find_job(job) for job in jobs)
    assert b.engine.status.shards.delayed is not None
    b.put("t")
    assert isinstance(b.answer, Refused)
    b.run_duration_ms = 5
    b.do(partial(b.engine.executor.set_capacity, 4))
    cluster.run(8_000)
    assert {item.run.job for item in cluster.runs_of(jobs)} == set(jobs)
    assert any(item.run.header.task == "tick" for item in cluster.started_runs)


def test_jobs_are_refused_when_the_backup_reaches_its_byte_limit() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, limits=Limits(jobs_max_bytes=10_000))
    a, b = cluster.peers.values()
    b.put("t", 6, params=b"x" * 1_000)
    cluster.run(1_000)
    a.put("t", 4, params=b"x" * 950)
    cluster.run(1_000)
    a.put("t", params=b"x")
    assert isinstance(a.answer, Refused)


@pytest.mark.parametrize("kind", variants(["delayed", "own"], in_ci=["delayed"]))
def test_chunked_snapshot_is_consistent_while_jobs_change(kind: str) -> None:
    cluster = form_cluster("a", run_duration_ms=20, limits=Limits(at_once_count=5, chunk_bytes=100))
    a = cluster.peers["a"]
    delay_ms = 15_000 if kind == "delayed" else 0
    jobs = a.put("t", 500, delay_ms=delay_ms)
    b = cluster.start("b", "a", slots=0)
    b.run_duration_ms = 5
    b.define(T)
    cluster.until(lambda: bool(cluster.sent(SnapshotChunk)))
    new: list[JobId] = []
    backups_by_shard = [log.backups for log in a.engine.status.shards]
    while any(b.incarnation not in item or item[b.incarnation].acked_index < 0 for item in backups_by_shard):
        new += a.put("t", 2, delay_ms=delay_ms)  # accepted once the replica is in sync
        a.ask(CancelJob(jobs.pop()))
        cluster.run(2)
    assert len(cluster.sent(SnapshotChunk)) > 30
    assert len(new) > 20
    cluster.run(100)
    b.do(partial(b.engine.executor.set_capacity, 4))
    cluster.kill("a")
    cluster.run(40_000)
    assert {item.run.job for item in cluster.runs_of(jobs + new)} == {*jobs, *new}
    assert len(cluster.repeated_jobs(jobs + new)) <= 4  # only the jobs that were running on "a"
    assert not b.engine.status.shards.jobs_count
