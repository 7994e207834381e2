"""Tests of nodes with journals that are killed, together or one by one, and then restart."""

from __future__ import annotations

from functools import partial
from random import Random

import pytest

from tests.sim.environment.disk import SimDisk
from tests.support.engine_cluster import ALL, ONCE, TICK, WRITE_DURATION_MS, Cluster, Peer, T, form_cluster
from tests.support.restarts import crash, restart
from tests.support.seeds import seeds_by_tier, variants
from zhero import __version__
from zhero._core.effects.buffer import EffectBuffer
from zhero._core.journal.writer import JournalWriter
from zhero._core.membership.member_list import MemberList
from zhero._core.replication.backup import Replicas
from zhero._core.replication.log import LocalShards, ShardLog
from zhero._core.replication.roles import Role
from zhero._core.shard.apply.moves import import_chunk
from zhero._core.shard.lineage import log_id_of
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_all, export_jobs, export_results
from zhero._model.schema.effects import Persist
from zhero._model.schema.entries import Assigned, Done, Imported, MarkedFailed, Put
from zhero._model.schema.events import DiskFailed, DiskFull, Recovered, TakeoverCompleted
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberInfo, ShardId
from zhero._model.schema.messages import AppendEntries, ShardMoved, SnapshotChunk, StartReplica
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk
from zhero._model.schema.requests import (
    Accepted,
    CountJobs,
    Enqueue,
    JobCounts,
    JobList,
    Leave,
    LeaveResult,
    ListJobs,
    Refusal,
    Refused,
)
from zhero._model.schema.values import SUCCEEDED, Header, Outcome, Status, TaskSpec

DAILY = TaskSpec("daily", frequency_ms=240_000)  # An "hour" lasts 10 s here.
SLOW_MS = 60_000


def single_node_cluster(run_duration_ms: int | None = 5, *specs: TaskSpec) -> Cluster:
    return form_cluster("a", run_duration_ms=run_duration_ms, disks=True, specs=specs)


def is_idle(cluster: Cluster) -> bool:
    """Return whether no running member has a live job."""
    return not any(peer.engine.status.shards.jobs_count for peer in cluster.peers.values() if peer.running)


# --- one node -----------------------------------------------------------------------------------------------------


def test_job_is_neither_accepted_nor_started_before_it_is_journaled() -> None:
    cluster = single_node_cluster()
    node = cluster.peers["a"]
    node.can_write = False
    jobs = node.put("t", 3)
    cluster.run(500)
    assert node.answer is None
    assert cluster.runs_of(jobs) == []
    crash(cluster, "a")
    node = restart(cluster, "a")
    cluster.run(500)
    assert cluster.runs_of(jobs) == []  # The jobs were never accepted.
    jobs = node.put("t", 3)
    cluster.until(lambda: node.answer is not None)
    assert isinstance(node.answer, Accepted)


def test_only_unfinished_jobs_run_after_a_crash() -> None:
    cluster = single_node_cluster(run_duration_ms=20)
    node = cluster.peers["a"]
    jobs = node.put("t", 40)
    later = node.put("t", 2, delay_ms=5_000)
    cluster.run(60)
    finished = [job for job in jobs if job in node.engine.status.shards.own.shard.results]
    cluster.run(10)
    assert 4 <= len(finished) < 40
    crash(cluster, "a")
    node = restart(cluster, "a")
    assert node.events_of(Recovered)
    assert node.outcomes(jobs + later) == {"succeeded": 42}
    repeated = cluster.repeated_jobs(jobs + later)
    assert len(repeated) <= 8
    assert repeated.isdisjoint(finished)
    assert cluster.repeated_jobs(later) == set()
    for started in cluster.runs_of(repeated)[-len(repeated) :]:
        assert started.run.attempt == 2


def test_batched_enqueues_survive_a_crash() -> None:
    cluster = single_node_cluster(run_duration_ms=SLOW_MS)
    node = cluster.peers["a"]
    jobs = [cluster.new_id() for _ in range(20)]
    calls = [Enqueue("t", [(job, NO_PARAMS)]) for job in jobs]
    node.do_batch([partial(node.engine.call, 10_000 + n, call, more=True) for n, call in enumerate(calls)])
    cluster.until(lambda: all(isinstance(node.replies.get(10_000 + n), Accepted) for n in range(20)))
    crash(cluster, "a")
    node = restart(cluster, "a")
    assert node.outcomes(jobs) == {"succeeded": 20}


def test_at_most_once_jobs_survive_a_crash_unless_they_had_started() -> None:
    cluster = single_node_cluster(run_duration_ms=SLOW_MS)
    node = cluster.peers["a"]
    jobs = node.put("once", 6)
    cluster.run(100)
    assert len(cluster.runs_of(jobs)) == 4
    crash(cluster, "a")
    node = restart(cluster, "a")
    assert node.outcomes(jobs) == {"lost": 4, "succeeded": 2}
    assert cluster.repeated_jobs(jobs) == set()


def test_fencing_token_increases_across_crashes() -> None:
    cluster = single_node_cluster(run_duration_ms=SLOW_MS)
    node = cluster.peers["a"]
    (job,) = node.put("t")
    tokens = []
    for _ in range(2):
        cluster.run(100)
        tokens.append((cluster.started_runs[-1].run.epoch, cluster.started_runs[-1].run.attempt))
        crash(cluster, "a")
        node = restart(cluster, "a", run_duration_ms=SLOW_MS)
    cluster.until(lambda: len(cluster.started_runs) == 3, 45_000)
    tokens.append((cluster.started_runs[-1].run.epoch, cluster.started_runs[-1].run.attempt))
    assert tokens == sorted(set(tokens))
    assert {item.run.job for item in cluster.started_runs} == {job}


def test_fencing_token_increases_although_power_failures_undo_the_restarts() -> None:
    cluster = single_node_cluster(run_duration_ms=SLOW_MS)
    node = cluster.peers["a"]
    node.put("t")
    cluster.run(100)
    node.disk.sync()
    for count in range(2, 8):
        crash(cluster, "a")
        node.disk.lose_unsynced(0)
        node = restart(cluster, "a", run_duration_ms=SLOW_MS)
        cluster.until(lambda count=count: len(cluster.started_runs) == count, 45_000)
    tokens = [(item.run.epoch, item.run.attempt) for item in cluster.started_runs]
    assert tokens == sorted(set(tokens))


@pytest.mark.slow
@pytest.mark.parametrize("names", variants(["a", "abc"], in_ci=["abc"]))
def test_daily_task_runs_despite_daily_restarts(names: str) -> None:
    cluster = form_cluster(*names, run_duration_ms=5, disks=True, specs=(DAILY,))
    for _ in range(4):
        cluster.run(23 * 10_000)
        crash(cluster, *names)
        for name in names:
            restart(cluster, name, *names.replace(name, ""), specs=(DAILY,))
    cluster.run(4 * 10_000)
    numbers = [item.run.number for item in cluster.started_runs if item.run.header.task == "daily"]
    assert len(numbers) == 4
    assert numbers == list(range(numbers[0], numbers[0] + 4))


def test_waiting_scheduled_run_keeps_its_id_across_a_crash() -> None:
    tick = TaskSpec("tick", frequency_ms=60_000, run_on_start=True)
    cluster = form_cluster("a", specs=(tick,), slots=0, disks=True)
    cluster.run(100)
    [job] = cluster.peers["a"].engine.status.shards.delayed.shard.occurrences
    cluster.kill("a")
    restarted = cluster.restart("a")
    restarted.define(tick)
    cluster.run(100)
    assert [*restarted.engine.status.shards.delayed.shard.occurrences] == [job]


def test_custom_id_is_remembered_across_a_crash() -> None:
    cluster = single_node_cluster()
    node = cluster.peers["a"]
    call = Enqueue("t", [(JobId(5), NO_PARAMS)], keyed=True)
    assert isinstance(node.ask_and_wait(call), Accepted)
    cluster.run(100)
    crash(cluster, "a")
    node = restart(cluster, "a")
    assert isinstance(node.ask_and_wait(call), Accepted)
    cluster.run(100)
    assert len(cluster.runs_of([JobId(5)])) == 1


@pytest.mark.release
def test_large_backlog_survives_compactions_and_crashes() -> None:
    cluster = single_node_cluster(run_duration_ms=1)
    node = cluster.peers["a"]
    jobs: list[JobId] = []
    for _ in range(4):
        jobs += node.put("t", 12_000, delay_ms=60_000)
        cluster.run(20)
        assert isinstance(node.answer, Accepted)
        crash(cluster, "a")
        node = restart(cluster, "a", run_duration_ms=1)
    assert len(node.engine.status.shards.delayed.shard) == 48_000  # type: ignore[union-attr]
    node.engine.check()


def test_single_node_leaves_its_jobs_in_the_journal() -> None:
    cluster = single_node_cluster(run_duration_ms=200)
    node = cluster.peers["a"]
    jobs = node.put("t", 20)
    cluster.run(50)
    # Running jobs have finished, and the rest stay in the journal.
    assert node.ask_and_wait(Leave(30_000), 1_000) == LeaveResult(0)
    cluster.run(20)
    started = {item.run.job for item in cluster.runs_of(jobs)}
    assert len(started) == 4
    crash(cluster, "a")
    node = restart(cluster, "a")
    assert node.outcomes(jobs) == {"succeeded": 20}
    assert cluster.repeated_jobs(jobs) == set()


def test_node_with_a_full_disk_refuses_new_jobs_but_finishes_accepted_jobs() -> None:
    cluster = single_node_cluster(run_duration_ms=50)
    node = cluster.peers["a"]
    jobs = node.put("t", 2)
    cluster.run(20)
    node.do(lambda now_ms: node.engine.disk.handle_persist_failed(DiskFault.FULL, "full", now_ms))
    node.put("t")
    assert isinstance(node.answer, Refused)
    assert node.answer.reason is Refusal.DISK_FULL
    assert node.outcomes(jobs) == {"succeeded": 2}
    node.do(node.engine.disk.handle_disk_space)
    node.put("t")
    cluster.run(20)
    assert isinstance(node.answer, Accepted)
    assert [item.is_over for item in node.events_of(DiskFull)] == [False, True]


# --- several nodes ----------------------------------------------------------------------------------------------------


def assert_all_succeed(cluster: Cluster, peer: Peer, jobs: list[JobId]) -> None:
    assert peer.outcomes(jobs, 60_000) == {"succeeded": len(jobs)}


@pytest.mark.release
@pytest.mark.parametrize("order", variants(["abc", "cab", "bca"], in_ci=["abc"]))
def test_cluster_recovers_after_all_nodes_crash(order: str) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=30, disks=True, specs=(TICK,))
    jobs = [job for name in "abc" for job in cluster.peers[name].put("t", 30)]
    later = cluster.peers["b"].put("t", 3, delay_ms=4_000)
    cluster.run(100)
    finished = {
        job for peer in cluster.peers.values() for job in jobs if job in peer.engine.status.shards.own.shard.results
    }
    cluster.run(10)
    crash(cluster, *"abc")
    cluster.run(50)
    for name in order:
        restart(cluster, name, *"abc".replace(name, ""), run_duration_ms=30, specs=(TICK,))
        cluster.run(40)
    peers = [cluster.peers[name] for name in "abc"]
    cluster.until(lambda: all(len(peer.member_names) == 3 for peer in peers))
    assert_all_succeed(cluster, peers[0], jobs + later)
    repeated = cluster.repeated_jobs(jobs + later)
    assert repeated.isdisjoint(finished)
    assert len(repeated) <= 24
    assert sum(peer.is_owner for peer in peers) == 1
    cluster.run(3_000)
    occurrences = [item.run.number for item in cluster.started_runs if item.run.header.task == "tick"]
    assert len(occurrences) - len(set(occurrences)) <= 1
    assert all(not peer.events_of(TakeoverCompleted) for peer in peers)


@pytest.mark.release
@pytest.mark.parametrize(
    "gaps_ms", [(0, 0), (0, 1), (1, 0), (1, 1), (1, 30), (30, 1), (2, 2), (30, 30), (100, 2), (2, 100)]
)
@pytest.mark.parametrize("order", ["abc", "bca", "cba"])
def test_no_job_is_in_two_journals_after_nodes_leave_simultaneously(order: str, gaps_ms: tuple[int, int]) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=300, disks=True)
    jobs = cluster.peers["a"].put("t", 60)
    later = cluster.peers["b"].put("t", 2, delay_ms=2_000)
    cluster.run(50)
    leave_refs: dict[str, int] = {}
    for name, gap_ms in zip(order, (*gaps_ms, 15_000), strict=True):
        leave_refs[name] = cluster.peers[name].ask(Leave(10_000))
        until_ms = cluster.now_ms + gap_ms
        while cluster.now_ms < until_ms and leave_refs:
            cluster.run(1)
            for item in [item for item, ref in leave_refs.items() if ref in cluster.peers[item].replies]:
                del leave_refs[item]
                cluster.later(WRITE_DURATION_MS + 1, partial(cluster.kill, item), cluster.peers[item])
    assert not leave_refs
    cluster.run(10)
    for name in "abc":
        restart(cluster, name, *"abc".replace(name, ""), run_duration_ms=300)
        cluster.run(40)
    assert_all_succeed(cluster, cluster.peers["a"], jobs + later)
    assert not cluster.repeated_jobs(jobs + later)


def test_backups_recover_the_jobs_of_a_missing_node_from_their_journals() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=SLOW_MS, disks=True)
    jobs = [job for name in "abc" for job in cluster.peers[name].put("t", 10)]
    later = cluster.peers["c"].put("t", 3, delay_ms=20_000)
    cluster.run(200)
    owner = next(name for name in "abc" if cluster.peers[name].is_owner)
    crash(cluster, *"abc")
    rest = "abc".replace(owner, "")
    for name in rest:
        restart(cluster, name, *"abc".replace(name, ""))
    peer = cluster.peers[rest[0]]
    cluster.until(lambda: all(cluster.peers[name].engine.status.has_joined for name in rest))
    cluster.run(400)
    assert not peer.events_of(TakeoverCompleted)  # The owner might still come back. Its jobs are listed meanwhile.
    counted, listed = peer.ask_and_wait(CountJobs()), peer.ask_and_wait(ListJobs())
    assert isinstance(counted, JobCounts)
    assert isinstance(listed, JobList)
    assert {item.job for item in listed.jobs} == {*jobs, *later}
    assert sum(counted.queues.values()) == listed.total == len(jobs + later)
    assert_all_succeed(cluster, peer, jobs + later)
    assert sum(cluster.peers[name].is_owner for name in rest) == 1


def test_node_waits_for_its_former_peers_after_every_restart() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, disks=True)
    jobs = cluster.peers["a"].put("t", 3)
    cluster.run(500)
    for _ in range(3):
        crash(cluster, *"ab")
        node = restart(cluster, "a")
        cluster.run(2_000)
        assert cluster.runs_of(jobs) == []  # "b" may have taken them over.
    assert node.outcomes(jobs) == {"succeeded": 3}


@pytest.mark.release
def test_shard_that_was_taken_over_has_one_primary_after_a_full_restart() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=400, disks=True)
    jobs = cluster.peers["a"].put("t", 40)
    cluster.run(100)
    cluster.kill("a")
    cluster.until(lambda: any(cluster.peers[name].events_of(TakeoverCompleted) for name in "bc"))
    cluster.run(500)
    crash(cluster, "b", "c")
    before = len(cluster.runs_of(jobs))
    for name in "abc":
        restart(cluster, name, *"abc".replace(name, ""), run_duration_ms=400)
    assert_all_succeed(cluster, cluster.peers["a"], jobs)
    assert len(cluster.runs_of(jobs)) - before <= 40  # Each job had only one primary.


def replicas_of_two_incarnations(early: str, late: str) -> tuple[Cluster, list[JobId]]:
    """Crash a cluster so that `early` and `late` have replicas of two different incarnations of node "a"."""
    cluster = form_cluster("a", early, run_duration_ms=SLOW_MS, disks=True)
    jobs = cluster.peers["a"].put("t", 30)
    cluster.run(200)
    crash(cluster, "a", early)
    a = restart(cluster, "a", run_duration_ms=SLOW_MS)
    cluster.until(lambda: a.engine.status.shards.own.role is Role.SERVING)
    cluster.start(late, "a", has_disk=True)
    cluster.peers[late].run_duration_ms = SLOW_MS
    cluster.peers[late].define(T, ONCE, ALL)
    cluster.until(lambda: any(item.acked_index > 0 for item in a.engine.status.shards.own.backups.values()))
    cluster.run(200)
    crash(cluster, "a", late)
    cluster.started_runs.clear()
    return cluster, jobs


def test_recovered_shards_stay_inactive_if_the_node_shuts_down_while_joining() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, disks=True)
    assert cluster.peers["a"].is_owner
    crash(cluster, "a", "b")
    a = restart(cluster, "a", "b")
    ref = a.ask(Leave(0))
    cluster.until(lambda: ref in a.replies)
    assert [log.name for log in a.engine.status.shards if log.role is not Role.SERVING] == ["own", "delayed"]


@pytest.mark.release
@pytest.mark.parametrize(("early", "late"), ["bc", "cb"])
@pytest.mark.parametrize("apart_ms", variants([0, 3_000, 20_000], in_ci=[3_000]))
def test_failover_uses_only_the_newest_of_two_replicas(early: str, late: str, apart_ms: int) -> None:
    cluster, jobs = replicas_of_two_incarnations(early, late)
    one = restart(cluster, late, early, run_duration_ms=100)
    cluster.run(apart_ms)
    other = restart(cluster, early, late, run_duration_ms=100)
    cluster.until(lambda: len(one.member_names) == 2 == len(other.member_names), 20_000)
    assert_all_succeed(cluster, one, jobs)
    assert cluster.repeated_jobs(jobs) == set()
    assert len(one.events_of(TakeoverCompleted) + other.events_of(TakeoverCompleted)) == 1


@pytest.mark.parametrize("together", variants([False, True], in_ci=[True]))
def test_primary_with_truncated_journal_recovers_from_the_longer_replica(together: bool) -> None:
    """A power cut loses unsynced writes. The backups still have them, in memory or in their journals."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=SLOW_MS, disks=True)
    a = cluster.peers["a"]
    cluster.run(500)
    assert a.disk is not None
    a.disk.sync()
    jobs = a.put("t", 20) + a.put("t", 3, delay_ms=2_000)
    cluster.until(lambda: isinstance(a.answer, Accepted))
    cluster.run(200)
    names = "abc" if together else "a"
    crash(cluster, *names)
    a.disk.lose_unsynced(0)
    cluster.started_runs.clear()
    for name in names:
        restart(cluster, name, *"abc".replace(name, ""), run_duration_ms=100)
    peers = [cluster.peers[name] for name in "abc"]
    for peer in peers:
        peer.run_duration_ms = 100
    cluster.until(lambda: all(len(peer.member_names) == 3 for peer in peers), 20_000)
    assert_all_succeed(cluster, cluster.peers["b"], jobs)
    assert_all_succeed(cluster, cluster.peers["a"], cluster.peers["a"].put("t", 3))
    assert cluster.repeated_jobs(jobs) == set()
    assert sum(peer.is_owner for peer in peers) == 1


@pytest.mark.parametrize("dies_after_ms", seeds_by_tier([None, 2, 1, 3, 5, 20], slow=1))
def test_all_jobs_succeed_after_a_partition_gives_one_shard_two_primaries(
    dies_after_ms: int | None,
) -> None:
    """No connected peer declared the primary dead, so it keeps its incarnation and learns of the takeover later."""
    cluster = form_cluster("a", "b", run_duration_ms=400, disks=True)
    cluster.start("c", "a", has_disk=True)
    c = cluster.peers["c"]
    c.run_duration_ms = 400
    c.define(T, ONCE, ALL)
    cluster.run(3_000)
    a = cluster.peers["a"]
    jobs = a.put("t", 40)
    cluster.run(200)
    crash(cluster, "b")
    cluster.cut("a", "b")
    cluster.cut("c", "b")
    b = restart(cluster, "b", "a", run_duration_ms=400)
    cluster.until(lambda: bool(b.events_of(TakeoverCompleted)), 20_000)
    cluster.heal()
    if dies_after_ms is not None:
        cluster.until(lambda: any(isinstance(item, ShardMoved) for item in cluster.sent(ShardMoved)[-1:]), 20_000)
        cluster.until(lambda: "b" in a.member_names, 20_000)
        cluster.run(dies_after_ms)
        cluster.kill("b")
        cluster.run(5_000)
    rest = [peer for peer in cluster.peers.values() if peer.running]
    cluster.until(lambda: all(len(peer.member_names) == len(rest) for peer in rest), 20_000)
    cluster.run(5_000)
    jobs += a.put("t", 40)
    jobs += a.put("all", 2)  # A broadcast shows that every member accepts assignments from "a".
    assert_all_succeed(cluster, a, jobs)
    assert is_idle(cluster)


@pytest.mark.release
def test_jobs_of_a_killed_node_succeed_whether_it_restarts_early_or_late() -> None:
    for away_ms in (5, 300, 3_000):
        cluster = form_cluster("a", "b", "c", run_duration_ms=300, disks=True)
        jobs = cluster.peers["a"].put("t", 30)
        cluster.run(100)
        cluster.kill("a")
        cluster.run(away_ms)
        node = restart(cluster, "a", "b", "c", run_duration_ms=300)
        cluster.until(lambda node=node: len(node.member_names) == 3, 20_000)  # type: ignore[misc]
        assert_all_succeed(cluster, node, jobs)
        assert len(cluster.repeated_jobs(jobs)) <= 4  # Only the jobs that it was running itself.


class JournaledBackup:
    """A backup that journals its replica of a shard with one job."""

    def __init__(self) -> None:
        self.header = Header("t", result_ttl_ms=60_000)
        self.shard = Shard("own", Incarnation(NodeId(b"h" * 16), 1, 0), 1, Limits())
        self.shard.apply(Put(self.header, [(JobId(1), NO_PARAMS)], 1_000))
        self.shard_id = ShardId("own", self.shard.primary, 1)
        self.disk, self.buffer = SimDisk(NodeId(b"k" * 16)), EffectBuffer()
        me = MemberInfo(Incarnation(self.disk.node, 5, 0), "keeper", "tcp://keeper:1", 1, __version__)
        shards = LocalShards(ShardLog(Shard("own", me.incarnation, 1, Limits())))
        self.replicas = Replicas(shards, Limits(), self.buffer)
        self.sources: list[ShardId] = []  # The shards that peers have reported as merged into this one.
        self.journal = JournalWriter(
            MemberList(me), shards, self.replicas, self.buffer, lambda shard_id: self.sources, bool, is_enabled=True
        )
        self.replicas.handle_start_replica(
            self.shard.primary, StartReplica(self.shard_id, self.shard.last_index, 1_000), 1_000
        )

    def write(self) -> None:
        """Write the pending journal operations to the disk."""
        self.disk.write([effect for effect in self.buffer.drain() if isinstance(effect, Persist)])


@pytest.mark.parametrize("more", variants([False, True], in_ci=[True]))
def test_backup_does_not_write_log_entries_twice_after_receiving_a_snapshot(more: bool) -> None:
    backup = JournaledBackup()
    for chunk in export_all(backup.shard):
        backup.replicas.handle_snapshot_chunk(backup.shard.primary, SnapshotChunk(backup.shard_id, chunk, True), 1_000)
    backup.replicas.handle_append_entries(
        backup.shard.primary,
        AppendEntries(backup.shard_id, 2, [Put(backup.header, [(JobId(2), NO_PARAMS)], 1_001, more=more)]),
        1_000,
    )
    backup.journal.flush(None, 1_001)
    backup.replicas.handle_append_entries(
        backup.shard.primary,
        AppendEntries(backup.shard_id, 3, [Put(backup.header, [(JobId(3), NO_PARAMS)], 1_002)]),
        1_000,
    )
    backup.journal.flush(None, 1_002)
    backup.write()
    cluster = Cluster()
    peer = cluster.start("keeper", disk=backup.disk)
    assert peer.events_of(Recovered) == [Recovered(0, 1)]
    (stored,) = (segment for segment in backup.disk.read().segments if segment.shard_id == backup.shard_id)
    rebuilt = Shard("own", backup.shard.primary, 1, Limits())
    import_chunk(rebuilt, stored.contents)
    for entry in stored.entries:
        rebuilt.apply(entry)
    assert [*rebuilt.live()] == [1, 2, 3]
    assert stored.last_index + len(stored.entries) == 3


def test_backup_stores_the_result_of_a_job_that_finishes_during_a_snapshot_transfer() -> None:
    backup = JournaledBackup()
    for chunk in export_jobs(backup.shard, backup.shard.jobs.live()):
        backup.replicas.handle_snapshot_chunk(
            backup.shard.primary, SnapshotChunk(backup.shard_id, chunk, True, True), 1_000
        )
    backup.journal.flush(None, 1_000)
    backup.shard.apply(done := Done([JobId(1)], [SUCCEEDED], 1_001))
    (finished,) = export_results(backup.shard, [JobId(1)])
    backup.replicas.handle_snapshot_chunk(backup.shard.primary, SnapshotChunk(backup.shard_id, finished, False), 1_000)
    backup.replicas.handle_append_entries(backup.shard.primary, AppendEntries(backup.shard_id, 2, [done]), 1_000)
    backup.journal.flush(None, 1_001)
    backup.write()
    (stored,) = (segment for segment in backup.disk.read().segments if segment.shard_id == backup.shard_id)
    assert stored.contents.jobs == []
    assert [finished.job for finished in stored.contents.results] == [1]
    assert stored.last_index == 2


def test_restarted_backup_remembers_a_shard_merge_from_the_replication_log() -> None:
    """Otherwise an older replica of the imported shard, on another member, would not overlap with it."""
    backup = JournaledBackup()
    source = ShardId("own", Incarnation(NodeId(b"g" * 16), 1, 0), 1)
    for chunk in export_all(backup.shard):
        backup.replicas.handle_snapshot_chunk(backup.shard.primary, SnapshotChunk(backup.shard_id, chunk, True), 1_000)
    backup.replicas.handle_append_entries(
        backup.shard.primary, AppendEntries(backup.shard_id, 2, [Imported(source, Chunk())]), 1_000
    )
    backup.journal.flush(None, 1_000)
    backup.write()
    peer = Cluster().start("keeper", disk=backup.disk)
    assert log_id_of(source) in peer.engine.status.replicas.get(backup.shard_id).shard.lineage.known


def test_restarted_backup_remembers_shard_merges_that_preceded_its_snapshot() -> None:
    backup = JournaledBackup()
    backup.sources.append(source := ShardId("own", Incarnation(NodeId(b"g" * 16), 1, 0), 1))
    for chunk in export_all(backup.shard):
        backup.replicas.handle_snapshot_chunk(backup.shard.primary, SnapshotChunk(backup.shard_id, chunk, True), 1_000)
    backup.journal.flush(None, 1_000)
    backup.write()
    peer = Cluster().start("keeper", disk=backup.disk)
    assert log_id_of(source) in peer.engine.status.replicas.get(backup.shard_id).shard.lineage.known


def test_failed_job_order_survives_a_restart() -> None:
    """No entry records an eviction, so a different order would make later entries invalid (seed 1520)."""
    backup = JournaledBackup()
    failed = Outcome(Status.FAILED)
    backup.shard.apply(Put(backup.header, [(JobId(2), NO_PARAMS)], 1_001))
    backup.shard.apply(Assigned([JobId(1), JobId(2)], backup.shard.primary))
    backup.shard.apply(MarkedFailed(JobId(2), failed, 1_002))
    backup.shard.apply(MarkedFailed(JobId(1), failed, 1_003))
    for chunk in export_all(backup.shard):
        backup.replicas.handle_snapshot_chunk(backup.shard.primary, SnapshotChunk(backup.shard_id, chunk, True), 1_000)
    backup.journal.flush(None, 1_003)
    backup.write()
    (stored,) = (segment for segment in backup.disk.read().segments if segment.shard_id == backup.shard_id)
    assert [dead.job for dead in stored.contents.dead] == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", variants([56, 444, 700], in_ci=[56]))
def test_recovery_creates_no_duplicate_jobs_when_nodes_have_different_disk_speeds(seed: int) -> None:
    """A replica is sometimes ahead of its primary's journal, on a different node each time."""
    rng = Random(seed)
    cluster = form_cluster("a", "b", "c", run_duration_ms=SLOW_MS, disks=True)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t", rng.choice((1, 3, 20)))]
    cluster.run(rng.choice((3, 10, 100)))
    for _ in range(3):
        for name in "abc":
            jobs += cluster.peers[name].put("t", 3)
        cluster.run(rng.choice((2, 10, 50, 150)))
        crash(cluster, *"abc")
        cluster.started_runs.clear()
        for name in rng.sample("abc", 3):
            restart(cluster, name, *"abc".replace(name, ""), run_duration_ms=3_000).write_duration_ms = rng.choice(
                (1, 5, 20, 60)
            )
            cluster.run(rng.choice((1, 50, 400)))
        peers = [cluster.peers[name] for name in "abc"]
        cluster.until(lambda peers=peers: all(len(peer.member_names) == 3 for peer in peers), 20_000)  # type: ignore[misc]
        cluster.run(rng.choice((100, 1_000, 12_000)))
        assert cluster.repeated_jobs(jobs) == set()
    cluster.until(partial(is_idle, cluster), 60_000)


def test_backup_acknowledges_only_journaled_entries() -> None:
    cluster = form_cluster("a", "b", disks=True)
    one, other = cluster.peers["a"], cluster.peers["b"]
    other.can_write = False
    jobs = one.put("t", 2)
    cluster.run(900)
    assert one.answer is None
    assert cluster.runs_of(jobs) == []


def test_primary_refuses_new_jobs_while_its_only_backup_has_a_full_disk() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=3_000, disks=True)
    one, other = cluster.peers["a"], cluster.peers["b"]
    jobs = one.put("t", 4)
    cluster.run(500)
    other.can_write = False
    other.do(partial(other.engine.disk.handle_persist_failed, DiskFault.FULL, "no room"))
    assert one.outcomes(jobs) == {"succeeded": 4}
    one.put("t")
    assert isinstance(one.answer, Refused)
    assert one.answer.reason is Refusal.QUEUE_FULL
    other.can_write = True
    other.do(other.engine.disk.handle_disk_space)
    cluster.run(2_000)
    jobs = one.put("t", 4)
    assert one.outcomes(jobs) == {"succeeded": 4}


def test_failed_journal_is_reported_and_a_peer_takes_over() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=50, disks=True)
    one, other = cluster.peers["a"], cluster.peers["b"]
    jobs = one.put("t", 30)
    cluster.run(30)
    one.can_write = False
    one.do(lambda now_ms: one.engine.disk.handle_persist_failed(DiskFault.FAILED, "no sync", now_ms))
    assert one.events_of(DiskFailed)
    one.ask(Leave(0))
    cluster.run(20)
    cluster.kill("a")
    assert other.outcomes(jobs, 60_000) == {"succeeded": 30}


def test_node_without_a_journal_persists_nothing() -> None:
    cluster = form_cluster("a", "b")
    peer = cluster.peers["a"]
    effects = peer.engine.call(99, Enqueue("t", [(JobId(3), NO_PARAMS)]), peer.clock_ms)
    assert not any(isinstance(item, Persist) for item in effects)


def test_owner_releases_the_delayed_job_queue_if_it_shuts_down_during_recovery() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=5, disks=True)
    cluster.kill("b")
    cluster.kill("c")
    cluster.run(1_000)
    b = restart(cluster, "b", "a")
    cluster.run(300)
    cluster.peers["a"].ask(Leave(5_000))
    cluster.run(1)
    assert b.is_owner
    b.ask_and_wait(Leave(0))  # b first confirms the handoff.
    assert [(log.name, log.role) for log in b.engine.status.shards] == [
        ("own", Role.RETIRED),
        ("delayed", Role.RETIRED),
    ]
