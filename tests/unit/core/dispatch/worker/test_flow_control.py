"""Tests of flow control: a worker's slots do not stay idle while a primary has jobs for them."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster, Peer, T
from tests.support.seeds import variants
from zhero._model.schema.messages import ReturnJobs

SLOTS, RUN_MS, LATENCY_MS = 8, 50, 100
CYCLE_MS = RUN_MS + 2 * LATENCY_MS
"""The time from the start of a job until its slot can start the next job of a remote primary."""


def full_worker(primary_count: int, *, stagger_ms: int = 0) -> tuple[Cluster, list[Peer], Peer]:
    """Return primaries without slots, and a distant worker whose own jobs occupy all its slots for a second."""
    cluster = Cluster()
    for number in range(primary_count + 1):
        cluster.start(f"n{number}", *cluster.peers, slots=SLOTS if number == primary_count else 0).define(T)
        cluster.run(100)
    cluster.run(8_000)
    *primaries, worker = cluster.peers.values()
    cluster.latency_ms, worker.run_duration_ms = LATENCY_MS, 1_000
    for _ in range(SLOTS):
        worker.put("t")
        cluster.run(stagger_ms)
    cluster.until(lambda: len(worker.executing) == SLOTS)
    worker.run_duration_ms = RUN_MS
    return cluster, primaries, worker


@pytest.mark.parametrize("stagger_ms", variants([0, 7], in_ci=[7]), ids=["freed together", "freed one by one"])
def test_worker_that_was_full_refills_every_slot_in_each_round_trip(stagger_ms: int) -> None:
    cluster, (primary,), _ = full_worker(1, stagger_ms=stagger_ms)
    jobs = primary.put("t", 200)
    cluster.run(1_000 + 10 * CYCLE_MS)
    assert len(cluster.runs_of(jobs)) >= 9 * SLOTS
    assert sum(len(message.jobs) for message in cluster.sent(ReturnJobs)) == SLOTS  # only the first attempt


def test_slots_that_do_not_divide_evenly_between_primaries_are_all_used() -> None:
    cluster, primaries, _ = full_worker(3)
    backlogs = [primary.put("t", 100) for primary in primaries]
    cluster.run(1_000 + 10 * CYCLE_MS)
    counts = [len(cluster.runs_of(jobs)) for jobs in backlogs]
    assert sum(counts) >= 9 * SLOTS
    assert max(counts) - min(counts) <= 2, counts


@pytest.mark.release
def test_blocked_primary_keeps_only_one_of_the_offered_slots() -> None:
    cluster, (primary, _), worker = full_worker(2)
    waiting = primary.put("t", 100)
    cluster.run(500)
    primary.blocked_since_ms = cluster.now_ms
    cluster.run(3_000)
    worker.run_duration_ms = 1_000
    worker.put("t", SLOTS)
    cluster.until(lambda: len(worker.executing) == SLOTS - 1, 900)
    primary.blocked_since_ms, worker.run_duration_ms = None, RUN_MS
    cluster.until(lambda: len(cluster.runs_of(waiting)) == 100)
    assert not cluster.repeated_jobs(waiting)
