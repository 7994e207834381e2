"""Tests of workflows on a cluster of engines: validation, large mapped steps, failover and manual retries."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.engine_cluster import form_cluster, owner_of
from tests.support.flows import FLOW, enqueue_call, result_of, step
from tests.support.seeds import variants
from zhero._core.dispatch.workflows.runner import STEPS_PER_ITERATION
from zhero._model.codec.for_engine import VALUES
from zhero._model.codec.records import packer
from zhero._model.codec.values import decode, encode
from zhero._model.schema.ids import NO_JOB, step_id
from zhero._model.schema.limits import FRAME_MAX_BYTES
from zhero._model.schema.messages import AppendEntries
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    NewStep,
    Refusal,
    Refused,
    RetryFailedJob,
)
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import Disposition, JobState, Outcome, Run, Status, TaskSpec
from zhero._model.schema.workflows import StepInput, StepSpec


@pytest.mark.parametrize(
    ("steps", "refusal"),
    variants(
        [
            ([], Refusal.PARAMS_INVALID),
            ([step(1, task="nobody_has_this")], Refusal.UNKNOWN_TASK),
            ([step(1, task="all")], Refusal.PARAMS_INVALID),
            ([step(1, task="tick")], Refusal.PARAMS_INVALID),
            ([step(1, task=WORKFLOW_TASK)], Refusal.PARAMS_INVALID),
            ([step(1, 2), step(2)], Refusal.PARAMS_INVALID),
            ([step(1, 1)], Refusal.PARAMS_INVALID),
            ([step(2)], Refusal.PARAMS_INVALID),
            ([step(1), step(2, inputs=(StepInput("x", (1,)),))], Refusal.PARAMS_INVALID),
            ([step(1), step(2, 1, each="x")], Refusal.PARAMS_INVALID),
            ([step(1, is_element=True)], Refusal.PARAMS_INVALID),
            ([step(1, delay_ms=-1)], Refusal.PARAMS_INVALID),
            ([step(1)] * 10_001, Refusal.TOO_LARGE),
        ],
        in_ci=[([], Refusal.PARAMS_INVALID)],
    ),
)
def test_invalid_workflow_is_refused_entirely(steps: list[NewStep], refusal: Refusal) -> None:
    cluster = form_cluster("a", specs=(FLOW, TaskSpec("tick", frequency_ms=60_000)))
    peer = cluster.peers["a"]
    answer = peer.ask_and_wait(enqueue_call(cluster, *steps)[1])
    assert isinstance(answer, Refused)
    assert answer.reason is refusal
    assert not any(log.shard.steps.jobs for log in peer.engine.status.shards)


def test_workflow_larger_than_a_frame_can_be_enqueued_only_on_the_owner() -> None:
    cluster = form_cluster("a", "b", specs=(FLOW,))
    large = [NewStep("t", encode({"x": "y" * 600_000}, "params"), StepSpec(NO_JOB, number)) for number in (1, 2)]
    owner = owner_of(cluster)
    (other,) = [peer for peer in cluster.peers.values() if peer is not owner]
    answer = other.ask_and_wait(enqueue_call(cluster, *large)[1])
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.TOO_LARGE
    assert isinstance(owner.ask_and_wait(enqueue_call(cluster, *large)[1]), Accepted)


@pytest.mark.release
def test_workflow_that_processes_a_large_list_finishes_although_the_owner_dies() -> None:
    count = 3 * STEPS_PER_ITERATION + 1

    def work(run: Run) -> tuple[Disposition, Outcome]:
        params = decode(run.params)
        value: Any = params["x"] + 1 if "x" in params else sum(params["xs"]) if "xs" in params else [*range(count)]
        return Disposition.DONE, Outcome(Status.SUCCEEDED, encode(value, "result"))

    cluster = form_cluster("a", "b", "c", specs=(FLOW,), slots=20)
    cluster.work = work
    owner = owner_of(cluster)
    flow, request = enqueue_call(
        cluster,
        step(1),
        step(2, 1, inputs=(StepInput("x", (1,)),), each="x"),
        step(3, 2, inputs=(StepInput("xs", (2,)),)),
    )
    assert isinstance(owner.ask_and_wait(request), Accepted)
    delayed = owner.engine.status.shards.delayed
    assert delayed is not None
    cluster.until(lambda: step_id(flow, 2, 0) in delayed.shard)
    assert step_id(flow, 2, count - 1) not in delayed.shard
    cluster.kill(owner.name)
    cluster.run(5_000)
    outcome = result_of(next(peer for peer in cluster.peers.values() if peer.running), flow)
    assert decode(outcome.result) == sum(range(count)) + count
    first = [item for item in cluster.started_runs if "xs" not in decode(item.run.params)]
    assert len(first) < 1.2 * count


@pytest.mark.release
def test_workflow_continues_after_an_operator_retries_a_step_whose_outcome_is_unknown() -> None:
    cluster = form_cluster("a", "b", "c", specs=(FLOW,), run_duration_ms=30_000)
    owner = owner_of(cluster)
    flow, request = enqueue_call(cluster, step(1), step(2, 1, task="once"))
    assert isinstance(owner.ask_and_wait(request), Accepted)
    cluster.run(1_000)
    for other in cluster.peers:
        if other != owner.name:
            cluster.cut(owner.name, other)
    others = [peer for peer in cluster.peers.values() if peer is not owner]
    cluster.until(lambda: any(peer.is_owner for peer in others), 120_000)
    successor = next(peer for peer in others if peer.is_owner)
    delayed, once = successor.engine.status.shards.delayed, step_id(flow, 2)
    assert delayed is not None
    cluster.until(lambda: delayed.shard.jobs.state(once) is JobState.HELD, 60_000)
    owner.running = False
    successor.ask_and_wait(RetryFailedJob(once))
    assert result_of(successor, flow).status is Status.SUCCEEDED
    assert len(cluster.runs_of([once])) == 1


def test_cleanup_step_waits_for_an_earlier_cleanup_step_that_it_depends_on() -> None:
    def work(run: Run) -> tuple[Disposition, Outcome]:
        status = Status.FAILED if run.header.step is not None and run.header.step.number == 1 else Status.SUCCEEDED
        return (Disposition.DEAD if status is Status.FAILED else Disposition.DONE), Outcome(status, b"\xc0")

    cluster = form_cluster("a", specs=(FLOW,))
    cluster.work = work
    peer = cluster.peers["a"]
    flow, request = enqueue_call(
        cluster, step(1), step(2, 1), step(3, 2, is_cleanup=True), step(4, 3, is_cleanup=True), step(5, 4)
    )
    assert isinstance(peer.ask_and_wait(request), Accepted)
    assert result_of(peer, flow).status is Status.FAILED
    ran = [item.run.header.step.number for item in cluster.started_runs if item.run.header.step is not None]
    assert ran == [1, 3, 4, 5]


@pytest.mark.parametrize(("task_ttl_ms", "kept_ms"), variants([(0, 60_000), (200_000, 200_000)], in_ci=[(0, 60_000)]))
def test_workflow_keeps_its_result_as_long_as_its_last_step_would(task_ttl_ms: int, kept_ms: int) -> None:
    cluster = form_cluster("a", specs=(TaskSpec(WORKFLOW_TASK), TaskSpec("last", result_ttl_ms=task_ttl_ms)))
    peer = cluster.peers["a"]
    flow, request = enqueue_call(cluster, step(1), step(2, 1, task="last"))
    assert isinstance(peer.ask_and_wait(request), Accepted)
    cluster.run(kept_ms - 5_000)
    assert result_of(peer, flow).status is Status.SUCCEEDED
    cluster.run(10_000)
    assert isinstance(peer.ask_and_wait(AwaitResult(flow)), Refused)


def test_cleanup_step_of_a_cancelled_workflow_runs_although_the_owner_dies() -> None:
    cluster = form_cluster("a", "b", "c", specs=(FLOW,))
    owner = owner_of(cluster)
    flow, request = enqueue_call(cluster, step(1, delay_ms=60_000), step(2, 1), step(3, is_cleanup=True, delay_ms=500))
    assert isinstance(owner.ask_and_wait(request), Accepted)
    assert owner.ask_and_wait(CancelJob(flow)) == ActionResult(True)
    cluster.kill(owner.name)
    cluster.run(70_000)
    assert [item.run.job for item in cluster.started_runs] == [step_id(flow, 3)]
    assert not any(log.shard.steps.jobs or log.shard.steps.graphs for log in owner_of(cluster).engine.status.shards)


def test_large_results_of_simultaneous_steps_are_replicated_in_frames_that_fit() -> None:
    cluster = form_cluster("a", "b", specs=(FLOW,), slots=8)
    cluster.work = lambda run: (Disposition.DONE, Outcome(Status.SUCCEEDED, encode("x" * 900_000, "result")))
    consumers = [step(number, 1, inputs=(StepInput("x", (1,)),)) for number in range(2, 8)]
    flow, request = enqueue_call(cluster, step(1), *consumers)
    assert isinstance(owner_of(cluster).ask_and_wait(request), Accepted)
    assert result_of(owner_of(cluster), flow).status is Status.SUCCEEDED
    pack, _ = packer(AppendEntries, "message")
    assert max(len(pack(message)) for message in cluster.sent(AppendEntries)) < FRAME_MAX_BYTES


# --- values -------------------------------------------------------------------------------------------------------


def test_encoded_results_are_inserted_into_arguments_unchanged() -> None:
    params = encode({"a": 1, "b": (2, 3)}, "params")
    filled = VALUES.fill(params, [("c", encode({4}, "c")), ("a", VALUES.join([encode("x", "x"), encode(None, "y")]))])
    assert decode(filled) == {"b": (2, 3), "c": {4}, "a": ["x", None]}
    assert decode(VALUES.fill(filled, [("a", encode(5, "a"))])) == {"b": (2, 3), "c": {4}, "a": 5}
    many = {f"p{number}": number for number in range(20)}
    assert decode(VALUES.fill(encode(many, "params"), [("q", encode(1, "q"))])) == {**many, "q": 1}


@pytest.mark.parametrize("collection", [[1, "two", None], (1, 2), [], {3}])
def test_encoded_collection_can_be_split_into_encoded_elements(collection: Any) -> None:
    elements = VALUES.split(encode(collection, "several"))
    assert elements is not None
    assert [decode(element) for element in elements] == list(collection)


@pytest.mark.parametrize("value", ["text", 7, None, {"a": 1}])
def test_value_that_is_not_a_collection_is_not_split(value: Any) -> None:
    assert VALUES.split(encode(value, "value")) is None
