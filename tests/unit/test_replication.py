"""Copies: nothing is accepted or begun before they exist, and they are made up for when one is lost or slow."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from tests.unit.cluster import TICK, Cluster, Peer, T, formed
from zhero.core.limits import Limits
from zhero.core.schema.entries import Done, Put
from zhero.core.schema.facts import Degraded, PeerDied
from zhero.core.schema.messages import Copied, Entries, Follow, Received, Reported
from zhero.core.schema.requests import (
    Accepted,
    AskStatus,
    AwaitResult,
    Cancel,
    ClusterStatus,
    Ended,
    Enqueue,
    Leave,
    Refusal,
    Refused,
)
from zhero.core.schema.values import NO_PARAMS, JobId, State, TaskSpec


def followers(peer: Peer) -> list[str]:
    """Names of those that have a whole copy of its own shard."""
    rows = {it.life: it.name for it in peer.cluster.peers.values()}
    return sorted(rows[life] for life, it in peer.engine.shards.own.followers.items() if it.receipt >= 0)


def backup_of(cluster: Cluster, peer: Peer) -> Peer:
    (name,) = followers(peer)
    return cluster.peers[name]


def test_accepted_is_said_and_a_job_begins_when_its_copy_exists() -> None:
    cluster = formed("a", "b", "c")
    a = cluster.peers["a"]
    (job,) = a.put("t")
    assert a.answer is None
    cluster.run(1)
    assert a.answer is None  # the entries arrive, and the receipt is on its way
    assert not cluster.runs_of([job])
    cluster.run(1)
    assert a.answer == Accepted([job])
    cluster.run(2)
    (begun,) = cluster.runs_of([job])
    assert begun.run.attempt == 1


def lends_all(*names: str, **given: Any) -> tuple[Cluster, Peer, Peer]:
    """A home that has no slots, and another that keeps its copies."""
    cluster = formed(*names, **given)
    a, b, *_ = cluster.peers.values()
    a.do(partial(a.engine.capacity, 0))
    cluster.run(1_000)
    return cluster, a, b


def test_the_one_that_keeps_the_copy_begins_as_soon_as_it_has_it() -> None:
    cluster, a, _ = lends_all("a", "b")
    jobs = a.put("t", 3)
    cluster.run(1)
    assert cluster.shares(jobs) == {"b": 3}
    assert a.answer is None  # the receipt is on its way
    cluster.run(1)
    assert a.answer == Accepted(jobs)


def test_what_others_say_in_one_turn_is_told_to_a_copy_at_once() -> None:
    """Else a home that is busy sends a frame for each that it gets, and is told of each; it drowns in receipts."""
    cluster, a, _ = lends_all("a", "b", "c", "d", "e", slots=1)
    jobs = a.put("t", 4)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 4)
    assert len({it.at_ms for it in cluster.runs_of(jobs)}) <= 2  # one keeps the copy, and begins earlier
    cluster.run(10)
    told = [it.entries for it in cluster.said(Entries) if isinstance(it, Entries)]
    ends = [sum(isinstance(it, Done) and it.jobs[0] in jobs for it in entries) for entries in told]
    assert sum(ends) == 4
    assert max(ends) >= 3


def test_a_home_that_dies_with_its_first_word_leaves_all_to_the_one_that_heard_it() -> None:
    cluster, a, b = lends_all("a", "b", works_ms=500)
    jobs = a.put("t", 6)
    cluster.run(1)
    cluster.kill("a")
    assert b.outcomes(jobs) == {"succeeded": 6}
    assert not cluster.repeats(jobs)


@pytest.mark.parametrize("given", [{"limits": Limits(backups=0)}, {"disks": True}, {"limits": Limits(majority=True)}])
def test_only_where_its_own_copy_is_all_that_is_missing(given: dict[str, Any]) -> None:
    cluster, a, _ = lends_all("a", "b", **given)
    jobs = a.put("t")
    cluster.run(1)
    has_none = "limits" in given and given["limits"].backups == 0
    assert bool(cluster.runs_of(jobs)) is has_none
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 1)


def test_what_goes_with_its_copy_passes_nobody_by() -> None:
    cluster, a, _ = lends_all("a", "b")
    jobs = a.put("t", 4) + a.put("t", 6)  # more than there are slots
    cluster.run(3)
    jobs += a.put("t")
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 11)
    assert [it.run.job for it in cluster.runs_of(jobs)] == jobs


def test_what_runs_at_most_once_waits_until_copies_know_that_it_was_lent() -> None:
    cluster, a, _ = lends_all("a", "b")
    jobs = a.put("once")
    cluster.run(2)
    assert not cluster.runs_of(jobs)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 1)


def test_the_higher_priority_of_those_that_wait_for_copies_goes_first() -> None:
    cluster, a, _ = lends_all("a", "b", slots=1, specs=(TaskSpec("high", priority=5),))
    jobs = [cluster.new_id() for _ in range(2)]
    calls = [Enqueue(task, [(job, NO_PARAMS)]) for task, job in zip(("t", "high"), jobs, strict=True)]
    a.do_in_one_turn([partial(a.engine.call, 10_000 + n, call, more=True) for n, call in enumerate(calls)])
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 2)
    assert [it.run.job for it in cluster.runs_of(jobs)] == jobs[::-1]


def test_a_result_of_the_one_that_keeps_the_copy_is_told_at_once_and_stays() -> None:
    cluster, a, b = lends_all("a", "b")
    (job,) = a.put("t")
    ref = a.ask(AwaitResult(job))
    cluster.until(lambda: bool(cluster.said(Reported)), 100)
    cluster.run(1)
    assert isinstance(told := a.replies[ref], Ended)
    cluster.kill("a")
    assert b.hear(AwaitResult(job)) == told
    assert not cluster.repeats([job])


def test_while_the_only_backup_is_stopped_nothing_begins() -> None:
    cluster = formed("a", "b")
    a, b = cluster.peers.values()
    b.stopped = True
    jobs = a.put("t", 3)
    cluster.run(1_500)  # it is not dead yet
    assert a.answer is None
    assert not cluster.runs_of(jobs)
    b.stopped = False
    cluster.run(1_000)
    assert a.answer is not None
    assert len(cluster.runs_of(jobs)) == 3


def test_what_is_not_accepted_in_time_stays_and_runs_later() -> None:
    cluster = formed("a", "b", limits=Limits(accept_timeout_ms=1_000))
    a, b = cluster.peers.values()
    b.age_from_ms = cluster.now_ms  # its loop is blocked: lagging, and not dead
    (job,) = a.put("t")
    cluster.run(999)
    assert a.answer is None
    cluster.run(1)
    assert a.answer == Refused(Refusal.NOT_ACCEPTED, f"{job:032x}")
    assert not cluster.runs_of([job])
    cluster.run(10_000)
    assert not cluster.runs_of([job])
    assert not a.told(PeerDied)
    b.age_from_ms = None
    cluster.run(1_000)
    assert len(cluster.runs_of([job])) == 1
    assert a.outcomes([job]) == {"succeeded": 1}


def test_of_a_slow_follower_another_member_takes_the_part() -> None:
    cluster = formed("a", "b", "c")
    a = cluster.peers["a"]
    slow = backup_of(cluster, a)
    slow.age_from_ms = cluster.now_ms
    jobs = a.put("t", 5)
    cluster.until(lambda: isinstance(a.answer, Accepted), 3_000)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 5, 1_000)
    assert slow.name not in cluster.shares(jobs)
    cluster.run(3_000)
    assert followers(a) != [slow.name]
    slow.age_from_ms = None
    cluster.run(3_000)
    assert len(followers(a)) == 1  # there are no more than were asked for


def test_one_that_leaves_does_not_take_the_part_of_a_slow_follower() -> None:
    cluster = formed("a", "b", "c", works_ms=20_000)
    a = cluster.peers["a"]
    leaver = backup_of(cluster, a)
    (slow,) = set(cluster.peers.values()) - {a, leaver}
    a.put("t", 12)
    cluster.run(100)
    leaver.ask(Leave(60_000))  # it stays for as long as its jobs run
    cluster.until(lambda: followers(a) == [slow.name], 5_000)
    offered = len(cluster.said(Follow))
    slow.age_from_ms = cluster.now_ms
    for _ in range(30):
        a.put("t")
        cluster.run(100)
    assert leaver.running
    assert len(cluster.said(Follow)) == offered


def test_while_a_backup_is_killed_no_enqueue_takes_a_second_and_nothing_runs_again() -> None:
    cluster = formed("a", "b", "c")
    a = cluster.peers["a"]
    victim = backup_of(cluster, a)
    victim.do(partial(victim.engine.capacity, 0))  # what it ran itself would come again
    cluster.run(1_000)
    jobs: list[JobId] = []
    for number in range(60):
        new = a.put("t", 3)
        jobs += new
        if number == 30:
            cluster.kill(victim.name)
        cluster.until(lambda new=new: a.answer == Accepted(new), 990)
    assert a.outcomes(jobs) == {"succeeded": 180}
    assert not cluster.repeats(jobs)


def test_a_recruit_replaces_a_follower_that_has_died() -> None:
    cluster = formed("a", "b", "c", works_ms=2_000)
    a = cluster.peers["a"]
    first = backup_of(cluster, a)
    jobs = a.put("t", 40)
    cluster.run(100)
    cluster.kill(first.name)
    cluster.until(lambda: followers(a) not in ([], [first.name]), 5_000)
    second = backup_of(cluster, a)
    assert second is not first
    cluster.run(500)
    cluster.kill("a")
    cluster.run(30_000)
    assert second.outcomes(jobs) == {"succeeded": 40}


def test_a_join_moves_no_copy_and_stalls_nothing() -> None:
    cluster = formed("a", "b", "c")
    a = cluster.peers["a"]
    before = followers(a)
    cluster.start("d", "a", slots=0).define(T)
    jobs = a.put("t", 20)
    cluster.run(50)
    assert isinstance(a.answer, Accepted)
    cluster.run(3_000)
    assert len(cluster.runs_of(jobs)) == 20
    assert followers(a) == before


def test_a_node_that_was_alone_gives_copies_of_what_it_has_to_the_first_that_joins() -> None:
    cluster = Cluster()
    a = cluster.start("a", slots=0)
    a.define(T)
    cluster.run(6_000)
    jobs = a.put("t", 30)
    assert isinstance(a.answer, Accepted)
    b = cluster.start("b", "a", slots=0)
    b.define(T)
    cluster.run(6_000)
    assert followers(a) == ["b"]
    cluster.kill("a")
    b.works_ms = 5
    b.do(partial(b.engine.capacity, 4))
    cluster.run(10_000)
    assert b.outcomes(jobs) == {"succeeded": 30}


def test_without_backups_nobody_waits() -> None:
    cluster = formed("a", "b", "c", limits=Limits(backups=0))
    a = cluster.peers["a"]
    (job,) = a.put("t")
    assert a.answer == Accepted([job])
    cluster.run(5)
    assert len(cluster.runs_of([job])) == 1
    assert not cluster.said(Entries)


def test_a_task_may_ask_for_none_or_for_two() -> None:
    careless, careful = TaskSpec("careless", backups=0), TaskSpec("careful", backups=2)
    cluster = formed("a", "b", "c", "d", specs=(careless, careful))
    a = cluster.peers["a"]
    a.put("careless")
    assert isinstance(a.answer, Accepted)
    (job,) = a.put("careful")
    cluster.run(1)
    assert not cluster.runs_of([job])
    cluster.until(lambda: isinstance(a.answer, Accepted), 1_000)
    assert len(followers(a)) == 2
    assert len(cluster.runs_of([job])) <= 1


def test_two_backups_survive_the_death_of_any_two() -> None:
    cluster = formed("a", "b", "c", "d", works_ms=300, limits=Limits(backups=2))
    a = cluster.peers["a"]
    assert len(followers(a)) == 2
    jobs = a.put("t", 100)
    cluster.until(lambda: isinstance(a.answer, Accepted))
    dead = ["a", followers(a)[0]]
    for name in dead:
        cluster.kill(name)
    (one, _) = (peer for peer in cluster.peers.values() if peer.running)
    cluster.run(20_000)
    assert one.outcomes(jobs) == {"succeeded": 100}


def test_with_two_backups_accepted_waits_for_both() -> None:
    cluster = formed("a", "b", "c", limits=Limits(backups=2))
    a, b, _ = cluster.peers.values()
    b.age_from_ms = cluster.now_ms
    (job,) = a.put("t")
    cluster.run(3_000)
    assert a.answer is None
    assert not cluster.runs_of([job])
    b.age_from_ms = None
    cluster.run(500)
    assert a.answer == Accepted([job])


def test_a_batch_is_there_as_a_whole_or_not_at_all() -> None:
    """It takes several entries: whoever has only the first one has none of its jobs."""
    cluster = formed("a", "b")
    a, b = cluster.peers.values()
    jobs = [cluster.new_id() for _ in range(60)]
    a.ask(Enqueue("t", [(job, bytes(10_000)) for job in jobs]))
    at_ms, frame = next(it for it in b.inbox if any(isinstance(said, Entries) for said in it[1].numbered))
    first = next(said for said in frame.numbered if isinstance(said, Entries))
    assert all(isinstance(entry, Put) and entry.more for entry in first.entries[:1])
    b.inbox.clear()  # the rest is lost with its home
    b.inbox.append((at_ms, replace(frame, numbered=[replace(first, entries=first.entries[:1])])))
    cluster.kill("a")
    cluster.run(10_000)
    assert not cluster.runs_of(jobs)
    assert b.engine.shards.jobs_count == 0


def test_a_batch_begins_when_all_of_it_has_its_copy() -> None:
    cluster = formed("a", "b")
    a, _ = cluster.peers.values()
    jobs = [cluster.new_id() for _ in range(300)]
    a.ask(Enqueue("t", [(job, bytes(10_000)) for job in jobs]))
    cluster.until(lambda: isinstance(a.answer, Accepted))
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 300)
    last = max(it.number for it in cluster.said(Received) if isinstance(it, Received))
    assert last >= 3
    assert not cluster.repeats(jobs)


def test_a_large_slice_is_copied_in_pieces() -> None:
    cluster = Cluster()
    a = cluster.start("a", slots=0)
    a.define(T)
    cluster.run(6_000)
    jobs = [cluster.new_id() for _ in range(100)]
    a.ask(Enqueue("t", [(job, bytes(10_000)) for job in jobs]))
    cluster.start("b", "a", slots=0)
    cluster.run(5_000)
    assert len(cluster.said(Copied)) > 5
    assert followers(a) == ["b"]


def test_whatever_lacks_copies_for_longer_than_a_restart_takes_is_told_to_people() -> None:
    cluster = formed("a", "b", works_ms=None)
    a, b = cluster.peers.values()
    a.put("t", 7)
    cluster.run(1_000)
    assert not a.told(Degraded)
    cluster.kill(b.name)
    cluster.run(20_000)
    assert not a.told(Degraded)
    cluster.run(20_000)
    assert [fact.jobs for fact in a.told(Degraded)] == [7]
    status = a.hear(AskStatus())
    assert isinstance(status, ClusterStatus)
    assert [it.degraded for it in status.members] == [7]
    cluster.start("c", "a", slots=0)
    cluster.run(6_000)
    assert [fact.jobs for fact in a.told(Degraded)] == [7, 0]


def test_a_job_that_may_run_at_most_once_begins_when_copies_know_that_it_was_lent() -> None:
    cluster = formed("a", "b")
    a, b = cluster.peers.values()
    b.do(partial(b.engine.capacity, 0))
    cluster.run(1_000)
    (job,) = a.put("once")
    cluster.run(2)
    assert a.answer == Accepted([job])
    assert not cluster.runs_of([job])  # the receipt for "lent" is on its way
    cluster.run(2)
    assert len(cluster.runs_of([job])) == 1
    assert a.outcomes([job]) == {"succeeded": 1}


def test_jobs_in_every_state_survive_their_home() -> None:
    cluster = formed("a", "b", works_ms=None)
    a, b = cluster.peers.values()
    a.do(partial(a.engine.capacity, 2))
    b.do(partial(b.engine.capacity, 0))
    cluster.run(1_000)
    jobs: list[JobId] = a.put("t", 5) + a.put("t", 2, delay_ms=60_000) + a.put("all", 1)
    a.ask(Enqueue("t", [(JobId(5), NO_PARAMS)], keyed=True))
    cluster.run(1_000)
    cluster.kill("a")
    cluster.run(5_000)
    kept = {log.name: log.shard for log in b.engine.shards}
    states = {job: [it.state(job) for it in kept.values() if job in it] for job in [*jobs, JobId(5)]}
    assert all(len(found) == 1 for job, found in states.items() if job != jobs[-1]), states
    assert [states[job] for job in jobs[5:7]] == [[State.DELAYED]] * 2
    assert JobId(5) in kept["delayed"].keyed


# --- room ---------------------------------------------------------------------------------------------------------


def test_a_backup_that_is_nearly_full_is_replaced_by_one_that_has_room() -> None:
    cluster = formed("a", "b", "c", "d", works_ms=None, limits=Limits(jobs_max=100))  # a place for each copy
    a = cluster.peers["a"]
    a.put("t", 10)
    cluster.run(1_000)
    (before,) = followers(a)
    full = cluster.peers[before]
    full.put("t", 88)
    cluster.run(3_000)
    (after,) = followers(a)
    assert after != before
    a.put("t", 10)
    cluster.run(1_000)
    assert isinstance(a.answer, Accepted)
    assert not any(isinstance(it, Refused) for it in full.replies.values())


def test_where_no_other_has_room_the_home_takes_no_new_jobs_until_there_is_some() -> None:
    cluster = formed("a", "b", works_ms=None, limits=Limits(jobs_max=100))
    a, b = cluster.peers.values()
    jobs = b.put("t", 60)
    cluster.run(1_000)
    a.put("t", 36)
    cluster.run(1_000)
    assert isinstance(a.answer, Accepted)  # no limit of its own is reached
    a.put("t")
    why = "b keeps the copies, no other member has room for them, and it is more than 95 % full"
    assert a.answer == Refused(Refusal.QUEUE_FULL, f"{why} (max_jobs, max_bytes, or the disk under its journal)")
    for job in jobs[:20]:
        b.ask(Cancel(job))
    cluster.run(1_000)
    a.put("t")
    cluster.run(1_000)
    assert isinstance(a.answer, Accepted)


def test_what_is_there_already_is_never_refused_for_want_of_room() -> None:
    """Copies, retries, rounds and takeovers go beyond all limits."""
    cluster = formed("a", "b", works_ms=5, limits=Limits(jobs_max=50), specs=(TICK,))
    for peer in cluster.peers.values():
        peer.works_ms = None
        peer.do(partial(peer.engine.capacity, 0))
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t", 48)]
    cluster.run(3_000)
    cluster.kill("a")
    b = cluster.peers["b"]
    cluster.run(8_000)
    assert all(b.engine.shards.holding(job) for job in jobs)
    assert b.engine.shards.delayed is not None
    b.put("t")
    assert isinstance(b.answer, Refused)
    b.works_ms = 5
    b.do(partial(b.engine.capacity, 4))
    cluster.run(8_000)
    assert {it.run.job for it in cluster.runs_of(jobs)} == set(jobs)
    assert any(it.run.header.task == "tick" for it in cluster.begun)


def test_a_full_backup_is_seen_by_its_bytes_too() -> None:
    cluster = formed("a", "b", works_ms=None, limits=Limits(jobs_max_bytes=10_000))
    a, b = cluster.peers.values()
    b.put("t", 6, params=b"x" * 1_000)
    cluster.run(1_000)
    a.put("t", 4, params=b"x" * 950)
    cluster.run(1_000)
    a.put("t", params=b"x")
    assert isinstance(a.answer, Refused)


@pytest.mark.parametrize("kind", ["delayed", "own"])
def test_a_new_member_gets_the_copy_of_a_long_queue_in_pieces_while_jobs_come_and_go(kind: str) -> None:
    cluster = formed("a", works_ms=20, limits=Limits(at_once_count=5, piece_bytes=100))
    a = cluster.peers["a"]
    delay_ms = 15_000 if kind == "delayed" else 0
    jobs = a.put("t", 500, delay_ms=delay_ms)
    b = cluster.start("b", "a", slots=0)
    b.works_ms = 5
    b.define(T)
    cluster.until(lambda: bool(cluster.said(Copied)))
    new: list[JobId] = []
    followers_of = [log.followers for log in a.engine.shards]
    while any(b.life not in it or it[b.life].receipt < 0 for it in followers_of):
        new += a.put("t", 2, delay_ms=delay_ms)  # accepted when the copy is whole
        a.ask(Cancel(jobs.pop()))
        cluster.run(2)
    assert len(cluster.said(Copied)) > 30
    assert len(new) > 20
    cluster.run(100)
    b.do(partial(b.engine.capacity, 4))
    cluster.kill("a")
    cluster.run(40_000)
    assert {it.run.job for it in cluster.runs_of(jobs + new)} == {*jobs, *new}
    assert len(cluster.repeats(jobs + new)) <= 4  # what a was running
    assert not b.engine.shards.jobs_count
