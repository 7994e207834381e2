"""Tests of job assignment in a cluster: load follows slots, no primary is starved, and idle nodes send nothing."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial

import pytest

from tests.support.engine_cluster import T, form_cluster
from zhero._core.dispatch.primary.assignment_checks import CHECK_MS
from zhero._core.replication.readiness import Readiness
from zhero._model.schema.effects import Persist
from zhero._model.schema.entries import Assigned, Put
from zhero._model.schema.limits import PROFILES, STUCK_AFTER_MS, Limits
from zhero._model.schema.messages import (
    ActiveAssignments,
    AppendEntries,
    AssignJobs,
    CheckAssignments,
    ReturnJobs,
    WindowUpdate,
)
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, ActionResult, CancelJob, CountJobs, Enqueue, JobCounts, Leave
from zhero._model.schema.values import TaskSpec
from zhero._model.schema.waits import Blocker


@pytest.mark.parametrize("works_ms", [1, 5, 30, 300])
def test_workers_get_equal_shares_of_a_batch_of_short_or_long_jobs(works_ms: int) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=works_ms)
    jobs = cluster.peers["a"].put("t", 300)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 300, 60_000)
    shares = cluster.runs_by_peer(jobs)
    assert all(0.25 * 300 <= shares[name] <= 0.42 * 300 for name in "abc"), shares
    assert not cluster.repeated_jobs(jobs)


def test_job_that_runs_longer_than_every_timeout_is_not_repeated() -> None:
    timeouts = (*asdict(PROFILES["lan"]).values(), Limits().accept_timeout_ms, STUCK_AFTER_MS)
    cluster = form_cluster("a", "b", run_duration_ms=2 * max(timeouts), slots=2)
    jobs = cluster.peers["a"].put("t", 4)
    cluster.run(100)
    assert cluster.runs_by_peer(jobs) == {"a": 2, "b": 2}
    assert cluster.peers["a"].outcomes(jobs, 3 * max(timeouts)) == {"succeeded": 4}
    assert not cluster.repeated_jobs(jobs)


@pytest.mark.slow
@pytest.mark.parametrize("primary", ["a", "b", "c"])
@pytest.mark.parametrize("works_ms", [3, 100])
def test_workers_receive_jobs_in_proportion_to_their_number_of_slots(primary: str, works_ms: int) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=works_ms)
    for name, slots in (("a", 1), ("b", 2), ("c", 4)):
        peer = cluster.peers[name]
        peer.do(partial(peer.engine.executor.set_capacity, slots))
    cluster.run(1_000)
    jobs = cluster.peers[primary].put("t", 350)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 350, 60_000)
    shares = cluster.runs_by_peer(jobs)
    assert 30 <= shares["a"] <= 75, shares
    assert 70 <= shares["b"] <= 130, shares
    assert 160 <= shares["c"] <= 250, shares


def test_node_without_slots_assigns_all_jobs_to_others() -> None:
    cluster = form_cluster("a", "b", "c")
    a = cluster.peers["a"]
    a.do(partial(a.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    jobs = a.put("t", 50)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 50)
    assert set(cluster.runs_by_peer(jobs)) == {"b", "c"}


def test_worker_gets_only_tasks_that_it_defines() -> None:
    cluster = form_cluster("a", "b", "c")
    b = cluster.peers["b"]
    b.define(T, TaskSpec("rare"))
    cluster.run(1_000)
    jobs = cluster.peers["a"].put("rare", 20)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 20)
    assert set(cluster.runs_by_peer(jobs)) == {"b"}


def test_worker_never_holds_more_jobs_than_slots() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=50)
    for peer in cluster.peers.values():
        peer.put("t", 60)
    for _ in range(300):
        cluster.run(5)
        assert all(len(peer.executing) <= 4 for peer in cluster.peers.values())


def test_job_returned_by_a_full_worker_does_not_use_an_attempt() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=200)
    everything = [job for peer in cluster.peers.values() for job in peer.put("t", 12)]  # each node floods the others
    cluster.until(lambda: len(cluster.runs_of(everything)) == 36)
    assert cluster.sent(ReturnJobs)
    assert {item.run.attempt for item in cluster.runs_of(everything)} == {1}
    assert cluster.peers["a"].outcomes(everything) == {"succeeded": 36}


@pytest.mark.parametrize("successor", ["b", "c"])
def test_job_rejected_by_a_worker_during_a_handoff_keeps_its_attempt_number(successor: str) -> None:
    cluster = form_cluster(*sorted("abc", key=lambda name: (name != "a", name != successor)))
    a, b, c = (cluster.peers[name] for name in "abc")
    a.do(partial(a.engine.executor.set_capacity, 0))
    c.define()
    cluster.run(1_100)
    b.do(partial(b.engine.executor.set_capacity, 0))
    (job,) = a.put("t")
    cluster.run(3)
    assert cluster.sent(ReturnJobs)
    a.ask(Leave(5_000))  # the returned job arrives while the shard is frozen
    cluster.run(20)
    b.do(partial(b.engine.executor.set_capacity, 4))
    cluster.until(lambda: bool(cluster.runs_of([job])), 2 * CHECK_MS + 1_000)
    (started,) = cluster.runs_of([job])
    assert (started.peer, started.run.attempt) == ("b", 1)


def test_large_backlog_on_one_node_does_not_starve_a_job_from_another_node() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=100)
    a, b = cluster.peers["a"], cluster.peers["b"]
    b.do(partial(b.engine.executor.set_capacity, 0))  # so that its job must run on another node
    cluster.run(1_000)
    a.put("t", 1_000)
    cluster.run(500)
    (job,) = b.put("t")
    cluster.until(lambda: bool(cluster.runs_of([job])), 1_000)


def test_two_primaries_with_large_backlogs_share_the_slots() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    jobs_of_a, jobs_of_b = cluster.peers["a"].put("t", 600), cluster.peers["b"].put("t", 600)
    cluster.run(1_500)
    ran = len(cluster.runs_of(jobs_of_a)), len(cluster.runs_of(jobs_of_b))
    assert 0.3 < ran[0] / sum(ran) < 0.7, ran
    assert sum(ran) > 12 * 1_500 / 22 * 0.7  # and the slots stay busy


@pytest.mark.parametrize("works_ms", [1, 40])
def test_slots_are_not_idle_while_jobs_wait(works_ms: int) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=works_ms)
    jobs = cluster.peers["a"].put("t", 600)
    started_at_ms = cluster.now_ms
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 600, 60_000)
    ideal_ms = 600 / 12 * (works_ms + 1)
    assert cluster.now_ms - started_at_ms < 2.5 * ideal_ms + 200


def test_new_member_immediately_gets_a_waiting_job() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000, slots=1)
    jobs = cluster.peers["b"].put("t", 4)
    cluster.run(3_000)
    assert len(cluster.runs_of(jobs)) == 3
    late = cluster.start("d", "a", slots=1)  # "b" learns of it through "a", well before the next heartbeats
    late.run_duration_ms = 60_000
    late.define(T)
    cluster.run(20)
    assert cluster.runs_of(jobs)[-1].peer == "d"


def test_new_member_takes_its_share_of_a_backlog() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=50)
    jobs = cluster.peers["a"].put("t", 400)
    cluster.run(300)
    late = cluster.start("c", "a")
    late.run_duration_ms = 50
    late.define(T)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 400, 30_000)
    assert cluster.runs_by_peer(jobs)["c"] > 50
    assert not cluster.repeated_jobs(jobs)


def test_worker_gets_no_jobs_while_its_event_loop_is_blocked() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=5)
    b = cluster.peers["b"]
    b.blocked_since_ms = cluster.now_ms
    cluster.run(2_000)
    jobs = cluster.peers["a"].put("t", 60)
    cluster.run(3_000)
    assert cluster.runs_by_peer(jobs)["b"] == 0
    assert len(cluster.runs_of(jobs)) == 60


def test_cluster_sends_only_heartbeats_after_all_jobs_have_finished() -> None:
    cluster = form_cluster("a", "b", "c")
    for peer in cluster.peers.values():
        peer.put("t", 100)
    cluster.run(20_000)
    assert len(cluster.started_runs) == 300
    frame_count = len(cluster.frames)
    cluster.run(60_000)
    assert len(cluster.frames) == frame_count


def test_no_flow_control_messages_are_sent_while_all_workers_have_capacity() -> None:
    cluster = form_cluster("a", "b", "c")
    before = len(cluster.frames)
    jobs = cluster.peers["a"].put("t", 6)
    cluster.run(1_000)
    assert len(cluster.runs_of(jobs)) == 6
    assert not cluster.sent(WindowUpdate)
    assert len(cluster.sent(AssignJobs)) <= 4
    assert len(cluster.frames) - before < 40


def test_cancelling_a_job_stops_its_remote_run() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=60_000)
    a, b = cluster.peers["a"], cluster.peers["b"]
    jobs = a.put("t", 8)
    cluster.run(100)
    assert isinstance(a.answer, Accepted)
    remote_job = next(iter(b.executing))
    assert a.ask_and_wait(CancelJob(remote_job)) == ActionResult(True)
    assert remote_job not in b.executing
    assert a.outcomes([remote_job]) == {"cancelled": 1}
    counted = a.ask_and_wait(CountJobs())
    assert isinstance(counted, JobCounts)
    assert counted.queues["processing"] == len(jobs) - 1


def test_jobs_enqueued_together_are_sent_in_one_network_frame() -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    a.do(partial(a.engine.executor.set_capacity, 0))  # so that its jobs must run on another node
    cluster.run(1_000)
    frame_counts = [len(cluster.frames)]
    jobs = [cluster.new_id() for _ in range(100)]
    calls = [Enqueue("t", [(job, NO_PARAMS)]) for job in jobs]
    a.do_batch([partial(a.engine.call, 10_000 + n, call, more=True) for n, call in enumerate(calls)])
    frame_counts.append(len(cluster.frames))
    assert frame_counts[1] - frame_counts[0] == 1
    (entries,) = [item for item in cluster.frames[-1].reliable if isinstance(item, AppendEntries)]
    assert [type(entry) for entry in entries.entries] == [Put] * 100 + [Assigned]
    (assignment,) = cluster.sent(AssignJobs)[-1:]
    assert assignment is cluster.frames[-1].reliable[-1]  # the assignment follows the log entries
    cluster.until(lambda: all(10_000 + n in a.replies for n in range(100)), 10)
    assert b.outcomes(jobs) == {"succeeded": 100}


def test_busy_worker_rarely_has_to_reject_at_most_once_jobs() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=5)
    for name, slots in (("a", 0), ("b", 0), ("c", 1)):
        peer = cluster.peers[name]
        peer.do(partial(peer.engine.executor.set_capacity, slots))
    cluster.run(1_000)
    cluster.frames.clear()
    jobs = cluster.peers["a"].put("once", 20) + cluster.peers["b"].put("once", 20)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 40, 60_000)
    assert not cluster.repeated_jobs(jobs)
    assert len(cluster.sent(WindowUpdate)) <= 40
    assert len(cluster.sent(ReturnJobs)) <= 2  # only before flow control started


@pytest.mark.parametrize("is_unconfirmed", [False, True])
@pytest.mark.parametrize("worker", ["a", "b"])
def test_primary_does_not_ask_a_worker_about_jobs_that_were_not_yet_sent(
    monkeypatch: pytest.MonkeyPatch, worker: str, is_unconfirmed: bool
) -> None:
    cluster = form_cluster("a", "b", run_duration_ms=5, slots=0, disks=True)
    primary, worker_peer = cluster.peers["a"], cluster.peers[worker]
    (job,) = primary.put("once")
    cluster.until(lambda: isinstance(primary.answer, Accepted))
    unwritten: list[Persist] = []
    with monkeypatch.context() as disk:
        disk.setattr(primary, "_persist", unwritten.append)
        worker_peer.do(partial(worker_peer.engine.executor.set_capacity, 4))
        cluster.run(3 * CHECK_MS)
    assert unwritten
    with monkeypatch.context() as view:
        if is_unconfirmed:
            stalled = primary.engine._parts.readiness
            view.setattr(Readiness, "why_not_start", property(lambda item: Blocker.STALL if item is stalled else None))
            primary.engine._pending_work.cluster = True  # as a real process pause would do
            primary.do(primary.engine.tick)
        for persist in unwritten:
            primary._persist(persist)
        if is_unconfirmed:
            cluster.run(3 * CHECK_MS)
            assert not cluster.runs_of([job])
    primary.do(primary.engine.tick)
    cluster.run(3 * CHECK_MS)
    (started,) = cluster.runs_of([job])
    assert (started.peer, started.run.attempt) == (worker, 1)
    assert primary.outcomes([job]) == {"succeeded": 1}
    assert not cluster.sent(CheckAssignments)


def test_worker_rejects_jobs_from_a_primary_whose_shard_is_being_taken_over() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a, b, c = cluster.peers.values()
    a.do(partial(a.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    shard_id = a.engine.status.shards.own.id
    b.engine._parts.worker.primary_changes.answer_recovery_query(
        c.incarnation, shard_id, ActiveAssignments(1, [], None, False)
    )  # pyright: ignore[reportPrivateUsage]
    jobs = a.put("t", 20)
    cluster.run(1_000)
    assert cluster.sent(ReturnJobs)
    assert cluster.runs_by_peer(jobs) == {"c": 20}
