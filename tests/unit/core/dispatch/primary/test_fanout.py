"""Tests of broadcasts (scope "all"): creating, skipping and finishing their child jobs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.conversations import FAILURE, ME, SUCCESS, Node
from tests.support.engine_cluster import ALL, Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.dispatch.primary.fanout import FanOut
from zhero._core.membership.member_list import MemberList
from zhero._core.replication.roles import Role
from zhero._model.schema.entries import Done
from zhero._model.schema.ids import JobId, child_job_id, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import ENCODED_NONE, NO_PARAMS
from zhero._model.schema.records import FinishedJob
from zhero._model.schema.requests import (
    ActionResult,
    AwaitResult,
    CancelJob,
    ChildResult,
    Enqueue,
    JobResult,
    RetryFailedJob,
)
from zhero._model.schema.values import JOB_LOST, Disposition, Failure, JobState, Outcome, Status, TaskSpec

CLEAN = TaskSpec("clean", "all")
SWEEP = TaskSpec("sweep", "all", frequency_ms=1000)


def result_for(node: Node, ref: int) -> JobResult:
    answer = node.answers[ref]
    assert isinstance(answer, JobResult)
    return answer


def test_broadcast_runs_once_on_each_eligible_member() -> None:
    node = Node(CLEAN, capacity=3)
    (job,) = node.enqueue("clean")
    assert node.started_jobs == [child_job_id(job, ME.incarnation.node)]
    assert node.starts[0].header.scope == "all"
    assert node.starts[0].params == b"\x80"


@pytest.mark.parametrize(
    ("disposition", "outcome", "expected"),
    [
        (Disposition.DONE, SUCCESS, Outcome(Status.SUCCEEDED, ENCODED_NONE)),
        (Disposition.DEAD, FAILURE, Outcome(Status.FAILED, b"", Failure("ValueError", "no"))),
        (Disposition.DEAD, Outcome(Status.TIMED_OUT), Outcome(Status.FAILED, failure=Failure("timed_out", ""))),
        (Disposition.CANCELLED, Outcome(Status.CANCELLED), Outcome(Status.CANCELLED)),
    ],
)
def test_broadcast_finishes_with_its_last_child_job_and_lists_each_outcome(
    disposition: Disposition, outcome: Outcome, expected: Outcome
) -> None:
    node = Node(CLEAN, capacity=1)
    (job,) = node.enqueue("clean")
    node.ask(AwaitResult(job))
    node.finished(child_job_id(job, ME.incarnation.node), disposition, outcome)
    assert result_for(node, node.last_ref) == JobResult(job, expected, [ChildResult(ME, outcome)])
    assert node.queues() == {}
    assert node.ask(AwaitResult(job)) == JobResult(job, expected, [ChildResult(ME, outcome)])


def test_member_without_slots_is_reported_as_skipped() -> None:
    node = Node(CLEAN)
    (job,) = node.enqueue("clean")
    skipped = Outcome(Status.SKIPPED)
    assert node.ask(AwaitResult(job)) == JobResult(job, skipped, [ChildResult(ME, skipped)])


def test_broadcast_waits_until_a_member_has_the_task() -> None:
    node = Node(CLEAN, TaskSpec("mail"), capacity=1)
    (job,) = node.enqueue("clean", delay_ms=100)
    node.define(TaskSpec("mail"))
    node.tick(101)
    assert node.starts == []
    assert [info.state for info in node.jobs()] == [JobState.READY]
    node.define(CLEAN)
    assert node.started_jobs == [child_job_id(job, ME.incarnation.node)]


def test_several_broadcasts_finish_when_their_child_jobs_are_reported_in_one_batch() -> None:
    node = Node(CLEAN, capacity=5)
    jobs = node.enqueue("clean", 3)
    node.report(*(node.make_report(child_job_id(job, ME.incarnation.node)) for job in jobs))
    assert node.jobs() == []
    assert all(node.ask(AwaitResult(job)) == JobResult(job, SUCCESS, [ChildResult(ME, SUCCESS)]) for job in jobs)


def test_member_skips_a_periodic_broadcast_while_it_still_runs_the_previous_broadcast() -> None:
    node = Node(SWEEP, capacity=5)
    node.tick(1001)
    (child,) = node.started_jobs
    for disposition in (Disposition.RETRY, Disposition.DONE):
        node.tick(1001)
        assert node.started_jobs in ([], [child])  # only a retry of the same child job may start
        node.finished(child, disposition, delay_ms=1500)
        node.tick(1502)
    assert node.runs[child].attempt == 2
    assert len(node.runs) == 2


def test_manually_enqueued_broadcast_waits_for_a_busy_member() -> None:
    node = Node(CLEAN, capacity=1)
    node.enqueue("clean", 3)
    assert node.queues() == {"local": 1, "global": 2}


def test_cancelling_a_broadcast_cancels_its_waiting_child_jobs() -> None:
    node = Node(CLEAN, capacity=1)
    _, second = node.enqueue("clean", 2)
    assert node.ask(CancelJob(second)) == ActionResult(True)
    assert node.stops == []
    assert node.queues() == {"local": 1}


def test_cancelling_a_broadcast_reports_a_child_job_that_keeps_running() -> None:
    node = Node(CLEAN, capacity=1)
    (job,) = node.enqueue("clean")
    child = child_job_id(job, ME.incarnation.node)
    assert node.ask(CancelJob(job)) is None
    assert node.stops == [child]
    node.cannot_stop(child)
    assert node.answers == {node.last_ref: ActionResult(True, is_running=True)}
    node.finished(child)
    assert node.answers == {}


def test_retrying_a_failed_child_job_does_not_change_the_broadcast_result() -> None:
    node = Node(CLEAN, capacity=1)
    (job,) = node.enqueue("clean")
    child = child_job_id(job, ME.incarnation.node)
    node.finished(child, Disposition.DEAD)
    before = node.ask(AwaitResult(job))
    assert node.ask(RetryFailedJob(child)) == ActionResult(True)
    node.finished(child)
    assert node.ask(AwaitResult(job)) == before
    assert node.ask(AwaitResult(child)) == JobResult(child, SUCCESS)


def test_enqueued_and_scheduled_broadcasts_do_not_cause_each_other_to_be_skipped() -> None:
    node = Node(SWEEP, capacity=5)
    node.tick(1001)
    (scheduled_child,) = node.started_jobs
    node.define(replace(SWEEP, frequency_ms=0))
    (job,) = node.enqueue("sweep", delay_ms=1)
    node.tick(2)
    # an enqueued broadcast runs although an occurrence is pending
    assert node.started_jobs == [child_job_id(job, ME.incarnation.node)]
    node.finished(scheduled_child)
    node.define(SWEEP)
    node.tick(1001)
    assert len(node.starts) == 1  # and a pending enqueued broadcast does not block an occurrence


def test_broadcast_with_a_reused_id_skips_members_that_still_run_the_earlier_broadcast() -> None:
    node = Node(replace(CLEAN, result_ttl_ms=100), capacity=5, limits=Limits(id_ttl_ms=70_000))
    job = keyed_id("clean", "march")
    child = child_job_id(job, ME.incarnation.node)
    call = Enqueue("clean", [(job, NO_PARAMS)], keyed=True)
    node.ask(call)
    node.finished(child, Disposition.DEAD)
    node.ask(RetryFailedJob(child))
    node.tick(70_000)  # the keyed id has expired, but the child of the first broadcast is still running
    node.ask(call)
    assert node.starts == []
    skipped = Outcome(Status.SKIPPED)
    assert node.ask(AwaitResult(job)) == JobResult(job, skipped, [ChildResult(ME, skipped)])
    node.finished(child)
    assert node.stats()["succeeded"] == 1


# --- members whose tasks are unknown or removed -----------------------------------------------------------------------


def statuses(peer: Peer, job: JobId) -> dict[str, Status]:
    """Wait for a broadcast to finish, and return the status of its child jobs by member name."""
    result = peer.ask_and_wait(AwaitResult(job))
    assert isinstance(result, JobResult)
    assert result.children is not None
    return {child.member.name: child.outcome.status for child in result.children}


def cluster_with_blocked_member() -> tuple[Cluster, Peer, Peer]:
    """Add "cam" to a cluster while the loop of "bob" is blocked, so that "cam" does not know bob's tasks."""
    cluster = form_cluster("ann", "bob")
    bob = cluster.peers["bob"]
    bob.blocked_since_ms = cluster.now_ms
    cam = cluster.start("cam", "ann")
    cam.run_duration_ms = 5
    cam.define(T, ALL)
    cluster.until(lambda: len(cam.member_names) == 3)
    cluster.run(3_000)
    return cluster, bob, cam


def test_broadcast_also_runs_on_a_member_that_reports_its_task_definitions_late() -> None:
    cluster, bob, cam = cluster_with_blocked_member()
    (job,) = cam.put("all")
    cluster.run(1_000)
    bob.blocked_since_ms = None
    assert statuses(cam, job) == dict.fromkeys(("ann", "bob", "cam"), Status.SUCCEEDED)


def test_broadcast_skips_a_member_that_turns_out_to_lack_the_task() -> None:
    cluster, bob, cam = cluster_with_blocked_member()
    bob.define(T)
    (job,) = cam.put("all")
    cluster.run(1_000)
    bob.blocked_since_ms = None
    assert statuses(cam, job) == {"ann": Status.SUCCEEDED, "bob": Status.SKIPPED, "cam": Status.SUCCEEDED}
    assert cam.engine.status.shards.own.shard.broadcasts == {}


@pytest.mark.parametrize(
    ("slots", "status"), variants([(4, Status.SUCCEEDED), (0, Status.SKIPPED)], in_ci=[(4, Status.SUCCEEDED)])
)
def test_broadcast_includes_a_member_with_slots_even_before_its_first_heartbeat(slots: int, status: Status) -> None:
    cluster = form_cluster("ann", "bob")
    cam = cluster.start("cam", "ann", slots=slots)
    cam.run_duration_ms, cam.next_heartbeat_ms = 5, cluster.now_ms + 500
    cam.define(T, ALL)
    ann = cluster.peers["ann"]
    cluster.until(lambda: len(ann.member_names) == 3, within_ms=400)
    (job,) = ann.put("all")
    assert statuses(ann, job) == {"ann": Status.SUCCEEDED, "bob": Status.SUCCEEDED, "cam": status}


def test_waiting_child_job_is_skipped_when_its_member_removes_the_task() -> None:
    cluster = form_cluster("ann", "bob", run_duration_ms=None, slots=1)
    ann, bob = cluster.peers.values()
    first, second = ann.put("all", 2)
    cluster.run(100)
    bob.define(T)
    cluster.run(100)
    (run,) = ann.runs
    assert run.job == child_job_id(first, ann.incarnation.node)
    assert list(ann.engine.status.shards.own.shard.broadcasts[second].finished) == [bob.incarnation]
    # This child was already assigned.
    assert bob.incarnation not in ann.engine.status.shards.own.shard.broadcasts[first].finished


def test_child_job_gets_status_lost_if_its_task_is_removed_before_a_retry() -> None:
    node = Node(CLEAN, capacity=1)
    (job,) = node.enqueue("clean")
    child = child_job_id(job, ME.incarnation.node)
    node.finished(child, Disposition.RETRY, delay_ms=100)
    node.define(TaskSpec("mail"))
    assert [info.state for info in node.jobs()] == [JobState.DELAYED]
    node.tick(101)
    lost = Outcome(Status.LOST)
    assert node.ask(AwaitResult(job)) == JobResult(
        job, Outcome(Status.FAILED, failure=JOB_LOST), [ChildResult(ME, lost)]
    )


def test_manually_retried_child_job_waits_until_its_removed_task_is_defined_again() -> None:
    node = Node(CLEAN, capacity=1)
    (job,) = node.enqueue("clean")
    child = child_job_id(job, ME.incarnation.node)
    node.finished(child, Disposition.DEAD)
    node.define(TaskSpec("mail"))
    assert node.ask(RetryFailedJob(child)) == ActionResult(True)
    assert [info.state for info in node.jobs()] == [JobState.READY]
    node.define(CLEAN)
    assert node.started_jobs == [child]  # started by the new definition


def test_broadcast_whose_last_child_finished_before_a_handoff_finishes_when_the_shard_resumes() -> None:
    node = Node(CLEAN, capacity=1)
    (job,) = node.enqueue("clean")
    log = node.engine.status.shards.own
    fanout = FanOut(MemberList(ME), node.engine.status.shards)
    log.append(Done([child_job_id(job, ME.incarnation.node)], [SUCCESS], 0))
    log.become(Role.HANDING_OFF)
    (finished,) = log.shard.endings.finished
    assert isinstance(finished, FinishedJob)
    fanout.handle_job_finished(log, finished)
    assert log.shard.jobs.state(job) is JobState.BROADCAST
    for role in (Role.VERIFYING, Role.PREPARING, Role.SERVING):
        log.become(role)
    fanout.handle_shard_resumed(log, 0)
    assert log.shard.results.outcome(job) == Outcome(Status.SUCCEEDED, ENCODED_NONE)
