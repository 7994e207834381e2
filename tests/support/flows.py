"""Enqueueing workflows in a cluster of engines."""

from __future__ import annotations

from typing import Any

from tests.support.engine_cluster import Cluster, Peer
from zhero._model.codec.values import encode
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.requests import (
    AwaitResult,
    Enqueue,
    JobResult,
    NewStep,
)
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import Outcome, TaskSpec
from zhero._model.schema.workflows import StepSpec

FLOW = TaskSpec(WORKFLOW_TASK, result_ttl_ms=3_600_000)


def step(number: int, *needs: int, task: str = "t", **fields: Any) -> NewStep:
    return NewStep(task, encode({}, "params"), StepSpec(NO_JOB, number, needs, **fields))


def enqueue_call(cluster: Cluster, *steps: NewStep, **fields: Any) -> tuple[JobId, Enqueue]:
    flow = cluster.new_id()
    return flow, Enqueue(WORKFLOW_TASK, [(flow, encode({"flow": "f"}, "params"))], steps=[*steps], **fields)


def result_of(peer: Peer, flow: JobId) -> Outcome:
    answer = peer.ask_and_wait(AwaitResult(flow), 120_000)
    assert isinstance(answer, JobResult), answer
    return answer.outcome
