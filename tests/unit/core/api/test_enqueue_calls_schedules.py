"""Tests of schedules created at runtime: the owner keeps exactly one live job for each name."""

from __future__ import annotations

import pytest

from tests.conversations.harness import Node
from tests.unit.engine_cluster import form_cluster
from zhero.core.schema.ids import NO_JOB, JobId
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import Accepted, ActionResult, CancelJob, Enqueue, FindJob, JobList, Refusal, Refused
from zhero.core.schema.schedules import SCHEDULE_TASK
from zhero.core.schema.values import JobState, TaskSpec

SPEC = TaskSpec(SCHEDULE_TASK)


def enqueue_schedule(node: Node, name: str, delay_ms: int = 1_000, follows: JobId = NO_JOB) -> JobId | Refused:
    job = node.new_id()
    call = Enqueue(SCHEDULE_TASK, [(job, NO_PARAMS)], delay_ms=delay_ms, key=name, replaces=True, follows=follows)
    answer = node.ask(call)
    assert node.ask(call) in (answer, Accepted([job]))  # Repeating the call changes nothing.
    return job if isinstance(answer, Accepted) else answer  # type: ignore[return-value]


def live_jobs(node: Node, name: str) -> list[JobId]:
    answer = node.ask(FindJob(NO_JOB, name))
    return (
        [info.job for info in answer.jobs if info.state is not JobState.ABSENT] if isinstance(answer, JobList) else []
    )


def test_new_schedule_replaces_the_schedule_that_has_the_same_name() -> None:
    node = Node(SPEC, capacity=4)
    first, other = enqueue_schedule(node, "a"), enqueue_schedule(node, "b")
    second = enqueue_schedule(node, "a")
    assert (live_jobs(node, "a"), live_jobs(node, "b")) == ([second], [other])
    node.tick(1_001)
    assert set(node.started_jobs) == {second, other}
    assert first not in node.started_jobs


def test_scheduled_job_can_enqueue_its_next_run_while_it_is_running() -> None:
    node = Node(SPEC, capacity=4)
    first = enqueue_schedule(node, "a")
    assert isinstance(first, int)
    node.tick(1_001)
    node.started(first)
    second = enqueue_schedule(node, "a", follows=first)
    assert live_jobs(node, "a") == [second]
    node.finished(first)
    node.tick(1_001)
    assert node.started_jobs == [second]


@pytest.mark.parametrize("change", ["changed", "removed"])
def test_scheduled_job_cannot_enqueue_its_next_run_after_the_schedule_has_changed(change: str) -> None:
    node = Node(SPEC, capacity=4)
    first = enqueue_schedule(node, "a")
    assert isinstance(first, int)
    node.tick(1_001)
    node.started(first)
    if change == "changed":
        changed = [enqueue_schedule(node, "a", 5_000)]
    else:
        assert node.ask(CancelJob(first)) is None  # The run report decides the answer.
        changed = []
    assert enqueue_schedule(node, "a", follows=first) == Refused(Refusal.ALREADY_QUEUED, "a")
    node.finished(first)
    assert live_jobs(node, "a") == changed


def test_schedule_can_still_be_replaced_by_name_after_the_leader_dies() -> None:
    cluster = form_cluster("a", "b", "c", specs=(SPEC,))
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    caller = next(peer for peer in cluster.peers.values() if not peer.is_owner)

    def create_schedule() -> JobId:
        job = cluster.new_id()
        call = Enqueue(SCHEDULE_TASK, [(job, NO_PARAMS)], delay_ms=60_000, key="it", replaces=True)
        assert caller.ask_and_wait(call) == Accepted([job])
        return job

    first = create_schedule()
    cluster.run(1_000)
    cluster.kill(owner.name)
    cluster.run(10_000)
    second = create_schedule()
    found = caller.ask_and_wait(FindJob(NO_JOB, "it"))
    assert isinstance(found, JobList)
    assert [info.job for info in found.jobs] == [second]
    assert caller.ask_and_wait(CancelJob(first)) != ActionResult(True)
    cluster.run(70_000)
    assert [info.run.job for info in cluster.started_runs] == [second]
