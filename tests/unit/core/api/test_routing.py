"""Tests of forwarded calls: any node can ask about any job, even while its primary or the owner changes."""

from __future__ import annotations

from functools import partial

import pytest

from tests.unit.cluster import TICK, Cluster, Peer, T, formed
from zhero.core.api.routing import UNSURE_MS
from zhero.core.failover.owner import VERIFY_AFTER_PAUSE_MS
from zhero.core.limits import PROFILES, Limits
from zhero.core.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    ClusterStatus,
    DiscardDeadLetter,
    Enqueue,
    FindJob,
    GetStatus,
    JobList,
    JobResult,
    Leave,
    PeerRequest,
    Refusal,
    Refused,
    RetryDeadLetter,
    StartTask,
    StopTask,
)
from zhero.core.schema.values import NO_PARAMS, Disposition, JobId, Outcome, RunReport, Status, keyed_id, occurrence_id

EACH = pytest.mark.parametrize("name", ["a", "b", "c"])
"""Make the call on each of three members: the owner, its backup, and a member that is neither."""


def three(works_ms: int | None = 20, limits: Limits | None = None) -> tuple[Cluster, Peer, Peer, Peer]:
    cluster = formed("a", "b", "c", works_ms=works_ms, limits=limits)
    a, b, c = cluster.peers.values()
    assert a.owns
    return cluster, a, b, c


# --- the owner ----------------------------------------------------------------------------------------------------


@EACH
def test_delayed_job_from_any_node_goes_to_the_owner(name: str) -> None:
    cluster, a, _, _ = three()
    peer = cluster.peers[name]
    (job,) = peer.put("t", delay_ms=1_000)
    put_at_ms = cluster.now_ms
    cluster.until(lambda: peer.answer == Accepted([job]), 100)
    assert a.engine.shards.delayed is not None
    assert job in a.engine.shards.delayed.shard
    cluster.run(3_000)
    (begun,) = cluster.runs_of([job])
    assert 1_000 < begun.at_ms - put_at_ms < 1_100
    assert peer.outcomes([job]) == {"succeeded": 1}


@EACH
def test_custom_id_is_one_job_across_all_nodes(name: str) -> None:
    cluster, _, _, _ = three()
    job = keyed_id("t", "invoice")
    call = Enqueue("t", [(job, NO_PARAMS)], keyed=True)
    for peer in cluster.peers.values():
        peer.ask(call)
    cluster.run(1_000)
    assert cluster.peers[name].hear(call) == Accepted([job], existed=True)
    cluster.run(1_000)
    assert len(cluster.runs_of([job])) == 1


@EACH
def test_any_node_can_start_and_stop_a_periodic_task(name: str) -> None:
    cluster, _, _, _ = three()
    peer = cluster.peers[name]
    peer.define(T, TICK)
    cluster.run(2_500)
    tick = Enqueue("tick", [(JobId(1), NO_PARAMS)])
    assert peer.hear(tick) == Refused(Refusal.ALREADY_QUEUED, "tick")
    assert peer.hear(StopTask("tick")) == ActionResult(True)
    assert peer.hear(StopTask("tick")) == ActionResult(False)
    assert isinstance(peer.hear(tick), Accepted)
    assert peer.hear(StopTask("tick")) == ActionResult(True)
    before = len(cluster.begun)
    cluster.run(3_000)
    assert len(cluster.begun) == before
    assert peer.hear(StartTask("tick")) == ActionResult(True)
    cluster.run(3_500)
    assert {it.peer for it in cluster.begun[before:]} == {name}
    assert len(cluster.begun) - before == 3
    assert isinstance(peer.hear(StopTask("t")), Refused)


@EACH
def test_any_node_can_await_or_cancel_the_next_occurrence(name: str) -> None:
    cluster, _, b, _ = three()
    b.define(T, TICK)
    cluster.run(1_500)
    number = max(it.run.number for it in cluster.begun if it.run.header.task == "tick") + 1
    peer = cluster.peers[name]
    ref = peer.ask(AwaitResult(occurrence_id("tick", number)))
    cluster.run(2_000)
    assert isinstance(peer.replies.get(ref), JobResult)
    number = max(it.run.number for it in cluster.begun if it.run.header.task == "tick") + 1
    assert peer.hear(CancelJob(occurrence_id("tick", number))) == ActionResult(True)
    cluster.run(3_000)
    assert number not in {it.run.number for it in cluster.begun}


def test_new_owner_answers_calls_made_while_the_old_one_died() -> None:
    cluster, _, b, c = three()
    cluster.kill("a")
    put_at_ms = cluster.now_ms
    jobs = b.put("t", 3, delay_ms=4_000) + c.put("t", 3, delay_ms=4_000)
    cluster.until(lambda: isinstance(b.answer, Accepted) and isinstance(c.answer, Accepted), 9_000)
    cluster.run(6_000)
    began = cluster.runs_of(jobs)
    assert len(began) == 6
    assert all(4_000 < it.at_ms - put_at_ms < 4_600 for it in began)  # The time spent waiting counts towards the delay.


def test_enqueue_times_out_if_the_owner_is_blocked() -> None:
    cluster, a, b, _ = three(limits=Limits(accept_timeout_ms=2_000))
    a.age_from_ms = cluster.now_ms
    (job,) = b.put("t", delay_ms=100)
    cluster.run(2_100)
    assert isinstance(b.answer, Refused)
    assert b.answer.reason is Refusal.NOT_ACCEPTED
    assert not cluster.runs_of([job])


def test_job_that_a_blocked_owner_may_have_is_not_refused() -> None:
    cluster, a, b, c = three(works_ms=60_000, limits=Limits(jobs_max=4, accept_timeout_ms=20_000))
    b.put("t", 4, delay_ms=0)
    (job,) = c.put("t", delay_ms=15_000)
    a.age_from_ms = cluster.now_ms  # The owner blocks before the call arrives, and accepts the job when it wakes up.
    cluster.until(lambda: b.owns, 9_000)
    cluster.until(lambda: c.answer is not None)
    assert c.answer == Refused(Refusal.NOT_ACCEPTED, f"{job:032x}")


def test_delayed_batch_too_large_to_forward_is_refused() -> None:
    cluster, a, b, _ = three()
    jobs = [(cluster.new_id(), bytes(100_000)) for _ in range(20)]
    answer = b.hear(Enqueue("t", jobs, delay_ms=50))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.TOO_LARGE
    assert isinstance(a.hear(Enqueue("t", jobs, delay_ms=50)), Accepted)
    assert isinstance(b.hear(Enqueue("t", jobs[:8], delay_ms=50)), Accepted)
    cluster.run(2_000)
    assert len(cluster.runs_of([job for job, _ in jobs])) == 20


def test_invalid_call_is_refused_without_forwarding() -> None:
    cluster, _, b, _ = three()
    said = len(cluster.frames)
    for call, why in (
        (Enqueue("unknown", [(JobId(1), NO_PARAMS)], delay_ms=5), Refusal.UNKNOWN_TASK),
        (Enqueue("t", [], delay_ms=5), Refusal.TOO_LARGE),
        (Enqueue("t", [(JobId(1), NO_PARAMS)], delay_ms=-1), Refusal.PARAMS_INVALID),
    ):
        b.ask(call)
        assert isinstance(b.answer, Refused)
        assert b.answer.reason is why
    assert len(cluster.frames) == said


# --- the primary of a job ---------------------------------------------------------------------------------------------


@EACH
def test_any_node_gets_a_result_before_and_after_the_finish(name: str) -> None:
    cluster, _, b, _ = three(works_ms=200)
    jobs = b.put("t", 6)
    cluster.run(20)
    peer = cluster.peers[name]
    refs = [peer.ask(AwaitResult(job)) for job in jobs]
    cluster.run(10)
    assert not any(ref in peer.replies for ref in refs)
    cluster.run(500)
    assert all(isinstance(peer.replies.get(ref), JobResult) for ref in refs)
    assert peer.outcomes(jobs) == {"succeeded": 6}


@EACH
@pytest.mark.parametrize("state", ["ready", "delayed", "running"])
def test_any_node_can_cancel_a_job(name: str, state: str) -> None:
    cluster, _, b, _ = three(works_ms=5_000)
    if state == "ready":
        for it in cluster.peers.values():
            it.do(partial(it.engine.set_capacity, 0))
        cluster.run(1_000)
    (job,) = b.put("t", delay_ms=60_000 if state == "delayed" else 0)
    cluster.run(100)
    peer = cluster.peers[name]
    assert peer.hear(CancelJob(job), 1_000) == ActionResult(True)
    assert peer.outcomes([job]) == {"cancelled": 1}
    assert peer.hear(CancelJob(job), 1_000) == ActionResult(False)
    assert len(cluster.runs_of([job])) == (state == "running")
    assert not any(it.executing for it in cluster.peers.values())


@EACH
def test_any_node_can_retry_or_discard_a_dead_letter(name: str) -> None:
    cluster, a, b, c = three(works_ms=None)
    for it in (a, c):
        it.do(partial(it.engine.set_capacity, 0))
    cluster.run(1_000)
    one, other = b.put("t", 2)
    cluster.run(20)
    failed = Outcome(Status.FAILED)
    b.do(partial(b.engine.handle_finished, [RunReport(job, 1, Disposition.DEAD, failed) for job in (one, other)]))
    peer = cluster.peers[name]
    assert peer.outcomes([one, other]) == {"failed": 2}
    assert peer.hear(RetryDeadLetter(one)) == ActionResult(True)
    assert peer.hear(DiscardDeadLetter(other)) == ActionResult(True)
    assert peer.hear(RetryDeadLetter(one)) == ActionResult(False)
    cluster.run(20)
    assert [(run.job, run.attempt, run.tries) for run in b.runs[2:]] == [(one, 2, 1)]
    answer = peer.hear(DiscardDeadLetter(other))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.UNKNOWN_JOB


@EACH
def test_any_node_can_cancel_a_broadcast(name: str) -> None:
    cluster, _, b, _ = three(works_ms=5_000)
    (job,) = b.put("all")
    cluster.run(100)
    assert len(cluster.begun) == 3
    peer = cluster.peers[name]
    assert peer.hear(CancelJob(job), 1_000) == ActionResult(True)
    answer = peer.hear(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.CANCELLED
    assert [it.outcome.status for it in answer.children or ()] == [Status.CANCELLED] * 3


@EACH
def test_unknown_job_is_refused_promptly_in_a_stable_cluster(name: str) -> None:
    cluster, _, _, _ = three()
    peer = cluster.peers[name]
    job = JobId(12345)
    for call in (AwaitResult(job), RetryDeadLetter(job), DiscardDeadLetter(job)):
        assert peer.hear(call, 50) == Refused(Refusal.UNKNOWN_JOB, f"{job:032x}")
    assert peer.hear(CancelJob(job), 50) == ActionResult(False)


def test_job_is_not_reported_unknown_during_a_failover() -> None:
    cluster, _, b, c = three(works_ms=1_000)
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
    cluster, a, b, c = three()
    jobs = b.put("t", 40)
    cluster.run(2_000)
    assert len(cluster.runs_of(jobs)) == 40
    cluster.kill("b")
    cluster.run(3_000)
    assert a.outcomes(jobs) == c.outcomes(jobs) == {"succeeded": 40}
    assert len(cluster.runs_of(jobs)) == 40


def test_blocked_member_does_not_delay_known_results() -> None:
    cluster, a, b, c = three(works_ms=10)
    (job,) = b.put("t")
    cluster.run(100)
    c.age_from_ms = cluster.now_ms
    cluster.run(2_000)
    assert isinstance(a.hear(AwaitResult(job), 100), JobResult)


@pytest.mark.parametrize("blocked_ms", [8_000, 20_000])  # Until the run has finished, and longer.
def test_moved_job_is_found_despite_a_blocked_member(blocked_ms: int) -> None:
    cluster = formed("a", "b", "c", "d", works_ms=14_000)
    a, b, c, _ = cluster.peers.values()
    a.define()
    c.define()
    (job,) = b.put("t")
    cluster.run(20)
    a.age_from_ms = cluster.now_ms
    cluster.run(3_000)
    ref = c.ask(AwaitResult(job))
    cluster.run(20)
    b.ask(Leave(1_000))
    cluster.run(blocked_ms)
    assert (ref in c.replies) is (blocked_ms == 20_000)
    a.age_from_ms = None
    cluster.run(12_000)
    answer = c.replies.get(ref)
    assert isinstance(answer, JobResult)


def test_unconfirmed_owner_checks_its_own_shard_again() -> None:
    cluster = formed("a", "b", works_ms=10)
    a, b = cluster.peers.values()
    (job,) = a.put("t", delay_ms=30_000)
    cluster.run(500)
    a.age_from_ms = b.age_from_ms = cluster.now_ms
    cluster.run(VERIFY_AFTER_PAUSE_MS + 1_000)
    a.age_from_ms = None
    a.do(a.engine.tick)
    assert a.engine.shards.delayed is not None
    assert a.engine.shards.delayed.is_frozen
    ref = a.ask(AwaitResult(job))
    cluster.run(UNSURE_MS + 5_000)
    b.age_from_ms = None
    cluster.until(lambda: ref in a.replies, 30_000)
    assert isinstance(a.replies[ref], JobResult)


def test_unrelated_death_does_not_repeat_a_result_request() -> None:
    cluster = formed("a", "b", "c", "d", works_ms=3_000)
    _, b, c, _ = cluster.peers.values()
    jobs = b.put("t", 3)
    for job in jobs:
        c.ask(AwaitResult(job))
    cluster.run(20)
    asked = len(cluster.said(PeerRequest))
    cluster.kill("d")
    cluster.run(2_000)
    assert len(cluster.said(PeerRequest)) == asked
    cluster.run(8_000)
    assert c.outcomes(jobs) == {"succeeded": 3}


def test_abandoned_request_is_withdrawn_from_the_primary() -> None:
    cluster, a, b, _ = three(works_ms=1_000)
    (job,) = b.put("t")
    cluster.run(20)
    ref = a.ask(AwaitResult(job))
    cluster.run(20)
    a.engine.abandon_call(ref)
    a.ask(GetStatus())  # This call flushes the next frame.
    cluster.run(20)
    assert AbandonRequest(cluster.said(PeerRequest)[0].ref) in cluster.said(AbandonRequest)
    cluster.run(3_000)
    assert ref not in a.replies


def test_cluster_query_is_sent_to_each_member_once() -> None:
    cluster, a, _, _ = three()
    said = len(cluster.said(PeerRequest))
    status = a.hear(GetStatus())
    assert isinstance(status, ClusterStatus)
    assert len(cluster.said(PeerRequest)) - said == 2
    assert status.unreachable == []


def test_repeated_query_ignores_earlier_answers() -> None:
    cluster, a, b, _ = three(works_ms=None)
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
    assert ([it.job for it in answer.jobs], answer.unreachable) == ([job], ["b"])


def test_job_of_a_new_member_is_not_reported_unknown() -> None:
    cluster, _, _, _ = three()
    asker, late = cluster.start("d", "a"), cluster.start("e", "b")
    late.define(T)
    cluster.until(lambda: asker.engine.has_joined)
    for told_by in ("a", "b", "c", "e"):
        cluster.cut(told_by, "d", both=False)  # Delay the gossip about the other new member.
    cluster.until(lambda: late.engine.has_joined)
    (job,) = late.put("t")
    assert "e" not in asker.view
    cluster.heal()
    ref = asker.ask(AwaitResult(job))
    cluster.until(lambda: ref in asker.replies)
    assert isinstance(asker.replies[ref], JobResult)
