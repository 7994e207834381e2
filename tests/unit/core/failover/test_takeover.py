"""Takeover from a dead primary: all its jobs finish, and only those that were running on it run again."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest

from tests.unit.cluster import ALL, ONCE, TICK, Cluster, Peer, T, formed
from zhero.core.limits import Limits
from zhero.core.schema.facts import JobFinished, OwnerChanged, TakeoverCompleted
from zhero.core.schema.messages import ActiveAssignments
from zhero.core.schema.requests import (
    Accepted,
    AwaitResult,
    CountJobs,
    Enqueue,
    FindJob,
    JobCounts,
    JobList,
    JobResult,
    Leave,
    ListJobs,
    Refusal,
    Refused,
)
from zhero.core.schema.values import (
    NO_PARAMS,
    Disposition,
    JobId,
    JobState,
    Outcome,
    RunReport,
    Status,
    TaskSpec,
    child_job_id,
)


def survivors(cluster: Cluster) -> list[Peer]:
    return [peer for peer in cluster.peers.values() if peer.running]


def owner(cluster: Cluster) -> Peer:
    (it,) = (peer for peer in survivors(cluster) if peer.owns)
    return it


def quiet(cluster: Cluster) -> bool:
    """Return whether no running member has an unfinished job."""
    return not any(peer.engine.shards.jobs_count for peer in survivors(cluster))


@pytest.mark.parametrize("after_ms", [1, 3, 5, 20, 60, 200])
@pytest.mark.parametrize("home", ["a", "b"])
def test_primary_kill_repeats_only_jobs_running_on_it(home: str, after_ms: int) -> None:
    cluster = formed("a", "b", "c", works_ms=30)
    peer = cluster.peers[home]
    jobs = peer.put("t", 200)
    cluster.run(after_ms)
    accepted = isinstance(peer.answer, Accepted)
    it_ran = set(peer.executing)
    cluster.kill(home)
    cluster.run(10_000)
    one, other = survivors(cluster)
    if accepted or cluster.runs_of(jobs):
        assert {it.run.job for it in cluster.runs_of(jobs)} == set(jobs)
        assert one.outcomes(jobs) == other.outcomes(jobs) == {"succeeded": 200}
    assert cluster.repeats(jobs) <= it_ran
    assert quiet(cluster)
    for begun in cluster.runs_of(cluster.repeats(jobs)):
        assert begun.run.attempt <= 2


def test_fencing_tokens_increase_across_takeover() -> None:
    cluster = formed("a", "b", "c", works_ms=500)
    a = cluster.peers["a"]
    jobs = a.put("t", 30)
    cluster.run(100)
    cluster.kill("a")
    cluster.run(20_000)
    again = cluster.repeats(jobs)
    assert again
    for job in again:
        first, second = cluster.runs_of([job])
        assert (first.run.epoch, first.run.attempt) < (second.run.epoch, second.run.attempt)
        assert second.run.tries == 1  # the death of a member does not use up a retry


def test_exactly_one_survivor_takes_over_and_reports_it() -> None:
    cluster = formed("a", "b", "c", "d", works_ms=2_000)
    jobs = cluster.peers["b"].put("t", 60)
    cluster.run(100)
    cluster.kill("b")
    cluster.run(3_000)
    told = [fact for peer in survivors(cluster) for fact in peer.told(TakeoverCompleted)]
    assert [fact.name for fact in told] == ["b"]
    assert 0 < told[0].jobs <= 60
    homes = [peer for peer in survivors(cluster) if any(job in peer.engine.shards.own.shard for job in jobs)]
    assert len(homes) == 1


def test_jobs_awaiting_takeover_are_listed_as_under_replicated() -> None:
    cluster = formed("a", "b", "c", works_ms=60_000)
    a = cluster.peers["a"]
    jobs = a.put("t", 60)
    cluster.run(100)
    (follower,) = a.engine.shards.own.backups
    keeper, other = sorted(survivors(cluster)[1:], key=lambda it: it.life != follower)
    other.stopped = True  # the recovery query waits for this member
    cluster.kill("a")
    cluster.until(lambda: len(keeper.view) == 2)
    assert not any(job in keeper.engine.shards.own.shard for job in jobs)
    (mine,) = (it for it in keeper.engine.members(keeper.clock_ms) if it.is_self)
    assert mine.degraded == 60
    refs = [keeper.ask(call) for call in (CountJobs(), ListJobs(), FindJob(jobs[0]))]
    other.stopped = False
    cluster.until(lambda: all(ref in keeper.replies for ref in refs))
    counted, listed, found = (keeper.replies[ref] for ref in refs)
    assert isinstance(counted, JobCounts)
    assert isinstance(listed, JobList)
    assert isinstance(found, JobList)
    assert sum(counted.queues.values()) == listed.total == 60
    assert {it.job for it in listed.jobs} == set(jobs)
    cluster.run(10_000)
    assert [it.degraded for it in keeper.engine.members(keeper.clock_ms)] == [0, 0]


def test_new_primary_answers_caller_waiting_for_result() -> None:
    cluster = formed("a", "b", "c", works_ms=3_000)
    c = cluster.peers["c"]
    (job,) = cluster.peers["a"].put("t")
    cluster.run(50)
    ref = c.ask(AwaitResult(job))
    cluster.run(50)
    cluster.kill("a")
    cluster.run(15_000)
    answer = c.replies[ref]
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.SUCCEEDED


def test_worker_kill_repeats_only_jobs_running_on_it() -> None:
    cluster = formed("a", "b", "c", works_ms=40)
    a, b = cluster.peers["a"], cluster.peers["b"]
    jobs = a.put("t", 200)
    cluster.run(200)
    it_ran = set(b.executing)
    assert it_ran
    cluster.kill("b")
    cluster.until(lambda: quiet(cluster))
    assert a.outcomes(jobs) == {"succeeded": 200}
    assert cluster.repeats(jobs) <= it_ran


def test_job_that_crashed_three_members_is_not_run_again() -> None:
    poison = TaskSpec("poison")
    cluster = formed("a", "b", "c", "d", "e", specs=(poison,), works_ms=60_000)
    a = cluster.peers["a"]
    a.do(partial(a.engine.set_capacity, 0))
    cluster.run(1_000)
    (job,) = a.put("poison")
    for count in (1, 2, 3):
        cluster.until(lambda count=count: len(cluster.runs_of([job])) == count)
        cluster.run(10)
        cluster.kill(cluster.runs_of([job])[-1].peer)
        cluster.run(2_000)
    assert len(cluster.runs_of([job])) == 3
    answer = a.hear(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.CRASHED
    assert answer.outcome.failure is not None
    assert "3 members died" in answer.outcome.failure.message
    assert job in a.engine.shards.own.shard.dead


def test_crash_count_survives_death_of_the_primary() -> None:
    poison = TaskSpec("poison")
    cluster = formed("a", "b", "c", "d", "e", specs=(poison,), works_ms=60_000)
    (job,) = cluster.peers["c"].put("poison")
    for _ in range(6):
        cluster.run(5_000)
        ran = cluster.runs_of([job])[-1].peer
        if not cluster.peers[ran].running:
            break
        cluster.kill(ran)
    cluster.run(5_000)
    assert len(cluster.runs_of([job])) == 3
    one, *_ = survivors(cluster)
    assert one.outcomes([job]) == {"crashed": 1}


@pytest.mark.parametrize("victim", ["primary", "worker"])
def test_at_most_once_job_is_lost_with_its_worker(victim: str) -> None:
    cluster = formed("a", "b", "c", works_ms=60_000)
    a, b = cluster.peers["a"], cluster.peers["b"]
    if victim == "worker":
        a.do(partial(a.engine.set_capacity, 0))
    else:
        for peer in (b, cluster.peers["c"]):
            peer.do(partial(peer.engine.set_capacity, 0))
    cluster.run(1_000)
    (job,) = a.put("once")
    cluster.until(lambda: bool(cluster.runs_of([job])))
    ran = cluster.runs_of([job])[0].peer
    assert (ran == "a") is (victim == "primary")
    cluster.run(10)
    cluster.kill(ran)
    cluster.run(5_000)
    one, *_ = survivors(cluster)
    assert one.outcomes([job]) == {"lost": 1}
    assert len(cluster.runs_of([job])) == 1


def test_unstarted_at_most_once_jobs_run_after_takeover() -> None:
    cluster = formed("a", "b", "c", works_ms=50)
    a = cluster.peers["a"]
    jobs = a.put("once", 60)
    cluster.run(20)
    begun = {it.run.job for it in cluster.runs_of(jobs)}
    assert len(begun) < 60
    cluster.kill("a")
    cluster.run(20_000)
    one, other = survivors(cluster)
    ends = one.outcomes(jobs)
    assert not cluster.repeats(jobs)
    assert ends["succeeded"] + ends["lost"] == 60
    assert ends["lost"] <= 8
    assert other.outcomes(jobs) == ends


def test_broadcast_loses_only_the_child_of_killed_member() -> None:
    cluster = formed("a", "b", "c", works_ms=300)
    a = cluster.peers["a"]
    (job,) = a.put("all")
    cluster.run(100)
    assert {it.peer for it in cluster.begun} == {"a", "b", "c"}
    cluster.kill("c")
    answer = a.hear(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.FAILED
    assert {it.member.name: it.outcome.status for it in answer.children or ()} == {
        "a": Status.SUCCEEDED,
        "b": Status.SUCCEEDED,
        "c": Status.LOST,
    }
    assert len(cluster.begun) == 3


def test_broadcast_children_run_once_after_primary_is_killed() -> None:
    cluster = formed("a", "b", "c", works_ms=300)
    (job,) = cluster.peers["a"].put("all")
    cluster.run(100)
    cluster.kill("a")
    cluster.run(5_000)
    one, _ = survivors(cluster)
    answer = one.hear(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert {it.member.name: it.outcome.status for it in answer.children or ()} == {
        "a": Status.LOST,
        "b": Status.SUCCEEDED,
        "c": Status.SUCCEEDED,
    }
    parts = [child_job_id(job, peer.life.node) for peer in cluster.peers.values()]
    assert len(cluster.runs_of(parts)) == 3


@pytest.mark.parametrize(("away_ms", "status"), [(1_500, Status.SUCCEEDED), (15_000, Status.LOST)])
@pytest.mark.parametrize("after_ms", [0, 100])
def test_isolated_broadcast_target_succeeds_only_if_back_in_time(after_ms: int, away_ms: int, status: Status) -> None:
    """The child job is lost if its member is declared dead first, and it never runs twice."""
    cluster = formed("a", "b", "c", works_ms=300)
    a = cluster.peers["a"]
    (job,) = a.put("all")
    ref = a.ask(AwaitResult(job))
    cluster.run(after_ms)  # the child job is in transit or running
    for name in "ab":
        cluster.cut(name, "c")
    cluster.run(away_ms)
    cluster.heal()
    cluster.run(60_000)
    answer = a.replies[ref]
    assert isinstance(answer, JobResult)
    assert {it.member.name: it.outcome.status for it in answer.children or ()} == {
        "a": Status.SUCCEEDED,
        "b": Status.SUCCEEDED,
        "c": status,
    }
    has_begun = after_ms > 0 or status is Status.SUCCEEDED
    assert sorted(it.peer for it in cluster.begun) == ["a", "b", "c"][: 2 + has_begun]


def test_restarted_broadcast_target_gets_no_second_child_job() -> None:
    cluster = formed("a", "b", "c", works_ms=300)
    a = cluster.peers["a"]
    (job,) = a.put("all")
    ref = a.ask(AwaitResult(job))
    cluster.run(100)
    cluster.kill("c")
    again = cluster.restart("c", "a")
    again.works_ms = 300
    again.define(ALL)
    cluster.run(10_000)
    answer = a.replies[ref]
    assert isinstance(answer, JobResult)
    assert [it.outcome.status for it in answer.children or () if it.member.name == "c"] == [Status.LOST]
    assert sorted(it.peer for it in cluster.begun) == ["a", "b", "c"]


def test_delayed_jobs_survive_owner_and_do_not_run_early() -> None:
    cluster = formed("a", "b", "c")
    first = owner(cluster)
    (other, *_) = (peer for peer in survivors(cluster) if peer is not first)
    put_at_ms = cluster.now_ms
    jobs = other.put("t", 20, delay_ms=3_000)
    cluster.run(100)
    assert isinstance(other.answer, Accepted)
    cluster.kill(first.name)
    cluster.run(10_000)
    began = cluster.runs_of(jobs)
    assert len(began) == 20
    assert all(it.at_ms > put_at_ms + 3_000 for it in began)
    assert all(it.at_ms < put_at_ms + 6_000 for it in began)
    assert owner(cluster) is not first


def test_repeated_owner_kills_skip_and_duplicate_no_scheduled_run() -> None:
    cluster = formed("a", "b", "c", "d", works_ms=20, specs=(TICK,))
    for _ in range(3):
        cluster.run(4_700)
        cluster.kill(owner(cluster).name)
    cluster.run(6_000)
    rounds = [it.run.number for it in cluster.begun if it.run.header.task == "tick"]
    killed = {it.run.number for it in cluster.begun if it.run.attempt > 1}
    assert len(rounds) - len(set(rounds)) <= len(killed)  # only a run whose member died may repeat
    numbers = sorted(set(rounds))
    assert numbers == list(range(numbers[0], numbers[-1] + 1))
    assert len(numbers) >= 14


def test_all_members_learn_of_new_owner_quickly() -> None:
    cluster = formed("a", "b", "c", "d")
    first = owner(cluster)
    cluster.kill(first.name)
    cluster.run(2_500)
    new = owner(cluster)
    assert {peer.engine.owner for peer in survivors(cluster)} == {new.life}
    for peer in survivors(cluster):
        last = peer.told(OwnerChanged)[-1]
        assert (last.owner.name, last.is_self, last.epoch) == (new.name, peer is new, 2)


def test_cluster_keeps_working_after_losing_primary_and_only_backup() -> None:
    """Jobs may be lost in this case, but no caller may wait for ever for one of them."""
    cluster = formed("a", "b", "c", "d", works_ms=300)
    b = cluster.peers["b"]
    jobs = b.put("t", 40)
    cluster.run(50)
    (backup,) = b.engine.shards.own.backups
    dead = [name for name, peer in cluster.peers.items() if peer.life == backup]
    cluster.kill("b")
    cluster.kill(dead[0])
    cluster.run(20_000)
    one, *_ = survivors(cluster)
    for job in jobs:
        answer = one.hear(AwaitResult(job))
        assert isinstance(answer, JobResult) or (isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_JOB)
    (job,) = one.put("t")
    assert one.outcomes([job]) == {"succeeded": 1}


def test_result_missed_by_dead_primary_reaches_new_primary() -> None:
    """A worker keeps each result until a primary has acknowledged it."""
    cluster = formed("a", "b", "c", works_ms=400)
    a = cluster.peers["a"]
    a.do(partial(a.engine.set_capacity, 0))
    cluster.run(1_000)
    jobs = a.put("t", 8)
    cluster.run(380)
    assert len(cluster.runs_of(jobs)) == 8
    a.stopped = True  # no more reports reach it
    cluster.run(100)
    cluster.kill("a")
    cluster.run(10_000)
    one, _ = survivors(cluster)
    assert one.outcomes(jobs) == {"succeeded": 8}
    assert len(cluster.runs_of(jobs)) == 8


def test_retry_delay_and_dead_letter_survive_takeover() -> None:
    cluster = formed("a", "b", "c", works_ms=None)
    a = cluster.peers["a"]
    for peer in (cluster.peers["b"], cluster.peers["c"]):
        peer.do(partial(peer.engine.set_capacity, 0))
    cluster.run(1_000)
    waits, dies = a.put("t", 2)
    cluster.run(10)
    _finish(a, waits, retry_in_ms=2_000)
    _finish(a, dies)
    cluster.run(50)
    cluster.kill("a")
    cluster.run(1_500)
    one, other = survivors(cluster)
    listed = one.hear(FindJob(waits))
    assert isinstance(listed, JobList)
    assert [info.state for info in listed.jobs] == [JobState.DELAYED]
    listed = other.hear(FindJob(dies))
    assert isinstance(listed, JobList)
    assert [info.state for info in listed.jobs] == [JobState.DEAD]
    for peer in (one, other):
        peer.do(partial(peer.engine.set_capacity, 4))
    cluster.run(3_000)
    runs = [run for peer in (one, other) for run in peer.runs]
    assert [(run.job, run.attempt, run.tries) for run in runs] == [(waits, 2, 2)]


def _finish(peer: Peer, job: JobId, retry_in_ms: int = 0) -> None:
    verdict = Disposition.RETRY if retry_in_ms else Disposition.DEAD
    report = RunReport(job, 1, verdict, Outcome(Status.FAILED), retry_in_ms)
    peer.do(partial(peer.engine.handle_finished, [report]))


def test_jobs_survive_two_primaries_killed_together() -> None:
    cluster = formed("a", "b", "c", "d", "e", works_ms=30)
    jobs = {name: cluster.peers[name].put("t", 80) for name in "abc"}
    cluster.run(40)
    followed = {name: list(cluster.peers[name].engine.shards.own.backups) for name in "abc"}
    names = {peer.life: name for name, peer in cluster.peers.items()}
    dead = next((one, two) for one in "abc" for two in "abcde" if one != two and names[followed[one][0]] != two)
    for name in dead:
        cluster.kill(name)
    cluster.run(20_000)
    one, *_ = survivors(cluster)
    for name, put in jobs.items():
        (backup,) = followed[name]
        if name not in dead or names[backup] not in dead:
            assert one.outcomes(put) == {"succeeded": 80}, name
    assert quiet(cluster)


def test_each_job_emits_one_finished_event_across_takeover() -> None:
    cluster = formed("a", "b", "c", works_ms=30)
    jobs = cluster.peers["a"].put("t", 60)
    cluster.run(20)
    cluster.kill("a")
    cluster.run(10_000)
    told = [fact.job for peer in cluster.peers.values() for fact in peer.told(JobFinished)]
    assert sorted(told) == sorted(jobs)


def test_periodic_task_known_to_one_member_survives_takeover() -> None:
    cluster = formed("a", "b", "c", works_ms=20)
    first = owner(cluster)
    runner = next(peer for peer in survivors(cluster) if peer is not first)
    runner.define(T, TICK)
    cluster.run(3_500)
    cluster.kill(first.name)
    cluster.run(5_000)
    rounds = [it for it in cluster.begun if it.run.header.task == "tick"]
    assert {it.peer for it in rounds} == {runner.name}
    assert len({it.run.number for it in rounds}) == len(rounds) >= 6


@pytest.mark.parametrize("skew_ms", [-400_000, -1, 1, 400_000])
@pytest.mark.parametrize("leaves", [False, True])
def test_clock_skew_does_not_shift_due_times_in_failover(skew_ms: int, leaves: bool) -> None:
    cluster = formed("a", "b", "c", works_ms=5, ahead_ms={"b": skew_ms, "c": 2 * skew_ms}, specs=(TICK,))
    put_at_ms = cluster.now_ms
    jobs = cluster.peers["c"].put("t", 10, delay_ms=12_000)
    cluster.run(3_000)
    for _ in range(2):
        first = owner(cluster)
        if leaves:
            ref = first.ask(Leave(5_000))
            cluster.until(lambda first=first, ref=ref: ref in first.replies)
        cluster.kill(first.name)
        cluster.run(3_500)
    cluster.run(10_000)
    began = cluster.runs_of(jobs)
    assert len(began) == 10
    assert all(12_000 < it.at_ms - put_at_ms < 13_000 for it in began)
    rounds = sorted(it.run.number for it in cluster.begun if it.run.header.task == "tick")
    assert rounds == list(range(rounds[0], rounds[-1] + 1))
    times = sorted(it.at_ms for it in cluster.begun if it.run.header.task == "tick")
    assert all(1_000 <= later - sooner < 4_000 for sooner, later in pairwise(times))


TINY = Limits(at_once_count=5, chunk_bytes=300)
"""Limits under which a few jobs count as a large shard."""


@pytest.mark.parametrize("pieces", ["primary returns", "successor dies", "no second event"])
def test_gradual_import_of_large_shard_survives_interruptions(pieces: str) -> None:
    cluster = formed("a", "b", "c", "d", works_ms=30, limits=replace(TINY, backups=2))
    a = cluster.peers["a"]
    jobs = a.put("t", 400)
    cluster.run(200)
    ended = {job for job in jobs if job not in a.engine.shards.own.shard}
    if pieces == "primary returns":
        a.stopped = True
    else:
        cluster.kill("a")
    others = [peer for peer in survivors(cluster) if peer is not a]

    def has_some() -> list[Peer]:
        return [
            peer
            for peer in others
            if 0 < sum(job in peer.engine.shards.own.shard for job in jobs) < 400 - len(ended) - 50
        ]

    while not has_some():
        cluster.run(1)
    if pieces == "primary returns":
        a.stopped = False
    elif pieces == "successor dies":
        cluster.kill(has_some()[0].name)
    cluster.run(40_000)
    for peer in survivors(cluster):
        assert peer.outcomes(jobs) == {"succeeded": 400}
    assert not cluster.repeats(ended)
    assert quiet(cluster)


def test_returning_primary_learns_that_large_shard_was_imported() -> None:
    cluster = formed("a", "b", works_ms=30, limits=TINY)
    a, b = cluster.peers["a"], cluster.peers["b"]
    jobs = a.put("t", 200)
    cluster.run(100)
    a.stopped = True
    cluster.until(lambda: bool(b.told(TakeoverCompleted)), 60_000)
    a.stopped = False
    cluster.run(20_000)
    assert any(
        it.into == b.engine.shards.own.id for it in cluster.said(ActiveAssignments) if isinstance(it, ActiveAssignments)
    )
    for peer in (a, b):
        assert peer.outcomes(jobs) == {"succeeded": 200}
    assert len(cluster.repeats(jobs)) <= 4  # the jobs that were running on a
    assert quiet(cluster)


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_restart_during_import_of_large_shard_loses_no_jobs(names: str) -> None:
    cluster = formed(*names, works_ms=30, disks=True, limits=replace(TINY, backups=len(names) - 1))
    a = cluster.peers["a"]
    jobs = a.put("t", 400)
    cluster.run(200)
    cluster.kill("a")
    others = survivors(cluster)

    def has_some() -> list[Peer]:
        return [peer for peer in others if 100 < sum(job in peer.engine.shards.own.shard for job in jobs) < 300]

    while not has_some():
        cluster.run(1)
    taker = has_some()[0]
    again = cluster.restart(taker.name, *[peer.name for peer in others if peer is not taker])
    again.works_ms = 30
    again.define(T)
    cluster.run(60_000)
    for peer in survivors(cluster):
        assert peer.outcomes(jobs) == {"succeeded": 400}
    assert quiet(cluster)


def half_way(cluster: Cluster, jobs: list[JobId]) -> Peer:
    """Run until a node has imported some, but less than half, of the delayed jobs. Return that node."""
    while True:
        cluster.run(1)
        for peer in survivors(cluster):
            log = peer.engine.shards.delayed
            if log is not None and 0 < sum(job in log.shard for job in jobs) < len(jobs) // 2:
                return peer


def test_large_delayed_shard_is_imported_in_due_time_order() -> None:
    cluster = formed("a", "b", "c", limits=TINY)
    first = owner(cluster)
    late, soon = first.put("t", 200, delay_ms=60_000), first.put("t", 200, delay_ms=20_000)
    cluster.run(200)
    cluster.kill(first.name)
    heir = half_way(cluster, late + soon)
    assert heir.engine.shards.delayed is not None
    assert not any(job in heir.engine.shards.delayed.shard for job in late)
    assert heir.hear(CountJobs()) == JobCounts({"global": 0, "local": 0, "delayed": 400, "processing": 0})
    cluster.run(70_000)
    assert [len(cluster.runs_of(jobs)) for jobs in (soon, late)] == [200, 200]
    assert quiet(cluster)


def test_job_ids_stay_reserved_during_gradual_import() -> None:
    cluster = formed("a", "b", "c", limits=TINY)
    first = owner(cluster)
    jobs = first.put("t", 400, delay_ms=20_000)
    cluster.run(200)
    cluster.kill(first.name)
    heir = half_way(cluster, jobs)
    again = [(job, NO_PARAMS) for job in jobs]
    assert heir.hear(Enqueue("t", again, delay_ms=20_000, keyed=True)) == Accepted(jobs, existed=True)
    cluster.run(50_000)
    assert len(cluster.runs_of(jobs)) == 400
    assert quiet(cluster)


@pytest.mark.parametrize("back", [True, False])
def test_delayed_jobs_survive_successor_death_during_import(back: bool) -> None:
    cluster = formed("a", "b", "c", "d", limits=replace(TINY, backups=2))
    first = owner(cluster)
    jobs = first.put("t", 400, delay_ms=5_000)
    cluster.run(200)
    if back:
        first.stopped = True
    else:
        cluster.kill(first.name)
    heir = half_way(cluster, jobs)
    cluster.kill(heir.name)
    first.stopped = False
    cluster.run(60_000)
    assert {it.run.job for it in cluster.runs_of(jobs)} == set(jobs)
    assert quiet(cluster)


@pytest.mark.parametrize("count", [3, 200])
def test_old_replicas_remain_until_import_is_replicated(count: int) -> None:
    """The successor has a large shard, and a new backup that is still receiving its snapshot."""
    cluster = formed("a", "b", "c", slots=0, limits=replace(TINY, chunk_bytes=20))
    a = cluster.peers["a"]
    (life,) = a.engine.shards.own.backups
    (heir,) = (peer for peer in cluster.peers.values() if peer.life == life)
    (last,) = (peer for peer in cluster.peers.values() if peer not in (a, heir))
    jobs = a.put("t", count) + heir.put("t", 400)
    cluster.run(1_000)
    cluster.kill("a")
    heir.engine.shards.own.backups.pop(last.life, None)  # force a new snapshot
    cluster.until(lambda: bool(heir.told(TakeoverCompleted)))
    cluster.kill(heir.name)
    last.do(partial(last.engine.set_capacity, 4))
    cluster.run(30_000)
    assert {it.run.job for it in cluster.runs_of(jobs)} == set(jobs)


def test_at_most_once_jobs_are_imported_in_one_step() -> None:
    cluster = formed("a", "b", "c", slots=0, limits=replace(TINY, backups=2))
    a = cluster.peers["a"]
    cluster.run(100)
    for peer in cluster.peers.values():
        peer.define(ONCE)
    a.put("once", 100)
    cluster.run(100)
    cluster.kill("a")
    while not any(peer.told(TakeoverCompleted) for peer in survivors(cluster)):
        cluster.run(1)
        held = [len(peer.engine.shards.own.shard) for peer in survivors(cluster)]
        assert sorted(held) in ([0, 0], [0, 100])
