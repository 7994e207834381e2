"""Tests of `expires` in a cluster of engines."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._core.dispatch.primary.expiry import EXPIRED_PER_ITERATION
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.requests import AwaitResult, GetStats, GetStatus, Leave, PauseJobs, RetryFailedJob
from zhero._model.schema.values import Disposition, Failure, Outcome, RunReport, Status, TaskSpec, interrupted_report

CODE = TaskSpec("send_code", expires_ms=1_000)
FAILED = Outcome(Status.FAILED, failure=Failure("OSError", "refused"))


@pytest.mark.parametrize("limits", [(), (LimitSpec("one", 1, in_order=True),)])
def test_jobs_that_wait_too_long_expire_and_are_counted_but_are_no_failed_jobs(limits):
    cluster = form_cluster("a", slots=1, run_duration_ms=600, specs=(replace(CODE, limits=limits),))
    a = cluster.peers["a"]
    count = 2 * EXPIRED_PER_ITERATION + 10
    jobs = a.put("send_code", count)
    cluster.run(1_300)
    assert len(cluster.runs_of(jobs)) == 2
    counters = a.ask_and_wait(GetStats()).tasks["send_code"]
    assert (counters["succeeded"], counters["expired"], counters["dead"]) == (2, count - 2, 0)
    assert a.ask_and_wait(GetStatus()).dead == 0
    assert a.outcomes(a.put("send_code")) == {"succeeded": 1}


def test_deadline_counts_from_the_due_time_and_travels_with_the_assignment():
    cluster = form_cluster("a", "b", specs=(CODE,))
    jobs = cluster.peers["a"].put("send_code", 4, delay_ms=5_000)
    assert cluster.peers["a"].outcomes(jobs) == {"succeeded": 4}
    assert all(950 < started.run.expires_in_ms <= 1_000 for started in cluster.runs_of(jobs))


def test_paused_job_expires_on_time_under_a_new_primary_with_another_clock():
    spec = replace(CODE, expires_ms=10_000)
    cluster = form_cluster("a", "b", specs=(spec,), clock_offset_ms={"b": 3_600_000})
    a, b = cluster.peers.values()
    a.ask_and_wait(PauseJobs("send_code"))
    enqueued_at_ms, jobs = cluster.now_ms, a.put("send_code")
    cluster.run(100)
    cluster.kill("a")
    cluster.run(5_000)
    assert b.outcomes(jobs) == {"expired": 1}
    assert 10_000 <= cluster.now_ms - enqueued_at_ms < 10_100


@pytest.mark.parametrize("fault", variants(["kill", "stop"], in_ci=["kill"]))
def test_job_that_has_started_in_time_runs_again_after_its_deadline(fault):
    cluster = form_cluster("a", "b", "c", run_duration_ms=8_000, specs=(CODE,))
    jobs = cluster.peers["a"].put("send_code")
    cluster.run(2_000)
    worker = cluster.runs_of(jobs)[0].peer
    if fault == "kill":
        cluster.kill(worker)
    else:
        cluster.peers[worker].ask_and_wait(Leave(1_000))
    cluster.run(3_000)
    assert cluster.peers["b" if worker == "a" else "a"].outcomes(jobs) == {"succeeded": 1}


def test_job_that_a_stopping_worker_postpones_unstarted_still_expires():
    cluster = form_cluster("a", run_duration_ms=None, specs=(CODE,))
    a = cluster.peers["a"]
    jobs = a.put("send_code")
    report = replace(interrupted_report(a.runs[0], has_started=False), delay_ms=5_000)
    a.do(partial(a.engine.executor.handle_finished, [report]))
    assert a.outcomes(jobs) == {"expired": 1}


def test_retry_that_a_stopping_worker_postpones_unstarted_keeps_the_last_error():
    cluster = form_cluster("a", run_duration_ms=None, specs=(CODE,))
    a = cluster.peers["a"]
    (job,) = a.put("send_code")
    a.do(partial(a.engine.executor.handle_finished, [RunReport(job, 1, Disposition.RETRY, FAILED)]))
    cluster.run(100)
    report = replace(interrupted_report(a.runs[-1], has_started=False), delay_ms=5_000)
    a.do(partial(a.engine.executor.handle_finished, [report]))
    assert a.ask_and_wait(AwaitResult(job)).outcome.failure.message.endswith("OSError: refused")
    assert a.ask_and_wait(GetStatus()).dead == 1


def test_retry_after_the_deadline_fails_with_the_last_error():
    cluster = form_cluster("a", run_duration_ms=400, specs=(CODE,))
    cluster.work = lambda run: (Disposition.RETRY, FAILED)
    jobs = cluster.peers["a"].put("send_code")
    outcome = cluster.peers["a"].ask_and_wait(AwaitResult(jobs[0])).outcome
    assert (outcome.status, outcome.failure.kind) == (Status.FAILED, "JobExpired")
    assert cluster.peers["a"].ask_and_wait(GetStatus()).dead == 1
    assert outcome.failure.message.endswith("OSError: refused")
    assert len(cluster.runs_of(jobs)) == 3


def test_failed_job_that_an_operator_retries_does_not_expire():
    cluster = form_cluster("a", specs=(CODE,))
    cluster.work = lambda run: (Disposition.DEAD, FAILED)
    jobs = cluster.peers["a"].put("send_code")
    cluster.run(5_000)
    cluster.peers["a"].ask_and_wait(RetryFailedJob(jobs[0]))
    cluster.run(100)
    assert len(cluster.runs_of(jobs)) == 2


def test_replacing_a_unique_job_renews_its_deadline():
    cluster = form_cluster("a", specs=(replace(CODE, unique=UniqueRule(then="replace")),))
    a = cluster.peers["a"]
    a.ask_and_wait(PauseJobs("send_code"))
    jobs = a.put("send_code")
    for _ in range(3):
        cluster.run(800)
        a.put("send_code")
    a.ask_and_wait(PauseJobs("send_code", is_lifted=True))
    assert a.outcomes(jobs) == {"succeeded": 1}


def test_schedule_continues_after_its_runs_have_expired():
    cluster = form_cluster("a", slots=1, run_duration_ms=10, specs=(replace(CODE, frequency_ms=2_000),))
    a = cluster.peers["a"]
    a.run_duration_ms = 10_000
    a.put("t")
    cluster.run(9_000)
    a.run_duration_ms = 10
    before = a.ask_and_wait(GetStats()).tasks["send_code"]
    cluster.run(6_000)
    assert before["expired"] >= 2
    assert a.ask_and_wait(GetStats()).tasks["send_code"]["succeeded"] >= before["succeeded"] + 2
