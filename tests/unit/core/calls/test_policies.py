"""Tests that waiting jobs follow the current priority and limits of their task."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.conversations import Node
from tests.support.engine_cluster import form_cluster
from tests.support.limits import all_started, cluster_with, max_concurrency, params_for, run_jobs
from tests.support.restarts import crash, restart
from tests.support.seeds import variants
from zhero._core.journal import writer
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.values import Disposition, TaskSpec

HOUR_MS = 3_600_000


def call_with(*limits: LimitSpec, version: int = 0) -> TaskSpec:
    return TaskSpec("call", limits=limits, version=version)


def rate(starts: int, per_ms: int) -> LimitSpec:
    return LimitSpec("call()", starts=starts, per_ms=per_ms)


def test_waiting_jobs_follow_a_new_priority_unless_their_caller_chose_one() -> None:
    node = Node(TaskSpec("mail"), TaskSpec("report", priority=1))
    chosen = node.new_id()
    node.ask(Enqueue("mail", [(chosen, params_for(1))], priority=0))
    reports, mails = node.enqueue("report", 2), node.enqueue("mail", 2)
    node.define(TaskSpec("mail", priority=5), TaskSpec("report", priority=1))
    assert {info.job: info.priority for info in node.jobs("mail")} == {chosen: 0, mails[0]: 5, mails[1]: 5}
    node.capacity(1)
    assert run_jobs(node, 5) == [*mails, *reports, chosen]


def test_last_known_priority_stays_while_no_member_has_the_task() -> None:
    node = Node(TaskSpec("mail"))
    node.enqueue("mail")
    node.define(TaskSpec("mail", priority=5))
    node.define()
    assert [info.priority for info in node.jobs()] == [5]


def test_removed_limit_releases_the_waiting_jobs() -> None:
    node = Node(call_with(rate(1, HOUR_MS)), capacity=8)
    jobs = node.enqueue("call", 5)
    node.define(call_with())
    assert all_started(node) == jobs


def test_removed_rate_releases_the_jobs_of_a_limit_that_remains() -> None:
    node = Node(call_with(replace(rate(1, HOUR_MS), running=3)), capacity=8)
    jobs = node.enqueue("call", 5)
    node.define(call_with(LimitSpec("call()", running=3)))
    assert all_started(node) == jobs[:3]


@pytest.mark.parametrize(("per_ms", "wait_ms"), [(10, 5_000), (60_000, 61_800), (2 * HOUR_MS, 7_380_000)])
def test_changed_rate_counts_from_the_last_start(per_ms: int, wait_ms: int) -> None:
    node = Node(call_with(rate(1, HOUR_MS)), capacity=1)
    started_at_ms = node.now_ms
    first, second = node.enqueue("call", 2)
    node.finished(first)
    node.tick(5_000)
    node.define(call_with(rate(1, per_ms)))
    while second not in all_started(node):
        node.tick_until_due()
    assert node.now_ms - started_at_ms == wait_ms


@pytest.mark.parametrize("compacts", variants([False, True], in_ci=[True]))
def test_raised_rate_counts_from_the_last_start_after_a_restart(
    compacts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if compacts:
        monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    cluster = form_cluster("a", disks=True, specs=(call_with(rate(1, HOUR_MS)),))
    jobs = cluster.peers["a"].put("call", 2)
    cluster.run(6_000)
    crash(cluster, "a")
    assert restart(cluster, "a", specs=(call_with(rate(1, 10_000)),)).outcomes(jobs) == {"succeeded": 2}
    first, second = cluster.runs_of(jobs)
    assert 10_000 <= second.at_ms - first.at_ms < 11_000


def test_limit_on_an_argument_reads_the_key_from_the_waiting_jobs() -> None:
    node = Node(call_with(LimitSpec("call()", running=1)), capacity=8)
    jobs = [node.enqueue("call", params=params_for(customer))[0] for customer in (1, 1, 2, 2)]
    node.define(call_with(LimitSpec("call(customer)", 1, "customer")))
    assert all_started(node) == [jobs[0], jobs[2]]


def test_running_job_counts_against_the_shared_limit_that_replaces_its_own() -> None:
    shared = LimitSpec("shared", running=1)
    node = Node(call_with(LimitSpec("call()", running=1)), capacity=8)
    (running,) = node.enqueue("call")
    node.define(call_with(shared), TaskSpec("other", limits=(shared,)))
    waiting = node.enqueue("other")
    assert node.started_jobs == []
    node.finished(running)
    assert node.started_jobs == waiting


def test_retry_blocks_later_jobs_once_in_order_is_added_and_until_it_is_removed() -> None:
    unordered = call_with(LimitSpec("call()", running=1))
    node = Node(unordered, capacity=8)
    (first,) = node.enqueue("call")
    node.finished(first, Disposition.RETRY, delay_ms=HOUR_MS)
    node.define(call_with(LimitSpec("call()", running=1, in_order=True)))
    later = node.enqueue("call")
    assert node.started_jobs == []
    node.define(unordered)
    assert node.started_jobs == later


@pytest.mark.parametrize(("version", "is_removed"), variants([(0, False), (1, True)], in_ci=[(0, False)]))
def test_one_member_removes_a_limit_only_with_a_higher_version(version: int, is_removed: bool) -> None:
    cluster = cluster_with(call_with(LimitSpec("call()", running=1)), works_ms=100)
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    owner.define(call_with(version=version))
    jobs = owner.put("call", 10)
    assert owner.outcomes(jobs) == {"succeeded": 10}
    assert (max_concurrency(cluster.runs_of(jobs), 100) > 1) == is_removed
