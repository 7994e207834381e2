"""A successor serves a large shard while its jobs arrive, and the jobs that others depend on do not arrive late."""

from __future__ import annotations

from collections import Counter

import pytest
from msgpack import packb

from tests.support.engine_cluster import Cluster, Peer, form_cluster, owner_of
from tests.support.seeds import variants
from zhero._core.shard.shard import Shard
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import HandoffAccepted, HandoffChunk
from zhero._model.schema.requests import Accepted, ActionResult, CancelJob, Enqueue, Leave
from zhero._model.schema.values import TaskSpec

COUNT = 150
DELAY_MS = 5_000
PARAMS = packb({"customer": 1})
UNIQUE = TaskSpec("unique", unique=UniqueRule(("customer",), "keep"))
ORDERED = TaskSpec("ordered", limits=(LimitSpec("ordered", running=1, in_order=True),))


def form(*names: str, backups: int = 1) -> Cluster:
    limits = Limits(backups=backups, at_once_count=10, chunk_bytes=10)
    offsets = {name: 700 * number for number, name in enumerate(names)}
    return form_cluster(*names, limits=limits, specs=(UNIQUE, ORDERED), disks=True, clock_offset_ms=offsets)


def delayed_count(peer: Peer) -> int:
    log = peer.engine.status.shards.delayed
    return 0 if log is None else len(log.shard)


def replica_on(peer: Peer) -> Shard:
    return max((replica.shard for _, replica in peer.engine.status.replicas), key=len)


def stop_owner(cluster: Cluster) -> tuple[Peer, Peer, list[JobId]]:
    """Enqueue delayed jobs, and stop the owner. Return it, its successor and the jobs once some of them have moved."""
    source = owner_of(cluster)
    jobs = source.put("t", COUNT, DELAY_MS)
    cluster.run(500)
    source.ask(Leave(20_000))
    for _ in range(1_000):
        cluster.run(1)
        for peer in cluster.peers.values():
            if peer is not source and peer.running and delayed_count(peer) >= 20:
                assert peer.is_owner
                assert delayed_count(peer) < COUNT
                return source, peer, jobs
    pytest.fail("no successor has received a job")


def run_counts(cluster: Cluster, jobs: list[JobId]) -> Counter[JobId]:
    cluster.run(DELAY_MS + 5_000)
    return Counter(item.run.job for item in cluster.runs_of(jobs))


@pytest.mark.slow
def test_successor_moves_the_delayed_jobs_out_of_its_replica() -> None:
    cluster = form("a", "b")
    _, successor, jobs = stop_owner(cluster)
    replica = replica_on(successor)
    while len(replica):
        assert len(replica) + delayed_count(successor) == COUNT
        assert not cluster.sent(HandoffAccepted)
        cluster.run(1)
    cluster.run(DELAY_MS - 2_000)
    assert not cluster.runs_of(jobs)
    assert run_counts(cluster, jobs) == Counter(jobs)


@pytest.mark.release
def test_large_delayed_shard_goes_to_the_member_that_has_its_replica() -> None:
    cluster = form("a", "b", "c", "d", "e")
    for _ in range(3):
        source, _, jobs = stop_owner(cluster)
        cluster.until(lambda source=source: source.answer is not None)
        source.running = False
        assert run_counts(cluster, jobs) == Counter(jobs)
    chunks = [message for message in cluster.sent(HandoffChunk) if isinstance(message, HandoffChunk)]
    assert all(message.replica_index for message in chunks if message.shard_id.name == "delayed")


def test_successor_accepts_a_job_before_the_last_part() -> None:
    _, successor, _ = stop_owner(form("a", "b"))
    assert isinstance(
        successor.ask_and_wait(Enqueue("t", [(successor.cluster.new_id(), PARAMS)], delay_ms=DELAY_MS)), Accepted
    )
    assert delayed_count(successor) < COUNT


@pytest.mark.release
@pytest.mark.parametrize("backups", variants([1, 2], in_ci=[2]))
@pytest.mark.parametrize(
    "event", variants(["source dies", "successor dies", "source's deadline", "successor stops"], in_ci=["source dies"])
)
def test_each_job_runs_once_after_an_event_between_two_parts(event: str, backups: int, monkeypatch) -> None:
    monkeypatch.setattr("zhero._core.failover.shard_merge.MARKS_MAX_COUNT", 1)
    cluster = form("a", "b", "c", "d", backups=backups)
    source, successor, jobs = stop_owner(cluster)
    cluster.until(lambda: delayed_count(successor) >= COUNT // 2)
    peer = source if event.startswith("source") else successor
    if event.endswith("dies"):
        cluster.kill(peer.name)
    else:
        peer.ask_and_wait(Leave(0 if peer is source else 10_000), 20_000)
        peer.running = False
    assert run_counts(cluster, jobs) == Counter(jobs)


@pytest.mark.release
def test_job_that_has_not_arrived_can_be_cancelled() -> None:
    cluster = form("a", "b")
    _, successor, jobs = stop_owner(cluster)
    assert successor.ask_and_wait(CancelJob(jobs[-1])) == ActionResult(True)
    assert run_counts(cluster, jobs) == Counter(jobs[:-1])


@pytest.mark.release
def test_custom_id_of_a_job_that_has_not_arrived_is_taken() -> None:
    cluster, job = form("a", "b"), keyed_id("t", "invoice")
    call = Enqueue("t", [(job, PARAMS)], delay_ms=DELAY_MS + 1_000, keyed=True, key="invoice")
    assert owner_of(cluster).ask_and_wait(call) == Accepted([job])
    _, successor, _ = stop_owner(cluster)
    assert job in replica_on(successor)
    assert successor.ask_and_wait(call) == Accepted([job], True)
    assert run_counts(cluster, [job]) == {job: 1}


def test_duplicate_of_a_late_unique_job_is_recognized_between_two_parts() -> None:
    cluster = form("a", "b")
    jobs = owner_of(cluster).put("unique", 1, DELAY_MS + 1_000, params=PARAMS)
    _, successor, _ = stop_owner(cluster)
    assert successor.ask_and_wait(Enqueue("unique", [(cluster.new_id(), PARAMS)])) == Accepted(jobs, True)


@pytest.mark.release
def test_ordered_jobs_arrive_before_the_shard_is_served() -> None:
    cluster = form("a", "b")
    ordered = owner_of(cluster).put("ordered", 5, DELAY_MS + 1_000)
    _, successor, _ = stop_owner(cluster)
    assert all(successor.engine.status.shards.find_job(job) for job in ordered)
    cluster.run(DELAY_MS + 2_000)
    assert [item.run.job for item in cluster.runs_of(ordered)] == ordered


@pytest.mark.release
def test_at_most_once_jobs_arrive_in_the_step_that_completes_the_merge() -> None:
    cluster = form("a", "b")
    once = owner_of(cluster).put("once", 3, DELAY_MS - 1_000)
    _, successor, jobs = stop_owner(cluster)
    log = successor.engine.status.shards.delayed
    assert log is not None
    while log.arriving:
        assert not any(job in log.shard for job in once)
        cluster.run(1)
    assert run_counts(cluster, jobs + once) == Counter(jobs + once)
