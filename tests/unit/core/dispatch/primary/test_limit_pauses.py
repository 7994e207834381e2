"""Tests of the pauses that `TooMany` sets on limits."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.conversations import Node
from tests.support.engine_cluster import Cluster, form_cluster
from tests.support.limits import params_for
from tests.support.restarts import crash, restart
from tests.support.seeds import variants
from zhero._core.dispatch.primary.limit_pauses import limits_to_pause
from zhero._core.journal import writer
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import ALL_TASKS, LimitSpec
from zhero._model.schema.events import TaskPaused
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ActionResult, ClusterStatus, GetStatus, PauseJobs
from zhero._model.schema.values import Disposition, Outcome, RunReport, Status, TaskSpec
from zhero._model.views.redaction import HIDDEN

HOUR_MS = 3_600_000
EVERYTHING = LimitSpec(ALL_TASKS, 8)
OWN = LimitSpec("sync()", 5)
SHARED = LimitSpec("api", 10)
PER_CUSTOMER = LimitSpec("sync(customer)", 2, "customer")
SYNC = TaskSpec("sync", limits=(SHARED, PER_CUSTOMER, EVERYTHING))


def with_rate(limit: LimitSpec) -> LimitSpec:
    return replace(limit, starts=100, per_ms=1_000)


def too_many(node: Node, job: JobId, delay_ms: int = HOUR_MS) -> None:
    node.report(replace(node.make_report(job, Disposition.SNOOZE, delay_ms=delay_ms), pauses_limits=True))


@pytest.mark.parametrize(
    ("limits", "paused"),
    [
        ((EVERYTHING,), []),
        ((SHARED, EVERYTHING), ["api"]),
        ((SHARED, OWN), ["sync()"]),
        ((OWN, SHARED, PER_CUSTOMER), ["sync(customer)"]),
        ((with_rate(SHARED), PER_CUSTOMER), ["api"]),
        ((with_rate(OWN), with_rate(SHARED)), ["sync()", "api"]),
        ((with_rate(SHARED), with_rate(PER_CUSTOMER)), ["sync(customer)"]),
    ],
)
def test_rate_limit_or_most_specific_limit_is_paused(limits: tuple[LimitSpec, ...], paused: list[str]) -> None:
    assert [limit.name for limit in limits_to_pause("sync", limits)] == paused


def test_other_customers_and_other_tasks_keep_running() -> None:
    node = Node(SYNC, TaskSpec("mail", limits=(EVERYTHING,)), capacity=8)
    too_many(node, *node.enqueue("sync", params=params_for(1)))
    node.enqueue("sync", params=params_for(1))
    assert node.started_jobs == []
    assert node.enqueue("sync", params=params_for(2)) == node.started_jobs
    assert node.enqueue("mail") == node.started_jobs


def test_pause_is_reported_once_and_listed_until_it_ends() -> None:
    node = Node(SYNC, capacity=8)
    first, second = node.enqueue("sync", 2, params=params_for(1))
    too_many(node, first)
    assert TaskPaused("sync", params_for(1), 0, HOUR_MS + 1, limit="sync(customer)") in node.events
    too_many(node, second, 2 * HOUR_MS)
    assert not any(isinstance(event, TaskPaused) for event in node.events)
    (pause,) = node.status().pauses
    assert (pause.task, pause.where, pause.limit) == ("sync", params_for(1), "sync(customer)")
    assert pause.until_ms >= node.now_ms + 2 * HOUR_MS
    node.tick(2 * HOUR_MS + 1)
    assert node.status().pauses == []


def test_sensitive_key_is_not_shown() -> None:
    node = Node(replace(SYNC, sensitive=("customer",)), capacity=8)
    too_many(node, *node.enqueue("sync", params=params_for(1)))
    hidden = encode({"customer": HIDDEN}, "params")
    assert [event.where for event in node.events if isinstance(event, TaskPaused)] == [hidden]
    assert [pause.where for pause in node.status().pauses] == [hidden]


def test_resume_lifts_the_pause_of_one_key_or_of_all_keys() -> None:
    node = Node(SYNC, capacity=8)
    waiting: list[list[JobId]] = []
    for customer in range(2):
        too_many(node, *node.enqueue("sync", params=params_for(customer)))
        waiting.append(node.enqueue("sync", params=params_for(customer)))
    assert node.ask(PauseJobs("sync", params_for(9), is_lifted=True)) == ActionResult(False)
    assert node.ask(PauseJobs("sync", params_for(1), is_lifted=True)) == ActionResult(True)
    assert node.started_jobs == waiting[1]
    assert node.ask(PauseJobs("sync", is_lifted=True)) == ActionResult(True)
    assert node.started_jobs == waiting[0]
    assert node.ask(PauseJobs("sync", is_lifted=True)) == ActionResult(False)


def test_shorter_pause_applies_after_a_longer_one_was_lifted() -> None:
    node = Node(SYNC, capacity=8)
    first, second = node.enqueue("sync", 2)
    too_many(node, first)
    node.ask(PauseJobs("sync", is_lifted=True))
    too_many(node, second, 1_000)
    jobs = node.enqueue("sync")
    assert node.started_jobs == []
    node.tick(1_001)
    assert {*node.started_jobs} == {second, *jobs}


def pause_in(cluster: Cluster, name: str) -> None:
    (job,) = cluster.peers[name].put("sync")
    cluster.until(lambda: bool(cluster.runs_of([job])))
    runner = cluster.peers[cluster.runs_of([job])[0].peer]
    del runner.executing[job]
    report = RunReport(job, 1, Disposition.SNOOZE, Outcome(Status.FAILED), HOUR_MS, pauses_limits=True)
    runner.do(partial(runner.engine.executor.handle_finished, [report]))
    cluster.run(100)


def test_any_member_can_see_and_lift_a_pause_after_a_failover() -> None:
    cluster = form_cluster("a", "b", "c", specs=(SYNC,), run_duration_ms=500)
    pause_in(cluster, "b")
    cluster.kill(next(name for name, peer in cluster.peers.items() if peer.is_owner))
    cluster.run(5_000)
    peer = next(peer for peer in cluster.peers.values() if peer.running and not peer.is_owner)
    jobs = peer.put("sync")
    status = peer.ask_and_wait(GetStatus())
    assert isinstance(status, ClusterStatus)
    assert [pause.limit for pause in status.pauses] == ["sync(customer)"]
    assert cluster.runs_of(jobs) == []
    assert peer.ask_and_wait(PauseJobs("sync", is_lifted=True)) == ActionResult(True)
    assert peer.outcomes(jobs) == {"succeeded": 1}


@pytest.mark.parametrize("compacts", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("is_lifted", variants([False, True], in_ci=[True]))
def test_pause_and_resume_survive_a_restart(is_lifted: bool, compacts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if compacts:
        monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    cluster = form_cluster("a", disks=True, specs=(SYNC,), run_duration_ms=500)
    pause_in(cluster, "a")
    if is_lifted:
        assert cluster.peers["a"].ask_and_wait(PauseJobs("sync", is_lifted=True)) == ActionResult(True)
    crash(cluster, "a")
    jobs = restart(cluster, "a", specs=(SYNC,)).put("sync")
    cluster.run(5_000)
    assert len(cluster.runs_of(jobs)) == is_lifted
