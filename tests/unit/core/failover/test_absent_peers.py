"""A node that restarts without its former peers does not start the at-most-once jobs that they may have run."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import ONCE, Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.events import AtMostOnceJobsHeld
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import JOIN_TIMEOUT_MS, Limits
from zhero._model.schema.requests import ClusterStatus, GetStatus, RetryFailedJob

HOUR_MS = 3_600_000


def start(cluster: Cluster, name: str, *seeds: str, slots: int, has_disk: bool) -> Peer:
    peer = cluster.start(name, *seeds, slots=slots, has_disk=has_disk)
    peer.run_duration_ms = 5
    peer.define(T, ONCE)
    cluster.until(lambda: peer.engine.status.has_joined)
    return peer


def restart_with_workers(cluster: Cluster, name: str, *seeds: str) -> Peer:
    peer = cluster.restart(name, *seeds)
    peer.run_duration_ms = 5
    peer.define(T, ONCE)
    peer.do(partial(peer.engine.executor.set_capacity, 4))
    return peer


def store_with_jobs(*, web_has_disk: bool) -> tuple[Cluster, list[JobId], list[JobId]]:
    """Return a store and a web node, an at-most-once job and an ordinary job that are due in two seconds."""
    cluster = Cluster(Limits(join_timeout_ms=JOIN_TIMEOUT_MS))
    store = start(cluster, "store", slots=0, has_disk=True)
    start(cluster, "web", "store", slots=4, has_disk=web_has_disk)
    cluster.run(5_000)
    once, ordinary = store.put("once", 1, 2_000), store.put("t", 1, 2_000)
    store.put("once", 1, HOUR_MS)
    cluster.run(100)
    return cluster, once, ordinary


def test_job_that_a_vanished_peer_has_run_is_held() -> None:
    cluster, once, ordinary = store_with_jobs(web_has_disk=False)
    later = cluster.peers["store"].put("once", 1, 12_000)  # It becomes due while the restarted store waits.
    cluster.run(100)
    cluster.kill("store")
    cluster.run(10_000)
    assert len(cluster.runs_of(once)) == 1
    cluster.kill("web")
    store = restart_with_workers(cluster, "store", "web")
    cluster.run(60_000)
    assert (len(cluster.runs_of(once)), len(cluster.runs_of(ordinary))) == (1, 2)
    assert not cluster.runs_of(later)  # The peer might only be cut off, and run the job itself.
    assert store.events_of(AtMostOnceJobsHeld) == [AtMostOnceJobsHeld(3)]
    status = store.ask_and_wait(GetStatus())
    assert isinstance(status, ClusterStatus)
    assert status.held == 3
    store.ask_and_wait(RetryFailedJob(once[0]))
    cluster.run(1_000)
    assert len(cluster.runs_of(once)) == 2


def test_nothing_is_held_if_all_former_peers_return() -> None:
    cluster, once, _ = store_with_jobs(web_has_disk=True)
    for peer in cluster.peers.values():
        peer.running = False
    cluster.run(10_000)
    store = restart_with_workers(cluster, "store", "web")
    restart_with_workers(cluster, "web", "store")
    cluster.run(60_000)
    assert (len(cluster.runs_of(once)), store.events_of(AtMostOnceJobsHeld)) == (1, [])


@pytest.mark.parametrize("is_peer_running", variants([True, False], in_ci=[True]))
def test_without_join_jobs_are_held_only_if_a_local_process_does_not_answer(is_peer_running: bool) -> None:
    cluster = form_cluster("a", "b", disks=True)
    a, b = cluster.peers.values()
    jobs = a.put("once", 3, 2_000)
    cluster.run(100)
    cluster.kill("a")
    if is_peer_running:
        cluster.until(lambda: len(cluster.runs_of(jobs)) == 3)
    b.stopped, b.running = True, is_peer_running
    cluster.run(3_000)
    cluster.peers["old a"] = cluster.peers.pop("a")
    a = cluster.start("a", *["b"] * is_peer_running, disk=a.disk, has_older_local_node=is_peer_running)
    a.engine.disk.await_local_journals()
    a.run_duration_ms = 5
    a.define(T, ONCE)
    cluster.run(30_000)
    assert a.events_of(AtMostOnceJobsHeld) == [AtMostOnceJobsHeld(3)] * is_peer_running
    b.stopped = False
    cluster.run(60_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs
    assert not a.ask_and_wait(GetStatus()).held


def test_hold_ends_when_no_journal_on_the_host_is_left_to_recover() -> None:
    cluster = form_cluster("a", "b", disks=True)
    jobs = cluster.peers["a"].put("once", 3, 2_000)
    cluster.run(100)
    for peer in cluster.peers.values():
        peer.running = False
    a = restart_with_workers(cluster, "a")
    cluster.run(30_000)
    assert not cluster.runs_of(jobs)
    a.do(a.engine.disk.handle_local_journals_open)
    cluster.run(1_000)
    assert len(cluster.runs_of(jobs)) == 3
