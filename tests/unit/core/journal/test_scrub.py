"""Tests of the scrub in the engine: the segments are rewritten in parts, and a scrub stays due until it completes."""

import pickle

import pytest

from tests.support.engine_cluster import Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.engine.recovery import rebuild_shard
from zhero._model.rules.erasures import Erasures
from zhero._model.schema.journal import DiskFault, DiskUsage
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import CancelJob

MARKER = b"secret of a tenant"


def scrub(peer: Peer) -> list[bool]:
    """Request a scrub, and return the list that receives its result."""
    results: list[bool] = []
    peer.engine._parts.journal.scrub(Erasures(), results.append)  # pyright: ignore[reportPrivateUsage]
    peer.do(peer.engine.process_pending)
    return results


def is_due(peer: Peer) -> bool:
    return peer.engine._parts.journal.is_scrub_due  # pyright: ignore[reportPrivateUsage]


def stored_bytes(peer: Peer) -> bytes:
    assert peer.disk is not None
    peer.disk.sync()
    return pickle.dumps(peer.disk)


def test_scrub_removes_cancelled_jobs_from_all_segments_and_keeps_the_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._core.journal.scrub.PART_BYTES", 1_000)
    cluster = form_cluster("a", "b", run_duration_ms=1, disks=True)
    a, b = cluster.peers.values()
    finished = a.put("t", 50)
    assert a.outcomes(finished) == {"succeeded": 50}
    waiting, [job] = a.put("t", 500, delay_ms=600_000), a.put("t", delay_ms=600_000, params=MARKER)
    cluster.run(100)
    for _ in range(2):  # First the job is in a chunk, and then only its removal is in the log.
        assert all(MARKER in stored_bytes(peer) for peer in (a, b))
        results = scrub(a), scrub(b)
        waiting += a.put("t", 10, delay_ms=600_000)
        cluster.until(lambda: results == ([True], [True]))  # noqa: B023
        a.ask_and_wait(CancelJob(job))
    for peer in (a, b):
        assert peer.disk is not None
        assert MARKER not in stored_bytes(peer)
        assert not is_due(peer)
        shards = [rebuild_shard(segment, Limits()) for segment in peer.disk.read().segments]
        assert {job for shard in shards for job in shard.jobs.live()} == set(waiting)
        assert all(any(shard.results.outcome(job) for shard in shards) for job in finished)


def test_requests_during_a_scrub_share_the_next_one() -> None:
    cluster = form_cluster("a", disks=True)
    first, second, third = (scrub(cluster.peers["a"]) for _ in range(3))
    cluster.until(lambda: bool(first))
    assert (first, second, third, is_due(cluster.peers["a"])) == ([True], [], [], True)
    cluster.until(lambda: bool(second))
    assert (second, third, is_due(cluster.peers["a"])) == ([True], [True], False)


def test_node_without_a_journal_scrubs_too() -> None:
    cluster = form_cluster("a")
    results = scrub(cluster.peers["a"])
    cluster.until(lambda: results == [True])


def test_unfinished_scrub_is_due_after_each_restart_until_one_completes() -> None:
    cluster = form_cluster("a", disks=True)
    peer = cluster.peers["a"]
    results = scrub(peer)
    cluster.run(peer.write_duration_ms)
    assert results == []
    for _ in range(2):
        peer.running = False
        peer = cluster.restart("a")
        peer.define(T)
        cluster.run(10)
        assert is_due(peer)
    cluster.until(lambda: not is_due(peer))
    cluster.run(100)
    assert peer.disk is not None
    assert not peer.disk.read().metadata.is_scrub_due


@pytest.mark.parametrize("is_full", variants([False, True], in_ci=[True]))
def test_scrub_that_the_disk_prevents_fails_and_is_repeated(is_full: bool) -> None:
    cluster = form_cluster("a", disks=True)
    peer, disk = cluster.peers["a"], cluster.peers["a"].engine.disk
    peer.put("t", 2, delay_ms=600_000, params=bytes(1_000_000))
    [job] = peer.put("t", delay_ms=600_000, params=MARKER)
    peer.ask_and_wait(CancelJob(job))
    if is_full:
        peer.do(lambda now_ms: disk.handle_disk_usage(DiskUsage(1_000, 0), now_ms))
    else:
        peer.do(lambda now_ms: disk.handle_persist_failed(DiskFault.FAILED, "no good", now_ms))
    results = scrub(peer)
    cluster.run(5_000)
    assert (results, is_due(peer)) == ([False], True)
    peer.do(lambda now_ms: disk.handle_disk_usage(DiskUsage(), now_ms) if is_full else disk.rewrite_journal(now_ms))
    cluster.until(lambda: not is_due(peer))
    assert results == [False]
    assert MARKER not in stored_bytes(peer)
