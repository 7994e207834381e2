"""Tests of the order in which the jobs of several tasks get the permits of a shared limit."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.conversations import Node
from tests.support.limits import all_started, cluster_with, params_for, run_jobs
from zhero._core.shard.ready import LOWER_PRIORITY_EVERY
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.requests import ActionResult, CancelJob, Enqueue, Leave, PauseJobs
from zhero._model.schema.values import Disposition, TaskSpec

ONE = LimitSpec("shared", running=1)
SHARED_LIMITS = [ONE, LimitSpec("shared", running=3), LimitSpec("shared", starts=10, per_ms=1_000)]
ACCOUNT = LimitSpec("account", 1, "customer", in_order=True)
PAYMENTS = TaskSpec("pay_in", limits=(ACCOUNT,)), TaskSpec("pay_out", limits=(ACCOUNT,))


@pytest.mark.parametrize("capacity", [1, 8])
@pytest.mark.parametrize("limit", SHARED_LIMITS)
def test_tasks_that_share_a_limit_take_turns(limit: LimitSpec, capacity: int) -> None:
    node = Node(*[TaskSpec(name, limits=(limit,)) for name in "abc"], capacity=capacity)
    task_of = {job: name for name in "abc" for job in node.enqueue(name, 20)}
    tasks = [task_of[job] for job in run_jobs(node, 30)]
    assert all(set(tasks[first : first + 3]) == set("abc") for first in range(4, 27))


def test_task_with_many_keys_does_not_delay_another_task() -> None:
    per_customer = LimitSpec("charge(customer)", 1, "customer")
    node = Node(TaskSpec("charge", limits=(per_customer, ONE)), TaskSpec("refund", limits=(ONE,)), capacity=8)
    for customer in range(20):
        node.enqueue("charge", 2, params=params_for(customer))
    (refund,) = node.enqueue("refund")
    assert refund in run_jobs(node, 3)


def test_keys_take_turns_while_another_task_competes() -> None:
    per_customer = LimitSpec("charge(customer)", 5, "customer")
    node = Node(TaskSpec("charge", limits=(per_customer, ONE)), TaskSpec("refund", limits=(ONE,)), capacity=8)
    customer_of = {job: key for key in range(2) for job in node.enqueue("charge", 20, params=params_for(key))}
    node.enqueue("refund", 20)
    customers = [customer_of[job] for job in run_jobs(node, 24) if job in customer_of]
    assert min(customers.count(0), customers.count(1)) >= 5


@pytest.mark.parametrize("earlier_count", range(2))
@pytest.mark.parametrize("limit", SHARED_LIMITS)
def test_lower_priority_gets_a_share_of_a_limit(limit: LimitSpec, earlier_count: int) -> None:
    node = Node(TaskSpec("high", priority=5, limits=(limit,)), TaskSpec("low", limits=(limit,)), capacity=8)
    node.enqueue("high", 60)
    run_jobs(node, earlier_count)
    low = node.enqueue("low", 10)
    assert len({*run_jobs(node, 2 * LOWER_PRIORITY_EVERY + 4, earlier_count)} & {*low}) == 2


# --- strict FIFO order ------------------------------------------------------------------------------------------------


def test_fifo_order_holds_across_tasks() -> None:
    node = Node(*PAYMENTS, capacity=8)
    jobs = [node.enqueue(PAYMENTS[kind].name, params=params_for(7))[0] for kind in (0, 0, 1, 0, 1, 1, 0)]
    assert node.status().limited == {"account": 6}
    assert run_jobs(node, 7) == jobs


def test_fifo_order_holds_across_the_keys_of_another_limit() -> None:
    limits = LimitSpec("apply()", 1, in_order=True), LimitSpec("apply(customer)", 2, "customer")
    node = Node(TaskSpec("apply", limits=limits), capacity=8)
    jobs = [node.enqueue("apply", params=params_for(customer))[0] for customer in (1, 1, 1, 2, 2, 3, 1)]
    assert run_jobs(node, 7) == jobs


def test_job_with_two_fifo_limits_waits_for_both_lines() -> None:
    left, right = LimitSpec("left", 1, in_order=True), LimitSpec("right", 1, in_order=True)
    specs = TaskSpec("left", limits=(left,)), TaskSpec("both", limits=(right, left)), TaskSpec("right", limits=(right,))
    node = Node(*specs, capacity=8)
    jobs = [node.enqueue(spec.name)[0] for spec in specs]
    assert all_started(node) == jobs[:1]
    assert run_jobs(node, 3) == jobs


def test_retry_blocks_the_later_jobs_of_another_task() -> None:
    node = Node(*PAYMENTS, capacity=8)
    first, second = [node.enqueue(spec.name, params=params_for(7))[0] for spec in PAYMENTS]
    node.finished(first, Disposition.RETRY, delay_ms=1_000)
    assert run_jobs(node, 2, first=1) == [first, second]


def test_higher_priority_passes_a_job_that_has_not_started() -> None:
    node = Node(*PAYMENTS)
    normal = node.enqueue("pay_in", 2, params=params_for(7))
    urgent = node.new_id()
    node.ask(Enqueue("pay_out", [(urgent, params_for(7))], priority=5))
    node.capacity(8)
    assert run_jobs(node, 3) == [urgent, *normal]


def test_paused_task_blocks_its_line_until_its_job_is_cancelled() -> None:
    node = Node(*PAYMENTS, capacity=8)
    assert node.ask(PauseJobs("pay_in")) == ActionResult(True)
    first, second = [node.enqueue(spec.name, params=params_for(7))[0] for spec in PAYMENTS]
    assert all_started(node) == []
    assert node.ask(CancelJob(first)) == ActionResult(True)
    assert all_started(node) == [second]


def test_fifo_order_holds_when_only_one_task_is_queued_again() -> None:
    node = Node(*PAYMENTS)
    jobs = [node.enqueue(PAYMENTS[number % 2].name, params=params_for(7))[0] for number in range(4)]
    assert node.ask(PauseJobs("pay_out", params_for(8))) == ActionResult(True)
    node.capacity(8)
    assert run_jobs(node, 4) == jobs


@pytest.mark.parametrize("leaves", [False, True])
def test_fifo_order_across_tasks_survives_a_change_of_owner(leaves: bool) -> None:
    cluster = cluster_with(*PAYMENTS, works_ms=100)
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    survivor = next(peer for peer in cluster.peers.values() if not peer.is_owner)
    jobs = [survivor.put(PAYMENTS[number % 3 == 0].name, params=params_for(7))[0] for number in range(20)]
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 5)
    if leaves:
        owner.ask(Leave(5_000))
    else:
        cluster.kill(owner.name)
    assert survivor.outcomes(jobs, 60_000) == {"succeeded": 20}
    assert list(dict.fromkeys(item.run.job for item in cluster.runs_of(jobs))) == jobs


@pytest.mark.parametrize("in_order", [False, True])
def test_replaced_job_is_queued_once(in_order: bool) -> None:
    rule = UniqueRule(("page",), "replace")
    node = Node(TaskSpec("index", limits=(replace(ONE, in_order=in_order),), unique=rule), capacity=8)
    jobs = [node.enqueue("index", params=encode({"page": page}, "params"))[0] for page in range(4)]
    node.ask(Enqueue("index", [(node.new_id(), encode({"page": 1}, "params"))]))
    assert node.status().limited == {"shared": 3}
    assert run_jobs(node, 4) == (jobs if in_order else [jobs[0], *jobs[2:], jobs[1]])


@pytest.mark.parametrize("is_paused", [False, True])
def test_job_keeps_its_position_while_its_replacement_is_replicated(is_paused: bool) -> None:
    limit = LimitSpec("shared", 1, starts=1, per_ms=500, in_order=True)
    index = TaskSpec("index", limits=(limit,), unique=UniqueRule(("page",), "replace"))
    cluster = cluster_with(index, names="ab", works_ms=10)
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    backup = next(peer for peer in cluster.peers.values() if not peer.is_owner)
    jobs = [owner.put("index", params=encode({"page": page}, "params"))[0] for page in range(3)]
    owner.ask_and_wait(PauseJobs("index", encode({"draft": True}, "params")))
    cluster.run(300)
    backup.blocked_since_ms = cluster.now_ms
    owner.put("index", params=encode({"page": 1, "draft": is_paused}, "params"))
    cluster.run(500)
    backup.blocked_since_ms = None
    cluster.run(3_000)
    assert [item.run.job for item in cluster.runs_of(jobs)] == ([jobs[0], jobs[2]] if is_paused else jobs)


def test_rate_limit_is_open_one_interval_after_a_change_of_owner() -> None:
    cluster = cluster_with(TaskSpec("call", limits=(LimitSpec("api", starts=2, per_ms=1_000),)), works_ms=10)
    cluster.kill(next(peer.name for peer in cluster.peers.values() if peer.is_owner))
    cluster.run(10_000)
    jobs = next(peer for peer in cluster.peers.values() if peer.running).put("call")
    cluster.run(100)
    assert len(cluster.runs_of(jobs)) == 1
