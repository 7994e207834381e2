"""How many jobs run at once where a limit says so, in a cluster of several engines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

import pytest

from tests.unit.cluster import Begun, Cluster, T, formed
from tests.unit.test_recovery import back, crash
from zhero.codec.values import encode
from zhero.core.journal import writer
from zhero.core.schema.effects import Start
from zhero.core.schema.entries import Replaced
from zhero.core.schema.requests import Accepted, AskStatus, Cancel, ClusterStatus, Did, Leave, PauseJobs
from zhero.core.schema.values import Finished, JobId, Limit, Outcome, Status, TaskSpec, Verdict

from ..conversations.harness import Node

THREE = TaskSpec("three", limits=(Limit("three()", running=3),))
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
    """How many of these ran at one moment, as their executors know it."""
    at_once = most = 0
    changes = [change for it in begun for change in ((it.at_ms, 1), (it.at_ms + works_ms, -1))]
    for _, change in sorted(changes):
        at_once += change
        most = max(most, at_once)
    return most


def test_so_many_run_at_once_in_the_whole_cluster_whoever_enqueues() -> None:
    cluster = limited(THREE)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("three", 20)]
    assert cluster.peers["a"].outcomes(jobs) == {"succeeded": 60}
    assert most_at_once(cluster.runs_of(jobs)) == 3
    assert not cluster.repeats(jobs)


def test_who_waits_for_a_place_holds_up_nobody() -> None:
    cluster = limited(THREE, works_ms=1_000)
    waiting = cluster.peers["a"].put("three", 500)
    cluster.run(50)
    others = cluster.peers["a"].put("t", 3)
    cluster.run(50)
    assert len(cluster.runs_of(others)) == 3
    assert len(cluster.runs_of(waiting)) == 3


def test_each_value_of_a_param_has_its_own_places_and_all_take_turns() -> None:
    each = Limit("sync(customer)", running=1, by="customer", default=encode(0, "customer"))
    cluster = limited(TaskSpec("sync", limits=(each,)))
    peer = cluster.peers["b"]
    jobs = {customer: [peer.put("sync", params=of(customer))[0] for _ in range(10)] for customer in range(5)}
    no_params = peer.put("sync", 10)
    assert peer.outcomes([*no_params, *[job for its in jobs.values() for job in its]]) == {"succeeded": 60}
    for its in jobs.values():
        assert most_at_once(cluster.runs_of(its)) == 1
    assert most_at_once(cluster.runs_of([*no_params, *jobs[0]])) == 1  # the default counts like the value itself
    assert most_at_once(cluster.runs_of([job for its in jobs.values() for job in its])) == 5


def test_a_flood_of_one_customer_shares_the_places_with_the_others() -> None:
    limits = Limit("all", running=2), Limit("sync(customer)", running=2, by="customer")
    cluster = limited(TaskSpec("sync", limits=limits))
    flood = cluster.peers["a"].put("sync", 100, params=of(1))
    cluster.run(30)
    few = cluster.peers["a"].put("sync", 3, params=of(2))
    cluster.until(lambda: len(cluster.runs_of(few)) == 3)
    assert len(cluster.runs_of(flood)) < 15
    cluster.peers["a"].outcomes(flood, 60_000)
    assert most_at_once(cluster.runs_of([*flood, *few])) == 2


def test_tasks_share_a_limit_and_one_that_nobody_can_run_takes_none_of_its_places() -> None:
    shared = Limit("stripe", running=2)
    charge, refund = (TaskSpec(name, limits=(shared,)) for name in ("charge", "refund"))
    cluster = limited(charge, refund)
    peer = cluster.peers["a"]
    assert peer.hear(PauseJobs("charge")) == Did(True)
    paused = peer.put("charge", 20)
    cluster.run(50)
    free = peer.put("refund", 20)
    assert peer.outcomes(free) == {"succeeded": 20}
    assert cluster.runs_of(paused) == []
    free += peer.put("refund", 20)
    assert peer.hear(PauseJobs("charge", lifted=True)) == Did(True)
    assert peer.outcomes([*paused, *free]) == {"succeeded": 60}
    assert most_at_once(cluster.runs_of([*paused, *free])) == 2


def test_several_limits_hold_at_once() -> None:
    limits = Limit("a", running=3), Limit("b", running=2, by="customer"), Limit("c", running=4)
    cluster = limited(TaskSpec("sync", limits=limits), TaskSpec("other", limits=limits[2:]))
    peer = cluster.peers["c"]
    jobs = {customer: peer.put("sync", 15, params=of(customer)) for customer in range(2)}
    others = peer.put("other", 30)
    all_of_one = [job for its in jobs.values() for job in its]
    assert peer.outcomes([*all_of_one, *others]) == {"succeeded": 60}
    assert [most_at_once(cluster.runs_of(its)) for its in jobs.values()] == [2] * 2
    assert most_at_once(cluster.runs_of(all_of_one)) == 3
    assert most_at_once(cluster.runs_of([*all_of_one, *others])) == 4


def test_a_cancelled_job_gives_its_place_away() -> None:
    cluster = limited(TaskSpec("one", limits=(Limit("one()", running=1),)), works_ms=500)
    peer = cluster.peers["a"]
    jobs = [peer.put("one")[0] for _ in range(4)]
    cluster.run(50)
    assert peer.hear(Cancel(jobs[1])) == Did(True)  # it waits
    assert peer.hear(Cancel(jobs[0])) == Did(True)  # it runs
    cluster.run(50)
    assert [it.run.job for it in cluster.runs_of(jobs)] == [jobs[0], jobs[2]]
    assert peer.outcomes(jobs) == {"cancelled": 2, "succeeded": 2}


@pytest.mark.parametrize("dies", ["owner", "other"])
def test_whoever_dies_its_places_are_free_when_it_is_given_up(dies: str) -> None:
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


def test_a_new_owner_counts_what_runs_already() -> None:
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


def test_first_in_is_first_out() -> None:
    cluster = limited(TaskSpec("one", limits=(Limit("one()", running=1),)))
    jobs = [job for _ in range(5) for job in cluster.peers["b"].put("one", 3)]
    assert isinstance(cluster.peers["b"].answer, Accepted) or cluster.run(50) is None
    cluster.peers["b"].outcomes(jobs)
    assert _one_after_another(cluster, jobs)
    assert Counter(it.run.attempt for it in cluster.runs_of(jobs)) == {1: 15}


def test_a_new_definition_holds_for_jobs_that_wait_already() -> None:
    cluster = limited(THREE, works_ms=100)
    jobs = cluster.peers["a"].put("three", 100)
    cluster.run(250)
    before = len(cluster.runs_of(jobs))
    for peer in cluster.peers.values():
        peer.define(T, TaskSpec("three", limits=(Limit("three()", running=7),)))
    cluster.peers["a"].outcomes(jobs)
    assert before <= 9
    assert most_at_once(cluster.runs_of(jobs)[:before], 100) == 3
    assert most_at_once(cluster.runs_of(jobs), 100) == 7


def test_people_see_what_waits_for_a_limit() -> None:
    cluster = limited(THREE, works_ms=1_000)
    cluster.peers["a"].put("three", 10)
    cluster.run(100)
    for peer in cluster.peers.values():
        status = peer.hear(AskStatus())
        assert isinstance(status, ClusterStatus)
        assert status.limited == {"three()": 7}


# --- one after another ------------------------------------------------------------------------------------------------


def test_a_job_that_waits_for_its_next_try_lets_no_other_pass_and_each_customer_has_its_own_order() -> None:
    node = Node(
        TaskSpec("sync", limits=(Limit("sync(customer)", 1, "customer", in_order=True),)),
        capacity=10,
    )
    first, second, third = [node.enqueue("sync", params=of(1))[0] for _ in range(3)]
    (other,) = node.enqueue("sync", params=of(2))
    assert [it.job for effect in node.all_effects if isinstance(effect, Start) for it in effect.runs] == [first, other]
    node.finished(first, Verdict.RETRY, delay_ms=1_000)
    assert node.starts == []
    node.finished(other)
    node.tick(1_001)
    assert node.started_jobs == [first]
    node.finished(first, Verdict.DEAD)
    assert node.started_jobs == [second]
    node.finished(second, Verdict.SNOOZE, delay_ms=1_000)
    assert node.ask(Cancel(second)) == Did(True)
    assert node.started_jobs == [third]


def test_order_holds_when_members_die() -> None:
    cluster = limited(TaskSpec("one", limits=(Limit("one()", 1, in_order=True),)), works_ms=100)
    jobs = [job for _ in range(10) for job in cluster.peers["a"].put("one", 3)]
    for name in ("b", "c"):
        cluster.until(lambda name=name: bool(cluster.begun) and cluster.begun[-1].peer == name)
        cluster.kill(name)
    cluster.peers["a"].outcomes(jobs, 60_000)
    assert list(dict.fromkeys(it.run.job for it in cluster.runs_of(jobs))) == jobs


# --- so many in a span ------------------------------------------------------------------------------------------------


def most_in(begun: Iterable[Begun], span_ms: int) -> int:
    """How many of these have begun in any such span."""
    instants = sorted(it.at_ms for it in begun)
    return max(sum(at_ms <= it < at_ms + span_ms for it in instants) for at_ms in instants)


def test_starts_are_spread_over_the_span_and_never_more_than_said() -> None:
    cluster = limited(TaskSpec("call", limits=(Limit("call()", starts=50, per_ms=1_000),)))
    jobs = [job for peer in cluster.peers.values() for job in peer.put("call", 100)]
    begun_ms = cluster.now_ms
    cluster.peers["a"].outcomes(jobs, 20_000)
    runs = cluster.runs_of(jobs)
    assert most_in(runs, 1_000) <= 50
    assert runs[-1].at_ms - begun_ms < 300 * 1_000 / 48


def test_a_burst_begins_together_and_then_no_more_than_the_rate() -> None:
    cluster = limited(TaskSpec("call", limits=(Limit("call()", starts=10, per_ms=1_000, burst=5),)))
    jobs = cluster.peers["a"].put("call", 20)
    cluster.run(50)
    assert len(cluster.runs_of(jobs)) == 5
    cluster.run(1_000)
    assert len(cluster.runs_of(jobs)) in (14, 15)


def test_what_is_left_of_a_burst_is_there_at_once_for_whoever_comes_next() -> None:
    node = Node(TaskSpec("call", limits=(Limit("call()", starts=1, per_ms=60_000, burst=3),)), capacity=9)
    for _ in range(3):
        (job,) = node.enqueue("call")
        assert node.started_jobs == [job]
        node.finished(job)
    (last,) = node.enqueue("call")
    assert node.starts == []
    node.tick(62_000)
    assert node.started_jobs == [last]


def test_a_retry_is_a_start() -> None:
    node = Node(TaskSpec("call", limits=(Limit("call()", starts=1, per_ms=1_000),)), capacity=10)
    first, second = node.enqueue("call", 2)
    assert node.started_jobs == [first]
    node.finished(first, Verdict.RETRY, delay_ms=10)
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
def test_the_next_owner_does_not_begin_them_faster(starts: int, per_ms: int, leaves: bool) -> None:
    cluster = limited(TaskSpec("call", limits=(Limit("call()", starts=starts, per_ms=per_ms),)), names="abcd")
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


def test_too_many_rests_all_that_have_the_limit_and_costs_no_try() -> None:
    api = Limit("api", starts=100, per_ms=1_000)
    node = Node(
        TaskSpec("call", limits=(api, Limit("call()", running=5))), TaskSpec("other", limits=(api,)), capacity=9
    )
    (job,) = node.enqueue("call")
    node.report(replace(node.verdict(job, Verdict.SNOOZE, delay_ms=30_000), rests=True))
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


def test_where_nothing_counts_starts_all_limits_of_the_job_rest_for_each_customer_alone() -> None:
    node = Node(TaskSpec("sync", limits=(Limit("sync(customer)", 2, "customer"),)), capacity=9)
    (job,) = node.enqueue("sync", params=of(1))
    node.report(replace(node.verdict(job, Verdict.SNOOZE, delay_ms=5_000), rests=True))
    same, other = node.enqueue("sync", params=of(1)), node.enqueue("sync", params=of(2))
    assert [run.job for effect in node.all_effects if isinstance(effect, Start) for run in effect.runs] == [job, *other]
    node.tick(5_001)
    assert {*node.started_jobs} == {job, *same}


def test_a_rest_outlives_its_owner() -> None:
    cluster = limited(TaskSpec("call", limits=(Limit("call()", starts=50, per_ms=1_000),)), works_ms=1_000)
    owner = next(peer for peer in cluster.peers.values() if peer.owns)
    stays = next(peer for peer in cluster.peers.values() if not peer.owns)
    (job,) = stays.put("call")
    cluster.until(lambda: len(cluster.runs_of([job])) == 1)
    runner = cluster.peers[cluster.runs_of([job])[0].peer]
    report = Finished(job, 1, Verdict.SNOOZE, Outcome(Status.FAILED), 20_000, rests=True)
    del runner.executing[job]
    runner.do(partial(runner.engine.finished, [report]))
    since_ms = cluster.now_ms
    cluster.run(100)
    cluster.kill(owner.name)
    jobs = stays.put("call", 3)
    assert stays.outcomes([job, *jobs], 60_000) == {"succeeded": 4}
    assert all(it.at_ms >= since_ms + 20_000 for it in cluster.runs_of(jobs))


def test_order_holds_where_more_are_claimed_than_there_are_places() -> None:
    shared = Limit("shared", running=4)
    node = Node(*[TaskSpec(name, limits=(shared,)) for name in ("left", "right")], capacity=20)
    jobs = {task: node.enqueue(task, 12) for task in ("left", "right")}
    begun = [run.job for effect in node.all_effects if isinstance(effect, Start) for run in effect.runs]
    at_once = begun
    while at_once:  # all places are free together, and each task has as many in line
        node.report(*map(node.verdict, at_once))
        at_once = node.started_jobs
        assert len(at_once) <= 4
        begun += at_once
    for its in jobs.values():
        assert [job for job in begun if job in its] == its


def test_a_pace_holds_for_those_that_come_before_anything_has_begun() -> None:
    node = Node(TaskSpec("call", limits=(Limit("call()", starts=1, per_ms=60_000),)))
    jobs = [node.enqueue("call")[0] for _ in range(4)]
    node.capacity(10)
    begun = node.started_jobs
    while len(begun) < 4:
        assert len(node.starts) <= 1
        node.tick_until_due()
        begun += node.started_jobs
    assert begun == jobs


# --- slow rates over a restart ------------------------------------------------------------------------------------

HOURLY = TaskSpec("hourly", limits=(Limit("hourly()", starts=1, per_ms=3_600_000),))


def test_a_slow_rate_outlives_a_restart_also_where_the_journal_was_folded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "FOLD_COUNT", 1)
    cluster = formed("a", disks=True, specs=(HOURLY,))
    jobs = cluster.peers["a"].put("hourly", 2)
    cluster.run(1_000)
    crash(cluster, "a")
    back(cluster, "a", specs=(HOURLY,))
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) == 1


def test_a_slow_rate_outlives_a_restart_also_where_a_job_was_replaced_between_two_starts() -> None:
    """Seed 91280008 with `--limits --flows --cron`: steps of flows are given their params so."""
    slow = TaskSpec("slow", limits=(Limit("slow()", starts=1, per_ms=5_000),))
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
