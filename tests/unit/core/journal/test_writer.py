"""Tests of the writer on a slow or failing disk: the node waits or refuses, and later writes its whole state."""

from __future__ import annotations

import random

import pytest

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster
from tests.support.seeds import seeds_by_tier, variants
from zhero._core.draining.remaining_jobs import STOP_MS
from zhero._core.engine.recovery import rebuild_shard
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.events import DiskFailed
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Accepted, CancelJob, Leave, LeaveResult, Refusal
from zhero._model.schema.values import TaskSpec

LIMITS = Limits(keeps_ready_jobs=False)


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


@pytest.mark.parametrize("is_script", variants([True, False], in_ci=[True]))
def test_ready_jobs_are_left_in_an_explicitly_configured_journal_at_shutdown(is_script: bool) -> None:
    """With a configured journal, the ready jobs are left for the next node."""
    cluster = form_cluster("a", run_duration_ms=50, limits=LIMITS if is_script else None, disks=True)
    node = cluster.peers["a"]
    ready, later = node.put("t", 20), node.put("t", 3, delay_ms=3_000)
    assert node.ask_and_wait(Leave(10_000), 12_000) == LeaveResult(0)
    ended_ms = cluster.now_ms
    assert (len(cluster.runs_of(ready)) == 20) is is_script
    assert cluster.runs_of(later) == []
    node = restarted(cluster)
    assert node.outcomes([*ready, *later]) == {"succeeded": 23}
    assert cluster.repeated_jobs([*ready, *later]) == set()
    assert all(item.at_ms >= ended_ms for item in cluster.runs_of(later))


def fail(node: Peer) -> None:
    node.can_write = False
    node.do(lambda now_ms: node.engine.disk.handle_persist_failed(DiskFault.FAILED, "no good", now_ms))
    node.cluster.run(node.write_duration_ms + 1)  # The runtime discards the queued writes.


def repair(node: Peer) -> None:
    node.can_write = True
    node.do(node.engine.disk.rewrite_journal)


def test_every_enqueue_waits_for_a_slow_disk() -> None:
    cluster, node = single_node()
    cluster.run(100)
    node.write_duration_ms = 2_000
    assert min(time_to_accept(cluster, node) for _ in range(3)) >= 2_000


def test_failed_journal_refuses_jobs_until_it_is_written_again() -> None:
    cluster, node = single_node()
    kept = node.put("t", 3, delay_ms=60_000)
    cluster.run(100)
    fail(node)
    node.put("t")
    assert node.answer.reason is Refusal.DISK_FULL
    node.write_duration_ms = 500
    repair(node)
    node.put("t")
    assert node.answer.reason is Refusal.DISK_FULL
    cluster.run(600)
    assert node.events_of(DiskFailed) == [DiskFailed("no good"), DiskFailed("no good", is_over=True)]
    kept += node.put("t", delay_ms=60_000)
    cluster.until(lambda: node.answer is not None)
    assert restarted(cluster).outcomes(kept, 120_000) == {"succeeded": 4}


def test_change_during_a_failure_is_confirmed_only_when_it_is_stored() -> None:
    cluster, node = single_node()
    (job,) = node.put("t", delay_ms=60_000)
    cluster.run(100)
    fail(node)
    node.ask(CancelJob(job))
    cluster.run(500)
    assert node.answer is None
    repair(node)
    cluster.until(lambda: node.answer is not None)
    restarted(cluster)
    cluster.run(120_000)
    assert cluster.runs_of([job]) == []


def test_jobs_continue_while_a_backup_can_record_their_ends() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=100, disks=True)
    jobs = cluster.peers["b"].put("t", 50)
    cluster.run(50)
    fail(cluster.peers["b"])
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) == 50


def test_primary_accepts_jobs_while_the_disk_of_its_only_backup_has_failed() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=5, disks=True)
    fail(cluster.peers["b"])
    cluster.run(2_000)
    time_to_accept(cluster, cluster.peers["a"])
    (job,) = cluster.peers["a"].put("t", delay_ms=60_000)
    cluster.run(100)
    repair(cluster.peers["b"])
    cluster.run(100)
    cluster.kill("a")
    assert restarted(cluster, "b").outcomes([job], 120_000) == {"succeeded": 1}


@pytest.mark.parametrize(("task", "waits"), variants([("t", False), ("once", True)], in_ci=[("t", False)]))
def test_nodes_with_failed_disks_wait_only_for_runs_that_cannot_restart(task: str, waits: bool) -> None:
    cluster = form_cluster("a", "b", run_duration_ms=10_000, disks=True)
    cluster.peers["a"].put(task)
    cluster.until(lambda: bool(cluster.started_runs))
    node = cluster.peers[cluster.started_runs[0].peer]
    for peer in cluster.peers.values():
        fail(peer)
    cluster.run(1_000)
    began_ms = cluster.now_ms
    assert isinstance(node.ask_and_wait(Leave(25_000), 30_000), LeaveResult)
    assert (8_000 if waits else 0) <= cluster.now_ms - began_ms < (11_000 if waits else STOP_MS + 100)


def test_no_job_starts_while_a_full_disk_takes_no_write() -> None:
    cluster, node = single_node(run_duration_ms=100)
    jobs = node.put("t", 200)
    cluster.run(150)
    node.can_write = False
    node.do(lambda now_ms: node.engine.disk.handle_persist_failed(DiskFault.EXHAUSTED, "", now_ms))
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) < 50


@pytest.mark.parametrize("fault", variants([DiskFault.EXHAUSTED, DiskFault.FAILED], in_ci=[DiskFault.EXHAUSTED]))
def test_call_does_not_wait_for_a_restart_that_the_disk_holds_up(fault) -> None:
    cluster = form_cluster("a", "b", disks=True)
    cluster.peers["a"].put("t", delay_ms=60_000)
    cluster.run(100)
    cluster.peers["b"].running = False
    node = restarted(cluster)
    node.can_write = False
    node.put("t")
    assert node.answer is None
    node.do(lambda now_ms: node.engine.disk.handle_persist_failed(fault, "error", now_ms))
    assert node.answer.reason is Refusal.DISK_FULL
    cluster.run(5_000)
    node.put("t")
    assert node.answer.reason is Refusal.DISK_FULL


def test_job_with_a_rate_starts_only_if_a_restart_would_count_it() -> None:
    spec = TaskSpec("call", limits=(LimitSpec("call()", starts=5, per_ms=60_000, burst=5),))
    cluster = form_cluster("a", run_duration_ms=5, specs=(spec,), disks=True)
    node = cluster.peers["a"]
    jobs = node.put("call", 20, delay_ms=1_000)
    cluster.run(100)
    node.can_write = False
    node.do(lambda now_ms: node.engine.disk.handle_persist_failed(DiskFault.FULL, "", now_ms))
    cluster.run(2_000)
    assert cluster.runs_of(jobs) == []
    node.running = False
    node = cluster.restart("a")
    node.run_duration_ms = 5
    node.define(spec)
    assert node.outcomes(jobs, 400_000) == {"succeeded": 20}


def test_no_job_starts_while_its_end_could_not_be_recorded() -> None:
    cluster, node = single_node(run_duration_ms=100)
    jobs = node.put("t", 200)
    cluster.run(150)
    fail(node)
    cluster.run(1_000)
    count = len(cluster.runs_of(jobs))
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) == count < 50
    repair(node)
    assert node.outcomes(jobs, 60_000) == {"succeeded": 200}
    assert cluster.repeated_jobs(jobs) == set()


@pytest.mark.parametrize("seed", seeds_by_tier(range(20), quick=1))
def test_journal_is_complete_after_random_failures(seed: int) -> None:
    rng = random.Random(seed)
    cluster, node = single_node()
    jobs: list[JobId] = []
    for _ in range(60):
        new = node.put("t", rng.randint(1, 5), delay_ms=rng.choice([0, 0, 500, 120_000]))
        cluster.run(rng.choice([1, 20, 700, 2_500]))
        jobs += new if isinstance(node.answer, Accepted) else []
        if rng.random() < 0.3:
            (fail if node.can_write else repair)(node)
    if not node.can_write:
        repair(node)
    cluster.run(20_000)
    assert node.disk is not None
    (own,) = [segment for segment in node.disk.read().segments if segment.shard_id.name == "own"]
    assert len(rebuild_shard(own, LIMITS)) == len(node.engine.status.shards.own.shard)
    assert restarted(cluster).outcomes(jobs, 200_000) == {"succeeded": len(jobs)}
    assert cluster.repeated_jobs(jobs) == set()
