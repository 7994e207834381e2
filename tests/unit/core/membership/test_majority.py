"""Majority mode: the smaller side of a partition accepts, schedules and starts no jobs; the larger side continues."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tests.support.engine_cluster import TICK, Cluster, Peer, form_cluster
from tests.support.seeds import variants
from zhero import __version__
from zhero._core.effects.buffer import EffectBuffer
from zhero._core.membership.majority import Majority
from zhero._core.membership.member_list import MemberList
from zhero._core.membership.voters import DEAD_VOTER_RETENTION_MS
from zhero._model.schema.events import MajorityLost, MajorityRegained
from zhero._model.schema.gossip import Pong
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import PROFILES, Limits
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate
from zhero._model.schema.requests import Accepted, ClusterStatus, GetStatus, Leave, Refusal, Refused
from zhero._model.schema.values import TaskSpec

MAJORITY = Limits(majority=True)
LAN = PROFILES["lan"]
LEASE_MS = LAN.silence_ms + 2 * LAN.ping_ms
NAMES = ("a", "b", "c", "d", "e")
LONG = TaskSpec("long", result_ttl_ms=3_600_000)


def partition(cluster: Cluster, *minority: str) -> None:
    """Cut the given nodes off from all others."""
    for one in minority:
        for other in cluster.peers:
            if other not in minority:
                cluster.cut(one, other)


def peers_named(cluster: Cluster, names: Sequence[str]) -> list[Peer]:
    return [cluster.peers[name] for name in names]


def count_started_on(cluster: Cluster, names: Sequence[str], since_ms: int) -> int:
    return sum(started.peer in names and started.at_ms > since_ms for started in cluster.started_runs)


@pytest.mark.slow
def test_minority_stops_and_majority_takes_over_its_jobs() -> None:
    cluster = form_cluster(*NAMES, run_duration_ms=100, limits=MAJORITY, specs=(TICK,))
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t", 30)]
    cluster.run(50)
    partition(cluster, "a", "b")
    cluster.run(LEASE_MS + LAN.heartbeat_ms)
    stopped_ms = cluster.now_ms
    cluster.run(30_000)
    assert not count_started_on(cluster, "ab", stopped_ms)
    assert count_started_on(cluster, "cde", stopped_ms)
    for peer in peers_named(cluster, "ab"):
        peer.put("t")
        assert peer.answer == Refused(
            Refusal.NO_MAJORITY, 'only 2 of 5 members are reachable, but partition="majority" requires a majority'
        )
        assert len(peer.events_of(MajorityLost)) == 1
        status = peer.ask_and_wait(GetStatus())
        assert isinstance(status, ClusterStatus)
        assert {item.member.name for item in status.members if item.fenced} == {"a", "b"}
    jobs += (new := cluster.peers["d"].put("t", 10))
    cluster.until(lambda: isinstance(cluster.peers["d"].answer, Accepted))
    cluster.until(lambda: {item.run.job for item in cluster.runs_of(new)} == set(new))
    occurrences = [item.run.job for item in cluster.started_runs if item.run.header.task == "tick"]
    assert len(occurrences) == len(set(occurrences))
    cluster.heal()
    cluster.run(60_000)
    assert all(len(peer.events_of(MajorityRegained)) == 1 for peer in peers_named(cluster, "ab"))
    assert {item.run.job for item in cluster.runs_of(jobs)} == set(jobs)
    split_ran = cluster.repeated_jobs(jobs)
    assert all(item.at_ms <= stopped_ms for item in cluster.runs_of(split_ran) if item.run.attempt == 1)
    occurrences = [item.run.job for item in cluster.started_runs if item.run.header.task == "tick"]
    assert len(occurrences) == len(set(occurrences))
    assert sum(peer.is_owner for peer in cluster.peers.values()) == 1


@pytest.mark.slow
def test_job_that_runs_again_after_a_partition_gets_a_higher_attempt_number() -> None:
    """Every job runs. One that the minority had not started is started by the majority."""
    cluster = form_cluster(*NAMES, run_duration_ms=40, limits=MAJORITY)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t", 40)]
    cluster.run(20)
    partition(cluster, "d", "e")
    cluster.run(40_000)
    cluster.heal()
    cluster.run(60_000)
    assert {item.run.job for item in cluster.runs_of(jobs)} == set(jobs)
    for job in cluster.repeated_jobs(jobs):  # assigned across the partition, so its result was unknown
        first, *again = cluster.runs_of([job])
        assert all(item.run.attempt > first.run.attempt for item in again)


def test_only_the_older_of_two_nodes_accepts_jobs_during_a_partition() -> None:
    cluster = form_cluster("a", "b", limits=MAJORITY)
    old, young = sorted(
        cluster.peers.values(), key=lambda peer: peer.engine.status.members(0)[0].member.name != peer.name
    )
    partition(cluster, "a")
    cluster.run(12_000)
    for peer in (old, young):
        peer.put("t")
        cluster.run(1_000)
    assert isinstance(old.answer, Accepted)
    assert isinstance(young.answer, Refused)


def test_isolated_node_finds_peers_that_restarted_meanwhile() -> None:
    """Without a majority the node declares no member dead, and the restarted peers do not know it."""
    cluster = form_cluster("a", "b", "c", limits=MAJORITY)
    partition(cluster, "c")
    cluster.run(LEASE_MS + LAN.heartbeat_ms)
    cluster.kill("a")
    cluster.kill("b")
    cluster.run(100)
    cluster.restart("a", "b")
    cluster.restart("b", "a")
    cluster.run(30_000)
    cluster.heal()
    cluster.until(lambda: all(len(cluster.peers[name].member_names) == 3 for name in "abc"), 3 * LAN.retry_ms)


def test_slowly_shrinking_cluster_keeps_its_majority() -> None:
    cluster = form_cluster(*NAMES, limits=MAJORITY)
    for name in "abc":
        cluster.kill(name)
        cluster.run(DEAD_VOTER_RETENTION_MS + 15_000)
    cluster.peers["e"].put("t")
    cluster.run(1_000)
    assert isinstance(cluster.peers["e"].answer, Accepted)


def test_members_that_left_stop_counting_as_voters() -> None:
    cluster = form_cluster(*NAMES, limits=MAJORITY)
    for name in "abcd":
        cluster.peers[name].ask_and_wait(Leave(0))
        cluster.kill(name)
        cluster.run(500)
    cluster.run(1_000)
    cluster.peers["e"].put("t")
    assert isinstance(cluster.peers["e"].answer, Accepted)


def test_survivor_of_a_mass_failure_refuses_jobs_until_new_members_join() -> None:
    cluster = form_cluster("a", "b", "c", limits=MAJORITY)
    jobs = cluster.peers["c"].put("t", 20)
    cluster.run(200)
    cluster.kill("a")
    cluster.kill("b")
    cluster.run(20_000)
    last = cluster.peers["c"]
    last.put("t")
    assert isinstance(last.answer, Refused)
    new = cluster.start("d", "c")
    new.run_duration_ms = 5
    new.define(TaskSpec("t"))
    cluster.run(5_000)
    jobs += last.put("t", 5)
    cluster.run(10_000)
    assert isinstance(last.answer, Accepted)
    assert {started.run.job for started in cluster.runs_of(jobs)} == set(jobs)


def test_enqueue_is_refused_if_a_new_cluster_reaches_no_quorum_in_time() -> None:
    cluster = Cluster(Limits(majority=True, quorum=2))
    one = cluster.start("a", "b")
    one.run_duration_ms = 5
    one.define(TaskSpec("t"))
    one.put("t")
    cluster.run(9_000)
    assert one.answer is None
    cluster.run(3_000)
    assert one.answer == Refused(
        Refusal.NO_MAJORITY, "too few members are reachable (1); the quorum setting requires 2"
    )
    two = cluster.start("b", "a")
    two.define(TaskSpec("t"))
    early = two.put("t", 3)
    cluster.run(5_000)
    assert isinstance(two.answer, Accepted)
    assert cluster.runs_by_peer(early).keys() == {"a"}


def test_single_node_has_a_majority_by_itself() -> None:
    cluster = Cluster(MAJORITY)
    one = cluster.start("a")
    one.run_duration_ms = 5
    one.define(TaskSpec("t"))
    one.put("t")
    assert isinstance(one.answer, Accepted)


def test_node_that_can_send_but_not_receive_loses_its_majority_and_refuses_jobs() -> None:
    cluster = form_cluster("a", "b", "c", limits=MAJORITY, run_duration_ms=20)
    for other in "bc":
        cluster.cut(other, "a", both=False)  # a can send, but receives nothing
    cluster.run(LEASE_MS + 1_000)
    cluster.peers["a"].put("t")
    assert isinstance(cluster.peers["a"].answer, Refused)


def test_takeover_waits_until_the_lease_of_the_killed_primary_expires() -> None:
    cluster = form_cluster("a", "b", "c", limits=MAJORITY, run_duration_ms=500)
    jobs = cluster.peers["a"].put("t", 40)
    cluster.run(200)
    cluster.kill("a")
    killed_ms = cluster.now_ms
    cluster.run(20_000)
    assert {started.run.job for started in cluster.runs_of(jobs)} == set(jobs)
    taken = [started.at_ms for started in cluster.started_runs if started.at_ms > killed_ms and started.run.epoch > 1]
    assert min(taken) >= killed_ms + LEASE_MS


def test_jobs_survive_when_their_primary_restarts_without_a_journal() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000, limits=MAJORITY)
    jobs = cluster.peers["a"].put("t", 30)
    cluster.run(50)
    cluster.kill("a")
    cluster.run(500)
    # The new process has the same node id but no journal, so it neither knows these jobs nor sends a query.
    old = cluster.peers.pop("a")
    cluster.start("a", "b", "c", node=old.incarnation.node)
    cluster.run(10_000)
    stored = {
        job
        for peer in cluster.peers.values()
        if peer.running
        for job in peer.engine.status.shards.own.shard.jobs.live()
    }
    assert stored == set(jobs)
    assert [peer.is_owner for peer in cluster.peers.values() if peer.running].count(True) == 1


@pytest.mark.parametrize("mode", variants(["majority", "available"], in_ci=["majority"]))
def test_first_node_to_restart_waits_for_peers_only_in_majority_mode(mode: str) -> None:
    limits = Limits(majority=mode == "majority")
    cluster = form_cluster("a", "b", "c", limits=limits, disks=True, run_duration_ms=None)
    jobs = cluster.peers["a"].put("t", 10)
    cluster.run(500)
    for name in "abc":
        cluster.kill(name)
    cluster.run(100)
    alone = cluster.restart("a", "b", "c")
    alone.run_duration_ms = 5
    alone.define(TaskSpec("t"))
    cluster.run(20_000)
    assert bool(cluster.runs_of(jobs)) is (mode == "available")
    other = cluster.restart("b", "a", "c")
    other.run_duration_ms = 5
    other.define(TaskSpec("t"))
    cluster.run(30_000)
    assert {started.run.job for started in cluster.runs_of(jobs)} == set(jobs)
    assert not cluster.repeated_jobs(jobs)


# --- counting votes ---------------------------------------------------------------------------------------------------


def member(number: int, boot: int = 1) -> MemberInfo:
    incarnation = Incarnation(NodeId(number.to_bytes(16)), boot, 0)
    return MemberInfo(incarnation, f"n{number}", f"tcp://n{number}:{boot}", number, __version__, "")


def majority_of(count: int, quorum: int = 0) -> tuple[Majority, MemberList]:
    """Return the lease state and the member list of node 1 in a cluster of `count` members."""
    member_list = MemberList(member(1))
    member_list.set_counters(member_list.local, 1, 1)
    for number in range(2, count + 1):
        member_list.add(MemberUpdate(member(number), MemberState.ALIVE, 0, number), 0)
    majority = Majority(member_list, LAN, Limits(majority=True, quorum=quorum), EffectBuffer())
    majority.update_lease(1)
    return majority, member_list


def grant(majority: Majority, *numbers: int, at_ms: int) -> bool:
    for number in numbers:
        majority.handle_pong(member(number).incarnation, Pong(at_ms), at_ms)
    majority.update_lease(at_ms)
    return majority.has_lease


@pytest.mark.parametrize(
    ("members", "grant_count", "has_lease"), [(3, 1, True), (3, 0, False), (4, 1, True), (5, 1, False)]
)
def test_half_of_the_members_form_a_majority_if_they_include_the_oldest_member(
    members: int, grant_count: int, has_lease: bool
) -> None:
    majority, _ = majority_of(members)
    assert grant(majority, *range(2, 2 + grant_count), at_ms=1_000) is has_lease


@pytest.mark.parametrize(
    ("is_confirmed", "is_restored", "has_lease"), [(True, False, True), (False, False, False), (True, True, False)]
)
def test_members_that_are_killed_before_the_first_lease_count_only_if_the_journal_lists_them(
    is_confirmed: bool, is_restored: bool, has_lease: bool
) -> None:
    majority, member_list = majority_of(3)
    passing = [member(number) for number in (4, 5, 6)]
    majority.voters.restore([info.incarnation.node for info in passing if is_restored])
    for number, info in enumerate(passing, 4):
        added = member_list.add(MemberUpdate(info, MemberState.ALIVE, 0, number), 0)
        majority.update_lease(number)
        member_list.remove(added, MemberState.DEAD, number, is_confirmed=is_confirmed)
    assert grant(majority, 2, at_ms=1_000) is has_lease


def test_lease_expires_unless_other_members_renew_it() -> None:
    majority, _ = majority_of(3)
    assert grant(majority, 2, at_ms=1_000)
    majority.update_lease(1_000 + LEASE_MS - 1)
    assert majority.has_lease
    majority.update_lease(1_000 + LEASE_MS)
    assert not majority.has_lease


def test_lease_renewal_with_a_future_timestamp_is_ignored() -> None:
    majority, _ = majority_of(3)
    majority.handle_pong(member(2).incarnation, Pong(999_999), 1_000)
    majority.update_lease(1_000)
    assert not majority.has_lease


def test_node_loses_its_lease_when_it_rejoins() -> None:
    majority, _ = majority_of(3)
    assert grant(majority, 2, 3, at_ms=1_000)
    majority.reset_after_rejoin()
    majority.update_lease(1_001)
    assert not majority.has_lease


def test_only_a_node_with_a_majority_removes_dead_members_from_the_voters() -> None:
    majority, member_list = majority_of(5)
    assert grant(majority, 2, 3, at_ms=1_000)
    for number in (4, 5):
        entry = member_list.get(member(number).incarnation)
        assert entry is not None
        member_list.remove(entry, MemberState.DEAD, 1_000)
    majority.update_lease(1_100)
    assert not grant(majority, 2, at_ms=1_000 + LEASE_MS + 500)  # two of five
    majority.update_lease(1_000 + 3 * DEAD_VOTER_RETENTION_MS)
    assert not grant(majority, 2, at_ms=1_000 + 3 * DEAD_VOTER_RETENTION_MS)
    assert grant(majority, 2, 3, at_ms=40_000)
    for at_ms in range(41_000, 40_000 + DEAD_VOTER_RETENTION_MS + 1_000, 1_000):
        assert grant(majority, 2, 3, at_ms=at_ms)
    assert grant(majority, 2, at_ms=60_000)  # two of three


def start_recovery_node(cluster: Cluster, name: str, seed: str) -> Peer:
    return cluster.start(f"{name}-journal", seed, disk=cluster.peers[name].disk, slots=0, is_recovery_node=True)


@pytest.mark.parametrize("quorum", variants([0, 2], in_ci=[2]))
def test_recovery_node_gives_a_minority_no_quorum(quorum: int) -> None:
    cluster = form_cluster(*"abcd", limits=Limits(majority=True, quorum=quorum), disks=True)
    cluster.kill("d")
    cluster.run(DEAD_VOTER_RETENTION_MS + 5_000)
    recovery = start_recovery_node(cluster, "d", "a")
    cluster.until(lambda: recovery.engine.status.is_stable)

    partition(cluster, "a", "d-journal")
    cluster.run(10_000)
    holders = [name for name in ("a", "b", "c", "d-journal") if cluster.peers[name].engine.status.has_quorum]
    assert holders == ["b", "c"]


def test_recovery_node_passes_its_jobs_on_although_its_former_peers_are_gone() -> None:
    cluster = form_cluster(*"abc", limits=Limits(majority=True, backups=0), disks=True, slots=0)
    jobs = cluster.peers["c"].put("t", 3)
    cluster.run(1_000)
    for name in "abc":
        cluster.kill(name)
    new = cluster.start("new", slots=1, has_disk=True)
    new.run_duration_ms = 5
    new.define(TaskSpec("t"))
    recovery = start_recovery_node(cluster, "c", "new")
    cluster.until(lambda: recovery.engine.status.is_stable)

    recovery.ask(Leave(5_000))
    cluster.run(20_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def test_restarted_node_does_not_count_the_recovery_nodes_in_its_journal() -> None:
    cluster = form_cluster(*"abc", limits=MAJORITY, disks=True)
    for name in "bc":
        cluster.peers[name].ask(Leave(5_000))
        cluster.run(6_000)
    for name in "bc":
        start_recovery_node(cluster, name, "a")
    cluster.run(2_000)
    for name in ("a", "b-journal", "c-journal"):
        cluster.kill(name)

    restarted = cluster.start("new a", disk=cluster.peers["a"].disk)
    cluster.run(20_000)
    assert restarted.engine.status.has_quorum
