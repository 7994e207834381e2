"""Tests of the default journal: the node does not wait long for a full or slow disk, and the journal catches up."""

from __future__ import annotations

import random

import pytest

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster
from tests.support.journal_contents import HEADER, A, shard_with_jobs
from tests.support.seeds import seeds_by_tier
from zhero.core.journal.compaction import Compaction
from zhero.core.limits import Limits
from zhero.core.recovery import rebuild_shard
from zhero.core.schema.entries import Assigned, Done, Put
from zhero.core.schema.events import DiskFailed, DiskFull, JournalLate, JournalLost
from zhero.core.schema.ids import JobId
from zhero.core.schema.journal import DiskFault
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import Accepted, Leave, LeaveResult
from zhero.core.schema.values import SUCCEEDED

WAIT_MS = 1_000
AT_ONCE_MS = 20
LIMITS = Limits(journal_wait_ms=WAIT_MS)


def single_node(run_duration_ms: int | None = 5) -> tuple[Cluster, Peer]:
    cluster = form_cluster("a", run_duration_ms=run_duration_ms, limits=LIMITS, disks=True)
    return cluster, cluster.peers["a"]


def time_to_accept(cluster: Cluster, node: Peer) -> int:
    """Enqueue one job, and return the time in ms until it is accepted."""
    began_ms = cluster.now_ms
    node.put("t")
    cluster.until(lambda: node.answer is not None)
    assert isinstance(node.answer, Accepted)
    return cluster.now_ms - began_ms


def restarted(cluster: Cluster, name: str = "a", run_duration_ms: int | None = 5) -> Peer:
    """Kill a peer and start it again."""
    cluster.peers[name].running = False
    peer = cluster.restart(name)
    peer.run_duration_ms = run_duration_ms
    peer.define(T, ONCE, ALL)
    return peer


def test_slow_disk_delays_only_the_first_enqueue_call() -> None:
    cluster, node = single_node()
    assert time_to_accept(cluster, node) <= AT_ONCE_MS
    cluster.run(100)
    node.write_duration_ms = 5_000
    assert WAIT_MS <= time_to_accept(cluster, node) <= WAIT_MS + 20
    assert time_to_accept(cluster, node) <= AT_ONCE_MS
    jobs = node.put("t", 10)
    assert node.outcomes(jobs, 100) == {"succeeded": 10}
    assert [item.is_over for item in node.events_of(JournalLate)] == [False]
    node.write_duration_ms = 2
    cluster.run(6_000)
    assert [item.is_over for item in node.events_of(JournalLate)] == [False, True]
    later = node.put("t", 5, delay_ms=60_000)
    cluster.run(10)
    node = restarted(cluster)
    assert node.outcomes([*jobs, *later], 120_000) == {"succeeded": 15}
    assert cluster.repeated_jobs([*jobs, *later]) == set()


def test_jobs_are_accepted_while_the_disk_is_full_and_journaled_later() -> None:
    cluster, node = single_node()
    before = node.put("t", 20, delay_ms=60_000)
    cluster.run(20)
    node.do(lambda now_ms: node.engine.disk.handle_persist_failed(DiskFault.FULL, "full", now_ms))
    assert time_to_accept(cluster, node) <= AT_ONCE_MS
    meanwhile = node.put("t", 30, delay_ms=60_000)
    finished = node.put("t", 10)
    assert node.outcomes(finished, 100) == {"succeeded": 10}
    node.do(node.engine.disk.handle_disk_space)
    cluster.run(20)
    assert [item.is_over for item in node.events_of(JournalLate)] == [False, True]
    assert node.events_of(DiskFull) == []
    node = restarted(cluster)
    assert node.outcomes([*before, *meanwhile, *finished], 120_000) == {"succeeded": 60}
    assert cluster.repeated_jobs([*before, *meanwhile, *finished]) == set()


def test_node_continues_without_its_journal_after_the_journal_fails() -> None:
    cluster, node = single_node()
    waiting = node.put("t", 3, delay_ms=1_000)
    node.can_write = False
    jobs = node.put("t", 3)
    node.do(lambda now_ms: node.engine.disk.handle_persist_failed(DiskFault.FAILED, "no good", now_ms))
    assert isinstance(node.answer, Accepted)
    assert time_to_accept(cluster, node) == 0
    assert node.outcomes([*waiting, *jobs]) == {"succeeded": 6}
    assert node.events_of(JournalLost) == [JournalLost("no good")]
    assert node.events_of(DiskFailed) == []


def test_backup_with_a_slow_disk_acknowledges_entries_before_writing_them() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=5, limits=LIMITS, disks=True)
    primary, backup = cluster.peers.values()
    backup.write_duration_ms = 60_000
    assert time_to_accept(cluster, primary) <= WAIT_MS + 20
    assert time_to_accept(cluster, primary) <= AT_ONCE_MS


@pytest.mark.parametrize("is_optional", [True, False])
def test_ready_jobs_are_left_in_an_explicitly_configured_journal_at_shutdown(is_optional: bool) -> None:
    """With a configured journal, the ready jobs are left for the next node."""
    cluster = form_cluster("a", run_duration_ms=50, limits=LIMITS if is_optional else None, disks=True)
    node = cluster.peers["a"]
    ready, later = node.put("t", 20), node.put("t", 3, delay_ms=3_000)
    assert node.ask_and_wait(Leave(10_000), 12_000) == LeaveResult(0)
    ended_ms = cluster.now_ms
    assert (len(cluster.runs_of(ready)) == 20) is is_optional
    assert cluster.runs_of(later) == []
    node = restarted(cluster)
    assert node.outcomes([*ready, *later]) == {"succeeded": 23}
    assert cluster.repeated_jobs([*ready, *later]) == set()
    assert all(item.at_ms >= ended_ms for item in cluster.runs_of(later))


@pytest.mark.parametrize("seed", seeds_by_tier(range(20), quick=2, slow=6))
def test_journal_is_complete_after_random_disk_faults(seed: int) -> None:
    rng = random.Random(seed)
    cluster, node = single_node()
    jobs: list[JobId] = []
    is_full = False
    for _ in range(60):
        node.write_duration_ms = rng.choice([2, 2, 2, 300, 3_000])
        jobs += node.put("t", rng.randint(1, 5), delay_ms=rng.choice([0, 0, 500, 120_000]))
        cluster.run(rng.choice([1, 20, 700, 2_500]))
        if rng.random() < 0.1:
            is_full = not is_full
            fault = (
                (lambda now_ms: node.engine.disk.handle_persist_failed(DiskFault.FULL, "", now_ms)) if is_full else None
            )
            node.do(fault or node.engine.disk.handle_disk_space)
    node.write_duration_ms = 2
    if is_full:
        node.do(node.engine.disk.handle_disk_space)
    cluster.run(20_000)
    recoveries = [item.is_over for item in node.events_of(JournalLate)]
    assert recoveries == [False, True] * (len(recoveries) // 2)
    assert node.disk is not None
    (own,) = [segment for segment in node.disk.read().segments if segment.shard_id.name == "own"]
    assert len(rebuild_shard(own, LIMITS)) == len(node.engine.status.shards.own.shard)
    node = restarted(cluster)
    assert node.outcomes(jobs, 200_000) == {"succeeded": len(jobs)}
    assert cluster.repeated_jobs(jobs) == set()


def test_compaction_stops_tracking_finished_jobs_whose_results_have_expired() -> None:
    shard, compaction = shard_with_jobs(A, 1, 10), Compaction()
    live_jobs = [JobId(number) for number in range(1, 11)]
    compaction.track_entry(Put(HEADER, [(job, NO_PARAMS) for job in live_jobs], 1_000), shard)
    for first in range(100, 1_100, 100):
        jobs = [JobId(number) for number in range(first, first + 100)]
        entries = [
            Put(HEADER, [(job, NO_PARAMS) for job in jobs], 1_000),
            Assigned(jobs, A),
            Done(jobs, [SUCCEEDED] * 100, 1),
        ]
        for entry in entries:
            shard.apply(entry)
            compaction.track_entry(entry, shard)
    shard.results.expire(10**10)
    assert compaction.count == 1_010
    compaction.prune(shard)
    assert compaction.count == 10
    stored_chunks, _ = compaction.compact(shard)
    assert [job for stored in stored_chunks for job, _ in stored.contents.ready] == live_jobs
    assert [job for stored in stored_chunks for job in stored.removed] == []


def test_node_that_leaves_brings_a_late_journal_up_to_date() -> None:
    cluster, node = single_node()
    node.write_duration_ms = 5_000
    finished = node.put("t", 3)
    assert node.outcomes(finished) == {"succeeded": 3}
    delayed = node.put("t", 2, delay_ms=60_000)
    assert node.ask_and_wait(Leave(1_000)) == LeaveResult(0)
    assert [item.is_over for item in node.events_of(JournalLate)] == [False]
    node.engine.disk.handle_persisted = lambda ticket, now_ms: []  # The runtime only waits for its writes now.
    cluster.run(15_000)
    node = restarted(cluster)
    assert node.outcomes([*finished, *delayed], 120_000) == {"succeeded": 5}
    assert cluster.repeated_jobs([*finished, *delayed]) == set()
