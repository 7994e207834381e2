"""Tests of the substitutes for messages that are too large to send."""

from __future__ import annotations

from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import FRAME_MAX_BYTES
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import RunsFinished
from zhero._model.schema.requests import Accepted, ClientResponse, Refusal, Refused
from zhero._model.schema.values import Disposition, Outcome, RunReport, Status
from zhero._runtime.network.large_messages import substitute_for


def test_answer_becomes_a_refusal() -> None:
    refused = Refused(Refusal.TOO_LARGE, "the answer is too large to send")
    assert substitute_for(ClientResponse(7, Accepted([JobId(1)]), more=True)) == ClientResponse(7, refused)


def test_reports_lose_only_their_large_results() -> None:
    small, large = (
        RunReport(JobId(size), 1, Disposition.DONE, Outcome(Status.SUCCEEDED, bytes(size)))
        for size in (1, FRAME_MAX_BYTES)
    )
    message = substitute_for(RunsFinished(ShardId("own", Incarnation(NodeId(bytes(16)), 1, 0), 1), [small, large], 0))
    assert isinstance(message, RunsFinished)
    kept, replaced = message.reports
    assert kept == small
    assert replaced.outcome.status is Status.SUCCEEDED
    assert replaced.outcome.failure is not None
    assert replaced.outcome.failure.kind == "ResultTooLarge"
