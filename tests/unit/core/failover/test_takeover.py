"""Takeover from a dead primary: all its jobs finish, and only those that were running on it run again."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest

from tests.support.engine_cluster import ALL, ONCE, TICK, Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.events import JobFinished, OwnerChanged, TakeoverCompleted
from zhero._model.schema.ids import JobId, child_job_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import ActiveAssignments
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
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
    Refused,
)
from zhero._model.schema.values import Disposition, JobState, Outcome, RunReport, Status, TaskSpec
from zhero._model.schema.waits import Blocker


def survivors(cluster: Cluster) -> list[Peer]:
    return [peer for peer in cluster.peers.values() if peer.running]


def owner(cluster: Cluster) -> Peer:
    (only,) = (peer for peer in survivors(cluster) if peer.is_owner)
    return only


def is_drained(cluster: Cluster) -> bool:
    """Return whether no running member has an unfinished job."""
    return not any(peer.engine.status.shards.jobs_count for peer in survivors(cluster))


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", variants([1, 3, 5, 20, 60, 200], in_ci=[1, 20]))
@pytest.mark.parametrize("primary", variants(["a", "b"], in_ci=["a"]))
def test_killing_a_primary_repeats_only_the_jobs_that_were_running_on_it(primary: str, after_ms: int) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=30)
    peer = cluster.peers[primary]
    jobs = peer.put("t", 200)
    cluster.run(after_ms)
    accepted = isinstance(peer.answer, Accepted)
    were_running = set(peer.executing)
    cluster.kill(primary)
    cluster.run(10_000)
    survivor, other = survivors(cluster)
    if accepted or cluster.runs_of(jobs):
        assert {started.run.job for started in cluster.runs_of(jobs)} == set(jobs)
        assert survivor.outcomes(jobs) == other.outcomes(jobs) == {"succeeded": 200}
    assert cluster.repeated_jobs(jobs) <= were_running
    assert is_drained(cluster)
    for begun in cluster.runs_of(cluster.repeated_jobs(jobs)):
        assert begun.run.attempt <= 2


def test_job_that_runs_again_after_a_failover_gets_a_higher_fencing_token() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=500)
    a = cluster.peers["a"]
    jobs = a.put("t", 30)
    cluster.run(100)
    cluster.kill("a")
    cluster.run(20_000)
    again = cluster.repeated_jobs(jobs)
    assert again
    for job in again:
        first, second = cluster.runs_of([job])
        assert (first.run.epoch, first.run.attempt) < (second.run.epoch, second.run.attempt)
        assert second.run.tries == 1  # the death of a member does not use up a retry


def test_exactly_one_survivor_takes_over_and_reports_it() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=2_000)
    jobs = cluster.peers["b"].put("t", 60)
    cluster.run(100)
    cluster.kill("b")
    cluster.run(3_000)
    reported = [event for peer in survivors(cluster) for event in peer.events_of(TakeoverCompleted)]
    assert [event.name for event in reported] == ["b"]
    assert 0 < reported[0].jobs <= 60
    primaries = [peer for peer in survivors(cluster) if any(job in peer.engine.status.shards.own.shard for job in jobs)]
    assert len(primaries) == 1


def test_jobs_awaiting_takeover_are_listed_as_under_replicated() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    a = cluster.peers["a"]
    jobs = a.put("t", 60)
    cluster.run(100)
    (backup_incarnation,) = a.engine.status.shards.own.backups
    backup, other = sorted(survivors(cluster)[1:], key=lambda item: item.incarnation != backup_incarnation)
    other.stopped = True  # the recovery query waits for this member
    cluster.kill("a")
    cluster.until(lambda: len(backup.member_names) == 2)
    assert not any(job in backup.engine.status.shards.own.shard for job in jobs)
    (local,) = (item for item in backup.engine.status.members(backup.clock_ms) if item.is_self)
    assert local.degraded == 60
    refs = [backup.ask(call) for call in (CountJobs(), ListJobs(), FindJob(jobs[0]))]
    other.stopped = False
    cluster.until(lambda: all(ref in backup.replies for ref in refs))
    counted, listed, found = (backup.replies[ref] for ref in refs)
    assert isinstance(counted, JobCounts)
    assert isinstance(listed, JobList)
    assert isinstance(found, JobList)
    assert sum(counted.queues.values()) == listed.total == 60
    assert {item.job for item in listed.jobs} == set(jobs)
    cluster.run(10_000)
    assert [item.degraded for item in backup.engine.status.members(backup.clock_ms)] == [0, 0]


def test_new_primary_sends_the_result_to_a_waiting_caller() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=3_000)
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


def test_killing_a_worker_repeats_only_the_jobs_that_were_running_on_it() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=40)
    a, b = cluster.peers["a"], cluster.peers["b"]
    jobs = a.put("t", 200)
    cluster.run(200)
    were_running = set(b.executing)
    assert were_running
    cluster.kill("b")
    cluster.until(lambda: is_drained(cluster))
    assert a.outcomes(jobs) == {"succeeded": 200}
    assert cluster.repeated_jobs(jobs) <= were_running


def test_job_that_crashed_three_members_is_not_run_again() -> None:
    poison = TaskSpec("poison")
    cluster = form_cluster("a", "b", "c", "d", "e", specs=(poison,), run_duration_ms=60_000)
    a = cluster.peers["a"]
    a.do(partial(a.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    (job,) = a.put("poison")
    for count in (1, 2, 3):
        cluster.until(lambda count=count: len(cluster.runs_of([job])) == count, 50_000)
        cluster.run(10)
        cluster.kill(cluster.runs_of([job])[-1].peer)
        cluster.run(2_000)
    assert len(cluster.runs_of([job])) == 3
    answer = a.ask_and_wait(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.CRASHED
    assert answer.outcome.failure is not None
    assert "3 members died" in answer.outcome.failure.message
    assert any(job in log.shard.dead for peer in survivors(cluster) for log in peer.engine.status.shards)


def test_number_of_crashes_caused_by_a_job_is_kept_after_the_primary_dies() -> None:
    poison = TaskSpec("poison")
    cluster = form_cluster("a", "b", "c", "d", "e", specs=(poison,), run_duration_ms=60_000)
    (job,) = cluster.peers["c"].put("poison")
    for count in (1, 2, 3):
        cluster.until(lambda count=count: len(cluster.runs_of([job])) == count, 50_000)
        cluster.run(1_000)
        cluster.kill(cluster.runs_of([job])[-1].peer)
    cluster.run(5_000)
    assert len(cluster.runs_of([job])) == 3
    survivor, *_ = survivors(cluster)
    assert survivor.outcomes([job]) == {"crashed": 1}


@pytest.mark.parametrize("victim", variants(["primary", "worker"], in_ci=["primary"]))
def test_at_most_once_job_is_lost_when_its_worker_dies(victim: str) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    a, b = cluster.peers["a"], cluster.peers["b"]
    if victim == "worker":
        a.do(partial(a.engine.executor.set_capacity, 0))
    else:
        for peer in (b, cluster.peers["c"]):
            peer.do(partial(peer.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    (job,) = a.put("once")
    cluster.until(lambda: bool(cluster.runs_of([job])))
    ran = cluster.runs_of([job])[0].peer
    assert (ran == "a") is (victim == "primary")
    cluster.run(10)
    cluster.kill(ran)
    cluster.run(5_000)
    survivor, *_ = survivors(cluster)
    assert survivor.outcomes([job]) == {"lost": 1}
    assert len(cluster.runs_of([job])) == 1


def test_unstarted_at_most_once_jobs_run_after_takeover() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=50)
    a = cluster.peers["a"]
    jobs = a.put("once", 60)
    cluster.run(20)
    started_jobs = {started.run.job for started in cluster.runs_of(jobs)}
    assert len(started_jobs) < 60
    cluster.kill("a")
    cluster.run(20_000)
    survivor, other = survivors(cluster)
    ends = survivor.outcomes(jobs)
    assert not cluster.repeated_jobs(jobs)
    assert ends["succeeded"] + ends["lost"] == 60
    assert ends["lost"] <= 8
    assert other.outcomes(jobs) == ends


def test_killing_a_member_affects_only_its_own_child_job_of_a_broadcast() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=300)
    a = cluster.peers["a"]
    (job,) = a.put("all")
    cluster.run(100)
    assert {item.peer for item in cluster.started_runs} == {"a", "b", "c"}
    cluster.kill("c")
    answer = a.ask_and_wait(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert answer.outcome.status is Status.FAILED
    assert {item.member.name: item.outcome.status for item in answer.children or ()} == {
        "a": Status.SUCCEEDED,
        "b": Status.SUCCEEDED,
        "c": Status.LOST,
    }
    assert len(cluster.started_runs) == 3


def test_child_jobs_of_a_broadcast_run_once_after_the_primary_is_killed() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=300)
    (job,) = cluster.peers["a"].put("all")
    cluster.run(100)
    cluster.kill("a")
    cluster.run(5_000)
    survivor, _ = survivors(cluster)
    answer = survivor.ask_and_wait(AwaitResult(job))
    assert isinstance(answer, JobResult)
    assert {child.member.name: child.outcome.status for child in answer.children or ()} == {
        "a": Status.LOST,
        "b": Status.SUCCEEDED,
        "c": Status.SUCCEEDED,
    }
    parts = [child_job_id(job, peer.incarnation.node) for peer in cluster.peers.values()]
    assert len(cluster.runs_of(parts)) == 3


@pytest.mark.parametrize(
    ("away_ms", "status"),
    variants([(1_500, Status.SUCCEEDED), (15_000, Status.LOST)], in_ci=[(1_500, Status.SUCCEEDED)]),
)
@pytest.mark.parametrize("after_ms", variants([0, 100], in_ci=[100]))
def test_child_job_survives_a_short_network_partition_but_not_a_long_partition(
    after_ms: int, away_ms: int, status: Status
) -> None:
    """The child job is lost if its member is declared dead first, and it never runs twice."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=300)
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
    assert {item.member.name: item.outcome.status for item in answer.children or ()} == {
        "a": Status.SUCCEEDED,
        "b": Status.SUCCEEDED,
        "c": status,
    }
    has_begun = after_ms > 0 or status is Status.SUCCEEDED
    assert sorted(item.peer for item in cluster.started_runs) == ["a", "b", "c"][: 2 + has_begun]


def test_restarted_member_does_not_run_the_same_broadcast_again() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=300)
    a = cluster.peers["a"]
    (job,) = a.put("all")
    ref = a.ask(AwaitResult(job))
    cluster.run(100)
    cluster.kill("c")
    again = cluster.restart("c", "a")
    again.run_duration_ms = 300
    again.define(ALL)
    cluster.run(10_000)
    answer = a.replies[ref]
    assert isinstance(answer, JobResult)
    assert [item.outcome.status for item in answer.children or () if item.member.name == "c"] == [Status.LOST]
    assert sorted(item.peer for item in cluster.started_runs) == ["a", "b", "c"]


def test_delayed_jobs_survive_an_owner_failover_and_do_not_run_early() -> None:
    cluster = form_cluster("a", "b", "c")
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
    assert all(started.at_ms > put_at_ms + 3_000 for started in began)
    assert all(started.at_ms < put_at_ms + 6_000 for started in began)
    assert owner(cluster) is not first


def test_killing_the_owner_repeatedly_neither_skips_nor_duplicates_scheduled_runs() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=20, specs=(TICK,))
    for _ in range(3):
        cluster.run(4_700)
        cluster.kill(owner(cluster).name)
    cluster.run(6_000)
    occurrences = [started.run.number for started in cluster.started_runs if started.run.header.task == "tick"]
    killed = {started.run.number for started in cluster.started_runs if started.run.attempt > 1}
    assert len(occurrences) - len(set(occurrences)) <= len(killed)  # only a run whose member died may repeat
    numbers = sorted(set(occurrences))
    assert numbers == list(range(numbers[0], numbers[-1] + 1))
    assert len(numbers) >= 14


def test_all_members_quickly_learn_who_the_new_owner_is() -> None:
    cluster = form_cluster("a", "b", "c", "d")
    first = owner(cluster)
    cluster.kill(first.name)
    cluster.run(2_500)
    new = owner(cluster)
    assert {peer.engine.status.owner for peer in survivors(cluster)} == {new.incarnation}
    for peer in survivors(cluster):
        last = peer.events_of(OwnerChanged)[-1]
        assert (last.owner.name, last.is_self, last.epoch) == (new.name, peer is new, 2)


def test_cluster_keeps_working_after_a_primary_and_its_sole_backup_die() -> None:
    """Jobs may be lost in this case, but no caller may wait for ever for one of them."""
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=300)
    b = cluster.peers["b"]
    jobs = b.put("t", 40)
    cluster.run(50)
    (backup,) = b.engine.status.shards.own.backups
    dead = [name for name, peer in cluster.peers.items() if peer.incarnation == backup]
    cluster.kill("b")
    cluster.kill(dead[0])
    cluster.run(20_000)
    survivor, *_ = survivors(cluster)
    for job in jobs:
        answer = survivor.ask_and_wait(AwaitResult(job))
        assert isinstance(answer, JobResult) or (isinstance(answer, Refused) and answer.doubt == Blocker.LOSS.value)
    (job,) = survivor.put("t")
    assert survivor.outcomes([job]) == {"succeeded": 1}


def test_worker_resends_an_unacknowledged_result_to_the_new_primary() -> None:
    """A worker keeps each result until a primary has acknowledged it."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=400)
    a = cluster.peers["a"]
    a.do(partial(a.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    jobs = a.put("t", 8)
    cluster.run(380)
    assert len(cluster.runs_of(jobs)) == 8
    a.stopped = True  # no more reports reach it
    cluster.run(100)
    cluster.kill("a")
    cluster.run(10_000)
    survivor, _ = survivors(cluster)
    assert survivor.outcomes(jobs) == {"succeeded": 8}
    assert len(cluster.runs_of(jobs)) == 8


def test_retry_delay_and_failed_job_survive_takeover() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=None)
    a = cluster.peers["a"]
    for peer in (cluster.peers["b"], cluster.peers["c"]):
        peer.do(partial(peer.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    waiting, failing = a.put("t", 2)
    cluster.run(10)
    _finish(a, waiting, retry_in_ms=2_000)
    _finish(a, failing)
    cluster.run(50)
    cluster.kill("a")
    cluster.run(1_500)
    survivor, other = survivors(cluster)
    listed = survivor.ask_and_wait(FindJob(waiting))
    assert isinstance(listed, JobList)
    assert [info.state for info in listed.jobs] == [JobState.DELAYED]
    listed = other.ask_and_wait(FindJob(failing))
    assert isinstance(listed, JobList)
    assert [info.state for info in listed.jobs] == [JobState.DEAD]
    for peer in (survivor, other):
        peer.do(partial(peer.engine.executor.set_capacity, 4))
    cluster.run(3_000)
    runs = [run for peer in (survivor, other) for run in peer.runs]
    assert [(run.job, run.attempt, run.tries) for run in runs] == [(waiting, 2, 2)]


def _finish(peer: Peer, job: JobId, retry_in_ms: int = 0) -> None:
    disposition = Disposition.RETRY if retry_in_ms else Disposition.DEAD
    report = RunReport(job, 1, disposition, Outcome(Status.FAILED), retry_in_ms)
    peer.do(partial(peer.engine.executor.handle_finished, [report]))


def test_jobs_survive_two_primaries_killed_together() -> None:
    cluster = form_cluster("a", "b", "c", "d", "e", run_duration_ms=30)
    jobs = {name: cluster.peers[name].put("t", 80) for name in "abc"}
    cluster.run(40)
    followed = {name: list(cluster.peers[name].engine.status.shards.own.backups) for name in "abc"}
    names = {peer.incarnation: name for name, peer in cluster.peers.items()}
    dead = next(
        (survivor, two)
        for survivor in "abc"
        for two in "abcde"
        if survivor != two and names[followed[survivor][0]] != two
    )
    for name in dead:
        cluster.kill(name)
    cluster.run(20_000)
    survivor, *_ = survivors(cluster)
    for name, put in jobs.items():
        (backup,) = followed[name]
        if name not in dead or names[backup] not in dead:
            assert survivor.outcomes(put) == {"succeeded": 80}, name
    assert is_drained(cluster)


def test_each_job_emits_exactly_one_finished_event_despite_a_failover() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=30)
    jobs = cluster.peers["a"].put("t", 60)
    cluster.run(20)
    cluster.kill("a")
    cluster.run(10_000)
    reported = [event.job for peer in cluster.peers.values() for event in peer.events_of(JobFinished)]
    assert sorted(reported) == sorted(jobs)


def test_periodic_task_known_to_one_member_survives_takeover() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    first = owner(cluster)
    runner = next(peer for peer in survivors(cluster) if peer is not first)
    runner.define(T, TICK)
    cluster.run(3_500)
    cluster.kill(first.name)
    cluster.run(5_000)
    occurrences = [started for started in cluster.started_runs if started.run.header.task == "tick"]
    assert {started.peer for started in occurrences} == {runner.name}
    assert len({started.run.number for started in occurrences}) == len(occurrences) >= 6


@pytest.mark.parametrize("skew_ms", variants([-400_000, -1, 1, 400_000], in_ci=[-400_000]))
@pytest.mark.parametrize("leaves", variants([False, True], in_ci=[True]))
def test_clock_skew_does_not_shift_due_times_in_failover(skew_ms: int, leaves: bool) -> None:
    cluster = form_cluster(
        "a", "b", "c", run_duration_ms=5, clock_offset_ms={"b": skew_ms, "c": 2 * skew_ms}, specs=(TICK,)
    )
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
    assert all(12_000 < started.at_ms - put_at_ms < 13_000 for started in began)
    occurrences = sorted(started.run.number for started in cluster.started_runs if started.run.header.task == "tick")
    assert occurrences == list(range(occurrences[0], occurrences[-1] + 1))
    times = sorted(started.at_ms for started in cluster.started_runs if started.run.header.task == "tick")
    assert all(1_000 <= later - sooner < 4_000 for sooner, later in pairwise(times))


TINY = Limits(at_once_count=5, chunk_bytes=300)
"""Limits under which a few jobs count as a large shard."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "interruption",
    ["successor dies", *[pytest.param(it, marks=pytest.mark.release) for it in ("primary returns", "no second event")]],
)
def test_no_job_is_lost_when_the_takeover_of_a_large_shard_is_interrupted(interruption: str) -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=30, limits=replace(TINY, backups=2))
    a = cluster.peers["a"]
    jobs = a.put("t", 400)
    cluster.run(200)
    finished = {job for job in jobs if job not in a.engine.status.shards.own.shard}
    if interruption == "primary returns":
        a.stopped = True
    else:
        cluster.kill("a")
    others = [peer for peer in survivors(cluster) if peer is not a]

    def importing_peers() -> list[Peer]:
        return [
            peer
            for peer in others
            if 0 < sum(job in peer.engine.status.shards.own.shard for job in jobs) < 400 - len(finished) - 50
        ]

    while not importing_peers():
        cluster.run(1)
    if interruption == "primary returns":
        a.stopped = False
    elif interruption == "successor dies":
        cluster.kill(importing_peers()[0].name)
    cluster.run(40_000)
    for peer in survivors(cluster):
        assert peer.outcomes(jobs) == {"succeeded": 400}
    assert not cluster.repeated_jobs(finished)
    assert is_drained(cluster)


def test_former_primary_learns_which_node_took_over_its_large_shard() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=30, limits=TINY)
    a, b = cluster.peers["a"], cluster.peers["b"]
    jobs = a.put("t", 200)
    cluster.run(100)
    a.stopped = True
    cluster.until(lambda: bool(b.events_of(TakeoverCompleted)), 60_000)
    a.stopped = False
    cluster.run(20_000)
    assert any(
        sent_message.into == b.engine.status.shards.own.id
        for sent_message in cluster.sent(ActiveAssignments)
        if isinstance(sent_message, ActiveAssignments)
    )
    for peer in (a, b):
        assert peer.outcomes(jobs) == {"succeeded": 200}
    assert len(cluster.repeated_jobs(jobs)) <= 4  # the jobs that were running on a
    assert is_drained(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("names", variants(["ab", "abc"], in_ci=["abc"]))
def test_no_job_is_lost_if_the_new_primary_restarts_during_a_takeover(names: str) -> None:
    cluster = form_cluster(*names, run_duration_ms=30, disks=True, limits=replace(TINY, backups=len(names) - 1))
    a = cluster.peers["a"]
    jobs = a.put("t", 400)
    cluster.run(200)
    cluster.kill("a")
    others = survivors(cluster)

    def importing_peers() -> list[Peer]:
        return [peer for peer in others if 100 < sum(job in peer.engine.status.shards.own.shard for job in jobs) < 300]

    while not importing_peers():
        cluster.run(1)
    successor = importing_peers()[0]
    again = cluster.restart(successor.name, *[peer.name for peer in others if peer is not successor])
    again.run_duration_ms = 30
    again.define(T)
    cluster.run(60_000)
    for peer in survivors(cluster):
        assert peer.outcomes(jobs) == {"succeeded": 400}
    assert is_drained(cluster)


def run_until_half_imported(cluster: Cluster, jobs: list[JobId]) -> Peer:
    """Run until a node has imported some, but less than half, of the delayed jobs. Return that node."""
    while True:
        cluster.run(1)
        for peer in survivors(cluster):
            log = peer.engine.status.shards.delayed
            if log is not None and 0 < sum(job in log.shard for job in jobs) < len(jobs) // 2:
                return peer


def test_new_owner_loads_the_earliest_delayed_jobs_first() -> None:
    cluster = form_cluster("a", "b", "c", limits=TINY)
    first = owner(cluster)
    late, soon = first.put("t", 200, delay_ms=60_000), first.put("t", 200, delay_ms=20_000)
    cluster.run(200)
    cluster.kill(first.name)
    successor = run_until_half_imported(cluster, late + soon)
    assert successor.engine.status.shards.delayed is not None
    assert not any(job in successor.engine.status.shards.delayed.shard for job in late)
    assert successor.ask_and_wait(CountJobs()) == JobCounts(
        {"global": 0, "local": 0, "delayed": 400, "processing": 0}, [], {"default": 0}
    )
    cluster.run(70_000)
    assert [len(cluster.runs_of(jobs)) for jobs in (soon, late)] == [200, 200]
    assert is_drained(cluster)


def test_duplicate_job_ids_are_detected_while_the_new_owner_is_still_loading_jobs() -> None:
    cluster = form_cluster("a", "b", "c", limits=TINY)
    first = owner(cluster)
    jobs = first.put("t", 400, delay_ms=20_000)
    cluster.run(200)
    cluster.kill(first.name)
    successor = run_until_half_imported(cluster, jobs)
    again = [(job, NO_PARAMS) for job in jobs]
    assert successor.ask_and_wait(Enqueue("t", again, delay_ms=20_000, keyed=True)) == Accepted(jobs, existed=True)
    cluster.run(50_000)
    assert len(cluster.runs_of(jobs)) == 400
    assert is_drained(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("back", variants([True, False], in_ci=[True]))
def test_delayed_jobs_survive_if_the_new_owner_dies_while_loading_them(back: bool) -> None:
    cluster = form_cluster("a", "b", "c", "d", limits=replace(TINY, backups=2))
    first = owner(cluster)
    jobs = first.put("t", 400, delay_ms=5_000)
    cluster.run(200)
    if back:
        first.stopped = True
    else:
        cluster.kill(first.name)
    successor = run_until_half_imported(cluster, jobs)
    cluster.kill(successor.name)
    first.stopped = False
    cluster.run(60_000)
    assert {started.run.job for started in cluster.runs_of(jobs)} == set(jobs)
    assert is_drained(cluster)


@pytest.mark.parametrize("count", variants([3, 200], in_ci=[200]))
def test_jobs_survive_if_the_new_primary_dies_right_after_a_takeover(count: int) -> None:
    """The successor has a large shard, and a new backup that is still receiving its snapshot."""
    cluster = form_cluster("a", "b", "c", slots=0, limits=replace(TINY, chunk_bytes=20))
    a = cluster.peers["a"]
    (incarnation,) = a.engine.status.shards.own.backups
    (successor,) = (peer for peer in cluster.peers.values() if peer.incarnation == incarnation)
    (last,) = (peer for peer in cluster.peers.values() if peer not in (a, successor))
    jobs = a.put("t", count) + successor.put("t", 400)
    cluster.run(1_000)
    cluster.kill("a")
    successor.engine.status.shards.own.backups.pop(last.incarnation, None)  # force a new snapshot
    cluster.until(lambda: bool(successor.events_of(TakeoverCompleted)))
    cluster.kill(successor.name)
    last.do(partial(last.engine.executor.set_capacity, 4))
    cluster.run(30_000)
    assert {started.run.job for started in cluster.runs_of(jobs)} == set(jobs)


def test_new_primary_loads_all_at_most_once_jobs_in_a_single_step() -> None:
    cluster = form_cluster("a", "b", "c", slots=0, limits=replace(TINY, backups=2))
    a = cluster.peers["a"]
    cluster.run(100)
    for peer in cluster.peers.values():
        peer.define(ONCE)
    a.put("once", 100)
    cluster.run(100)
    cluster.kill("a")
    while not any(peer.events_of(TakeoverCompleted) for peer in survivors(cluster)):
        cluster.run(1)
        job_counts = [len(peer.engine.status.shards.own.shard) for peer in survivors(cluster)]
        assert sorted(job_counts) in ([0, 0], [0, 100])


def test_delayed_job_does_not_start_early_if_the_clocks_drifted_during_a_long_suspension() -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    due_at_ms = a.clock_ms + 3_660_000
    jobs = a.put("t", delay_ms=3_660_000)
    cluster.run(100)
    a.stopped = b.stopped = True
    cluster.run(3_600_000)
    a.clock_offset_ms -= 30_000
    a.stopped = b.stopped = False
    cluster.run(3_000)
    cluster.kill("a")
    cluster.until(lambda: bool(cluster.runs_of(jobs)), 120_000)
    assert a.clock_ms == pytest.approx(due_at_ms, abs=1_000)
