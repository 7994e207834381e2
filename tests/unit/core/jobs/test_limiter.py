"""Tests of concurrency limits, ordering and rate limits on a cluster of engines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

import pytest

from tests.conversations.harness import Node
from tests.unit.cluster import Begun, Cluster, T, formed
from tests.unit.test_recovery import back, crash
from zhero.codec.values import encode
from zhero.core.journal import writer
from zhero.core.schema.effects import Start
from zhero.core.schema.entries import Replaced
from zhero.core.schema.requests import Accepted, ActionResult, CancelJob, ClusterStatus, GetStatus, Leave, PauseJobs
from zhero.core.schema.values import Disposition, JobId, LimitSpec, Outcome, RunReport, Status, TaskSpec

THREE = TaskSpec("three", limits=(LimitSpec("three()", running=3),))
WORKS_MS = 20


def limited(*specs: TaskSpec, names: str = "abc", works_ms: int = WORKS_MS) -> Cluster:
    cluster = formed(*names, works_ms=works_ms)
    for peer in cluster.peers.values():
        peer.define(T, *specs)
    cluster.run(1_000)
    return cluster


def of(customer: int) -> bytes:
    return encode({"customer": customer}, "params")


def most_at_once(begun: Iterable[Begun], works_ms: int = WORKS_MS) -> int:
    """Return the largest number of these runs that were in progress at the same time."""
    at_once = most = 0
    changes = [change for it in begun for change in ((it.at_ms, 1), (it.at_ms + works_ms, -1))]
    for _, change in sorted(changes):
        at_once += change
        most = max(most, at_once)
    return most


def test_concurrency_limit_is_cluster_wide() -> None:
    cluster = limited(THREE)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("three", 20)]
    assert cluster.peers["a"].outcomes(jobs) == {"succeeded": 60}
    assert most_at_once(cluster.runs_of(jobs)) == 3
    assert not cluster.repeats(jobs)


def test_blocked_jobs_do_not_delay_other_tasks() -> None:
    cluster = limited(THREE, works_ms=1_000)
    waiting = cluster.peers["a"].put("three", 500)
    cluster.run(50)
    others = cluster.peers["a"].put("t", 3)
    cluster.run(50)
    assert len(cluster.runs_of(others)) == 3
    assert len(cluster.runs_of(waiting)) == 3


def test_each_argument_value_has_its_own_limit() -> None:
    each = LimitSpec("sync(customer)", running=1, by="customer", default=encode(0, "customer"))
    cluster = limited(TaskSpec("sync", limits=(each,)))
    peer = cluster.peers["b"]
    jobs = {customer: [peer.put("sync", params=of(customer))[0] for _ in range(10)] for customer in range(5)}
    no_params = peer.put("sync", 10)
    assert peer.outcomes([*no_params, *[job for its in jobs.values() for job in its]]) == {"succeeded": 60}
    for its in jobs.values():
        assert most_at_once(cluster.runs_of(its)) == 1
    assert most_at_once(cluster.runs_of([*no_params, *jobs[0]])) == 1  # an omitted argument counts as its default
    assert most_at_once(cluster.runs_of([job for its in jobs.values() for job in its])) == 5


def test_flood_from_one_customer_does_not_starve_others() -> None:
    limits = LimitSpec("all", running=2), LimitSpec("sync(customer)", running=2, by="customer")
    cluster = limited(TaskSpec("sync", limits=limits))
    flood = cluster.peers["a"].put("sync", 100, params=of(1))
    cluster.run(30)
    few = cluster.peers["a"].put("sync", 3, params=of(2))
    cluster.until(lambda: len(cluster.runs_of(few)) == 3)
    assert len(cluster.runs_of(flood)) < 15
    cluster.peers["a"].outcomes(flood, 60_000)
    assert most_at_once(cluster.runs_of([*flood, *few])) == 2


def test_paused_task_takes_no_permits_of_a_shared_limit() -> None:
    shared = LimitSpec("stripe", running=2)
    charge, refund = (TaskSpec(name, limits=(shared,)) for name in ("charge", "refund"))
    cluster = limited(charge, refund)
    peer = cluster.peers["a"]
    assert peer.hear(PauseJobs("charge")) == ActionResult(True)
    paused = peer.put("charge", 20)
    cluster.run(50)
    free = peer.put("refund", 20)
    assert peer.outcomes(free) == {"succeeded": 20}
    assert cluster.runs_of(paused) == []
    free += peer.put("refund", 20)
    assert peer.hear(PauseJobs("charge", is_lifted=True)) == ActionResult(True)
    assert peer.outcomes([*paused, *free]) == {"succeeded": 60}
    assert most_at_once(cluster.runs_of([*paused, *free])) == 2


def test_several_limits_apply_together() -> None:
    limits = LimitSpec("a", running=3), LimitSpec("b", running=2, by="customer"), LimitSpec("c", running=4)
    cluster = limited(TaskSpec("sync", limits=limits), TaskSpec("other", limits=limits[2:]))
    peer = cluster.peers["c"]
    jobs = {customer: peer.put("sync", 15, params=of(customer)) for customer in range(2)}
    others = peer.put("other", 30)
    all_of_one = [job for its in jobs.values() for job in its]
    assert peer.outcomes([*all_of_one, *others]) == {"succeeded": 60}
    assert [most_at_once(cluster.runs_of(its)) for its in jobs.values()] == [2] * 2
    assert most_at_once(cluster.runs_of(all_of_one)) == 3
    assert most_at_once(cluster.runs_of([*all_of_one, *others])) == 4


def test_cancelled_job_releases_its_permit() -> None:
    cluster = limited(TaskSpec("one", limits=(LimitSpec("one()", running=1),)), works_ms=500)
    peer = cluster.peers["a"]
    jobs = [peer.put("one")[0] for _ in range(4)]
    cluster.run(50)
    assert peer.hear(CancelJob(jobs[1])) == ActionResult(True)  # a waiting job
    assert peer.hear(CancelJob(jobs[0])) == ActionResult(True)  # the running job
    cluster.run(50)
    assert [it.run.job for it in cluster.runs_of(jobs)] == [jobs[0], jobs[2]]
    assert peer.outcomes(jobs) == {"cancelled": 2, "succeeded": 2}


@pytest.mark.parametrize("dies", ["owner", "other"])
def test_permits_of_a_dead_member_are_released(dies: str) -> None:
    cluster = limited(THREE, works_ms=200)
    owner = next(name for name, peer in cluster.peers.items() if peer.owns)
    victim = owner if dies == "owner" else next(name for name in cluster.peers if name != owner)
    stays = next(peer for name, peer in cluster.peers.items() if name != victim)
    jobs = stays.put("three", 30)
    cluster.until(lambda: any(it.peer == victim for it in cluster.runs_of(jobs)))
    cluster.kill(victim)
    assert stays.outcomes(jobs, 60_000) == {"succeeded": 30}
    lived = [it for it in cluster.runs_of(jobs) if it.peer != victim]
    assert most_at_once(lived, 200) == 3


def test_new_owner_counts_jobs_that_are_already_running() -> None:
    cluster = limited(THREE, works_ms=3_000)
    owner = next(peer for peer in cluster.peers.values() if peer.owns)
    jobs = owner.put("three", 12)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 3)
    owner.ask(Leave(60_000))
    stays = next(peer for peer in cluster.peers.values() if peer is not owner)
    cluster.until(lambda: stays.engine.owner not in (None, owner.life))
    assert stays.outcomes(jobs, 60_000) == {"succeeded": 12}
    assert most_at_once(cluster.runs_of(jobs), 3_000) == 3


def _one_after_another(cluster: Cluster, jobs: list[JobId]) -> bool:
    return [it.run.job for it in cluster.runs_of(jobs)] == jobs


def test_limited_jobs_run_in_fifo_order() -> None:
    cluster = limited(TaskSpec("one", limits=(LimitSpec("one()", running=1),)))
    jobs = [job for _ in range(5) for job in cluster.peers["b"].put("one", 3)]
    assert isinstance(cluster.peers["b"].answer, Accepted) or cluster.run(50) is None
    cluster.peers["b"].outcomes(jobs)
    assert _one_after_another(cluster, jobs)
    assert Counter(it.run.attempt for it in cluster.runs_of(jobs)) == {1: 15}


def test_changed_limit_applies_to_waiting_jobs() -> None:
    cluster = limited(THREE, works_ms=100)
    jobs = cluster.peers["a"].put("three", 100)
    cluster.run(250)
    before = len(cluster.runs_of(jobs))
    for peer in cluster.peers.values():
        peer.define(T, TaskSpec("three", limits=(LimitSpec("three()", running=7),)))
    cluster.peers["a"].outcomes(jobs)
    assert before <= 9
    assert most_at_once(cluster.runs_of(jobs)[:before], 100) == 3
    assert most_at_once(cluster.runs_of(jobs), 100) == 7


def test_status_counts_jobs_blocked_by_each_limit() -> None:
    cluster = limited(THREE, works_ms=1_000)
    cluster.peers["a"].put("three", 10)
    cluster.run(100)
    for peer in cluster.peers.values():
        status = peer.hear(GetStatus())
        assert isinstance(status, ClusterStatus)
        assert status.limited == {"three()": 7}


# --- strict ordering --------------------------------------------------------------------------------------------------


def test_retry_blocks_later_ordered_jobs_of_same_customer_only() -> None:
    node = Node(
        TaskSpec("sync", limits=(LimitSpec("sync(customer)", 1, "customer", in_order=True),)),
        capacity=10,
    )
    first, second, third = [node.enqueue("sync", params=of(1))[0] for _ in range(3)]
    (other,) = node.enqueue("sync", params=of(2))
    assert [it.job for effect in node.all_effects if isinstance(effect, Start) for it in effect.runs] == [first, other]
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


def test_order_holds_when_members_die() -> None:
    cluster = limited(TaskSpec("one", limits=(LimitSpec("one()", 1, in_order=True),)), works_ms=100)
    jobs = [job for _ in range(10) for job in cluster.peers["a"].put("one", 3)]
    for name in ("b", "c"):
        cluster.until(lambda name=name: bool(cluster.begun) and cluster.begun[-1].peer == name)
        cluster.kill(name)
    cluster.peers["a"].outcomes(jobs, 60_000)
    assert list(dict.fromkeys(it.run.job for it in cluster.runs_of(jobs))) == jobs


# --- rate limits ------------------------------------------------------------------------------------------------------


def most_in(begun: Iterable[Begun], span_ms: int) -> int:
    """Return the largest number of these runs that started within any window of the given length."""
    instants = sorted(it.at_ms for it in begun)
    return max(sum(at_ms <= it < at_ms + span_ms for it in instants) for at_ms in instants)


def test_rate_limit_spaces_starts_and_is_never_exceeded() -> None:
    cluster = limited(TaskSpec("call", limits=(LimitSpec("call()", starts=50, per_ms=1_000),)))
    jobs = [job for peer in cluster.peers.values() for job in peer.put("call", 100)]
    begun_ms = cluster.now_ms
    cluster.peers["a"].outcomes(jobs, 20_000)
    runs = cluster.runs_of(jobs)
    assert most_in(runs, 1_000) <= 50
    assert runs[-1].at_ms - begun_ms < 300 * 1_000 / 48


def test_burst_starts_together_and_then_the_rate_applies() -> None:
    cluster = limited(TaskSpec("call", limits=(LimitSpec("call()", starts=10, per_ms=1_000, burst=5),)))
    jobs = cluster.peers["a"].put("call", 20)
    cluster.run(50)
    assert len(cluster.runs_of(jobs)) == 5
    cluster.run(1_000)
    assert len(cluster.runs_of(jobs)) in (14, 15)


def test_unused_burst_is_available_to_later_jobs() -> None:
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


@pytest.mark.parametrize(("starts", "per_ms"), [(20, 1_000), (1, 3_000), (3, 15_000)])
@pytest.mark.parametrize("leaves", [False, True])
def test_rate_limit_holds_across_change_of_owner(starts: int, per_ms: int, leaves: bool) -> None:
    cluster = limited(TaskSpec("call", limits=(LimitSpec("call()", starts=starts, per_ms=per_ms),)), names="abcd")
    jobs = cluster.peers["d"].put("call", 4 * starts + 2)
    for count in (2, starts + 2):
        cluster.until(lambda count=count: len(cluster.runs_of(jobs)) >= count, 60_000)
        owner = next(peer for peer in cluster.peers.values() if peer.running and peer.owns)
        if leaves:
            owner.ask(Leave(5_000))
            cluster.until(lambda owner=owner: not owner.owns)
        cluster.kill(owner.name)
    stays = next(peer for peer in cluster.peers.values() if peer.running)
    stays.outcomes(jobs, 100_000)
    assert most_in(cluster.runs_of(jobs), per_ms) <= starts


def test_too_many_blocks_the_shared_rate_limit_and_uses_no_retry() -> None:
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
    begun = node.started_jobs
    while len(begun) < 3:
        node.tick_until_due()
        begun += node.started_jobs
    assert {*begun} == {job, *jobs}
    assert (node.runs[job].attempt, node.runs[job].tries) == (2, 1)


def test_too_many_without_rate_limit_blocks_only_that_customer() -> None:
    node = Node(TaskSpec("sync", limits=(LimitSpec("sync(customer)", 2, "customer"),)), capacity=9)
    (job,) = node.enqueue("sync", params=of(1))
    node.report(replace(node.make_report(job, Disposition.SNOOZE, delay_ms=5_000), pauses_limits=True))
    same, other = node.enqueue("sync", params=of(1)), node.enqueue("sync", params=of(2))
    assert [run.job for effect in node.all_effects if isinstance(effect, Start) for run in effect.runs] == [job, *other]
    node.tick(5_001)
    assert {*node.started_jobs} == {job, *same}


def test_blocked_limit_survives_failover() -> None:
    cluster = limited(TaskSpec("call", limits=(LimitSpec("call()", starts=50, per_ms=1_000),)), works_ms=1_000)
    owner = next(peer for peer in cluster.peers.values() if peer.owns)
    stays = next(peer for peer in cluster.peers.values() if not peer.owns)
    (job,) = stays.put("call")
    cluster.until(lambda: len(cluster.runs_of([job])) == 1)
    runner = cluster.peers[cluster.runs_of([job])[0].peer]
    report = RunReport(job, 1, Disposition.SNOOZE, Outcome(Status.FAILED), 20_000, pauses_limits=True)
    del runner.executing[job]
    runner.do(partial(runner.engine.handle_finished, [report]))
    since_ms = cluster.now_ms
    cluster.run(100)
    cluster.kill(owner.name)
    jobs = stays.put("call", 3)
    assert stays.outcomes([job, *jobs], 60_000) == {"succeeded": 4}
    assert all(it.at_ms >= since_ms + 20_000 for it in cluster.runs_of(jobs))


def test_order_holds_when_more_jobs_are_admitted_than_permits_exist() -> None:
    shared = LimitSpec("shared", running=4)
    node = Node(*[TaskSpec(name, limits=(shared,)) for name in ("left", "right")], capacity=20)
    jobs = {task: node.enqueue(task, 12) for task in ("left", "right")}
    begun = [run.job for effect in node.all_effects if isinstance(effect, Start) for run in effect.runs]
    at_once = begun
    while at_once:  # all permits are released together, and each task admits that many jobs
        node.report(*map(node.make_report, at_once))
        at_once = node.started_jobs
        assert len(at_once) <= 4
        begun += at_once
    for its in jobs.values():
        assert [job for job in begun if job in its] == its


def test_rate_limit_applies_to_jobs_queued_before_any_start() -> None:
    node = Node(TaskSpec("call", limits=(LimitSpec("call()", starts=1, per_ms=60_000),)))
    jobs = [node.enqueue("call")[0] for _ in range(4)]
    node.capacity(10)
    begun = node.started_jobs
    while len(begun) < 4:
        assert len(node.starts) <= 1
        node.tick_until_due()
        begun += node.started_jobs
    assert begun == jobs


# --- slow rate limits across restarts ---------------------------------------------------------------------------------

HOURLY = TaskSpec("hourly", limits=(LimitSpec("hourly()", starts=1, per_ms=3_600_000),))


def test_slow_rate_limit_survives_restart_after_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    cluster = formed("a", disks=True, specs=(HOURLY,))
    jobs = cluster.peers["a"].put("hourly", 2)
    cluster.run(1_000)
    crash(cluster, "a")
    back(cluster, "a", specs=(HOURLY,))
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) == 1


def test_slow_rate_limit_survives_restart_after_a_job_is_replaced() -> None:
    """Workflow steps get their arguments from `Replaced`. Found by seed 91280008 with `--limits --flows --cron`."""
    slow = TaskSpec("slow", limits=(LimitSpec("slow()", starts=1, per_ms=5_000),))
    cluster = formed("a", disks=True, specs=(slow,))
    a = cluster.peers["a"]
    jobs = a.put("slow", 3)
    cluster.run(1_000)
    assert a.engine.shards.delayed is not None
    a.engine.shards.delayed.append(Replaced(jobs[2], of(1)))
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 2)
    cluster.run(100)
    crash(cluster, "a")
    assert back(cluster, "a", specs=(slow,)).outcomes(jobs) == {"succeeded": 3}
    _, second, third = cluster.runs_of(jobs)
    assert third.at_ms - second.at_ms >= 5_000
