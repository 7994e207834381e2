"""Tests of graceful shutdown: calls still work, permits are kept, and jobs keep their order."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import ALL, T, form_cluster
from tests.support.seeds import variants
from zhero._core.draining.reasons_to_stay import Stay
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    Enqueue,
    JobResult,
    Leave,
    LeaveResult,
    SaveCheckpoint,
)
from zhero._model.schema.values import Status, TaskSpec

ONE = TaskSpec("one", limits=(LimitSpec("one", running=1),))
ORDERED = TaskSpec("ordered", limits=(LimitSpec("ordered", running=1, in_order=True),))


def enqueue(peer, task="t", **fields):
    job = peer.cluster.new_id()
    assert peer.ask_and_wait(Enqueue(task, [(job, NO_PARAMS)], **fields)) == Accepted([job])
    return job


def set_slots(peer, count, waiting=0):
    peer.do(partial(peer.engine.executor.set_capacity, count, waiting=waiting))


def start_long_job(cluster, peer, task="t"):
    """Start a job on `peer` that runs longer than any drain."""
    for other in cluster.peers.values():
        set_slots(other, 4 if other is peer else 0)
    cluster.run(1_500)
    peer.run_duration_ms = 600_000
    job = enqueue(peer, task)
    cluster.until(lambda: job in peer.executing)
    peer.run_duration_ms = 5
    for other in cluster.peers.values():
        set_slots(other, 4)
    cluster.run(1_500)
    return job


@pytest.mark.parametrize("is_owner", variants([True, False], in_ci=[True]))
@pytest.mark.parametrize("after_ms", variants([0, 1, 500], in_ci=[1]))
def test_draining_node_accepts_jobs(is_owner, after_ms):
    cluster = form_cluster("a", "b", "c")
    leaver = next(peer for peer in cluster.peers.values() if peer.is_owner == is_owner)
    start_long_job(cluster, leaver)
    leaver.ask(Leave(20_000))
    cluster.run(after_ms)
    jobs = [enqueue(leaver), enqueue(leaver, delay_ms=100)]
    assert leaver.outcomes(jobs) == {"succeeded": 2}
    assert len(cluster.runs_of(jobs)) == 2


@pytest.mark.release
@pytest.mark.parametrize("disks", variants([True, False], in_ci=[True]))
def test_owner_waits_for_the_other_node_when_both_shut_down(disks):
    cluster = form_cluster("a", "b", disks=disks)
    owner, worker = sorted(cluster.peers.values(), key=lambda peer: not peer.is_owner)
    start_long_job(cluster, worker)
    worker.ask(Leave(20_000))
    ref = owner.ask(Leave(20_000))
    cluster.run(2_000)
    assert ref not in owner.replies
    enqueue(worker, delay_ms=60_000)


def test_draining_node_starts_a_queued_job_if_a_running_job_needs_the_result():
    cluster = form_cluster("a", disks=True)
    (node,) = cluster.peers.values()
    start_long_job(cluster, node)
    node.ask(Leave(20_000))
    child = enqueue(node)
    cluster.run(500)
    assert not cluster.runs_of([child])  # The job is left in the journal.
    set_slots(node, 5, waiting=1)
    answer = node.ask_and_wait(AwaitResult(child))
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.SUCCEEDED


def test_interrupted_job_counts_toward_the_concurrency_limit_until_it_stops():
    cluster = form_cluster("a", "b", specs=(ONE,))
    a, b = cluster.peers.values()
    first = start_long_job(cluster, b, "one")
    second = enqueue(a, "one")
    stop, b._interrupt = b._interrupt, lambda run: cluster.later(2_000, partial(stop, run), b)
    ref = b.ask(Leave(0))
    cluster.run(1_900)
    assert len(cluster.runs_of([first, second])) == 1
    cluster.run(1_000)
    assert b.replies[ref] == LeaveResult(0)
    assert a.outcomes([first, second]) == {"succeeded": 2}


@pytest.mark.release
@pytest.mark.parametrize("is_thread", variants([True, False], in_ci=[True]))
def test_graceful_stops_do_not_count_as_retries_or_crashes(is_thread):
    cluster = form_cluster("web", slots=0)
    web = cluster.peers["web"]
    (job,) = web.put("t")
    for number in range(5):
        worker = cluster.start(f"worker-{number}", "web")
        worker.run_duration_ms = 600_000
        worker.define(T)
        cluster.run(2_000)
        assert worker.executing[job].tries == 1
        interrupt = worker._interrupt
        if is_thread:
            worker._interrupt = lambda run, worker=worker: worker.do(
                partial(worker.engine.executor.handle_cannot_stop, run.job)
            )
        ref = worker.ask(Leave(100))
        if is_thread:
            cluster.run(20_000)
            assert (ref in worker.replies, worker.engine.status.reason_to_stay) == (False, Stay.THREADS)
            interrupt(worker.executing[job])  # The process is ending.
        cluster.until(lambda worker=worker, ref=ref: worker.replies.get(ref) == LeaveResult(0))
        cluster.run(10)
        cluster.kill(worker.name)


def test_job_can_save_a_checkpoint_on_a_worker_that_has_just_joined():
    cluster = form_cluster("web", slots=0)
    (job,) = cluster.peers["web"].put("t")
    worker = cluster.start("worker", "web")
    worker.run_duration_ms = 600_000
    worker.define(T)
    cluster.until(lambda: job in worker.executing)
    assert worker.ask_and_wait(SaveCheckpoint(job, b"\x01")) == ActionResult(True)
    assert cluster.peers["web"].engine.status.shards.own.shard.jobs.record(job).checkpoint == b"\x01"


def test_handoff_keeps_the_order_of_jobs_that_have_different_metadata():
    cluster = form_cluster("a", "b", slots=0, specs=(ORDERED,))
    owner, other = sorted(cluster.peers.values(), key=lambda peer: not peer.is_owner)
    kinds = [{}, {"carried": (("trace", "1"),)}, {"function": "new:ordered"}]
    jobs = [enqueue(owner, "ordered", **kinds[number % 3]) for number in range(12)]
    assert owner.ask_and_wait(Leave(5_000)) == LeaveResult(0)
    set_slots(other, 4)
    cluster.run(5_000)
    assert [started.run.job for started in cluster.runs_of(jobs)] == jobs


def test_at_most_once_job_is_not_repeated_after_an_interruption():
    cluster = form_cluster("a", "b", specs=(replace(T, name="careful", once=True),))
    a, b = cluster.peers.values()
    job = start_long_job(cluster, b, "careful")
    assert b.ask_and_wait(Leave(500)) == LeaveResult(0)
    assert a.outcomes([job]) == {"lost": 1}
    assert len(cluster.runs_of([job])) == 1


def test_draining_node_starts_no_job_shortly_before_its_deadline():
    cluster = form_cluster("a", disks=True)
    (node,) = cluster.peers.values()
    start_long_job(cluster, node)
    set_slots(node, 5, waiting=1)
    node.ask(Leave(20_000))
    early = enqueue(node)
    cluster.run(16_000)
    late = enqueue(node)
    cluster.run(3_000)
    assert [started.run.job for started in cluster.runs_of([early, late])] == [early]


@pytest.mark.parametrize("after_ms", variants(range(4), in_ci=[0]))
def test_broadcast_succeeds_while_a_member_leaves(after_ms):
    cluster = form_cluster("a", "b", "c")
    leaver = next(peer for peer in cluster.peers.values() if not peer.is_owner)
    caller = next(peer for peer in cluster.peers.values() if peer is not leaver)
    leaver.ask(Leave(5_000))
    cluster.run(after_ms)
    assert caller.outcomes(caller.put(ALL.name)) == {"succeeded": 1}


@pytest.mark.parametrize(("names", "disks"), variants([("a", True), ("ab", True), ("ab", False)], in_ci=[("a", True)]))
def test_last_nodes_deliver_the_result_of_a_job_that_finishes_in_the_drain(names, disks):
    cluster = form_cluster(*names, disks=disks)
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    for peer in cluster.peers.values():
        peer.run_duration_ms = 2_000
    job = enqueue(owner, delay_ms=1)
    cluster.until(lambda: cluster.runs_of([job]))
    result = owner.ask(AwaitResult(job))
    leaves = {peer: peer.ask(Leave(20_000)) for peer in cluster.peers.values()}
    cluster.until(lambda: leaves[owner] in owner.replies)
    assert [ref for ref in owner.replies if ref in (result, leaves[owner])] == [result, leaves[owner]]
    assert owner.replies[result].outcome.status is Status.SUCCEEDED


def test_last_node_confirms_a_cancellation_before_it_leaves():
    cluster = form_cluster("a", disks=True)
    (node,) = cluster.peers.values()
    job = enqueue(node, delay_ms=60_000)
    cancel, leave = node.ask(CancelJob(job)), node.ask(Leave(20_000))
    cluster.until(lambda: leave in node.replies)
    assert [ref for ref in node.replies if ref in (cancel, leave)] == [cancel, leave]
    assert node.replies[cancel] == ActionResult(True)
