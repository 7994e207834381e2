"""Load balancing between engines: the messages that it needs, how even it is, and how often a job moves."""

from __future__ import annotations

import os
from collections import Counter
from functools import partial
from random import Random

import pytest

from tests.support.engine_cluster import ALL, TICK, Cluster, Peer, T, form_cluster
from tests.support.seeds import seeds_by_tier, variants
from zhero._model.schema.ids import JobId
from zhero._model.schema.messages import (
    AppendEntries,
    AssignJobs,
    CheckAssignments,
    Frame,
    NoWork,
    RecallJobs,
    ReplicaAck,
    ReportsAcked,
    ReturnJobs,
    RunsFinished,
    RunsStarted,
    WindowUpdate,
    WorkAvailable,
)
from zhero._model.schema.requests import AwaitResult, JobResult
from zhero._model.schema.values import Status, TaskSpec

URGENT = TaskSpec("urgent")
FLOW_CONTROL = {WindowUpdate, NoWork, WorkAvailable, RecallJobs, CheckAssignments, ReturnJobs}
"""The messages that nodes send to find work or to give it back."""

DRAWS = int(os.environ.get("ZHERO_DRAWS", "50"))
"""The number of random timings for the broadcast test. Set it to 200 for a long run."""


def take_message_counts(cluster: Cluster) -> Counter[type]:
    """Count the messages sent since the last call, by type. Heartbeats are not included."""
    frames, cluster.frames = cluster.frames, []
    return Counter(type(item) for frame in frames for item in (*frame.messages, *frame.reliable))


def without_workers(peer: Peer) -> None:
    peer.do(partial(peer.engine.executor.set_capacity, 0))
    peer.cluster.run(2_000)
    take_message_counts(peer.cluster)


def count_assignments(frames: list[Frame]) -> Counter[JobId]:
    """Count how often each job was assigned to another member."""
    return Counter(
        run.job for frame in frames for item in frame.reliable if isinstance(item, AssignJobs) for run in item.runs
    )


# --- message counts ---------------------------------------------------------------------------------------------------


def test_idle_cluster_sends_only_heartbeats() -> None:
    cluster = form_cluster("a", "b", "c", "d", "e")
    cluster.peers["a"].put("t", 50)
    cluster.run(5_000)
    take_message_counts(cluster)
    cluster.run(60_000)
    assert take_message_counts(cluster) == {}


def test_local_job_starts_after_one_round_trip_to_the_backup_node() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=20)
    a = cluster.peers["a"]
    without_workers(cluster.peers["b"])
    (job,) = a.put("t")
    while not cluster.started_runs:
        cluster.run(1)
    assert [item.run.job for item in cluster.started_runs] == [job]
    before = take_message_counts(cluster)
    assert before[ReplicaAck] == 1
    assert before.keys() == {AppendEntries, ReplicaAck}
    cluster.run(5_000)
    after = take_message_counts(cluster)
    assert after.keys() == {AppendEntries, ReplicaAck}
    assert (before + after)[AppendEntries] <= 3


def test_running_a_job_on_another_node_needs_one_assignment_and_one_result_message() -> None:
    cluster = form_cluster("a", "b", "c")
    without_workers(cluster.peers["a"])
    jobs: list[JobId] = []
    for _ in range(20):
        jobs += cluster.peers["a"].put("t")
        cluster.run(100)
    counts = take_message_counts(cluster)
    assert len(cluster.runs_of(jobs)) == 20
    assert (counts[AssignJobs], counts[RunsFinished], counts[ReportsAcked]) == (20, 20, 20)
    assert FLOW_CONTROL.isdisjoint(counts)
    assert counts[AppendEntries] <= 60


@pytest.mark.release
def test_number_of_flow_control_messages_does_not_grow_with_the_backlog() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=10)
    flow_control_counts: list[int] = []
    for count in (200, 1_000):
        jobs = cluster.peers["a"].put("t", count)
        cluster.until(lambda jobs=jobs: len(cluster.runs_of(jobs)) == len(jobs), 60_000)
        cluster.run(2_000)
        counts = take_message_counts(cluster)
        flow_control_counts.append(sum(counts[kind] for kind in FLOW_CONTROL))
        assert counts[AssignJobs] <= count
    assert flow_control_counts[1] <= flow_control_counts[0] + 20


def test_enqueuing_a_delayed_job_sends_one_request_to_the_owner() -> None:
    cluster = form_cluster("a", "b", "c")
    caller = next(peer for peer in cluster.peers.values() if not peer.is_owner)
    take_message_counts(cluster)
    (job,) = caller.put("t", delay_ms=1_000)
    cluster.run(500)
    counts = take_message_counts(cluster)
    assert caller.answer is not None
    assert sum(count for kind, count in counts.items() if kind not in (AppendEntries, ReplicaAck)) == 2
    cluster.run(5_000)
    assert len(cluster.runs_of([job])) == 1
    assert FLOW_CONTROL.isdisjoint(take_message_counts(cluster))


def test_broadcast_needs_one_assignment_and_one_result_message_per_peer() -> None:
    cluster = form_cluster("a", "b", "c", "d", "e")
    take_message_counts(cluster)
    cluster.peers["a"].put("all")
    cluster.run(5_000)
    counts = take_message_counts(cluster)
    assert (counts[AssignJobs], counts[RunsFinished]) == (4, 4)
    assert len(cluster.started_runs) == 5


@pytest.mark.release
def test_scheduled_runs_use_the_same_message_types_as_ordinary_jobs() -> None:
    cluster = form_cluster("a", "b", "c", specs=(TICK,))
    cluster.run(20_000)
    take_message_counts(cluster)
    started_count = len(cluster.started_runs)
    cluster.run(20_000)
    occurrences_count = len(cluster.started_runs) - started_count
    counts = take_message_counts(cluster)
    assert occurrences_count >= 15
    assert counts.keys() <= {AppendEntries, ReplicaAck, AssignJobs, RunsStarted, RunsFinished, ReportsAcked}
    assert counts[AssignJobs] <= occurrences_count


# --- distribution of jobs ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", seeds_by_tier(range(5), quick=1))
@pytest.mark.parametrize("at_once", variants([True, False], in_ci=[True]))
def test_three_equal_members_each_run_about_a_third_of_the_jobs(at_once: bool, seed: int) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=10)
    rng = Random(seed)
    producer = cluster.peers[rng.choice("abc")]
    jobs = producer.put("t", 300) if at_once else []
    while len(jobs) < 300:
        jobs += producer.put("t")
        cluster.run(rng.randrange(1, 6))
    cluster.run(10_000)
    shares = cluster.runs_by_peer(jobs)
    assert sum(shares.values()) == 300
    assert all(75 <= shares[name] <= 126 for name in "abc"), shares


def test_members_take_turns_running_a_single_periodic_task() -> None:
    cluster = form_cluster("a", "b", "c", specs=(TICK,))
    while len(cluster.started_runs) < 30:
        cluster.run(1_000)
    assert len({item.peer for item in cluster.started_runs}) >= 2


@pytest.mark.slow
def test_flood_of_jobs_delays_other_jobs_by_at_most_200_ms() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=10, specs=(URGENT,))
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    one, other = (peer for peer in cluster.peers.values() if peer is not owner)
    flood = one.put("t", 2_000)
    cluster.run(300)
    (due,) = owner.put("urgent", delay_ms=500)
    (now,) = other.put("urgent")
    asked_at_ms = cluster.now_ms
    cluster.run(1_000)
    assert len(cluster.runs_of(flood)) < 2_000
    (first,), (second,) = cluster.runs_of([now]), cluster.runs_of([due])
    assert first.at_ms - asked_at_ms <= 200
    assert 0 <= second.at_ms - asked_at_ms - 500 <= 200


@pytest.mark.slow
def test_new_members_share_a_backlog_evenly() -> None:
    """The new members take even shares, and no job moves more than twice."""
    cluster = form_cluster("a", run_duration_ms=100)
    jobs = cluster.peers["a"].put("t", 2_000)
    cluster.run(100)
    for name in "bcdefghij":
        peer = cluster.start(name, "a")
        peer.run_duration_ms = 100
        peer.define(T)
    cluster.until(lambda: all(len(item.member_names) == 10 for item in cluster.peers.values()), 20_000)
    started_count = len(cluster.started_runs)
    cluster.until(lambda: len(cluster.started_runs) == len(jobs), 60_000)
    assert cluster.repeated_jobs(jobs) == set()
    after = Counter(item.peer for item in cluster.started_runs[started_count:])
    fair = sum(after.values()) / 10
    assert all(0.75 * fair <= after[name] <= 1.25 * fair for name in cluster.peers), after
    returned = Counter(
        job for frame in cluster.frames for item in frame.reliable if isinstance(item, ReturnJobs) for job in item.jobs
    )
    moves = count_assignments(cluster.frames) + returned
    assert max(moves.values()) <= 2


# --- broadcasts -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", seeds_by_tier(range(DRAWS), quick=1))
def test_broadcast_finishes_although_members_die_stall_and_join(seed: int) -> None:
    rng = Random(seed)
    cluster = form_cluster("a", "b", "c", "d", "e", run_duration_ms=100)
    victim, blocked, caller = rng.sample("abcde", 3)
    peers = cluster.peers
    ref = None
    moments = sorted((rng.randrange(1, 150), action) for action in ("kill", "block", "join"))
    (job,) = peers[caller].put("all")
    began_ms = cluster.now_ms
    ran_before_death: set[str] = set()
    for at_ms, action in moments:
        cluster.run(began_ms + at_ms - cluster.now_ms)
        if action == "kill":
            finished_on = {item.peer for item in cluster.started_runs if item.run.job not in peers[item.peer].executing}
            ran_before_death = finished_on & {victim}
            cluster.kill(victim)
        elif action == "block":
            peers[blocked].blocked_since_ms = cluster.now_ms
        else:
            peer = cluster.start("f", "a" if victim != "a" else "b")
            peer.run_duration_ms = 100
            peer.define(ALL)
    cluster.run(1_500)
    peers[blocked].blocked_since_ms = None
    ref = peers[caller].ask(AwaitResult(job))
    cluster.until(lambda: ref in peers[caller].replies, 20_000)
    reply = peers[caller].replies[ref]
    assert isinstance(reply, JobResult)
    statuses = {part.member.name: part.outcome.status for part in reply.children}
    assert statuses.keys() == set("abcde")
    assert all(statuses[name] is Status.SUCCEEDED for name in "abcde" if name != victim)
    assert statuses[victim] is Status.LOST or victim in ran_before_death
    assert Counter(item.peer for item in cluster.started_runs) <= Counter("abcde")
