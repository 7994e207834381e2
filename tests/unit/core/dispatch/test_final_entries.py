"""Tests of `on_failure`: the handler's job exists if and only if the failure is recorded."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._core.shard.shard import Shard
from zhero._model.codec.values import decode, encode
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.ids import failure_job_id, format_job_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import CancelJob, GetStats, PauseJobs, RetryFailedJob
from zhero._model.schema.values import (
    FAILURE_PARAMETERS,
    SUCCEEDED,
    Disposition,
    Failure,
    FailureHandler,
    Outcome,
    Status,
    TaskSpec,
)

NOTIFY = TaskSpec("notify", priority=7)
CHARGE = TaskSpec("charge", on_failure=FailureHandler("notify", FAILURE_PARAMETERS))
FAILED = Outcome(Status.FAILED, failure=Failure("ValueError", "no luck", "Traceback: " + "x" * 70_000))


def failing_cluster(*names, spec=CHARGE, **options):
    cluster = form_cluster(*names, specs=(spec, NOTIFY), **options)
    cluster.work = lambda run: (
        (Disposition.DEAD, FAILED) if run.header.task == "charge" else (Disposition.DONE, SUCCEEDED)
    )
    return cluster


def handler_runs(cluster):
    return [started.run for started in cluster.started_runs if started.run.header.task == "notify"]


def test_handler_receives_the_failed_job_and_is_counted():
    cluster = failing_cluster("a", "b", spec=replace(CHARGE, sensitive=("card",)))
    (job,) = cluster.peers["a"].put("charge", params=encode({"card": "4111"}, "params"))
    cluster.run(500)
    (run,) = handler_runs(cluster)
    assert decode(run.params) == {
        "job_id": format_job_id(job),
        "task": "charge",
        "arguments": {"card": "4111"},
        "error": "ValueError: no luck",
        "traceback": FAILED.failure.traceback,
    }
    assert (run.header.priority, run.header.sensitive) == (7, ("arguments",))
    counters = cluster.peers["a"].ask_and_wait(GetStats()).tasks["notify"]
    assert (counters["enqueued"], counters["succeeded"]) == (1, 1)


def test_every_prefix_of_the_log_has_both_the_failure_and_the_handler_or_neither():
    cluster = failing_cluster("a", "b")
    a, entries = cluster.peers["a"], []
    a.engine.status.shards.own.on_append = lambda index, entry: entries.append(entry)
    (job,) = a.put("charge")
    cluster.run(500)
    replica, handler, states = (
        Shard("own", a.incarnation, 1, Limits(), can_dispatch=False),
        failure_job_id(job, 1),
        set(),
    )
    for entry in entries:
        replica.apply(entry)
        states.add((job in replica.dead, handler in replica or handler in replica.results))
    assert states == {(False, False), (True, True)}


@pytest.mark.parametrize("after_ms", variants(range(1, 16), in_ci=[1]))
def test_handler_runs_whenever_the_primary_is_killed(after_ms):
    cluster = failing_cluster("a", "b", "c")
    cluster.peers["a"].put("charge", 3)
    cluster.until(lambda: cluster.peers["a"].answer is not None)
    cluster.run(after_ms)
    cluster.kill("a")
    cluster.run(10_000)
    assert len({decode(run.params)["job_id"] for run in handler_runs(cluster)}) == 3


def test_handler_runs_when_an_at_most_once_job_dies_with_its_worker():
    cluster = failing_cluster("a", "b", "c", spec=replace(CHARGE, once=True), run_duration_ms=20_000)
    jobs = cluster.peers["a"].put("charge")
    cluster.run(500)
    cluster.kill(cluster.runs_of(jobs)[0].peer)
    cluster.run(10_000)
    assert [decode(run.params)["error"][:8] for run in handler_runs(cluster)] == ["JobLost:"]


def test_handler_runs_again_for_a_retried_failed_job_but_not_for_a_cancelled_job():
    cluster = failing_cluster("a", run_duration_ms=100)
    a = cluster.peers["a"]
    failed, cancelled = a.put("charge", 2)
    a.ask_and_wait(CancelJob(cancelled))
    cluster.run(500)
    a.ask_and_wait(RetryFailedJob(failed))
    cluster.run(500)
    assert [decode(run.params)["job_id"] for run in handler_runs(cluster)] == [format_job_id(failed)] * 2


def test_each_expiry_of_a_retried_job_gets_its_own_handler_job():
    spec = replace(CHARGE, unique=UniqueRule(then="replace"), expires_ms=100)
    cluster = failing_cluster("a", spec=spec)
    a = cluster.peers["a"]
    (job,) = a.put("charge")
    cluster.run(500)
    a.ask_and_wait(PauseJobs("charge"))
    for _ in range(2):
        a.ask_and_wait(RetryFailedJob(job))
        a.put("charge")  # The replacement gives the job a new deadline.
        cluster.run(500)
    assert len({run.job for run in handler_runs(cluster)}) == 3
