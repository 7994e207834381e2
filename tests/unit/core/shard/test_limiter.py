"""Tests of concurrency limits, ordering and rate limits on a cluster of engines."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from tests.support.conversations import Node
from tests.support.engine_cluster import Cluster, T, form_cluster
from tests.support.limits import cluster_with, max_concurrency, max_starts_within, params_for
from tests.support.restarts import crash, restart
from tests.support.seeds import variants
from zhero._core.journal import writer
from zhero._core.shard.permits import STATES_MAX_COUNT, LimiterStates
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import LimitHistory, LimitSpec, RateLimiterState
from zhero._model.schema.effects import Start
from zhero._model.schema.entries import Replaced
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Accepted, ActionResult, CancelJob, ClusterStatus, GetStatus, Leave, PauseJobs
from zhero._model.schema.values import Disposition, Outcome, RunReport, Status, TaskSpec

THREE = TaskSpec("three", limits=(LimitSpec("three()", running=3),))


def test_concurrency_limit_is_cluster_wide() -> None:
    cluster = cluster_with(THREE)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("three", 20)]
    assert cluster.peers["a"].outcomes(jobs) == {"succeeded": 60}
    assert max_concurrency(cluster.runs_of(jobs)) == 3
    assert not cluster.repeated_jobs(jobs)


def test_jobs_blocked_by_a_limit_do_not_delay_other_tasks() -> None:
    cluster = cluster_with(THREE, works_ms=1_000)
    waiting = cluster.peers["a"].put("three", 500)
    cluster.run(50)
    others = cluster.peers["a"].put("t", 3)
    cluster.run(50)
    assert len(cluster.runs_of(others)) == 3
    assert len(cluster.runs_of(waiting)) == 3


def test_concurrency_limit_can_apply_separately_to_each_argument_value() -> None:
    per_customer = LimitSpec("sync(customer)", running=1, by="customer", default=encode(0, "customer"))
    cluster = cluster_with(TaskSpec("sync", limits=(per_customer,)))
    peer = cluster.peers["b"]
    jobs = {customer: [peer.put("sync", params=params_for(customer))[0] for _ in range(10)] for customer in range(5)}
    no_params = peer.put("sync", 10)
    assert peer.outcomes([*no_params, *[job for group in jobs.values() for job in group]]) == {"succeeded": 60}
    for group in jobs.values():
        assert max_concurrency(cluster.runs_of(group)) == 1
    assert max_concurrency(cluster.runs_of([*no_params, *jobs[0]])) == 1  # an omitted argument counts as its default
    assert max_concurrency(cluster.runs_of([job for group in jobs.values() for job in group])) == 5


def test_many_jobs_from_one_customer_do_not_starve_other_customers() -> None:
    limits = LimitSpec("all", running=2), LimitSpec("sync(customer)", running=2, by="customer")
    cluster = cluster_with(TaskSpec("sync", limits=limits))
    flood = cluster.peers["a"].put("sync", 100, params=params_for(1))
    cluster.run(30)
    few = cluster.peers["a"].put("sync", 3, params=params_for(2))
    cluster.until(lambda: len(cluster.runs_of(few)) == 3)
    assert len(cluster.runs_of(flood)) < 15
    cluster.peers["a"].outcomes(flood, 60_000)
    assert max_concurrency(cluster.runs_of([*flood, *few])) == 2


GENEROUS = LimitSpec("sync(customer)", running=500, by="customer")


@pytest.mark.parametrize("shared", [(), (LimitSpec("all", running=100),)], ids=["alone", "with a shared limit"])
def test_customers_take_turns_at_slots_if_their_limit_exceeds_the_slots(shared: tuple[LimitSpec, ...]) -> None:
    cluster = cluster_with(TaskSpec("sync", limits=(*shared, GENEROUS)))
    peer = cluster.peers["a"]
    peer.put("sync", 600, params=params_for(1))
    cluster.run(30)
    peer.ask_and_wait(GetStatus())  # Counting prunes the queues.
    few, before = peer.put("sync", 10, params=params_for(2)), len(cluster.started_runs)
    cluster.until(lambda: len(cluster.runs_of(few)) == 10)
    assert len(cluster.started_runs) - before <= 2 * 10 + 3 * 12  # in turns, apart from a few rounds of the 12 slots


def test_turns_of_customers_keep_priorities_and_each_customers_order() -> None:
    urgent = TaskSpec("urgent", limits=(replace(GENEROUS, name="urgent(customer)"),), priority=1)
    cluster = cluster_with(TaskSpec("sync", limits=(GENEROUS,)), urgent, names="a")
    peer = cluster.peers["a"]
    peer.put("t", 4)
    plain = peer.put("sync", 6, params=params_for(3))
    first, second = (peer.put("urgent", 4, params=params_for(customer)) for customer in (1, 2))
    cluster.run(500)
    order = [item.run.job for item in cluster.runs_of([*plain, *first, *second])]
    assert order == [*[job for pair in zip(first, second, strict=True) for job in pair], *plain]


def test_jobs_that_wait_for_their_customers_turn_count_as_ready() -> None:
    cluster = cluster_with(TaskSpec("sync", limits=(GENEROUS,)), names="a", works_ms=1_000)
    peer = cluster.peers["a"]
    began_at_ms = cluster.now_ms
    peer.put("sync", 100, params=params_for(1))
    cluster.run(500)
    peer.put("sync", 100, params=params_for(2))
    for waiting in (192, 188):
        cluster.run(1_000)
        status = peer.ask_and_wait(GetStatus())
        assert isinstance(status, ClusterStatus)
        assert not status.limited
        assert status.named_queues["default"].ready == waiting
        assert status.named_queues["default"].waits_ms >= cluster.now_ms - began_at_ms - 10


def test_paused_task_does_not_use_up_a_shared_concurrency_limit() -> None:
    shared = LimitSpec("stripe", running=2)
    charge, refund = (TaskSpec(name, limits=(shared,)) for name in ("charge", "refund"))
    cluster = cluster_with(charge, refund)
    peer = cluster.peers["a"]
    assert peer.ask_and_wait(PauseJobs("charge")) == ActionResult(True)
    paused = peer.put("charge", 20)
    cluster.run(50)
    free = peer.put("refund", 20)
    assert peer.outcomes(free) == {"succeeded": 20}
    assert cluster.runs_of(paused) == []
    free += peer.put("refund", 20)
    assert peer.ask_and_wait(PauseJobs("charge", is_lifted=True)) == ActionResult(True)
    assert peer.outcomes([*paused, *free]) == {"succeeded": 60}
    assert max_concurrency(cluster.runs_of([*paused, *free])) == 2


def test_several_limits_apply_together() -> None:
    limits = LimitSpec("a", running=3), LimitSpec("b", running=2, by="customer"), LimitSpec("c", running=4)
    cluster = cluster_with(TaskSpec("sync", limits=limits), TaskSpec("other", limits=limits[2:]))
    peer = cluster.peers["c"]
    jobs = {customer: peer.put("sync", 15, params=params_for(customer)) for customer in range(2)}
    others = peer.put("other", 6)
    sync_jobs = [job for group in jobs.values() for job in group]
    assert peer.outcomes([*sync_jobs, *others]) == {"succeeded": 36}
    assert [max_concurrency(cluster.runs_of(group)) for group in jobs.values()] == [2] * 2
    assert max_concurrency(cluster.runs_of(sync_jobs)) == 3
    assert max_concurrency(cluster.runs_of([*sync_jobs, *others])) == 4


def test_cancelled_job_releases_its_permit() -> None:
    cluster = cluster_with(TaskSpec("one", limits=(LimitSpec("one()", running=1),)), works_ms=500)
    peer = cluster.peers["a"]
    jobs = [peer.put("one")[0] for _ in range(4)]
    cluster.run(50)
    assert peer.ask_and_wait(CancelJob(jobs[1])) == ActionResult(True)  # a waiting job
    assert peer.ask_and_wait(CancelJob(jobs[0])) == ActionResult(True)  # the running job
    cluster.run(50)
    assert [item.run.job for item in cluster.runs_of(jobs)] == [jobs[0], jobs[2]]
    assert peer.outcomes(jobs) == {"cancelled": 2, "succeeded": 2}


@pytest.mark.parametrize("victim_role", variants(["owner", "other"], in_ci=["owner"]))
def test_permits_of_a_dead_member_are_released(victim_role: str) -> None:
    cluster = cluster_with(THREE, works_ms=200)
    owner = next(name for name, peer in cluster.peers.items() if peer.is_owner)
    victim = owner if victim_role == "owner" else next(name for name in cluster.peers if name != owner)
    survivor = next(peer for name, peer in cluster.peers.items() if name != victim)
    jobs = survivor.put("three", 30)
    cluster.until(lambda: any(item.peer == victim for item in cluster.runs_of(jobs)))
    cluster.kill(victim)
    assert survivor.outcomes(jobs, 60_000) == {"succeeded": 30}
    surviving_runs = [item for item in cluster.runs_of(jobs) if item.peer != victim]
    assert max_concurrency(surviving_runs, 200) == 3


def test_new_owner_counts_running_jobs_against_the_concurrency_limit() -> None:
    cluster = cluster_with(THREE, works_ms=3_000)
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    jobs = owner.put("three", 12)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 3)
    owner.ask(Leave(60_000))
    survivor = next(peer for peer in cluster.peers.values() if peer is not owner)
    cluster.until(lambda: survivor.engine.status.owner not in (None, owner.incarnation))
    assert survivor.outcomes(jobs, 60_000) == {"succeeded": 12}
    assert max_concurrency(cluster.runs_of(jobs), 3_000) == 3


def _ran_in_order(cluster: Cluster, jobs: list[JobId]) -> bool:
    return [item.run.job for item in cluster.runs_of(jobs)] == jobs


def test_jobs_with_a_concurrency_limit_start_in_the_order_they_were_enqueued() -> None:
    cluster = cluster_with(TaskSpec("one", limits=(LimitSpec("one()", running=1),)))
    jobs = [job for _ in range(5) for job in cluster.peers["b"].put("one", 3)]
    assert isinstance(cluster.peers["b"].answer, Accepted) or cluster.run(50) is None
    cluster.peers["b"].outcomes(jobs)
    assert _ran_in_order(cluster, jobs)
    assert Counter(item.run.attempt for item in cluster.runs_of(jobs)) == {1: 15}


def test_changed_limit_applies_to_waiting_jobs() -> None:
    cluster = cluster_with(THREE, works_ms=100)
    jobs = cluster.peers["a"].put("three", 100)
    cluster.run(250)
    before = len(cluster.runs_of(jobs))
    for peer in cluster.peers.values():
        peer.define(T, TaskSpec("three", limits=(LimitSpec("three()", running=7),)))
    cluster.peers["a"].outcomes(jobs)
    assert before <= 9
    assert max_concurrency(cluster.runs_of(jobs)[:before], 100) == 3
    assert max_concurrency(cluster.runs_of(jobs), 100) == 7


def test_status_counts_jobs_blocked_by_each_limit() -> None:
    cluster = cluster_with(THREE, works_ms=1_000)
    cluster.peers["a"].put("three", 10)
    cluster.run(100)
    for peer in cluster.peers.values():
        status = peer.ask_and_wait(GetStatus())
        assert isinstance(status, ClusterStatus)
        assert status.limited == {"three()": 7}


# --- strict ordering --------------------------------------------------------------------------------------------------


def test_job_awaiting_a_retry_blocks_only_later_jobs_of_the_same_customer() -> None:
    node = Node(
        TaskSpec("sync", limits=(LimitSpec("sync(customer)", 1, "customer", in_order=True),)),
        capacity=10,
    )
    first, second, third = [node.enqueue("sync", params=params_for(1))[0] for _ in range(3)]
    (other,) = node.enqueue("sync", params=params_for(2))
    assert [item.job for effect in node.all_effects if isinstance(effect, Start) for item in effect.runs] == [
        first,
        other,
    ]
    node.finished(first, Disposition.RETRY, delay_ms=1_000)
    assert node.starts == []
    node.finished(other)
    node.tick(1_001)
    assert node.started_jobs == [first]
    node.finished(first, Disposition.DEAD)
    assert node.started_jobs == [second]
    node.finished(second, Disposition.SNOOZE, delay_ms=1_000)
    assert node.ask(CancelJob(second)) == ActionResult(True)
    assert node.started_jobs == [third]


def test_ordered_jobs_keep_their_order_when_members_die() -> None:
    cluster = cluster_with(TaskSpec("one", limits=(LimitSpec("one()", 1, in_order=True),)), works_ms=100)
    jobs = [job for _ in range(10) for job in cluster.peers["a"].put("one", 3)]
    for name in ("b", "c"):
        cluster.until(lambda name=name: bool(cluster.started_runs) and cluster.started_runs[-1].peer == name)
        cluster.kill(name)
    cluster.peers["a"].outcomes(jobs, 180_000)  # One job has outlived both members, so it waits.
    assert list(dict.fromkeys(item.run.job for item in cluster.runs_of(jobs))) == jobs


# --- rate limits ------------------------------------------------------------------------------------------------------


def test_rate_limit_spreads_jobs_over_time_and_is_never_exceeded() -> None:
    cluster = cluster_with(TaskSpec("call", limits=(LimitSpec("call()", starts=50, per_ms=1_000),)))
    jobs = [job for peer in cluster.peers.values() for job in peer.put("call", 100)]
    started_at_ms = cluster.now_ms
    cluster.peers["a"].outcomes(jobs, 20_000)
    runs = cluster.runs_of(jobs)
    assert max_starts_within(runs, 1_000) <= 50
    assert runs[-1].at_ms - started_at_ms < 300 * 1_000 / 48


def test_rate_limit_allows_an_initial_burst_and_then_enforces_the_rate() -> None:
    cluster = cluster_with(TaskSpec("call", limits=(LimitSpec("call()", starts=10, per_ms=1_000, burst=5),)))
    jobs = cluster.peers["a"].put("call", 20)
    cluster.run(50)
    assert len(cluster.runs_of(jobs)) == 5
    cluster.run(1_000)
    assert len(cluster.runs_of(jobs)) in (14, 15)


def test_unused_burst_allowance_is_available_to_later_jobs() -> None:
    node = Node(TaskSpec("call", limits=(LimitSpec("call()", starts=1, per_ms=60_000, burst=3),)), capacity=9)
    for _ in range(3):
        (job,) = node.enqueue("call")
        assert node.started_jobs == [job]
        node.finished(job)
    (last,) = node.enqueue("call")
    assert node.starts == []
    node.tick(62_000)
    assert node.started_jobs == [last]


def test_retry_counts_against_the_rate_limit() -> None:
    node = Node(TaskSpec("call", limits=(LimitSpec("call()", starts=1, per_ms=1_000),)), capacity=10)
    first, second = node.enqueue("call", 2)
    assert node.started_jobs == [first]
    node.finished(first, Disposition.RETRY, delay_ms=10)
    node.tick(500)
    assert node.starts == []
    node.tick_until_due()
    assert node.started_jobs == [second]
    node.finished(second)
    node.tick_until_due()
    assert node.started_jobs == [first]
    assert node.now_ms >= 1_000_000 + 2_000


@pytest.mark.slow
@pytest.mark.parametrize(("starts", "per_ms"), variants([(20, 1_000), (1, 3_000), (3, 15_000)], in_ci=[(20, 1_000)]))
@pytest.mark.parametrize("leaves", variants([False, True], in_ci=[True]))
def test_rate_limit_is_respected_when_the_owner_changes(starts: int, per_ms: int, leaves: bool) -> None:
    cluster = cluster_with(TaskSpec("call", limits=(LimitSpec("call()", starts=starts, per_ms=per_ms),)), names="abcd")
    jobs = cluster.peers["d"].put("call", 4 * starts + 2)
    for count in (2, starts + 2):
        cluster.until(lambda count=count: len(cluster.runs_of(jobs)) >= count, 60_000)
        owner = next(peer for peer in cluster.peers.values() if peer.running and peer.is_owner)
        if leaves:
            owner.ask(Leave(5_000))
            cluster.until(lambda owner=owner: not owner.is_owner)
        cluster.kill(owner.name)
    survivor = next(peer for peer in cluster.peers.values() if peer.running)
    survivor.outcomes(jobs, 100_000)
    assert max_starts_within(cluster.runs_of(jobs), per_ms) <= starts


def test_too_many_requests_error_pauses_all_tasks_that_share_the_rate_limit() -> None:
    api = LimitSpec("api", starts=100, per_ms=1_000)
    node = Node(
        TaskSpec("call", limits=(api, LimitSpec("call()", running=5))), TaskSpec("other", limits=(api,)), capacity=9
    )
    (job,) = node.enqueue("call")
    node.report(replace(node.make_report(job, Disposition.SNOOZE, delay_ms=30_000), pauses_limits=True))
    jobs = [*node.enqueue("other"), *node.enqueue("call")]
    node.tick(29_900)
    assert node.starts == []
    node.tick(101)
    started = node.started_jobs
    while len(started) < 3:
        node.tick_until_due()
        started += node.started_jobs
    assert {*started} == {job, *jobs}
    assert (node.runs[job].attempt, node.runs[job].tries) == (2, 1)


def test_too_many_requests_error_pauses_only_the_jobs_of_the_affected_customer() -> None:
    node = Node(TaskSpec("sync", limits=(LimitSpec("sync(customer)", 2, "customer"),)), capacity=9)
    (job,) = node.enqueue("sync", params=params_for(1))
    node.report(replace(node.make_report(job, Disposition.SNOOZE, delay_ms=5_000), pauses_limits=True))
    same, other = node.enqueue("sync", params=params_for(1)), node.enqueue("sync", params=params_for(2))
    assert [run.job for effect in node.all_effects if isinstance(effect, Start) for run in effect.runs] == [job, *other]
    node.tick(5_001)
    assert {*node.started_jobs} == {job, *same}


def test_paused_rate_limit_stays_paused_after_a_failover() -> None:
    cluster = cluster_with(TaskSpec("call", limits=(LimitSpec("call()", starts=50, per_ms=1_000),)), works_ms=1_000)
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    survivor = next(peer for peer in cluster.peers.values() if not peer.is_owner)
    (job,) = survivor.put("call")
    cluster.until(lambda: len(cluster.runs_of([job])) == 1)
    runner = cluster.peers[cluster.runs_of([job])[0].peer]
    report = RunReport(job, 1, Disposition.SNOOZE, Outcome(Status.FAILED), 20_000, pauses_limits=True)
    del runner.executing[job]
    runner.do(partial(runner.engine.executor.handle_finished, [report]))
    since_ms = cluster.now_ms
    cluster.run(100)
    cluster.kill(owner.name)
    jobs = survivor.put("call", 3)
    assert survivor.outcomes([job, *jobs], 60_000) == {"succeeded": 4}
    assert all(item.at_ms >= since_ms + 20_000 for item in cluster.runs_of(jobs))


def test_jobs_keep_their_order_when_several_tasks_compete_for_shared_permits() -> None:
    shared = LimitSpec("shared", running=4)
    node = Node(*[TaskSpec(name, limits=(shared,)) for name in ("left", "right")], capacity=20)
    jobs = {task: node.enqueue(task, 12) for task in ("left", "right")}
    started = [run.job for effect in node.all_effects if isinstance(effect, Start) for run in effect.runs]
    running = started
    while running:  # all permits are released together, and each task admits that many jobs
        node.report(*map(node.make_report, running))
        running = node.started_jobs
        assert len(running) <= 4
        started += running
    for group in jobs.values():
        assert [job for job in started if job in group] == group


def test_rate_limit_applies_to_jobs_that_were_enqueued_while_no_worker_was_available() -> None:
    node = Node(TaskSpec("call", limits=(LimitSpec("call()", starts=1, per_ms=60_000),)))
    jobs = [node.enqueue("call")[0] for _ in range(4)]
    node.capacity(10)
    started = node.started_jobs
    while len(started) < 4:
        assert len(node.starts) <= 1
        node.tick_until_due()
        started += node.started_jobs
    assert started == jobs


# --- slow rate limits across restarts ---------------------------------------------------------------------------------

HOURLY = TaskSpec("hourly", limits=(LimitSpec("hourly()", starts=1, per_ms=3_600_000),))


def test_rate_limit_state_survives_journal_compaction_and_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    cluster = form_cluster("a", disks=True, specs=(HOURLY,))
    jobs = cluster.peers["a"].put("hourly", 2)
    cluster.run(1_000)
    crash(cluster, "a")
    restart(cluster, "a", specs=(HOURLY,))
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) == 1


def test_starts_of_fast_rates_do_not_displace_the_state_of_a_slow_rate() -> None:
    states = LimiterStates()
    slow = [RateLimiterState("slow()", b"%d" % key, 3_600_000) for key in range(STATES_MAX_COUNT // 2)]
    states.add(slow, started_at_ms=1)
    for now_ms in range(2, 2 * STATES_MAX_COUNT):
        states.add([RateLimiterState("fast()", b"%d" % now_ms, now_ms + 20)], started_at_ms=now_ms)
    assert set(slow) <= set(states.export())


@pytest.mark.parametrize("rates_count", [1, 2 * STATES_MAX_COUNT])
def test_only_the_last_job_of_each_stored_rate_is_remembered(rates_count: int) -> None:
    """The simulator's search for leftovers exempts this index."""
    states = LimiterStates()
    for job in range(1, 2 * STATES_MAX_COUNT):
        states.merge([LimitHistory("slow()", b"%d" % (job % rates_count), job, None, JobId(job), 1_000)])
    assert len(states._started) == min(rates_count, STATES_MAX_COUNT)


def test_start_after_a_rate_was_raised_replaces_the_state_of_the_old_rate() -> None:
    states = LimiterStates()
    states.add([RateLimiterState("api", b"", 3_600_000)], started_at_ms=1)
    states.add([RateLimiterState("api", b"", 120)], started_at_ms=100)
    assert states.export() == [RateLimiterState("api", b"", 120)]


def test_rate_limit_state_survives_a_restart_after_job_arguments_were_changed() -> None:
    """Workflow steps get their arguments from `Replaced`. Found by seed 91280008 with `--limits --flows --cron`."""
    slow = TaskSpec("slow", limits=(LimitSpec("slow()", starts=1, per_ms=5_000),))
    cluster = form_cluster("a", disks=True, specs=(slow,))
    a = cluster.peers["a"]
    jobs = a.put("slow", 3)
    cluster.run(1_000)
    assert a.engine.status.shards.delayed is not None
    a.engine.status.shards.delayed.append(Replaced(jobs[2], params_for(1)))
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 2)
    cluster.run(100)
    crash(cluster, "a")
    assert restart(cluster, "a", specs=(slow,)).outcomes(jobs) == {"succeeded": 3}
    _, second, third = cluster.runs_of(jobs)
    assert third.at_ms - second.at_ms >= 5_000
