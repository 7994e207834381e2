"""Calls to a node that has not joined yet are queued, within limits."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.engine_cluster import Cluster, T, form_cluster
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    AwaitResult,
    Call,
    CountJobs,
    Enqueue,
    GetStats,
    GetStatus,
    ListJobs,
    Refusal,
    Refused,
    StopTask,
)


@pytest.mark.parametrize(
    "limits",
    [Limits(jobs_max=10), Limits(jobs_max_bytes=10), Limits(waiters_max_count=5)],
    ids=["jobs", "bytes", "calls"],
)
def test_number_of_calls_queued_before_the_node_joins_is_limited(limits: Limits) -> None:
    cluster = Cluster(limits)
    a = cluster.start("a", "absent")
    a.define(T)
    for number in range(5):
        a.ask(Enqueue("t", [(JobId(2 * number + 1), NO_PARAMS), (JobId(2 * number + 2), NO_PARAMS)]))
        assert a.answer is None
    a.ask(Enqueue("t", [(JobId(99), NO_PARAMS)]))
    assert isinstance(a.answer, Refused)
    assert a.answer.reason is Refusal.QUEUE_FULL


@pytest.mark.parametrize("call", [StopTask("t" * 1_000_000), Enqueue("t" * 1_000_000, [(JobId(1), NO_PARAMS)])])
def test_node_that_has_not_joined_yet_rejects_a_very_long_task_name(call: Call) -> None:
    a = Cluster().start("a", "absent")
    a.ask(call)
    assert isinstance(a.answer, Refused)
    assert a.answer.reason is Refusal.UNKNOWN_TASK
    assert len(a.answer.detail) < 1_000


def test_jobs_enqueued_during_startup_stop_counting_toward_the_job_limit_once_finished() -> None:
    cluster = Cluster(Limits(jobs_max=10, solo_after_ms=1_000))
    a = cluster.start("a", "absent")
    a.define(T)
    a.run_duration_ms = 1
    jobs = a.put("t", 10)
    a.ask(AwaitResult(jobs[0]))
    cluster.run(3_000)
    assert a.outcomes(jobs) == {"succeeded": 10}
    assert a.outcomes(a.put("t", 10)) == {"succeeded": 10}


@pytest.mark.parametrize("call", [GetStatus(), CountJobs(), GetStats(), ListJobs()], ids=repr)
def test_query_waits_for_the_join(call: Call) -> None:
    cluster = form_cluster("a", slots=0)
    cluster.peers["a"].put("t", 3)
    expected: Any = cluster.peers["a"].ask_and_wait(call)
    answer: Any = cluster.start("b", "a").ask_and_wait(call)
    assert answer.unreachable == []
    for name in ("queues", "totals", "total"):
        assert getattr(answer, name, None) == getattr(expected, name, None)


@pytest.mark.parametrize("call", [GetStatus(), CountJobs(), GetStats(), ListJobs()], ids=repr)
def test_node_that_cannot_join_states_that_its_answer_is_incomplete(call: Call) -> None:
    a = Cluster(Limits(solo_after_ms=60_000)).start("a", "absent")
    answer: Any = a.ask_and_wait(call)
    assert answer.unreachable == ["the cluster (a has not joined it yet)"]
