"""Tests that a node which returns with old state cannot undo what the cluster has done since (P9)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from tests.support.merging import MAIL, SPECS, live_jobs, prepared, replace_node
from tests.support.seeds import variants
from tests.support.shard_logs import DUE_MS, HEADER, merge_into, merged, new_log
from zhero._core.failover.shard_merge import ShardMerge
from zhero._core.shard import lineage
from zhero._core.shard.snapshot import export_all, export_lineage
from zhero._model.codec.values import encode
from zhero._model.schema.entries import Put
from zhero._model.schema.events import OwnerChanged
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import HandoffChunk
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    Enqueue,
    Refusal,
    Refused,
    StopTask,
)
from zhero._model.schema.values import Disposition, Outcome, RunReport, Status, TaskSpec

TOMBSTONES_EXPIRED_MS = 70_000
SMALL_STEPS = Limits(at_once_count=4, chunk_bytes=128)


def owner_first(cluster: Cluster) -> list[Peer]:
    return sorted(cluster.peers.values(), key=lambda peer: not peer.is_owner)


def restart_without_workers(cluster: Cluster, name: str, *seeds: str, wait_ms: int = 10_000) -> Peer:
    """Restart a node that runs no jobs, and give it time to recover."""
    peer = prepared(cluster.restart(name, *seeds))
    peer.do(partial(peer.engine.executor.set_capacity, 0))
    cluster.run(wait_ms)
    return peer


def start_workers(cluster: Cluster, *peers: Peer) -> None:
    for peer in peers:
        peer.do(partial(peer.engine.executor.set_capacity, 4))
    cluster.run(5_000)


@pytest.mark.parametrize("limits", variants([None, SMALL_STEPS], in_ci=[None]), ids=["at once", "in chunks"])
@pytest.mark.parametrize("delay_ms", variants([0, 2_000], in_ci=[2_000]), ids=["local queue", "delayed queue"])
def test_finished_jobs_are_not_repeated_when_an_old_node_rejoins_entirely_new_members(
    delay_ms: int, limits: Limits | None
) -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS, limits=limits, slots=0)
    old, backup = owner_first(cluster)
    jobs = old.put("mail", 20, delay_ms)
    (cancelled,) = old.put("mail", 1, 2 * delay_ms)
    cluster.run(100)
    cluster.kill(old.name)
    cluster.run(1_000)
    assert backup.ask_and_wait(CancelJob(cancelled)) == ActionResult(True)
    backup.do(lambda now_ms: backup.engine.executor.set_capacity(4, now_ms))
    cluster.run(TOMBSTONES_EXPIRED_MS)
    last = replace_node(cluster, replace_node(cluster, backup, "c"), "d")
    returned = prepared(cluster.restart(old.name, "d"))
    cluster.run(15_000)
    assert sorted(item.run.job for item in cluster.runs_of([*jobs, cancelled])) == jobs
    assert live_jobs(returned, last) == 0


def test_restarted_node_recovers_the_jobs_that_its_backup_never_received() -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS)
    old, backup = owner_first(cluster)
    replicated = old.put("mail", 3, 2_000)
    cluster.run(100)
    cluster.cut(old.name, backup.name)
    only_journaled = old.put("mail", 3, 2_000)
    cluster.run(50)
    cluster.kill(old.name)
    cluster.heal()
    cluster.run(TOMBSTONES_EXPIRED_MS)
    replace_node(cluster, backup, "c")
    prepared(cluster.restart(old.name, "c"))
    cluster.run(15_000)
    assert sorted(item.run.job for item in cluster.runs_of(replicated + only_journaled)) == replicated + only_journaled


def test_job_cancelled_during_a_node_outage_does_not_run_after_the_nodes_reconnect() -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS)
    old, backup = owner_first(cluster)
    cancelled, wanted = old.put("mail", 2, 150_000)
    cluster.run(100)
    cluster.kill(old.name)
    assert backup.ask_and_wait(CancelJob(cancelled)) == ActionResult(True)
    cluster.run(TOMBSTONES_EXPIRED_MS)
    cluster.kill(backup.name)
    for _ in range(3):  # Each restart raises the term, so that the node with the old state stays the leader.
        stale = prepared(cluster.restart(old.name))
        cluster.run(6_000)
    prepared(cluster.restart(backup.name, old.name))
    cluster.run(100_000)
    assert stale.is_owner
    assert [item.run.job for item in cluster.runs_of([cancelled, wanted])] == [wanted]


def test_outdated_replica_does_not_overwrite_newer_job_arguments() -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS)
    owner, backup = owner_first(cluster)

    def index(text: str) -> Accepted:
        call = Enqueue("index", [(cluster.new_id(), encode({"page": 1, "text": text}, "params"))], delay_ms=40_000)
        answer = owner.ask_and_wait(call)
        assert isinstance(answer, Accepted)
        return answer

    jobs = index("old").jobs
    cluster.kill(backup.name)
    cluster.run(1_000)
    assert index("new").jobs == jobs
    cluster.kill(owner.name)
    stale = prepared(cluster.restart(backup.name))
    cluster.until(lambda: stale.is_owner, 30_000)
    prepared(cluster.restart(owner.name, backup.name))
    cluster.run(45_000)
    assert [item.run.params for item in cluster.runs_of(jobs)] == [encode({"page": 1, "text": "new"}, "params")]


def test_backup_discards_the_jobs_of_an_incomplete_handoff_from_a_restarted_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS)
    old, backup = owner_first(cluster)
    (job,) = old.put("mail", 1, 2_000)
    cluster.run(100)
    cluster.kill(old.name)
    cluster.run(TOMBSTONES_EXPIRED_MS)
    deliver = cluster.deliver

    def deliver_without_last_chunk(sender, endpoint, frame):
        reliable = [replace(item, last=False) if isinstance(item, HandoffChunk) else item for item in frame.reliable]
        deliver(sender, endpoint, replace(frame, reliable=reliable))

    monkeypatch.setattr(cluster, "deliver", deliver_without_last_chunk)
    cluster.frames.clear()
    prepared(cluster.restart(old.name, backup.name))
    cluster.until(lambda: any(item.chunk.mentions(job) for item in cluster.sent(HandoffChunk)), 20_000)
    cluster.run(100)
    cluster.kill(old.name)
    cluster.run(30_000)
    answer = backup.ask_and_wait(AwaitResult(job))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.UNKNOWN_JOB


def test_history_of_merged_logs_drops_its_oldest_entry_when_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "LOGS_MAX_COUNT", 2)
    history = lineage.Lineage()
    history.absorb([(1, 10), (2, 20)])
    history.absorb([(2, 5), (3, 30)])
    assert history.known == {2: 20, 3: 30}


@pytest.mark.release
def test_stopped_owner_steps_down_after_all_other_nodes_were_replaced() -> None:
    cluster = form_cluster("a", "b", "c", disks=True, specs=SPECS)
    old, *others = owner_first(cluster)
    jobs = old.put("mail", 3, 5_000)
    cluster.run(100)
    old.stopped = True
    cluster.run(20_000)
    first = replace_node(cluster, others[0], "x")
    last = replace_node(cluster, others[1], "y")
    old.stopped = False
    for peer in (first, last):
        peer.do(lambda now_ms, peer=peer: peer.engine.network.set_seeds([old.engine.status.me.endpoint], now_ms))
    cluster.run(20_000)
    assert len({peer.engine.status.owner for peer in (old, first, last)}) == 1
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def test_two_copies_of_a_shard_merge_after_its_old_primary_restarted_twice() -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS, slots=0)
    jobs = cluster.peers["a"].put("mail", 5)
    cluster.run(100)
    cluster.kill("a")
    cluster.run(2_000)
    cluster.kill("b")
    restart_without_workers(cluster, "a")
    cluster.kill("a")
    start_workers(cluster, restart_without_workers(cluster, "b"), restart_without_workers(cluster, "a", "b"))
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


@pytest.mark.release
def test_no_job_repeats_when_a_node_shares_jobs_with_two_other_nodes() -> None:
    cluster = form_cluster("a", "b", "c", disks=True, specs=SPECS, slots=0)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("mail", 2)]
    cluster.run(100)
    cluster.kill("a")
    cluster.run(2_000)
    cluster.peers["b"].running = cluster.peers["c"].running = False
    restart_without_workers(cluster, "a")
    cluster.kill("a")
    b = restart_without_workers(cluster, "b", wait_ms=500)
    c = restart_without_workers(cluster, "c", "b")
    start_workers(cluster, b, c, restart_without_workers(cluster, "a", "b", "c"))
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def test_finished_scheduled_run_is_not_repeated_when_its_old_owner_returns() -> None:
    hourly = TaskSpec("hourly", frequency_ms=3_600_000, run_on_start=True)
    cluster = form_cluster("a", "b", disks=True, specs=SPECS, run_duration_ms=None)
    old, backup = owner_first(cluster)
    old.define(*SPECS, hourly)
    cluster.run(1_000)
    (run,) = old.runs
    failed = RunReport(run.job, run.attempt, Disposition.RETRY, Outcome(Status.FAILED), 5_000)
    old.do(partial(old.engine.executor.handle_finished, [failed]))
    cluster.run(100)
    cluster.kill(old.name)
    backup.run_duration_ms = 5
    backup.define(*SPECS, hourly)
    cluster.run(2 * TOMBSTONES_EXPIRED_MS)
    assert len(cluster.runs_of([run.job])) == 1
    replace_node(cluster, backup, "c", hourly)
    prepared(cluster.restart(old.name, "c")).define(*SPECS, hourly)
    cluster.run(15_000)
    assert len(cluster.runs_of([run.job])) == 1


def test_restarted_owner_of_a_separate_cluster_hands_off_to_the_live_owner_without_serving() -> None:
    tick, cluster = TaskSpec("tick", frequency_ms=1_000), Cluster()
    old, new = cluster.start("old", has_disk=True), cluster.start("new", has_disk=True)
    for peer in (old, new):
        prepared(peer).define(MAIL, tick)
    (job,) = old.put("mail", 1, 20_000)
    cluster.run(3_000)
    cluster.kill("old")
    assert new.ask_and_wait(StopTask("tick")) == ActionResult(True)
    cluster.run(3_000)
    returned = cluster.restart("old", "new")
    prepared(returned).define(MAIL, tick)
    cluster.run(30_000)
    assert not [event for event in returned.events_of(OwnerChanged) if event.is_self]
    assert len(cluster.runs_of([job])) == 1


def test_node_that_restarted_alone_starts_no_old_job_between_meeting_a_member_and_the_merge() -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS, slots=0)
    old, backup = owner_first(cluster)
    jobs = old.put("mail", 1) + old.put("mail", 1, 10)
    cluster.run(100)
    cluster.kill(old.name)
    cluster.run(1_000)
    assert [backup.ask_and_wait(CancelJob(job)) for job in jobs] == [ActionResult(True)] * 2
    cluster.run(TOMBSTONES_EXPIRED_MS)
    cluster.kill(backup.name)
    stale = restart_without_workers(cluster, old.name)
    cluster.latency_ms = 20
    returned = prepared(cluster.restart(backup.name, old.name))  # Its workers could run the old jobs at once.
    cluster.run(15_000)
    assert not cluster.runs_of(jobs)
    assert live_jobs(stale, returned) == 0


def test_suspended_owner_whose_peer_has_restarted_waits_for_it_before_it_starts_jobs() -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS)
    old, backup = owner_first(cluster)
    jobs = old.put("mail", 3, 2_000)
    cluster.run(100)
    old.stopped = True
    cluster.run(30_000)
    assert len(cluster.runs_of(jobs)) == len(jobs)
    cluster.kill(backup.name)
    old.stopped = False
    cluster.run(2_000)
    prepared(cluster.restart(backup.name, old.name))
    cluster.run(20_000)
    assert len(cluster.runs_of(jobs)) == len(jobs)


def test_suspended_owner_does_not_confirm_the_cancellation_of_a_job_that_has_succeeded_elsewhere() -> None:
    cluster = form_cluster("a", "b", disks=True, specs=SPECS)
    old, backup = owner_first(cluster)
    (job,) = old.put("mail", 1, 2_000)
    cluster.run(100)
    old.stopped = True
    cluster.run(30_000)
    assert len(cluster.runs_of([job])) == 1
    cluster.kill(backup.name)
    old.stopped = False
    cluster.run(2_000)
    ref = old.ask(CancelJob(job))
    cluster.run(100)
    prepared(cluster.restart(backup.name, old.name))
    cluster.until(lambda: ref in old.replies, 30_000)
    assert old.replies[ref] == ActionResult(False, is_unknown_job=True)  # The task keeps no results.


def test_success_on_an_absent_node_replaces_a_later_cancellation() -> None:
    cluster = form_cluster("a", "b", disks=True, specs=(*SPECS, TaskSpec("report")))
    owner, backup = owner_first(cluster)
    (job,) = owner.put("report", 1, 2_000)
    cluster.run(100)
    cluster.kill(backup.name)
    cluster.run(5_000)
    cluster.kill(owner.name)
    backup = restart_without_workers(cluster, backup.name, wait_ms=15_000)
    assert backup.ask_and_wait(CancelJob(job)) == ActionResult(True)
    restart_without_workers(cluster, owner.name, backup.name)
    assert backup.ask_and_wait(AwaitResult(job)).outcome.status is Status.SUCCEEDED


def test_half_merged_shard_overlaps_with_a_copy_that_is_older_than_its_source():
    original = new_log("original")
    original.append(Put(HEADER, [(JobId(1), NO_PARAMS)], 0, DUE_MS))
    source, target = merged("source", original), new_log("target")
    merge = ShardMerge(target, source.id, export_lineage(source.shard, source.id, 0))
    merge.begin_in_parts()
    for chunk in export_all(source.shard):
        merge.add(chunk, 1_000)

    assert JobId(1) in target.shard
    assert target.shard.lineage.known[lineage.log_id_of(original.id)] == lineage.UNCLAIMED
    merge.finish(1_000)
    assert target.shard.lineage.transferred.complete_logs >= source.shard.lineage.transferred.complete_logs


@pytest.mark.parametrize(("ours", "theirs"), [(9, 5), (5, 5), (5, 9)])
def test_merge_raises_the_epoch_above_both_sides(ours: int, theirs: int) -> None:
    target, source = new_log("target"), new_log("source")
    target.shard.epoch, source.shard.epoch = ours, theirs
    merge_into(target, source)
    assert target.shard.epoch == max(ours, theirs) + 1
