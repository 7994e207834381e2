"""Tests of forwarded calls: any node can ask about any job, even while its primary or the owner changes."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import TICK, Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.calls.absence import UNSURE_MS
from zhero._core.failover.owner import VERIFY_AFTER_PAUSE_MS
from zhero._core.replication.roles import Role
from zhero._model.schema.ids import JobId, keyed_id, occurrence_id
from zhero._model.schema.limits import PROFILES, Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    ClusterStatus,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    GetStatus,
    JobList,
    JobResult,
    Leave,
    PeerRequest,
    Refusal,
    Refused,
    RetryFailedJob,
    StartTask,
    StopTask,
)
from zhero._model.schema.values import Disposition, Outcome, RunReport, Status

ON_EACH_MEMBER = pytest.mark.parametrize("name", ["a", "b", "c"])
"""Make the call on each of three members: the owner, its backup, and a member that is neither."""


def three_members(run_duration_ms: int | None = 20, limits: Limits | None = None) -> tuple[Cluster, Peer, Peer, Peer]:
    cluster = form_cluster("a", "b", "c", run_duration_ms=run_duration_ms, limits=limits)
    a, b, c = cluster.peers.values()
    assert a.is_owner
    return cluster, a, b, c


# --- the owner ----------------------------------------------------------------------------------------------------


@ON_EACH_MEMBER
def test_delayed_job_enqueued_on_any_node_is_stored_on_the_owner(name: str) -> None:
    cluster, a, _, _ = three_members()
    peer = cluster.peers[name]
    (job,) = peer.put("t", delay_ms=1_000)
    put_at_ms = cluster.now_ms
    cluster.until(lambda: peer.answer == Accepted([job]), 100)
    assert a.engine.status.shards.delayed is not None
    assert job in a.engine.status.shards.delayed.shard
    cluster.run(3_000)
    (started,) = cluster.runs_of([job])
    assert 1_000 < started.at_ms - put_at_ms < 1_100
    assert peer.outcomes([job]) == {"succeeded": 1}


@ON_EACH_MEMBER
def test_same_custom_id_creates_one_job_across_all_nodes(name: str) -> None:
    cluster, _, _, _ = three_members()
    job = keyed_id("t", "invoice")
    call = Enqueue("t", [(job, NO_PARAMS)], keyed=True)
    for peer in cluster.peers.values():
        peer.ask(call)
    cluster.run(1_000)
    assert cluster.peers[name].ask_and_wait(call) == Accepted([job], existed=True)
    cluster.run(1_000)
    assert len(cluster.runs_of([job])) == 1


@ON_EACH_MEMBER
def test_any_node_can_start_and_stop_a_periodic_task(name: str) -> None:
    cluster, _, _, _ = three_members()
    peer = cluster.peers[name]
    peer.define(T, TICK)
    cluster.run(2_500)
    tick = Enqueue("tick", [(JobId(1), NO_PARAMS)])
    assert peer.ask_and_wait(tick) == Refused(Refusal.ALREADY_QUEUED, "tick")
    assert peer.ask_and_wait(StopTask("tick")) == ActionResult(True)
    assert peer.ask_and_wait(StopTask("tick")) == ActionResult(False)
    assert isinstance(peer.ask_and_wait(tick), Accepted)
    assert peer.ask_and_wait(StopTask("tick")) == ActionResult(True)
    before = len(cluster.started_runs)
    cluster.run(3_000)
    assert len(cluster.started_runs) == before
    assert peer.ask_and_wait(StartTask("tick")) == ActionResult(True)
    cluster.run(3_500)
    assert {item.peer for item in cluster.started_runs[before:]} == {name}
    assert len(cluster.started_runs) - before == 3
    assert isinstance(peer.ask_and_wait(StopTask("t")), Refused)


@ON_EACH_MEMBER
def test_any_node_can_await_or_cancel_the_next_scheduled_run(name: str) -> None:
    cluster, _, b, _ = three_members()
    b.define(T, TICK)
    cluster.run(1_500)
    number = max(item.run.number for item in cluster.started_runs if item.run.header.task == "tick") + 1
    peer = cluster.peers[name]
    ref = peer.ask(AwaitResult(occurrence_id("tick", number)))
    cluster.run(2_000)
    assert isinstance(peer.replies.get(ref), JobResult)
    number = max(item.run.number for item in cluster.started_runs if item.run.header.task == "tick") + 1
    assert peer.ask_and_wait(CancelJob(occurrence_id("tick", number))) == ActionResult(True)
    cluster.run(3_000)
    assert number not in {item.run.number for item in cluster.started_runs}


def test_new_owner_answers_calls_that_were_made_during_the_failover() -> None:
    cluster, _, b, c = three_members()
    cluster.kill("a")
    put_at_ms = cluster.now_ms
    jobs = b.put("t", 3, delay_ms=4_000) + c.put("t", 3, delay_ms=4_000)
    cluster.until(lambda: isinstance(b.answer, Accepted) and isinstance(c.answer, Accepted), 9_000)
    cluster.run(6_000)
    started_runs = cluster.runs_of(jobs)
    assert len(started_runs) == 6
    # The time spent waiting counts towards the delay.
    assert all(4_000 < item.at_ms - put_at_ms < 4_600 for item in started_runs)


def test_enqueuing_a_delayed_job_times_out_if_the_owner_is_stalled() -> None:
    cluster, a, b, _ = three_members(limits=Limits(accept_timeout_ms=2_000))
    a.blocked_since_ms = cluster.now_ms
    (job,) = b.put("t", delay_ms=100)
    cluster.run(2_100)
    assert isinstance(b.answer, Refused)
    assert b.answer.reason is Refusal.NOT_ACCEPTED
    assert not cluster.runs_of([job])


def test_enqueue_call_fails_if_the_owner_stalls_before_confirming_the_job() -> None:
    cluster, a, b, c = three_members(run_duration_ms=60_000, limits=Limits(jobs_max=4, accept_timeout_ms=20_000))
    b.put("t", 4, delay_ms=0)
    (job,) = c.put("t", delay_ms=15_000)
    # The owner blocks before the call arrives, and accepts the job when it wakes up.
    a.blocked_since_ms = cluster.now_ms
    cluster.until(lambda: b.is_owner, 9_000)
    cluster.until(lambda: c.answer is not None)
    assert c.answer == Refused(Refusal.NOT_ACCEPTED, f"{job:032x}")


def test_delayed_jobs_are_refused_if_the_batch_exceeds_the_message_size_limit() -> None:
    cluster, a, b, _ = three_members()
    jobs = [(cluster.new_id(), bytes(100_000)) for _ in range(20)]
    answer = b.ask_and_wait(Enqueue("t", jobs, delay_ms=50))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.TOO_LARGE
    assert isinstance(a.ask_and_wait(Enqueue("t", jobs, delay_ms=50)), Accepted)
    assert isinstance(b.ask_and_wait(Enqueue("t", jobs[:8], delay_ms=50)), Accepted)
    cluster.run(2_000)
    assert len(cluster.runs_of([job for job, _ in jobs])) == 20


def test_invalid_call_is_refused_without_forwarding() -> None:
    cluster, _, b, _ = three_members()
    sent_count = len(cluster.frames)
    for call, reason in (
        (Enqueue("unknown", [(JobId(1), NO_PARAMS)], delay_ms=5), Refusal.UNKNOWN_TASK),
        (Enqueue("t", [], delay_ms=5), Refusal.TOO_LARGE),
        (Enqueue("t", [(JobId(1), NO_PARAMS)], delay_ms=-1), Refusal.PARAMS_INVALID),
    ):
        b.ask(call)
        assert isinstance(b.answer, Refused)
        assert b.answer.reason is reason
    assert len(cluster.frames) == sent_count


# --- the primary of a job ---------------------------------------------------------------------------------------------


@ON_EACH_MEMBER
def test_any_node_can_request_a_result_before_or_after_the_job_finishes(name: str) -> None:
    cluster, _, b, _ = three_members(run_duration_ms=200)
    jobs = b.put("t", 6)
    cluster.run(20)
    peer = cluster.peers[name]
    refs = [peer.ask(AwaitResult(job)) for job in jobs]
    cluster.run(10)
    assert not any(ref in peer.replies for ref in refs)
    cluster.run(500)
    assert all(isinstance(peer.replies.get(ref), JobResult) for ref in refs)
    assert peer.outcomes(jobs) == {"succeeded": 6}


@ON_EACH_MEMBER
@pytest.mark.parametrize("state", variants(["ready", "delayed", "running"], in_ci=["ready"]))
def test_any_node_can_cancel_a_job(name: str, state: str) -> None:
    cluster, _, b, _ = three_members(run_duration_ms=5_000)
    if state == "ready":
        for item in cluster.peers.values():
            item.do(partial(item.engine.executor.set_capacity, 0))
        cluster.run(1_000)
    (job,) = b.put("t", delay_ms=60_000 if state == "delayed" else 0)
    cluster.run(100)
    peer = cluster.peers[name]
    assert peer.ask_and_wait(CancelJob(job), 1_000) == ActionResult(True)
    assert peer.outcomes([job]) == {"cancelled": 1}
    assert peer.ask_and_wait(CancelJob(job), 1_000) == ActionResult(False)
    assert len(cluster.runs_of([job])) == (state == "running")
    assert not any(item.executing for item in cluster.peers.values())


@ON_EACH_MEMBER
def test_any_node_can_retry_or_discard_a_failed_job(name: str) -> None:
    cluster, a, b, c = three_members(run_duration_ms=None)
    for item in (a, c):
        item.do(partial(item.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    one, other = b.put("t", 2)
    cluster.run(20)
    failed = Outcome(Status.FAILED)
    b.do(
        partial(
            b.engine.executor.handle_finished, [RunReport(job, 1, Disposition.DEAD, failed) for job in (one, other)]
        )
    )
    peer = cluster.peers[name]
    assert peer.outcomes([one, other]) == {"failed": 2}
    assert peer.ask_and_wait(RetryFailedJob(one)) == ActionResult(True)
    assert peer.ask_and_wait(DiscardFailedJob(other)) == ActionResult(True)
    assert peer.ask_and_wait(RetryFailedJob(one)) == ActionResult(False)
    cluster.run(20)
    assert [(run.job, run.attempt, run.tries) for run in b.runs[2:]] == [(one, 2, 1)]
    answer = peer.ask_and_wait(DiscardFailedJob(other))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.UNKNOWN_JOB


@ON_EACH_MEMBER
def test_any_node_can_cancel_a_broadcast(name: str) -> None:
    cluster, _, b, _ = three_members(run_duration_ms=5_000)
    (job,) = b.put("all")
    cluster.run(100)
    assert len(cluster.started_runs) == 3
    peer = cluster.peers[name]
    assert peer.ask_and_wait(CancelJob(job), 1_000) == ActionResult(True)
    answer = peer.ask_and_wait(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.CANCELLED
    assert [item.outcome.status for item in answer.children or ()] == [Status.CANCELLED] * 3


@ON_EACH_MEMBER
def test_calls_about_an_unknown_job_are_refused_promptly_in_a_stable_cluster(name: str) -> None:
    cluster, _, _, _ = three_members()
    peer = cluster.peers[name]
    job = JobId(12345)
    for call in (AwaitResult(job), RetryFailedJob(job), DiscardFailedJob(job)):
        assert peer.ask_and_wait(call, 50) == Refused(Refusal.UNKNOWN_JOB, f"{job:032x}")
    assert peer.ask_and_wait(CancelJob(job), 50) == ActionResult(False, is_unknown_job=True)


def test_job_is_not_reported_unknown_during_a_failover() -> None:
    cluster, _, b, c = three_members(run_duration_ms=1_000)
    (job,) = b.put("t")
    cluster.run(20)
    cluster.kill("b")
    ref = c.ask(AwaitResult(job))
    cluster.run(300)
    assert ref not in c.replies
    cluster.run(8_000)
    answer = c.replies.get(ref)
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.SUCCEEDED


def test_results_survive_the_death_of_their_primary() -> None:
    cluster, a, b, c = three_members()
    jobs = b.put("t", 40)
    cluster.run(2_000)
    assert len(cluster.runs_of(jobs)) == 40
    cluster.kill("b")
    cluster.run(3_000)
    assert a.outcomes(jobs) == c.outcomes(jobs) == {"succeeded": 40}
    assert len(cluster.runs_of(jobs)) == 40


def test_stalled_member_does_not_delay_results_that_other_members_have() -> None:
    cluster, a, b, c = three_members(run_duration_ms=10)
    (job,) = b.put("t")
    cluster.run(100)
    c.blocked_since_ms = cluster.now_ms
    cluster.run(2_000)
    assert isinstance(a.ask_and_wait(AwaitResult(job), 100), JobResult)


@pytest.mark.parametrize(
    "blocked_ms", variants([8_000, 20_000], in_ci=[20_000])
)  # Until the run has finished, and longer.
def test_caller_gets_the_result_after_the_primary_leaves_while_another_member_is_stalled(blocked_ms: int) -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=14_000)
    a, b, c, _ = cluster.peers.values()
    a.define()
    c.define()
    (job,) = b.put("t")
    cluster.run(20)
    a.blocked_since_ms = cluster.now_ms
    cluster.run(3_000)
    ref = c.ask(AwaitResult(job))
    cluster.run(20)
    b.ask(Leave(1_000))
    cluster.run(blocked_ms)
    assert (ref in c.replies) is (blocked_ms == 20_000)
    a.blocked_since_ms = None
    cluster.run(12_000)
    answer = c.replies.get(ref)
    assert isinstance(answer, JobResult)


def test_owner_answers_a_result_request_after_it_recovers_from_a_stall() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=10)
    a, b = cluster.peers.values()
    (job,) = a.put("t", delay_ms=30_000)
    cluster.run(500)
    a.blocked_since_ms = b.blocked_since_ms = cluster.now_ms
    cluster.run(VERIFY_AFTER_PAUSE_MS + 1_000)
    a.blocked_since_ms = None
    a.do(a.engine.tick)
    assert a.engine.status.shards.delayed is not None
    assert a.engine.status.shards.delayed.role is not Role.SERVING
    ref = a.ask(AwaitResult(job))
    cluster.run(UNSURE_MS + 5_000)
    b.blocked_since_ms = None
    cluster.until(lambda: ref in a.replies, 30_000)
    assert isinstance(a.replies[ref], JobResult)


def test_result_request_is_not_resent_when_an_unrelated_member_dies() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=3_000)
    _, b, c, _ = cluster.peers.values()
    jobs = b.put("t", 3)
    for job in jobs:
        c.ask(AwaitResult(job))
    cluster.run(20)
    request_count = len(cluster.sent(PeerRequest))
    cluster.kill("d")
    cluster.run(2_000)
    assert len(cluster.sent(PeerRequest)) == request_count
    cluster.run(8_000)
    assert c.outcomes(jobs) == {"succeeded": 3}


def test_primary_is_notified_when_a_caller_stops_waiting_for_a_result() -> None:
    cluster, a, b, _ = three_members(run_duration_ms=1_000)
    (job,) = b.put("t")
    cluster.run(20)
    ref = a.ask(AwaitResult(job))
    cluster.run(20)
    a.engine.abandon_call(ref)
    a.ask(GetStatus())  # This call flushes the next frame.
    cluster.run(20)
    assert AbandonRequest(cluster.sent(PeerRequest)[0].ref) in cluster.sent(AbandonRequest)
    cluster.run(3_000)
    assert ref not in a.replies


def test_cluster_query_is_sent_to_each_member_once() -> None:
    cluster, a, _, _ = three_members()
    sent_count = len(cluster.sent(PeerRequest))
    status = a.ask_and_wait(GetStatus())
    assert isinstance(status, ClusterStatus)
    assert len(cluster.sent(PeerRequest)) - sent_count == 2
    assert status.unreachable == []


def test_repeated_query_does_not_reuse_the_replies_to_the_earlier_query() -> None:
    cluster, a, b, _ = three_members(run_duration_ms=None)
    job = cluster.new_id()
    b.stopped = True  # Its answer is late.
    find = partial(a.engine.call, 1_000, FindJob(job))
    a.do(find)
    cluster.run(500)
    a.ask(Enqueue("t", [(job, NO_PARAMS)]))
    a.do(find)
    cluster.until(lambda: 1_000 in a.replies, PROFILES["lan"].answer_ms - 400)
    answer = a.replies[1_000]
    assert isinstance(answer, JobList)
    assert ([item.job for item in answer.jobs], answer.unreachable) == ([job], ["b"])


def test_caller_gets_the_result_of_a_job_enqueued_on_a_newly_joined_member() -> None:
    cluster, _, _, _ = three_members()
    caller, late = cluster.start("d", "a"), cluster.start("e", "b")
    late.define(T)
    cluster.until(lambda: caller.engine.status.has_joined)
    for sender in ("a", "b", "c", "e"):
        cluster.cut(sender, "d", both=False)  # Delay the gossip about the other new member.
    cluster.until(lambda: late.engine.status.has_joined)
    (job,) = late.put("t")
    assert "e" not in caller.member_names
    cluster.heal()
    ref = caller.ask(AwaitResult(job))
    cluster.until(lambda: ref in caller.replies)
    assert isinstance(caller.replies[ref], JobResult)
