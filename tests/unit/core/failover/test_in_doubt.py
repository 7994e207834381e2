"""Jobs in doubt: no other node starts the waiting at-most-once jobs of an unreachable primary."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import ONCE, Cluster, Peer, form_cluster
from zhero._model.schema.events import JobFinished, UnconfirmedRunsHeld
from zhero._model.schema.gossip import MemberUpdates
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import MemberState, MemberUpdate
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import ActionResult, CancelJob, FindJob, JobList, RetryFailedJob
from zhero._model.schema.values import JobState


def partition(cluster: Cluster, *alone: str) -> None:
    """Cut the given nodes off from all others."""
    for one in alone:
        for other in cluster.peers:
            if other not in alone:
                cluster.cut(one, other)


def remove_capacity(cluster: Cluster, *names: str) -> None:
    """Set the capacity of the given nodes to zero."""
    for name in names:
        peer = cluster.peers[name]
        peer.do(partial(peer.engine.executor.set_capacity, 0))
    cluster.run(1_000)


def restore_capacity(cluster: Cluster) -> None:
    for peer in cluster.peers.values():
        peer.do(partial(peer.engine.executor.set_capacity, 4))


def taken_over(cluster: Cluster, count: int) -> tuple[Peer, list[JobId]]:
    """Enqueue at-most-once jobs on `a` and isolate it. Return the node that takes them over, and the jobs."""
    remove_capacity(cluster, *cluster.peers)
    jobs = cluster.peers["a"].put("once", count)
    cluster.run(500)
    partition(cluster, "a")
    cluster.until(lambda: any(peer.events_of(UnconfirmedRunsHeld) for peer in cluster.peers.values()), 60_000)
    (successor,) = [peer for peer in cluster.peers.values() if peer.events_of(UnconfirmedRunsHeld)]
    restore_capacity(cluster)
    cluster.run(2_000)
    return successor, jobs


def state(peer: Peer, job: JobId) -> JobState | None:
    """Return the state that a lookup of the job reports."""
    answer = peer.ask_and_wait(FindJob(job))
    assert isinstance(answer, JobList)
    return answer.jobs[0].state if answer.jobs else None


def test_backup_does_not_start_at_most_once_jobs_during_a_network_partition() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20, specs=(replace(ONCE, result_ttl_ms=3_600_000),))
    successor, jobs = taken_over(cluster, 20)
    assert successor.events_of(UnconfirmedRunsHeld) == [UnconfirmedRunsHeld("a", 20)]
    cluster.run(60_000)
    assert {started.peer for started in cluster.runs_of(jobs)} == {"a"}
    cluster.heal()
    cluster.run(60_000)
    assert len(cluster.runs_of(jobs)) == 20
    for peer in cluster.peers.values():
        assert peer.outcomes(jobs) == {"succeeded": 20}


def test_unstarted_at_most_once_jobs_run_after_their_unreachable_primary_returns() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a = cluster.peers["a"]
    remove_capacity(cluster, "a", "b", "c")
    jobs = a.put("once", 20)
    cluster.run(500)
    partition(cluster, "a")
    cluster.run(60_000)
    assert not cluster.runs_of(jobs)
    cluster.heal()
    restore_capacity(cluster)
    cluster.run(60_000)
    assert len(cluster.runs_of(jobs)) == 20
    assert a.outcomes(jobs) == {"succeeded": 20}


def test_operator_can_retry_or_cancel_jobs_that_may_already_have_started() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    remove_capacity(cluster, "a", "b", "c")
    one, other, third = cluster.peers["a"].put("once", 3)
    cluster.run(500)
    cluster.peers["a"].stopped = True  # as after a power failure: connects are not even refused
    cluster.run(60_000)
    restore_capacity(cluster)
    cluster.run(5_000)
    (successor,) = [peer for peer in cluster.peers.values() if peer.events_of(UnconfirmedRunsHeld)]
    assert not cluster.runs_of([one, other, third])
    assert state(successor, one) is JobState.HELD
    assert successor.ask_and_wait(RetryFailedJob(one)) == ActionResult(True)
    assert successor.ask_and_wait(CancelJob(other)) == ActionResult(True)
    cluster.run(1_000)
    assert successor.outcomes([one, other]) == {"succeeded": 1, "cancelled": 1}
    assert state(successor, third) is JobState.HELD


@pytest.mark.release
def test_at_most_once_jobs_stay_held_if_the_primary_restarts_without_data() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    remove_capacity(cluster, "a", "b", "c")
    jobs = cluster.peers["a"].put("once", 3)
    cluster.run(500)
    cluster.peers["a"].stopped = True
    cluster.run(60_000)
    (successor,) = [peer for peer in cluster.peers.values() if peer.events_of(UnconfirmedRunsHeld)]
    restore_capacity(cluster)
    node = cluster.peers["a"].incarnation.node
    cluster.peers["a"].running = False
    cluster.start("a", "b", "c", node=node)
    cluster.run(60_000)
    assert [state(successor, job) for job in jobs] == [JobState.HELD] * 3
    assert not cluster.runs_of(jobs)


def test_member_that_rejoins_is_not_assumed_to_have_crashed() -> None:
    """A process that rejoins may have started jobs while it was unreachable."""
    cluster = form_cluster("a", "b", "c")
    a, b = cluster.peers["a"], cluster.peers["b"]
    before = a.incarnation
    dead = MemberUpdate(a.engine.status.me, MemberState.DEAD, 0, 1)
    a.do(lambda now_ms: a.engine.receive(Frame(b.incarnation, before, [MemberUpdates([dead])]), now_ms))
    cluster.run(2_000)
    assert a.incarnation != before
    member_list = b.engine._parts.members  # pyright: ignore[reportPrivateUsage]
    assert before in member_list.departed
    assert not member_list.has_stopped_for_certain(before)
    last = a.incarnation
    cluster.kill("a")
    cluster.run(2_000)
    assert member_list.has_stopped_for_certain(last)


@pytest.mark.release
def test_job_that_its_primary_finished_long_ago_is_not_reported_as_lost() -> None:
    cluster = form_cluster("a", "b", "c", limits=Limits(id_ttl_ms=1_000))
    successor, (job,) = taken_over(cluster, 1)
    cluster.run(130_000)  # The primary runs the job, and its result and its id expire.
    assert len(cluster.runs_of([job])) == 1
    cluster.heal()
    cluster.until(lambda: successor.engine.status.shards.find_job(job) is None, 90_000)
    assert not [event for event in successor.events_of(JobFinished) if event.job == job]


def replicate_jobs() -> tuple[Cluster, list[JobId]]:
    """Return a cluster in which `a` has waiting at-most-once jobs, and `b` has their replica."""
    cluster = form_cluster("a", "b")
    remove_capacity(cluster, "a", "b")
    jobs = cluster.peers["a"].put("once", 3)
    cluster.run(500)
    return cluster, jobs


def run_alone_and_crash(cluster: Cluster, jobs: list[JobId]) -> None:
    a = cluster.peers["a"]
    cluster.until(lambda: a.member_names == ["a"], 60_000)
    a.do(partial(a.engine.executor.set_capacity, 4))
    cluster.until(lambda: len(cluster.runs_of(jobs)) == len(jobs))
    cluster.kill("a")
    cluster.heal()


def assert_held_by_backup(cluster: Cluster, jobs: list[JobId]) -> None:
    b = cluster.peers["b"]
    b.do(partial(b.engine.executor.set_capacity, 4))
    cluster.run(60_000)
    assert cluster.repeated_jobs(jobs) == set()
    assert b.events_of(UnconfirmedRunsHeld) == [UnconfirmedRunsHeld("a", len(jobs))]


def test_paused_backup_does_not_repeat_the_jobs_of_a_primary_that_has_crashed_meanwhile() -> None:
    cluster, jobs = replicate_jobs()
    b = cluster.peers["b"]
    b.stopped = True
    run_alone_and_crash(cluster, jobs)
    b.inbox.clear()
    b.stopped = False
    assert_held_by_backup(cluster, jobs)


def test_delayed_frame_does_not_prove_that_a_crashed_primary_was_in_contact() -> None:
    cluster, jobs = replicate_jobs()
    a, b = cluster.peers.values()
    cluster.cut("b", "a", both=False)
    cluster.run(2_000)  # With this head start, `a` declares `b` dead first.
    cluster.cut("a", "b")
    run_alone_and_crash(cluster, jobs)
    assert "a" in b.member_names
    b.do(partial(b.engine.receive, Frame(a.incarnation, b.incarnation, [])))
    assert_held_by_backup(cluster, jobs)


def test_backup_that_could_only_receive_does_not_repeat_the_jobs_of_its_crashed_primary() -> None:
    cluster, jobs = replicate_jobs()
    cluster.cut("b", "a", both=False)
    run_alone_and_crash(cluster, jobs)
    assert_held_by_backup(cluster, jobs)
