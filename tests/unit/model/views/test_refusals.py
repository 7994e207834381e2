"""Tests of the conversion of refusals to exceptions."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.fake_hub import FakeHub, enqueue_all
from zhero._model.schema.ids import JobId, format_job_id
from zhero._model.schema.requests import Enqueue, GetStatus, Refusal, Refused
from zhero._model.views.refusals import error_from_refusal
from zhero._system.errors import (
    AlreadyQueued,
    JobNotFound,
    NotAccepted,
    NotReached,
    NotRunning,
    ParamsInvalid,
    QueueFull,
    TaskInvalid,
    TaskNotFound,
    ZheroError,
)


@pytest.fixture
def hub() -> FakeHub:
    return FakeHub()


@pytest.mark.parametrize(
    ("reason", "error_class"),
    [
        (Refusal.UNKNOWN_TASK, TaskNotFound),
        (Refusal.UNKNOWN_JOB, JobNotFound),
        (Refusal.ALREADY_QUEUED, AlreadyQueued),
        (Refusal.QUEUE_FULL, QueueFull),
        (Refusal.TOO_LARGE, ParamsInvalid),
        (Refusal.PARAMS_INVALID, ParamsInvalid),
        (Refusal.NOT_PERIODIC, TaskInvalid),
        (Refusal.LEAVING, NotRunning),
        (Refusal.NOT_ACCEPTED, NotAccepted),
        (Refusal.NOT_PRIMARY, NotReached),
    ],
)
def test_rejected_request_raises_the_exception_that_matches_the_reason(
    reason: Refusal, error_class: type[ZheroError], hub: FakeHub
) -> None:
    error = error_from_refusal(Refused(reason, "the {detail}"))
    assert type(error) is error_class
    assert "the {detail}" in str(error)
    hub.answers[Enqueue] = Refused(reason, "it")
    hub.answers[GetStatus] = Refused(Refusal.LEAVING, "the node is stopping")  # An unknown task asks for the names.
    with pytest.raises(error_class):
        asyncio.run(enqueue_all(hub, "tick", [{}]))


def test_every_reason_for_rejecting_a_request_has_an_exception_class() -> None:
    for reason in Refusal:
        assert isinstance(error_from_refusal(Refused(reason, "x")), ZheroError)


def test_notaccepted_error_contains_the_job_id(hub: FakeHub) -> None:
    hub.answers[Enqueue] = Refused(Refusal.NOT_ACCEPTED, "")
    with pytest.raises(NotAccepted, match="may still run") as caught:
        asyncio.run(enqueue_all(hub, "tick", [{}]))
    assert caught.value.may_run
    assert caught.value.job_id == format_job_id(JobId(1))
    assert caught.value.job_ids == (caught.value.job_id,)
    assert caught.value.job_id in str(caught.value)


def test_notaccepted_error_for_a_batch_contains_all_job_ids(hub: FakeHub) -> None:
    hub.answers[Enqueue] = Refused(Refusal.NOT_ACCEPTED, format_job_id(JobId(1)))
    with pytest.raises(NotAccepted, match=f"3 jobs, of which the first is {1:032x}") as caught:
        asyncio.run(enqueue_all(hub, "tick", [{}, {}, {}]))
    assert caught.value.job_ids == tuple(format_job_id(JobId(number)) for number in (1, 2, 3))
    assert caught.value.job_id == caught.value.job_ids[0]


def test_enqueue_error_contains_the_job_id_that_the_cluster_returned(hub: FakeHub) -> None:
    hub.answers[Enqueue] = Refused(Refusal.NOT_ACCEPTED, format_job_id(JobId(99)))
    with pytest.raises(NotAccepted) as caught:
        asyncio.run(enqueue_all(hub, "tick", [{}]))
    assert caught.value.job_ids == (format_job_id(JobId(99)),)
