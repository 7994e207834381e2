"""A large shard is handed off in parts, and no job is lost if a node stops or dies between two parts."""

from __future__ import annotations

from collections import Counter
from functools import partial
from operator import attrgetter

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import HandoffAccepted, HandoffChunk, StartReplica
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue, Leave
from zhero._model.schema.values import TaskSpec

COUNT = 200


def small_parts(backups: int) -> Limits:
    return Limits(backups=backups, at_once_count=10, chunk_bytes=50)


def held(peer: Peer) -> int:
    return len(peer.engine.status.shards.own.shard)


def begin_handoff(
    backups: int, within_ms: int = 10_000, *, disks: bool = False
) -> tuple[Cluster, Peer, Peer, list[JobId]]:
    """Return a cluster in which the successor has merged some jobs of the source, the two nodes, and all jobs."""
    cluster = form_cluster("a", "b", "c", "d", limits=small_parts(backups), slots=0, disks=disks)
    source, others = cluster.peers["d"], [cluster.peers[name] for name in "abc"]
    jobs = source.put("t", COUNT)
    cluster.run(200)
    source.ask(Leave(within_ms))
    cluster.until(lambda: any(held(peer) >= 20 for peer in others))
    successor = max(others, key=held)
    assert held(successor) < COUNT
    assert not cluster.sent(HandoffAccepted)
    return cluster, source, successor, jobs


def set_slots(peer: Peer, count: int) -> None:
    peer.do(lambda now_ms: peer.engine.executor.set_capacity(count, now_ms))


def run_counts(cluster: Cluster, jobs: list[JobId]) -> Counter[JobId]:
    cluster.run(5_000)
    for peer in cluster.peers.values():
        if peer.running:
            set_slots(peer, 8)
    cluster.run(20_000)
    return Counter(item.run.job for item in cluster.runs_of(jobs))


@pytest.mark.slow
@pytest.mark.parametrize("backups", variants([0, 1, 2], in_ci=[1]))
def test_jobs_start_before_the_last_part_and_run_once(backups: int) -> None:
    cluster, source, successor, jobs = begin_handoff(backups)
    set_slots(successor, 4)
    assert cluster.runs_of(jobs)
    assert run_counts(cluster, jobs) == Counter(jobs)
    assert held(source) == 0


@pytest.mark.release
@pytest.mark.parametrize("backups", variants([0, 1, 2], in_ci=[1]))
def test_source_is_killed_between_two_parts(backups: int) -> None:
    cluster, source, successor, jobs = begin_handoff(backups)
    set_slots(successor, 4)
    cluster.kill(source.name)
    assert run_counts(cluster, jobs) == Counter(jobs)


@pytest.mark.release
@pytest.mark.parametrize("backups", variants([0, 1, 2], in_ci=[1]))
def test_source_reaches_its_deadline_between_two_parts(backups: int) -> None:
    cluster, source, successor, jobs = begin_handoff(backups)
    set_slots(successor, 4)
    source.ask_and_wait(Leave(0))
    assert run_counts(cluster, jobs) == Counter(jobs)


@pytest.mark.release
@pytest.mark.parametrize("backups", variants([0, 1, 2], in_ci=[1]))
def test_successor_stops_between_two_parts(backups: int) -> None:
    cluster, _, successor, jobs = begin_handoff(backups)
    set_slots(successor, 4)
    successor.ask_and_wait(Leave(5_000))
    successor.running = False
    assert run_counts(cluster, jobs) == Counter(jobs)


@pytest.mark.release
@pytest.mark.parametrize("backups", variants([0, 1, 2], in_ci=[1]))
def test_successor_is_killed_between_two_parts(backups: int) -> None:
    cluster, _, successor, jobs = begin_handoff(backups)
    cluster.kill(successor.name)
    assert run_counts(cluster, jobs) == Counter(jobs)


@pytest.mark.release
@pytest.mark.parametrize("backups", variants([1, 2], in_ci=[2]))
def test_killed_successor_causes_no_hold_while_the_source_answers(backups: int, monkeypatch) -> None:
    monkeypatch.setattr("zhero._core.failover.shard_merge.MARKS_MAX_COUNT", 1)
    cluster, _, successor, jobs = begin_handoff(backups)
    cluster.until(lambda: held(successor) >= COUNT // 2)
    cluster.kill(successor.name)
    assert run_counts(cluster, jobs) == Counter(jobs)


@pytest.mark.release
def test_source_that_returns_after_unlisted_jobs_have_run_does_not_repeat_them(monkeypatch) -> None:
    monkeypatch.setattr("zhero._core.failover.shard_merge.MARKS_MAX_COUNT", 1)
    cluster, source, successor, jobs = begin_handoff(1, disks=True)
    cluster.until(lambda: held(successor) >= COUNT // 2)
    cluster.kill(source.name)
    cluster.kill(successor.name)
    assert 1 < len(run_counts(cluster, jobs)) < COUNT
    for peer in filter(attrgetter("running"), cluster.peers.values()):
        peer.engine.status.shards.own.shard.results.expire(10**15)
    cluster.restart(source.name).define(T)
    cluster.restart(successor.name).define(T)
    assert set(run_counts(cluster, jobs).values()) == {1}


@pytest.mark.release
def test_source_and_successor_are_killed_between_two_parts() -> None:
    cluster, source, successor, jobs = begin_handoff(2)
    cluster.kill(source.name)
    cluster.kill(successor.name)
    assert run_counts(cluster, jobs) == Counter(jobs)


def test_source_sends_its_remaining_chunks_before_it_leaves() -> None:
    cluster = form_cluster("a", "b", limits=small_parts(0), slots=0)
    source = cluster.peers["b"]
    jobs = source.put("t", COUNT)
    source.ask(Leave(10_000))
    cluster.run(5)
    chunks = [message for message in cluster.sent(HandoffChunk) if isinstance(message, HandoffChunk)]
    assert 0 < sum(len(message.chunk.jobs) for message in chunks) < COUNT
    source.ask_and_wait(Leave(0))
    source.running = False
    assert run_counts(cluster, jobs) == Counter(jobs)


@pytest.mark.release
@pytest.mark.parametrize("has_disks", variants([False, True], in_ci=[True]))
def test_entries_just_before_the_offer_cause_no_new_snapshot(has_disks: bool) -> None:
    cluster = form_cluster("a", "b", limits=small_parts(1), slots=0, disks=has_disks)
    source = cluster.peers["b"]
    shard_id, jobs = source.engine.status.shards.own.id, source.put("t", COUNT)
    cluster.run(200)
    cluster.frames.clear()
    jobs.append(cluster.new_id())
    calls = (Enqueue("t", [(jobs[-1], NO_PARAMS)]), Leave(10_000))
    source.do_batch([partial(source.engine.call, ref, call, more=True) for ref, call in enumerate(calls, 100)])
    assert run_counts(cluster, jobs) == Counter(jobs)
    assert not [item for item in cluster.sent(StartReplica) if getattr(item, "shard_id", None) == shard_id]


def test_higher_priorities_are_merged_first() -> None:
    cluster = form_cluster("a", "b", limits=small_parts(1), slots=0)
    successor, source = cluster.peers["a"], cluster.peers["b"]
    for peer in (successor, source):
        peer.define(TaskSpec("low"), TaskSpec("high", priority=5))
    cluster.run(500)
    source.put("low", COUNT)
    urgent = source.put("high", 5)
    cluster.run(200)
    source.ask(Leave(10_000))
    cluster.until(lambda: held(successor) >= 5)
    assert held(successor) < COUNT
    assert all(job in successor.engine.status.shards.own.shard for job in urgent)


def test_fencing_tokens_of_the_successor_are_higher_than_those_of_the_source() -> None:
    cluster = form_cluster("a", "b", limits=small_parts(0), slots=0)
    source = cluster.peers["b"]
    source.engine.status.shards.own.shard.epoch = 7  # as after several restarts
    jobs = source.put("t", COUNT)
    source.ask_and_wait(Leave(10_000))
    assert run_counts(cluster, jobs) == Counter(jobs)
    assert min(item.run.epoch for item in cluster.runs_of(jobs)) > 7
