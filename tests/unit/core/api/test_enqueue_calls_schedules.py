"""Tests of schedules created at runtime: the owner keeps exactly one live job for each name."""

from __future__ import annotations

import pytest

from tests.conversations.harness import Node
from tests.unit.cluster import formed
from zhero.core.schema.requests import Accepted, ActionResult, CancelJob, Enqueue, FindJob, JobList, Refusal, Refused
from zhero.core.schema.values import NO_JOB, NO_PARAMS, SCHEDULE_TASK, JobId, JobState, TaskSpec

SPEC = TaskSpec(SCHEDULE_TASK)


def put(node: Node, name: str, delay_ms: int = 1_000, follows: JobId = NO_JOB) -> JobId | Refused:
    job = node.new_id()
    call = Enqueue(SCHEDULE_TASK, [(job, NO_PARAMS)], delay_ms=delay_ms, key=name, replaces=True, follows=follows)
    answer = node.ask(call)
    assert node.ask(call) in (answer, Accepted([job]))  # Repeating the call changes nothing.
    return job if isinstance(answer, Accepted) else answer  # type: ignore[return-value]


def live(node: Node, name: str) -> list[JobId]:
    answer = node.ask(FindJob(NO_JOB, name))
    return [it.job for it in answer.jobs if it.state is not JobState.ABSENT] if isinstance(answer, JobList) else []


def test_schedule_replaces_the_one_with_the_same_name() -> None:
    node = Node(SPEC, capacity=4)
    first, other = put(node, "a"), put(node, "b")
    second = put(node, "a")
    assert (live(node, "a"), live(node, "b")) == ([second], [other])
    node.tick(1_001)
    assert set(node.started_jobs) == {second, other}
    assert first not in node.started_jobs


def test_running_schedule_job_is_replaced_by_its_successor() -> None:
    node = Node(SPEC, capacity=4)
    first = put(node, "a")
    assert isinstance(first, int)
    node.tick(1_001)
    node.started(first)
    second = put(node, "a", follows=first)
    assert live(node, "a") == [second]
    node.finished(first)
    node.tick(1_001)
    assert node.started_jobs == [second]


@pytest.mark.parametrize("how", ["changed", "removed"])
def test_successor_is_refused_after_the_schedule_changed(how: str) -> None:
    node = Node(SPEC, capacity=4)
    first = put(node, "a")
    assert isinstance(first, int)
    node.tick(1_001)
    node.started(first)
    if how == "changed":
        changed = [put(node, "a", 5_000)]
    else:
        assert node.ask(CancelJob(first)) is None  # The run report decides the answer.
        changed = []
    assert put(node, "a", follows=first) == Refused(Refusal.ALREADY_QUEUED, "a")
    node.finished(first)
    assert live(node, "a") == changed


def test_schedule_names_survive_the_death_of_the_owner() -> None:
    cluster = formed("a", "b", "c", specs=(SPEC,))
    owner = next(peer for peer in cluster.peers.values() if peer.owns)
    asker = next(peer for peer in cluster.peers.values() if not peer.owns)

    def plan() -> JobId:
        job = cluster.new_id()
        call = Enqueue(SCHEDULE_TASK, [(job, NO_PARAMS)], delay_ms=60_000, key="it", replaces=True)
        assert asker.hear(call) == Accepted([job])
        return job

    first = plan()
    cluster.run(1_000)
    cluster.kill(owner.name)
    cluster.run(10_000)
    second = plan()
    found = asker.hear(FindJob(NO_JOB, "it"))
    assert isinstance(found, JobList)
    assert [it.job for it in found.jobs] == [second]
    assert asker.hear(CancelJob(first)) != ActionResult(True)
    cluster.run(70_000)
    assert [it.run.job for it in cluster.begun] == [second]
