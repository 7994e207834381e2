"""An owner whose event loop is blocked may be superseded, but no job runs twice because of that."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import TICK, Cluster, Peer, form_cluster
from tests.support.seeds import variants
from zhero._core.draining.remaining_jobs import DEADLINE_EXTENSION_MS
from zhero._core.failover.owner import SUPERSEDE_AFTER_MS, VERIFY_AFTER_PAUSE_MS
from zhero._core.failover.takeover import Takeover
from zhero._core.replication.roles import Role
from zhero._model.schema.entries import Done
from zhero._model.schema.messages import ShardMoved
from zhero._model.schema.requests import ActionResult, AwaitResult, CancelJob, JobResult, Leave
from zhero._model.schema.values import Status


def block(cluster: Cluster, span_ms: int, *peers: Peer) -> None:
    """Block the event loops of the peers and let time pass. Their heartbeats continue."""
    for peer in peers:
        peer.blocked_since_ms = cluster.now_ms
    cluster.run(span_ms)


def wake(*peers: Peer) -> None:
    for peer in peers:
        peer.blocked_since_ms = None


def test_replaced_owner_does_not_change_the_delayed_queue_after_its_stall() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a = cluster.peers["a"]
    (job,) = a.put("t", delay_ms=SUPERSEDE_AFTER_MS + 2_000)
    cluster.run(500)
    block(cluster, SUPERSEDE_AFTER_MS + 5_000, a)
    assert len(cluster.runs_of([job])) == 1
    stale = a.engine.status.shards.delayed
    assert stale is not None
    assert job in stale.shard
    appended: list[object] = []
    stale.on_append = lambda number, entry: appended.append(entry)
    ref = a.ask(CancelJob(job))  # handled before the messages that arrived during the block
    wake(a)
    cluster.until(lambda: ref in a.replies)
    assert a.replies[ref] == ActionResult(False)
    assert not [appended_entry for appended_entry in appended if isinstance(appended_entry, Done)]
    cluster.run(2_000)
    assert a.engine.status.shards.delayed is None
    answer = a.ask_and_wait(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.SUCCEEDED
    assert len(cluster.runs_of([job])) == 1


def test_finished_jobs_are_not_repeated_if_the_owner_leaves_right_after_a_stall() -> None:
    """The owner verifies its ownership first. Otherwise the finished jobs would run again."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=1_000)
    a = cluster.peers["a"]
    jobs = a.put("t", 6, delay_ms=100)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == len(jobs))
    block(cluster, VERIFY_AFTER_PAUSE_MS + 500, a)
    wake(a)
    a.do(a.engine.tick)
    assert a.engine.status.shards.delayed is not None
    assert a.engine.status.shards.delayed.role is not Role.SERVING
    a.ask_and_wait(Leave(0), DEADLINE_EXTENSION_MS)
    cluster.kill("a")
    cluster.run(30_000)
    assert cluster.repeated_jobs(jobs) == set()


@pytest.mark.release
def test_results_are_kept_if_a_worker_leaves_while_the_owner_is_stalled() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=1_000)
    a, b = cluster.peers["a"], cluster.peers["b"]
    jobs = a.put("t", 9, delay_ms=100)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == len(jobs))
    assert cluster.runs_by_peer(jobs)["b"]
    block(cluster, VERIFY_AFTER_PAUSE_MS, a)
    b.ask_and_wait(Leave(0))
    cluster.kill("b")
    block(cluster, 500, a)
    wake(a)
    cluster.run(30_000)
    assert cluster.repeated_jobs(jobs) == set()


def test_results_are_kept_if_the_owner_leaves_while_a_peer_is_stalled() -> None:
    """The owner's verification waits for the blocked peer, and the owner must not leave before that (seed 416549)."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=1_000)
    a, b, c = cluster.peers.values()
    jobs = a.put("t", 9, delay_ms=100)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == len(jobs))
    block(cluster, VERIFY_AFTER_PAUSE_MS, a, c)
    b.ask_and_wait(Leave(0))
    cluster.kill("b")
    block(cluster, 500, a)
    wake(a)
    a.do(a.engine.tick)
    a.ask_and_wait(Leave(0), DEADLINE_EXTENSION_MS)
    cluster.kill("a")
    wake(c)
    cluster.run(30_000)
    assert cluster.repeated_jobs(jobs) == set()


def test_stalled_owner_that_was_not_replaced_keeps_its_shard_and_replicas() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a = cluster.peers["a"]
    jobs = a.put("t", 5, delay_ms=VERIFY_AFTER_PAUSE_MS + 3_000)
    cluster.run(500)
    log = a.engine.status.shards.delayed
    assert log is not None
    name, acks = log.id, {incarnation: backup_state.acked_index for incarnation, backup_state in log.backups.items()}
    block(cluster, VERIFY_AFTER_PAUSE_MS + 500, a)
    wake(a)
    cluster.run(1)
    assert log.role is not Role.SERVING
    cluster.run(500)
    assert log.role is Role.SERVING
    assert log.id == name
    assert {
        incarnation: backup_state.acked_index for incarnation, backup_state in log.backups.items()
    }.keys() == acks.keys()
    cluster.run(5_000)
    assert a.outcomes(jobs) == {"succeeded": 5}
    assert len(cluster.runs_of(jobs)) == 5


def test_owner_that_was_stalled_confirms_its_role_before_scheduling_a_new_task() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a, b = cluster.peers["a"], cluster.peers["b"]
    block(cluster, VERIFY_AFTER_PAUSE_MS + 500, a)
    wake(a)
    a.do(a.engine.tick)
    log = a.engine.status.shards.delayed
    assert log is not None
    assert log.role is not Role.SERVING
    a.define(TICK)  # before the recovery query has finished
    assert "tick" not in log.shard.schedules
    cluster.run(3_000)
    assert "tick" in log.shard.schedules
    assert [run for peer in (a, b) for run in peer.runs if run.header.task == "tick"]


def test_stalled_owner_resumes_with_a_new_term_if_its_successor_died() -> None:
    """The others believe that the old shard was merged, and would reject assignments under its id."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a, b, c = cluster.peers.values()
    queue = a.engine.status.shards.delayed
    assert queue is not None
    name = queue.id
    block(cluster, SUPERSEDE_AFTER_MS + 5_000, a)
    assert b.is_owner
    block(cluster, 500, c)
    cluster.kill("b")
    cluster.run(2_000)
    wake(a)
    cluster.run(3_000)
    assert a.engine.status.shards.delayed is queue
    assert queue.role is Role.SERVING
    assert queue.id.term > name.term + 1


def test_job_results_are_not_lost_while_the_owner_recovers_from_a_stall() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=VERIFY_AFTER_PAUSE_MS + 1_000)
    a, c = cluster.peers["a"], cluster.peers["c"]
    jobs = a.put("t", 12, delay_ms=10)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 12)
    block(cluster, VERIFY_AFTER_PAUSE_MS + 500, a, c)
    wake(a)
    cluster.run(900)  # all runs have finished, but the owner still waits for c
    assert a.engine.status.shards.delayed is not None
    assert a.engine.status.shards.delayed.role is not Role.SERVING
    wake(c)
    assert a.outcomes(jobs, within_ms=1_000) == {"succeeded": 12}
    assert len(cluster.runs_of(jobs)) == 12


@pytest.mark.parametrize("sleeps_ms", variants([300, 8_000], in_ci=[8_000]))
def test_stalled_backup_reads_its_pending_messages_before_it_replaces_the_owner(sleeps_ms: int) -> None:
    """The backup had started to supersede the owner, which has recovered in the meantime."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a, b = cluster.peers["a"], cluster.peers["b"]
    (job,) = a.put("t", delay_ms=30_000)
    cluster.run(500)
    a.blocked_since_ms = cluster.now_ms
    cluster.until(lambda: _is_taking_over(b))
    b.blocked_since_ms = cluster.now_ms
    wake(a)
    cluster.run(sleeps_ms)
    b.do(b.engine.tick)  # before it reads any message
    wake(b)
    cluster.run(5_000)
    assert not [sent_message for sent_message in cluster.sent(ShardMoved) if sent_message.shard_id != sent_message.into]
    assert a.is_owner
    assert not b.engine.status.shards.delayed
    assert a.ask_and_wait(CancelJob(job)) == ActionResult(True)


def _is_taking_over(peer: Peer) -> bool:
    takeover = peer.engine._parts.placement.takeover  # pyright: ignore[reportPrivateUsage]
    assert isinstance(takeover, Takeover)
    return takeover.is_pending("delayed")
