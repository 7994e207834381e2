"""Tests of the transfer of waiting jobs to the owner, when a deploy gives their task a limit."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.conversations import Node
from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.limits import WORKS_MS, all_started, max_concurrency, max_starts_within, params_for, run_jobs
from tests.support.restarts import crash, restart
from tests.support.seeds import variants
from zhero._core.calls import transfers
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.ids import JobId
from zhero._model.schema.messages import JobsTransferred, TransferJobs
from zhero._model.schema.requests import (
    ActionResult,
    AwaitResult,
    CancelJob,
    JobResult,
    Leave,
    PauseJobs,
    RetryFailedJob,
)
from zhero._model.schema.values import Disposition, TaskSpec

FREE = TaskSpec("call")
ONE = TaskSpec("call", limits=(LimitSpec("call()", running=1),))
ORDERED = TaskSpec("call", limits=(LimitSpec("call()", running=1, in_order=True),))


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfers, "BATCH_COUNT", 4)


def paused_cluster(names: str = "abc", *, disks: bool = False) -> Cluster:
    """Return a cluster in which the jobs of the task "call" have no limits, and wait until `resume` is called."""
    cluster = form_cluster(*names, specs=(FREE,), run_duration_ms=WORKS_MS, disks=disks)
    assert cluster.peers["a"].ask_and_wait(PauseJobs("call")) == ActionResult(True)
    return cluster


def resume(peer: Peer) -> None:
    assert peer.ask_and_wait(PauseJobs("call", is_lifted=True)) == ActionResult(True)


def deploy(cluster: Cluster, spec: TaskSpec) -> None:
    for peer in cluster.peers.values():
        if peer.running:
            peer.define(T, spec)


def started(cluster: Cluster, jobs: list[JobId]) -> list[JobId]:
    return [item.run.job for item in cluster.runs_of(jobs)]


def test_added_limit_applies_to_the_waiting_jobs_of_all_nodes() -> None:
    cluster = paused_cluster()
    jobs = [job for peer in cluster.peers.values() for job in peer.put("call", 10)]
    cluster.run(100)
    cluster.peers["c"].define(T, ONE)  # the first node of a rolling deploy
    cluster.run(100)
    resume(cluster.peers["a"])
    assert cluster.peers["b"].outcomes(jobs) == {"succeeded": 30}
    assert max_concurrency(cluster.runs_of(jobs)) == 1
    assert not cluster.repeated_jobs(jobs)


def test_added_rate_applies_to_each_key_of_the_waiting_jobs() -> None:
    cluster = paused_cluster()
    jobs = {key: cluster.peers[name].put("call", 5, params=params_for(key)) for key, name in enumerate("bc")}
    deploy(cluster, TaskSpec("call", limits=(LimitSpec("call(customer)", by="customer", starts=2, per_ms=1_000),)))
    resume(cluster.peers["a"])
    assert cluster.peers["a"].outcomes([*jobs[0], *jobs[1]]) == {"succeeded": 10}
    assert [max_starts_within(cluster.runs_of(group), 1_000) for group in jobs.values()] == [2, 2]
    assert max_starts_within(cluster.runs_of([*jobs[0], *jobs[1]]), 1_000) == 4


def test_waiting_jobs_of_another_node_keep_their_order() -> None:
    cluster = paused_cluster()
    jobs = cluster.peers["c"].put("call", 30)
    deploy(cluster, ORDERED)
    resume(cluster.peers["a"])
    assert cluster.peers["a"].outcomes(jobs) == {"succeeded": 30}
    assert started(cluster, jobs) == jobs


def test_new_job_does_not_overtake_the_jobs_from_before_a_restart() -> None:
    cluster = form_cluster("a", specs=(FREE,), disks=True)
    cluster.peers["a"].do(lambda now_ms: cluster.peers["a"].engine.executor.set_capacity(0, now_ms))
    jobs = cluster.peers["a"].put("call", 30)
    cluster.run(100)
    crash(cluster, "a")
    peer = restart(cluster, "a", specs=(ORDERED,))
    jobs += peer.put("call")
    assert peer.outcomes(jobs) == {"succeeded": 31}
    assert started(cluster, jobs) == jobs


def test_retry_keeps_its_due_time_and_attempt() -> None:
    node = Node(FREE, capacity=8)
    (job,) = node.enqueue("call")
    node.finished(job, Disposition.RETRY, delay_ms=60_000)
    node.define(ORDERED)
    later = node.enqueue("call")
    node.tick(59_000)
    assert all_started(node) == [job]
    node.tick(1_001)
    assert (node.runs[job].attempt, node.runs[job].tries) == (2, 2)
    assert run_jobs(node, 2, first=1) == [job, *later]


def test_retried_failed_jobs_obey_an_added_limit() -> None:
    node = Node(FREE, capacity=8)
    jobs = node.enqueue("call", 3)
    for job in jobs:
        node.finished(job, Disposition.DEAD)
    node.define(ONE)
    for job in jobs:
        assert node.ask(RetryFailedJob(job)) == ActionResult(True)
    assert all_started(node) == [*jobs, jobs[0]]
    assert run_jobs(node, 3, first=3) == jobs


@pytest.mark.parametrize("caller", variants("abc", in_ci=["a"]))
def test_caller_that_waits_for_a_result_follows_the_job(caller: str) -> None:
    cluster = paused_cluster()
    (job,) = cluster.peers["c"].put("call")
    cluster.run(100)
    peer = cluster.peers[caller]
    peer.ask(AwaitResult(job))
    cluster.run(10_000)
    deploy(cluster, ONE)
    cluster.run(100)
    resume(next(other for other in cluster.peers.values() if other is not peer))
    cluster.until(lambda: peer.answer is not None)
    assert isinstance(peer.answer, JobResult)


@pytest.mark.parametrize("delay_ms", variants(range(8), in_ci=[0]))
def test_job_that_is_cancelled_during_its_transfer_never_runs(delay_ms: int) -> None:
    cluster = paused_cluster()
    (job,) = cluster.peers["c"].put("call")
    cluster.run(100)
    deploy(cluster, ONE)
    cluster.run(delay_ms)
    assert cluster.peers["c"].ask_and_wait(CancelJob(job)) == ActionResult(True)
    resume(cluster.peers["a"])
    cluster.run(5_000)
    assert cluster.runs_of([job]) == []


@pytest.mark.parametrize("message", variants([TransferJobs, JobsTransferred], in_ci=[TransferJobs]))
@pytest.mark.parametrize("fault", variants(["kill", "leave"], in_ci=["kill"]))
@pytest.mark.parametrize("victim", variants(["a", "d"], in_ci=["a"]))
def test_each_job_runs_once_if_a_node_stops_during_a_transfer(victim: str, fault: str, message: type) -> None:
    cluster = paused_cluster("abcd")
    assert cluster.peers["a"].is_owner
    jobs = cluster.peers["d"].put("call", 20)
    cluster.run(100)
    deploy(cluster, ONE)
    cluster.until(lambda: bool(cluster.sent(message)))
    if fault == "kill":
        cluster.kill(victim)
    else:
        cluster.peers[victim].ask(Leave(5_000))
    for name in "bc":  # the deploy is rolled back, so only the log shows that the owner may have the jobs
        cluster.peers[name].define(T, replace(FREE, version=1))
    cluster.run(5_000)
    resume(cluster.peers["b"])
    assert cluster.peers["b"].outcomes(jobs) == {"succeeded": 20}
    assert sorted(started(cluster, jobs)) == jobs


@pytest.mark.parametrize("message", variants([TransferJobs, JobsTransferred], in_ci=[TransferJobs]))
def test_each_job_runs_once_if_all_nodes_restart_during_a_transfer(message: type) -> None:
    cluster = paused_cluster("ab", disks=True)
    jobs = cluster.peers["b"].put("call", 20)
    cluster.run(100)
    deploy(cluster, ONE)
    cluster.until(lambda: bool(cluster.sent(message)))
    crash(cluster, "a", "b")
    restart(cluster, "a", specs=(FREE,))
    peer = restart(cluster, "b", "a", specs=(FREE,))
    cluster.run(5_000)
    peer.ask_and_wait(PauseJobs("call", is_lifted=True))
    assert peer.outcomes(jobs) == {"succeeded": 20}
    assert sorted(started(cluster, jobs)) == jobs
