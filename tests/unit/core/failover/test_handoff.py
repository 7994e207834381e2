"""Shards that move between live nodes: a node leaves, a node rejoins, or a network partition heals."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from tests.sim.environment.disk import SimDisk
from tests.support.engine_cluster import TICK, Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero import __version__
from zhero._core.draining.remaining_jobs import Successors
from zhero._core.replication.readiness import Readiness
from zhero._core.shard import snapshot
from zhero._model.schema.effects import Effect, Send
from zhero._model.schema.events import JobFinished, PeerDied, PeerSuspected, Rejoined
from zhero._model.schema.gossip import SyncMembers
from zhero._model.schema.ids import JobId, NodeId, child_job_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame, HandoffChunk, HandoffRefused, Message, ShardMoved
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    NOTIFICATION_REF,
    Accepted,
    AwaitResult,
    ClientRequest,
    ClientResponse,
    ClusterStatus,
    Enqueue,
    GetStatus,
    Hello,
    JobResult,
    Leave,
    LeaveResult,
    Refusal,
    Refused,
    RetryFailedJob,
    StopTask,
    Welcome,
)
from zhero._model.schema.values import SUCCEEDED, Disposition, Failure, Outcome, RunReport, Status, TaskSpec


def living(cluster: Cluster) -> list[Peer]:
    return [peer for peer in cluster.peers.values() if peer.running]


def owner(cluster: Cluster) -> Peer:
    (only,) = (peer for peer in living(cluster) if peer.engine.status.shards.delayed is not None)
    assert {peer.engine.status.owner for peer in living(cluster)} == {only.incarnation}
    return only


def live_jobs(cluster: Cluster) -> int:
    return sum(peer.engine.status.shards.jobs_count for peer in living(cluster))


def occurrences(cluster: Cluster) -> Counter[int]:
    return Counter(started.run.number for started in cluster.started_runs if started.run.header.task == "tick")


def partition(cluster: Cluster, *half: str) -> None:
    for name in half:
        for other in cluster.peers:
            if other not in half:
                cluster.cut(name, other)


# --- leaving ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", variants(["a", "c"], in_ci=["a"]))  # the owner, and another member
@pytest.mark.parametrize("works_ms", variants([5, 400], in_ci=[400]))
def test_every_job_runs_exactly_once_when_its_primary_shuts_down_gracefully(name: str, works_ms: int) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=works_ms)
    peer = cluster.peers[name]
    jobs = peer.put("t", 150)
    later = peer.put("t", 10, delay_ms=4_000)
    cluster.run(30)
    ref = peer.ask(Leave(10_000))
    cluster.until(lambda: ref in peer.replies)
    assert peer.replies[ref] == LeaveResult(0)
    cluster.kill(name)
    cluster.run(12_000)
    one, other = living(cluster)
    assert len(cluster.runs_of([*jobs, *later])) == 160
    assert not cluster.repeated_jobs([*jobs, *later])
    assert one.outcomes(jobs) == other.outcomes(jobs) == {"succeeded": 150}
    assert one.member_names == other.member_names == sorted({"a", "b", "c"} - {name})
    assert owner(cluster) in (one, other)


def test_leaving_node_finishes_its_running_jobs() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=3_000)
    a, b = cluster.peers.values()
    jobs = a.put("t", 8)
    cluster.run(100)
    running_on_b = {started.run.job for started in cluster.runs_of(jobs) if started.peer == "b"}
    assert len(running_on_b) == 4
    ref = b.ask(Leave(10_000))
    cluster.run(2_500)
    assert ref not in b.replies
    cluster.until(lambda: ref in b.replies, 2_000)
    assert a.outcomes(jobs) == {"succeeded": 8}
    assert not cluster.repeated_jobs(jobs)


@pytest.mark.parametrize(("others", "lost"), variants([("b", 0), ("", 6)], in_ci=[("b", 0)]))
def test_immediate_shutdown_reports_only_jobs_without_a_replica_as_lost(others: str, lost: int) -> None:
    cluster = form_cluster("a", *others, run_duration_ms=60_000)
    a = cluster.peers["a"]
    jobs = a.put("t", 4) + a.put("t", 2, delay_ms=60_000)
    cluster.run(500)
    left = a.ask_and_wait(Leave(0))
    assert left == LeaveResult(lost)
    cluster.kill("a")
    for name in others:
        cluster.peers[name].run_duration_ms = 10
        assert cluster.peers[name].outcomes(jobs, 90_000) == {"succeeded": 6}


def test_immediate_shutdown_skips_the_handoff_of_a_shard_that_has_a_backup() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=1_000)
    a, b = cluster.peers["a"], cluster.peers["b"]
    jobs = b.put("t", 60)
    cluster.run(200)
    ran_at_b = {started.run.job for started in cluster.runs_of(jobs) if started.peer == "b"}
    b.ask_and_wait(Leave(0))
    cluster.kill("b")
    assert not cluster.sent(HandoffChunk)  # otherwise both the successor and the backup would become its primary
    assert a.outcomes(jobs, 60_000) == {"succeeded": 60}
    assert cluster.repeated_jobs(jobs) == ran_at_b


def test_leaving_node_accepts_no_new_assignments() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=2_000)
    a, b, _ = cluster.peers.values()
    b.put("t", 4)
    cluster.run(100)
    b.ask(Leave(10_000))
    cluster.run(10)
    jobs = a.put("t", 40)
    cluster.run(1_500)
    assert cluster.runs_by_peer(jobs)["b"] == 0


def test_schedule_stays_stopped_when_the_owner_leaves_immediately() -> None:
    """The schedule survives even though the delayed shard contains no job."""
    cluster = form_cluster("a", "b", "c", specs=(TICK,))
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    owner.ask_and_wait(StopTask("tick"))
    cluster.run(2_000)
    assert owner.engine.status.shards.delayed is not None
    assert not len(owner.engine.status.shards.delayed.shard)
    owner.ask_and_wait(Leave(0))
    cluster.kill(owner.name)
    cluster.run(20_000)
    (successor,) = (peer for peer in cluster.peers.values() if peer.running and peer.is_owner)
    assert successor.engine.status.shards.delayed is not None
    assert successor.engine.status.shards.delayed.shard.schedules["tick"].stopped


def test_node_emits_no_job_finished_events_after_it_has_left() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=1_000)
    a, b = cluster.peers.values()
    jobs = a.put("t", 6)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == len(jobs))
    a.ask_and_wait(Leave(0))
    cluster.run(1_500)  # its process is still running
    assert not a.events_of(JobFinished)
    assert b.outcomes(jobs).total() == len(jobs)


def test_successor_sends_the_results_that_callers_requested_from_the_leaving_node() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=500)
    b, c = cluster.peers["b"], cluster.peers["c"]
    jobs = b.put("t", 60)
    cluster.run(50)
    refs = [c.ask(AwaitResult(job)) for job in jobs]
    cluster.run(10)
    b.ask(Leave(8_000))
    cluster.run(10_000)
    answers = [c.replies.get(ref) for ref in refs]
    assert all(isinstance(reply, JobResult) and reply.outcome.status is Status.SUCCEEDED for reply in answers), answers


def test_result_request_that_arrives_together_with_a_handoff_is_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = form_cluster("a", "b", run_duration_ms=2_000)
    a = cluster.peers["a"]
    cluster.run(2_000)
    a.put("t", 8, delay_ms=1)
    cluster.run(50)
    job = next(iter(a.executing))  # the node stays until this job finishes
    delayed_frames: list[tuple[Peer, str, Frame]] = []

    def hold(sender: Peer, endpoint: str, frame: Frame) -> None:
        delayed_frames.append((sender, endpoint, frame))

    monkeypatch.setattr(cluster, "deliver", hold)  # delay all frames except heartbeats
    a.ask(Leave(8_000))
    cluster.run(300)
    ref = a.ask(AwaitResult(job))
    cluster.run(20)
    monkeypatch.undo()
    (leaves, *offered), first = delayed_frames[0][2].reliable, delayed_frames[0][2]
    cluster.deliver(a, delayed_frames[0][1], replace(first, reliable=[leaves]))
    cluster.run(5)
    cluster.deliver(a, delayed_frames[0][1], replace(first, reliable=offered, first_sequence=first.first_sequence + 1))
    for given in delayed_frames[1:]:
        cluster.deliver(*given)
    cluster.until(lambda: ref in a.replies)
    answer = a.replies[ref]
    assert isinstance(answer, JobResult), answer
    assert answer.outcome.status is Status.SUCCEEDED


@pytest.mark.release
def test_no_job_is_lost_or_repeated_when_nodes_leave_in_sequence() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=200, specs=(TICK,))
    jobs = [job for peer in living(cluster) for job in peer.put("t", 50)]
    cluster.run(50)
    for name in ("a", "b", "c"):
        peer = cluster.peers[name]
        ref = peer.ask(Leave(20_000))
        cluster.until(lambda peer=peer, ref=ref: ref in peer.replies, 21_000)
        assert peer.replies[ref] == LeaveResult(0)
        cluster.kill(name)
        cluster.run(1_000)
    cluster.run(20_000)
    (last,) = living(cluster)
    assert last.is_owner
    assert last.outcomes(jobs) == {"succeeded": 200}
    assert not cluster.repeated_jobs(jobs)
    assert set(occurrences(cluster).values()) == {1}
    numbers = sorted(occurrences(cluster))
    assert numbers == list(range(numbers[0], numbers[-1] + 1))


@pytest.mark.parametrize("after_ms", variants(range(6), in_ci=[0]))
def test_at_most_once_job_survives_if_its_primary_leaves_while_assigning_it(after_ms: int) -> None:
    cluster = form_cluster("a", "b", "c")
    a, b, _ = cluster.peers.values()
    a.do(partial(a.engine.executor.set_capacity, 0))
    cluster.run(1_100)
    jobs = a.put("once", 3)
    cluster.run(after_ms)
    ref = a.ask(Leave(20_000))
    cluster.until(lambda: ref in a.replies)
    cluster.kill("a")
    cluster.run(15_000)
    assert b.outcomes(jobs) == {"succeeded": 3}
    assert [started.run.attempt for started in cluster.runs_of(jobs)] == [1, 1, 1]


@pytest.mark.parametrize(("primary", "backup"), variants([("a", "b"), ("b", "a"), ("c", "a")], in_ci=[("a", "b")]))
@pytest.mark.parametrize("blocked", variants([False, True], in_ci=[True]))  # a blocked successor delays the handoff
def test_jobs_survive_if_the_primary_is_killed_while_its_backup_leaves(
    primary: str, backup: str, blocked: bool
) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=3_000)
    (successor,) = (peer for name, peer in cluster.peers.items() if name not in (primary, backup))
    leaver = cluster.peers[backup]
    jobs = cluster.peers[primary].put("t", 60) + leaver.put("t", 5)
    cluster.run(100)
    ref = leaver.ask(Leave(30_000))
    if blocked:
        successor.blocked_since_ms = cluster.now_ms
    cluster.run(200)
    cluster.kill(primary)
    cluster.run(3_000)
    successor.blocked_since_ms = None
    cluster.until(lambda: ref in leaver.replies, 30_000)
    assert leaver.replies[ref] == LeaveResult(0)
    cluster.kill(backup)
    cluster.run(60_000)
    assert successor.outcomes(jobs) == {"succeeded": 65}


@pytest.mark.slow
@pytest.mark.parametrize("disks", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("name", variants(["a", "b", "c"], in_ci=["a"]))
@pytest.mark.parametrize("count", variants([1, 60], in_ci=[60]))
def test_last_backup_of_a_shard_waits_for_a_replacement_before_leaving_the_cluster(
    name: str, disks: bool, count: int
) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=3_000, disks=disks)
    primary = cluster.peers[name]
    (leaver,) = (
        candidate for candidate in living(cluster) if candidate.incarnation in primary.engine.status.shards.own.backups
    )
    (third,) = (candidate for candidate in living(cluster) if candidate not in (primary, leaver))
    jobs = primary.put("t", count)
    cluster.run(100)
    ref = leaver.ask(Leave(30_000))
    while ref not in leaver.replies:
        cluster.run(1)
    cluster.kill(leaver.name)
    cluster.kill(name)
    cluster.run(60_000)
    assert third.outcomes(jobs) == {"succeeded": count}


@pytest.mark.release
@pytest.mark.parametrize("other", variants([0, 1], in_ci=[1]))
def test_replica_moves_to_the_remaining_node_when_two_nodes_leave(other: int) -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=3_000)
    primary = cluster.peers["a"]
    (backup,) = (
        candidate for candidate in living(cluster) if candidate.incarnation in primary.engine.status.shards.own.backups
    )
    others = [candidate for candidate in living(cluster) if candidate not in (primary, backup)]
    jobs = primary.put("t", 60)
    cluster.run(100)
    leavers = [backup, others.pop(other)]
    refs = [(peer, peer.ask(Leave(30_000))) for peer in leavers]
    while any(ref not in peer.replies for peer, ref in refs):
        cluster.run(1)
    for name in ("a", *(peer.name for peer in leavers)):
        cluster.kill(name)
    cluster.run(60_000)
    assert others[0].outcomes(jobs) == {"succeeded": 60}


def test_leaving_backup_does_not_wait_if_no_node_can_replace_it() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=3_000)
    a, b = cluster.peers.values()
    jobs = a.put("t", 3)
    cluster.run(4_000)
    later = a.put("t", 40)
    b.do(partial(b.engine.executor.set_capacity, 0))
    ref = b.ask(Leave(30_000))
    cluster.until(lambda: ref in b.replies, 4_000)
    cluster.kill("b")
    assert a.outcomes(jobs + later, 60_000) == {"succeeded": 43}
    assert not cluster.repeated_jobs(jobs + later)


@pytest.mark.parametrize("count", variants([30, 2_000], in_ci=[2_000]))
def test_handoff_sends_no_jobs_if_the_successor_has_a_complete_replica(count: int) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    b = cluster.peers["b"]
    jobs = b.put("t", count, params=b"\x81\xa1n" + b"\xd9\x64" + b"x" * 100)
    cluster.run(3_000)
    cluster.frames.clear()
    ref = b.ask(Leave(1_000))
    cluster.until(lambda: ref in b.replies)
    cluster.kill("b")
    sent = [
        sent_message for frame in cluster.frames if frame.sender == b.incarnation for sent_message in frame.reliable
    ]
    assert sum(len(sent_message.chunk.jobs) for sent_message in sent if isinstance(sent_message, HandoffChunk)) == 0
    assert live_jobs(cluster) == len(jobs)


def test_handoff_sends_the_whole_shard_if_the_successors_replica_is_incomplete() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    b = cluster.peers["b"]
    b.put("t", 30)
    cluster.run(3_000)
    for peer in living(cluster):
        for _, replica in peer.engine.status.replicas:
            replica.has_all_results = False
    ref = b.ask(Leave(1_000))
    cluster.until(lambda: ref in b.replies)
    cluster.kill("b")
    assert cluster.sent(HandoffRefused)
    assert live_jobs(cluster) == 30


def test_no_job_is_lost_or_repeated_when_two_nodes_leave_together() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=100)
    a, b, c = cluster.peers.values()
    jobs = a.put("t", 40) + b.put("t", 40)
    cluster.run(30)
    refs = [(peer, peer.ask(Leave(10_000))) for peer in (a, b)]
    cluster.until(lambda: all(ref in peer.replies for peer, ref in refs), 12_000)
    cluster.kill("a")
    cluster.kill("b")
    cluster.run(10_000)
    assert c.outcomes(jobs) == {"succeeded": 80}
    assert not cluster.repeated_jobs(jobs)


def test_jobs_survive_if_the_successor_is_killed_during_the_handoff() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=300)
    c = cluster.peers["c"]
    jobs = c.put("t", 100)
    cluster.run(50)
    ref = c.ask(Leave(10_000))
    cluster.run(1)
    cluster.kill("a")
    cluster.until(lambda: ref in c.replies, 12_000)
    cluster.kill("c")
    cluster.run(20_000)
    (b,) = living(cluster)
    assert b.outcomes(jobs) == {"succeeded": 100}


# --- rejoining --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", variants(["a", "b"], in_ci=["a"]))
@pytest.mark.parametrize("after_ms", variants([0, 1], in_ci=[0]))
def test_primary_that_rejoins_requeues_jobs_whose_assignments_were_never_sent(name: str, after_ms: int) -> None:
    cluster = form_cluster("a", "b", "c")
    primary = cluster.peers[name]
    (backup,) = (item for item in living(cluster) if item.incarnation in primary.engine.status.shards.own.backups)
    (third,) = (item for item in living(cluster) if item not in (primary, backup))
    jobs = primary.put("once", 6)
    cluster.run(after_ms)
    cluster.cut(name, backup.name, both=False)
    cluster.cut(name, third.name, both=False)
    cluster.run(2_000)
    third.blocked_since_ms = cluster.now_ms  # delay the takeover until the primary has rejoined
    cluster.until(lambda: name not in backup.member_names, 60_000)
    cluster.heal()
    cluster.run(3_000)
    third.blocked_since_ms = None
    cluster.run(20_000)
    assert primary.events_of(Rejoined)
    assert primary.outcomes(jobs) == {"succeeded": 6}
    assert [item.run.attempt for item in cluster.runs_of(jobs)] == [1] * 6


@pytest.mark.slow
@pytest.mark.parametrize("name", variants(["a", "b"], in_ci=["a"]))
@pytest.mark.parametrize("works_ms", variants([20, 2_000], in_ci=[20]))
def test_cluster_has_one_owner_and_finishes_all_jobs_after_a_long_stall(name: str, works_ms: int) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=works_ms, specs=(TICK,))
    peer = cluster.peers[name]
    jobs = peer.put("t", 80)
    later = peer.put("t", 5, delay_ms=20_000)
    cluster.run(50)
    assert isinstance(peer.answer, Accepted)
    peer.stopped = True
    cluster.run(15_000)
    assert any(event.member.name == name for event in cluster.peers["c"].events_of(PeerDied))
    peer.stopped = False
    cluster.run(60_000)
    assert peer.events_of(Rejoined)
    assert peer.incarnation.rejoin_count == 1
    owner(cluster)
    for item in living(cluster):
        assert item.outcomes(jobs) == {"succeeded": 80}
    assert len({item.run.job for item in cluster.runs_of(later)}) == 5
    numbers = sorted(occurrences(cluster))
    assert numbers == list(range(numbers[0], numbers[-1] + 1))
    assert live_jobs(cluster) <= 1  # at most one scheduled run


def test_old_owner_that_rejoins_during_a_failover_accepts_the_new_owner() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=20)
    a, b, c, d = cluster.peers.values()
    a.put("t", 30, delay_ms=1_000)
    cluster.run(100)
    a.stopped = True
    cluster.until(lambda: bool(d.events_of(PeerSuspected)), 20_000)
    c.blocked_since_ms = cluster.now_ms  # so that the recovery query of b has to wait
    cluster.until(lambda: bool(b.events_of(PeerDied)), 20_000)
    cluster.cut("a", "b", both=False)
    a.stopped = False
    cluster.until(lambda: b.is_owner, 5_000)
    assert a.events_of(Rejoined)
    cluster.run(50)
    cluster.heal()
    c.blocked_since_ms = None
    cluster.run(15_000)
    assert owner(cluster) is b
    jobs = a.put("t", 5)
    cluster.run(1_000)
    assert isinstance(a.answer, Accepted)
    assert len(cluster.runs_of(jobs)) == 5
    assert live_jobs(cluster) == 0


def test_results_from_rejoined_worker_are_accepted() -> None:
    """A job that kept running on the node while it was away does not run again, unless it has started elsewhere."""
    cluster = form_cluster("a", "b", run_duration_ms=None)
    a, b = cluster.peers.values()
    b.do(partial(b.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    (job,) = a.put("t")
    cluster.run(10)
    assert [run.job for run in a.runs] == [job]
    a.do(partial(a.engine.executor.handle_started, [job]))
    a.stopped = True
    cluster.run(15_000)
    a.stopped = False
    cluster.run(3_000)
    _finish(a, job, 1)
    cluster.run(3_000)
    assert b.outcomes([job]) == {"succeeded": 1}
    assert len(a.runs) == 1


def _finish(peer: Peer, job: JobId, attempt: int) -> None:
    peer.do(partial(peer.engine.executor.handle_finished, [RunReport(job, attempt, Disposition.DONE, SUCCEEDED)]))


def test_node_accepts_and_runs_new_jobs_right_after_a_long_stall() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a = cluster.peers["a"]
    a.stopped = True
    cluster.run(15_000)
    a.stopped = False
    jobs = a.put("t", 10)
    cluster.run(5_000)
    assert isinstance(a.answer, Accepted)
    assert len(cluster.runs_of(jobs)) == 10


@pytest.mark.release
@pytest.mark.parametrize("again", variants([100, 10_000], in_ci=[10_000]))
def test_enqueue_call_that_is_resent_after_a_failover_creates_no_duplicate_job(again: int) -> None:
    """A caller that got no reply retries at the same node, although the job has moved or finished by then."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=20)
    a = cluster.peers["a"]
    jobs = a.put("t", 10)
    assert a.answer is None
    a.stopped = True
    cluster.run(15_000)
    a.stopped = False
    cluster.until(lambda: bool(a.events_of(Rejoined)))
    cluster.run(again)
    assert isinstance(a.ask_and_wait(Enqueue("t", [(job, NO_PARAMS) for job in jobs])), Accepted)
    cluster.run(5_000)
    assert len(cluster.runs_of(jobs)) == 10
    assert a.outcomes(jobs) == {"succeeded": 10}
    assert a.engine.status.shards.own.shard.last_index == 0


def test_stalled_owner_is_replaced_but_not_declared_dead() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20, specs=(TICK,))
    a = owner(cluster)
    a.blocked_since_ms = cluster.now_ms
    cluster.run(15_000)
    others = [peer for peer in living(cluster) if peer is not a]
    assert {peer.engine.status.owner for peer in others} <= {peer.incarnation for peer in others}
    assert not any(peer.events_of(PeerDied) for peer in others)
    before = len(occurrences(cluster))
    cluster.run(3_000)
    assert len(occurrences(cluster)) >= before + 2  # scheduled runs continue
    a.blocked_since_ms = None
    cluster.run(10_000)
    assert owner(cluster) is not a
    assert a.incarnation.rejoin_count == 0
    assert max(occurrences(cluster).values()) == 1
    numbers = sorted(occurrences(cluster))
    assert numbers == list(range(numbers[0], numbers[-1] + 1))


# --- network partitions -----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("names", variants(["ab", "abcd"], in_ci=["abcd"]))
def test_cluster_has_one_owner_and_one_schedule_after_a_partition_heals(names: str) -> None:
    cluster = form_cluster(*names, run_duration_ms=30, specs=(TICK,))
    half = names[: len(names) // 2]
    partition(cluster, *half)
    cluster.run(20_000)
    left, right = cluster.peers[half[0]], cluster.peers[names[-1]]
    assert left.engine.status.owner != right.engine.status.owner
    jobs = left.put("t", 30) + right.put("t", 30) + left.put("t", 5, 30_000) + right.put("t", 5, 30_000)
    cluster.run(5_000)
    assert isinstance(left.answer, Accepted)
    assert isinstance(right.answer, Accepted)
    cluster.heal()
    cluster.run(90_000)
    assert {tuple(peer.member_names) for peer in living(cluster)} == {tuple(names)}
    one = owner(cluster)
    for peer in living(cluster):
        assert peer.outcomes(jobs) == {"succeeded": 70}
    began_ms = cluster.now_ms
    cluster.run(10_000)
    ticks = [
        started.run.number
        for started in cluster.started_runs
        if started.run.header.task == "tick" and started.at_ms > began_ms
    ]
    assert 8 <= len(ticks) <= 10
    assert len(set(ticks)) == len(ticks)
    status = one.ask_and_wait(GetStatus())
    assert isinstance(status, ClusterStatus)
    assert len(status.schedules) == 1
    assert live_jobs(cluster) <= 1


@pytest.mark.parametrize("ahead_ms", variants([-20_000, 20_000], in_ci=[-20_000]))
def test_outdated_scheduled_job_is_dropped_when_two_clusters_merge(ahead_ms: int) -> None:
    cluster = Cluster()
    a, b = cluster.start("a", "b"), cluster.start("b", "a", clock_offset_ms=ahead_ms)
    cluster.cut("a", "b")
    for peer in (a, b):
        peer.run_duration_ms = 30
        peer.define(T, TICK)
    behind, ahead = (a, b) if ahead_ms > 0 else (b, a)
    behind.do(partial(behind.engine.executor.set_capacity, 0))
    cluster.run(10_000)
    assert behind.engine.status.shards.delayed is not None
    (job,) = behind.engine.status.shards.delayed.shard.occurrences
    ref = behind.ask(AwaitResult(job))
    cluster.run(10)
    before = len(cluster.started_runs)
    ahead.do(
        partial(ahead.engine.executor.set_capacity, 0)
    )  # or it could start that run before the schedules are merged
    cluster.heal()
    cluster.until(lambda: behind.engine.status.owner == ahead.engine.status.owner, 40_000)
    cluster.run(1_000)
    ahead.do(partial(ahead.engine.executor.set_capacity, 4))
    cluster.run(15_000)
    numbers = [started.run.number for started in cluster.started_runs[before:]]
    assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))
    assert isinstance(behind.replies.get(ref), Refused)


@pytest.mark.release
def test_job_enqueued_on_both_sides_of_a_partition_runs_once() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=20)
    partition(cluster, "a", "b")
    cluster.run(20_000)
    job = JobId(4711)
    for peer in (cluster.peers["a"], cluster.peers["d"]):
        peer.ask(Enqueue("t", [(job, NO_PARAMS)], delay_ms=30_000, keyed=True))
    cluster.run(1_000)
    assert cluster.peers["a"].answer == cluster.peers["d"].answer == Accepted([job])
    cluster.heal()
    cluster.run(60_000)
    assert len(cluster.runs_of([job])) == 1
    for peer in living(cluster):
        assert peer.outcomes([job]) == {"succeeded": 1}


@pytest.mark.release
def test_network_partition_causes_at_most_one_extra_run_of_a_long_job() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=40_000)
    a = cluster.peers["a"]
    jobs = a.put("t", 16)
    cluster.run(500)
    partition(cluster, "a", "b")
    cluster.run(15_000)
    runs = len(cluster.runs_of(jobs))
    cluster.heal()
    cluster.run(60_000)
    assert len(cluster.runs_of(jobs)) >= runs
    for peer in living(cluster):
        assert peer.outcomes(jobs, 60_000) == {"succeeded": 16}
    assert all(len(cluster.runs_of([job])) <= 2 for job in jobs)
    assert live_jobs(cluster) == 0


@pytest.mark.release
@pytest.mark.parametrize("half", variants(["ab", "de", "ace"], in_ci=["ab"]))
def test_running_jobs_are_not_restarted_when_a_partition_heals(half: str) -> None:
    cluster = form_cluster("a", "b", "c", "d", "e", run_duration_ms=9_000)
    partition(cluster, *half)
    cluster.run(15_000)
    jobs = [job for peer in living(cluster) for job in peer.put("t", 4)]
    cluster.run(500)
    assert {started.run.job for started in cluster.started_runs} == set(jobs)
    cluster.heal()
    cluster.run(15_000)
    assert any(peer.events_of(Rejoined) for peer in living(cluster))
    assert not cluster.repeated_jobs(jobs)
    assert living(cluster)[0].outcomes(jobs) == {"succeeded": 20}
    assert live_jobs(cluster) == 0


@pytest.mark.release
@pytest.mark.parametrize("first", [("a", "d"), ("b", "d"), ("b", "c")])
def test_partially_healed_partition_does_not_restart_running_jobs(first: tuple[str, str]) -> None:
    """A shard may reach a member before its workers do, and its second move may be announced before its first."""
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=9_000)
    partition(cluster, "a", "c")
    cluster.run(15_000)
    jobs = [job for peer in living(cluster) for job in peer.put("t", 3)]
    cluster.run(500)
    cluster.cuts -= {first, first[::-1]}
    cluster.run(300)
    cluster.heal()
    cluster.run(20_000)
    assert not cluster.repeated_jobs(jobs)
    assert live_jobs(cluster) == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", variants([2, 6, 9, 15], in_ci=[2]))
def test_job_finishing_while_partition_heals_is_not_repeated(seed: int) -> None:
    """The result may reach the new primary before the job does, or while the primary is not known."""
    rng = Random(seed)
    cluster = form_cluster("a", "b", "c", "d", "e")
    partition(cluster, *rng.sample("abcde", rng.choice((2, 2, 3))))
    cluster.run(15_000)
    for peer in living(cluster):
        peer.run_duration_ms = rng.randint(300, 2_500)
    jobs: list[JobId] = []
    for _ in range(4):
        jobs += [job for peer in living(cluster) for job in peer.put("t", 2)]
        cluster.run(rng.randint(10, 150))
    if rng.random() < 0.5:  # two nodes reconnect before the others
        one, other = rng.choice(sorted(cluster.cuts))
        cluster.cuts -= {(one, other), (other, one)}
        cluster.run(rng.randint(10, 400))
    cluster.heal()
    cluster.run(20_000)
    assert not cluster.repeated_jobs(jobs)
    assert live_jobs(cluster) == 0


@pytest.mark.release
def test_broadcast_runs_once_on_each_member_while_a_partition_heals() -> None:
    cluster = form_cluster("a", "b", "c", "d", "e", run_duration_ms=300)
    partition(cluster, "a", "d")
    cluster.run(15_000)
    jobs = {peer.name: peer.put("all")[0] for peer in living(cluster) if peer.put("t", 6)}
    cluster.run(50)  # some child jobs are running, and others wait for a slot
    cluster.heal()
    cluster.run(20_000)
    for name, job in jobs.items():
        side = "ad" if name in "ad" else "bce"
        parts = [child_job_id(job, peer.incarnation.node) for peer in living(cluster)]
        assert sorted(started.peer for started in cluster.runs_of(parts)) == list(side)


@pytest.mark.release
def test_rejoined_worker_stops_jobs_that_were_reassigned() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    a, b, _ = cluster.peers.values()
    jobs = a.put("t", 6)
    cluster.run(100)
    executing = set(b.executing)
    assert executing
    b.stopped = True
    cluster.until(lambda: bool(a.events_of(PeerDied)), 20_000)
    cluster.run(1_000)
    b.stopped = False
    cluster.until(lambda: executing.isdisjoint(b.executing), 5_000)
    assert b.events_of(Rejoined)
    assert a.outcomes(jobs, 200_000) == {"succeeded": 6}


def test_schedule_can_be_stopped_after_a_network_partition_heals() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=20, specs=(TICK,))
    a = cluster.peers["a"]
    cluster.cut("a", "b")
    cluster.run(20_000)
    a.ask_and_wait(StopTask("tick"))
    cluster.heal()
    cluster.run(60_000)
    one = owner(cluster)
    one.ask_and_wait(StopTask("tick"))
    cluster.run(2_000)
    before = len(occurrences(cluster))
    cluster.run(10_000)
    assert len(occurrences(cluster)) == before


@pytest.mark.release
def test_member_rejoining_three_times_loses_no_jobs() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=200)
    jobs: list[JobId] = []
    for _ in range(3):
        for peer in living(cluster):
            jobs += peer.put("t", 20)
        cluster.run(100)
        cluster.peers["b"].stopped = True
        cluster.run(14_000)
        cluster.peers["b"].stopped = False
        cluster.run(4_000)
    cluster.run(20_000)
    assert cluster.peers["b"].incarnation.rejoin_count == 3
    for peer in living(cluster):
        assert peer.outcomes(jobs) == {"succeeded": 180}
    assert live_jobs(cluster) == 0


@pytest.mark.parametrize("order", variants(["abc", "acb"], in_ci=["abc"]))
def test_handoffs_in_a_cycle_of_running_nodes_end(order: str) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=300)
    peers = [cluster.peers[name] for name in order]
    jobs = [job for peer in peers for job in peer.put("t", 20)]
    cluster.run(100)
    for peer, successor in zip(peers, [*peers[1:], peers[0]], strict=True):
        handoffs = peer.engine._parts.placement.handoffs
        handoffs.hand_off(peer.engine.status.shards.own, successor.incarnation, peer.clock_ms)
        peer.engine._pending_work.cluster = True
        peer.do(peer.engine.process_pending)
    cluster.run(20_000)
    assert peers[0].outcomes(jobs) == {"succeeded": 60}
    assert not cluster.repeated_jobs(jobs)


@pytest.mark.release
def test_flapping_link_causes_no_failover() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=300)
    jobs: list[JobId] = []
    cluster.frames.clear()
    for _ in range(15):
        partition(cluster, "a", "b")
        for peer in living(cluster):
            jobs += peer.put("t", 2)
        cluster.run(1_000)
        cluster.heal()
        cluster.run(1_000)
    assert not any(peer.events_of(PeerDied) for peer in living(cluster))
    assert not cluster.sent(SyncMembers)
    assert living(cluster)[0].outcomes(jobs) == {"succeeded": 120}
    assert not cluster.repeated_jobs(jobs)


def test_retried_child_job_gets_status_lost_if_its_target_member_is_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    """The paused primary does not know that the member is dead, but the node that imports the job does."""
    monkeypatch.setattr(Readiness, "why_not_confirm", None)  # Like 0.2.0, it retries the job at once.
    cluster = form_cluster("a", "b", "c", run_duration_ms=None)
    a, b, c = cluster.peers.values()
    broadcast_id = cluster.new_id()
    a.ask(Enqueue("all", [(broadcast_id, NO_PARAMS)]))
    cluster.run(50)
    part = child_job_id(broadcast_id, c.incarnation.node)
    dead = RunReport(part, 1, Disposition.DEAD, Outcome(Status.FAILED, b"", Failure("ValueError", "no")))
    c.do(partial(c.engine.executor.handle_finished, [dead]))
    cluster.run(50)
    assert part in a.engine.status.shards.own.shard.dead
    a.stopped = True
    cluster.run(14_000)
    cluster.kill("c")
    cluster.run(1_000)
    a.stopped = False
    a.ask(RetryFailedJob(part))
    assert part in a.engine.status.shards.own.shard
    cluster.run(40_000)
    assert b.outcomes([part]) == {"lost": 1}
    assert not any(part in peer.engine.status.shards.own.shard for peer in (a, b))


@pytest.mark.release
@pytest.mark.parametrize("task", variants(["brief", "brief_all"], in_ci=["brief"]))
def test_old_primary_that_rejoins_does_not_rerun_jobs_that_finished_long_ago(task: str) -> None:
    specs = (TaskSpec("brief", result_ttl_ms=0), TaskSpec("brief_all", scope="all", result_ttl_ms=0))
    cluster = form_cluster("a", "b", "c", run_duration_ms=20, specs=specs)
    a, b, c = cluster.peers.values()
    a.do(partial(a.engine.executor.set_capacity, 0))
    b.blocked_since_ms = c.blocked_since_ms = cluster.now_ms  # they do not start their assignments yet
    jobs = a.put(task, 5)
    cluster.run(300)
    a.stopped = True
    b.blocked_since_ms = c.blocked_since_ms = None
    cluster.run(150_000)
    started_count = len(cluster.started_runs)
    assert started_count >= 5
    a.stopped = False
    cluster.run(15_000)
    assert a.events_of(Rejoined)
    assert len(cluster.started_runs) == started_count
    assert live_jobs(cluster) == 0
    assert jobs


# --- duplicate imports ------------------------------------------------------------------------------------------------


@pytest.mark.release
@pytest.mark.parametrize("successor_is_lower", variants([True, False], in_ci=[True]))
@pytest.mark.parametrize("split_ms", variants([0, 20_000], in_ci=[20_000]))
def test_each_job_has_one_primary_after_two_nodes_take_over_the_same_shard(
    split_ms: int, successor_is_lower: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A primary leaves while its successor is paused. The backup takes over, then the successor accepts the handoff."""
    # Choose the successor as an earlier release does.
    monkeypatch.setattr(Successors, "_caught_up_backup", lambda self, log: None)
    cluster = _cluster_with_separate_successor_and_backup(successor_is_lower=successor_is_lower)
    a, c, b = cluster.peers.values()
    busy = a.put("t", 8)
    cluster.run(50)
    assert cluster.runs_by_peer(busy) == {"a": 4, "c": 4}
    jobs = b.put("t", 60)
    cluster.run(50)
    assert not cluster.runs_of(jobs)
    a.stopped = True
    if split_ms:
        cluster.cut("a", "c")
    ref = b.ask(Leave(1_000))
    cluster.until(lambda: ref in b.replies, 3_000)
    cluster.kill("b")
    cluster.until(lambda: jobs[0] in c.engine.status.shards.own.shard)
    a.stopped = False
    cluster.run(split_ms)
    assert all(jobs[0] in peer.engine.status.shards.own.shard for peer in (a, c)) or not split_ms
    cluster.heal()
    cluster.until(lambda: live_jobs(cluster) == 60 + 8, 60_000)
    assert a.member_names == c.member_names == ["a", "c"]
    for peer in (a, c):
        peer.run_duration_ms = 50
        for job in list(peer.executing):
            _finish(peer, job, 1)
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) == 60
    for peer in (a, c):
        assert peer.outcomes([*jobs, *busy]) == {"succeeded": 68}
    assert live_jobs(cluster) == 0


def _cluster_with_separate_successor_and_backup(*, successor_is_lower: bool) -> Cluster:
    """Return a cluster of three in which `a` is the successor of `b`, and `c` is its backup."""
    cluster = Cluster()
    for name, number in (("a", 1 if successor_is_lower else 9), ("c", 2), ("b", 5)):
        slots = 0 if name == "b" else 4
        peer = cluster.start(name, "a", slots=slots, disk=SimDisk(NodeId(number.to_bytes(16))))
        peer.run_duration_ms = 1_000_000
        peer.define(T)
        cluster.run(3_000)
    assert owner(cluster) is cluster.peers["a"]
    b, c = cluster.peers["b"], cluster.peers["c"]
    cluster.until(lambda: list(b.engine.status.shards.own.backups) == [c.incarnation])
    return cluster


def test_leaving_owner_answers_pending_requests_before_it_exits() -> None:
    cluster = form_cluster("a", "b", "c")
    a = cluster.peers["a"]
    assert a.is_owner
    left = a.ask(Leave(8_000))
    refs = [a.ask(Enqueue("t", [(cluster.new_id(), NO_PARAMS)], delay_ms=2_000)) for _ in range(3)]
    cluster.until(lambda: left in a.replies)
    assert all(isinstance(a.replies.get(ref), Accepted) for ref in refs)


def test_node_notifies_clients_of_its_shutdown_and_refuses_their_new_jobs() -> None:
    cluster = form_cluster("a", "b")
    a = cluster.peers["a"]
    client = Incarnation(NodeId(b"c" * 16), 1, 0)

    def exchange(*replies: Message) -> list[Message]:
        sent: list[Message] = []

        def deliver(now_ms: int) -> list[Effect]:
            effects = a.engine.receive(Frame(client, a.incarnation, list(replies)), now_ms)
            sent.extend(
                message
                for effect in effects
                if isinstance(effect, Send) and effect.to == client
                for message in effect.frame.messages
            )
            return effects

        a.do(deliver)
        return sent

    assert [type(item) for item in exchange(Hello(True, __version__))] == [Welcome]
    left = a.ask(Leave(8_000))
    cluster.run(100)
    assert left not in a.replies
    answers = [
        item
        for item in exchange(ClientRequest(1, Enqueue("t", [(cluster.new_id(), NO_PARAMS)])))
        if isinstance(item, ClientResponse)
    ]
    refused = {item.ref: item.answer.reason for item in answers if isinstance(item.answer, Refused)}
    assert refused == {NOTIFICATION_REF: Refusal.LEAVING, 1: Refusal.LEAVING}
    cluster.until(lambda: left in a.replies, 1_000)


@pytest.mark.parametrize("way_ms", variants([20, 60], in_ci=[60]))
@pytest.mark.parametrize("slots", variants([1, 4], in_ci=[4]))
def test_jobs_of_two_leaving_nodes_run_promptly_on_the_remaining_node(slots: int, way_ms: int) -> None:
    """The survivor lacked capacity for both, and returned jobs to primaries that were already handing off."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=1, slots=0)
    remaining, *leavers = cluster.peers.values()
    cluster.latency_ms = way_ms
    jobs = [job for peer in leavers for job in peer.put("t", 12)]
    cluster.run(500)
    remaining.do(partial(remaining.engine.executor.set_capacity, slots))
    cluster.run(20)
    for peer in leavers:
        peer.ask(Leave(10_000))
    cluster.until(lambda: all(isinstance(peer.answer, LeaveResult) for peer in leavers))
    cluster.run(way_ms + 1)
    for peer in leavers:
        cluster.kill(peer.name)
    cluster.until(lambda: not remaining.engine.status.shards.jobs_count, 1_000)
    assert (len(cluster.runs_of(jobs)), cluster.repeated_jobs(jobs)) == (24, set())


# --- large shards -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("killed", variants(["none", "source", "successor"], in_ci=["none", "source"]))
@pytest.mark.parametrize("has_replica", [pytest.param(True, marks=pytest.mark.release), False])
def test_successor_serves_a_large_delayed_queue_only_after_receiving_all_of_it(
    killed: str, has_replica: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "CHUNK_BYTES", 2_000)
    cluster = form_cluster("a", "b", "c", "d", limits=Limits(at_once_count=5, chunk_bytes=100))
    source = owner(cluster)
    jobs = source.put("t", 1_000, delay_ms=20_000)
    cluster.run(500)
    if not has_replica:
        for peer in living(cluster):
            for _, replica in peer.engine.status.replicas:
                replica.has_all_results = False
    ref = source.ask(Leave(10_000))
    successors = [peer for peer in living(cluster) if peer is not source]
    is_receiving = has_delayed_shard if has_replica else has_offer
    cluster.until(lambda: any(is_receiving(peer) for peer in successors))
    (successor,) = filter(is_receiving, successors)
    cluster.run(2)
    if has_replica:  # It has received every job as a backup, so it serves while it merges them in parts.
        assert len(successor.engine.status.shards.delayed.shard) < len(jobs)
    else:
        assert not has_delayed_shard(successor)
    if killed != "none":
        cluster.kill((source if killed == "source" else successor).name)
    if killed != "source":
        cluster.until(lambda: ref in source.replies, 12_000)
        assert source.replies[ref] == LeaveResult(0)
        cluster.kill(source.name)
    cluster.run(60_000)
    assert {started.run.job for started in cluster.runs_of(jobs)} == set(jobs)
    assert not cluster.repeated_jobs(jobs)
    assert not live_jobs(cluster)


def has_delayed_shard(peer: Peer) -> bool:
    return peer.engine.status.shards.delayed is not None


def has_offer(peer: Peer) -> bool:
    return bool(peer.engine._parts.placement.offers.pending)


@pytest.mark.release
@pytest.mark.parametrize("is_recovery_node", variants([True, False], in_ci=[True]))
def test_node_that_only_recovers_journals_receives_no_jobs_from_a_leaving_node(is_recovery_node: bool) -> None:
    cluster = form_cluster("a", run_duration_ms=5, disks=True)
    primary = cluster.peers["a"]
    jobs = primary.put("t", 5, delay_ms=60_000)
    recovery_node = cluster.start("v", "a", slots=0, has_disk=True, is_recovery_node=is_recovery_node)
    cluster.run(3_000)
    assert primary.ask_and_wait(Leave(10_000), 12_000) == LeaveResult(0)
    cluster.run(1_000)
    assert recovery_node.engine.status.shards.jobs_count == (0 if is_recovery_node else len(jobs))
    cluster.kill("a")
    primary = cluster.restart("a", "v")
    primary.run_duration_ms = 5
    primary.define(T)
    assert primary.outcomes(jobs, 90_000) == {"succeeded": 5}
    assert cluster.repeated_jobs(jobs) == set()


def test_node_does_not_hand_a_shard_off_to_itself() -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    assert a.engine.status.shards.delayed is not None
    false_move = ShardMoved(a.engine.status.shards.own.id, a.engine.status.shards.delayed.id)
    a.do(partial(a.engine.receive, Frame(b.incarnation, a.incarnation, [false_move])))
    job = cluster.new_id()
    assert a.ask_and_wait(Enqueue("t", [(job, NO_PARAMS)]), 5_000) == Accepted([job])
    cluster.run(1_000)
    assert len(cluster.runs_of([job])) == 1


@pytest.mark.release
@pytest.mark.parametrize("is_dialling_possible", variants([True, False], in_ci=[True]))
def test_recovery_node_that_only_its_host_can_reach_passes_its_jobs_on(is_dialling_possible: bool) -> None:
    cluster = form_cluster(*"abcd", limits=Limits(backups=0), disks=True, slots=0)
    jobs = cluster.peers["d"].put("t", 3)
    cluster.run(1_000)
    cluster.kill("d")
    cluster.run(5_000)
    for name in "ab":  # The oldest member, which is the preferred successor, is on another host.
        cluster.cut(name, "d-journal", both=not is_dialling_possible)

    recovery = cluster.start("d-journal", "c", disk=cluster.peers["d"].disk, slots=0, is_recovery_node=True)
    cluster.until(lambda: recovery.engine.status.is_stable, 30_000)  # The first relay may not reach the node either.
    recovery.ask(Leave(5_000))
    cluster.run(20_000)
    assert recovery.engine.status.shards.jobs_count == 0
    assert sum(cluster.peers[name].engine.status.shards.jobs_count for name in "abc") == len(jobs)
