"""Tests of the merge of a stopped cluster's journals."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import permutations
from pathlib import Path

import pytest

from tests.support.engine_cluster import Peer, T, form_cluster, owner_of
from tests.support.exports import earlier_cluster, export, load, other_than_owner
from zhero._api.exports.contents import Contents, no_progress
from zhero._api.exports.from_journals import merge_journals
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.entries import Put
from zhero._model.schema.exports import CommitRestore
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Call, CancelJob, PauseJobs
from zhero._model.schema.values import TaskSpec
from zhero._runtime.storage.journal.offline import StoredJournal
from zhero._system.errors import DataDirInvalid

CALL = TaskSpec("call")


def journal_of(peer: Peer) -> StoredJournal:
    assert peer.disk is not None
    return StoredJournal(Path(peer.name), peer.disk.node, "test", peer.disk.recover(), [])


def merged(peers: Iterable[Peer]) -> Contents:
    journals = [journal_of(peer) for peer in peers]
    return merge_journals(journals, 0, no_progress, salvage=False).contents()


def test_any_two_of_three_journals_have_each_job_once() -> None:
    cluster = form_cluster("a", "b", "c", slots=0, disks=True)
    cluster.peers["a"].ask_and_wait(PauseJobs("t"))
    jobs = {job for peer in cluster.peers.values() for delay_ms in (0, 900_000) for job in peer.put("t", 5, delay_ms)}
    cluster.run(100)
    for peers in (*permutations(cluster.peers.values()), *permutations(cluster.peers.values(), 2)):
        contents = merged(peers)
        assert contents.jobs.keys() == jobs
        assert ([pause.task for pause in contents.pauses], contents.warnings) == (["t"], [])


def test_missing_shards_are_reported() -> None:
    cluster = form_cluster("a", "b", "c", disks=True)
    warnings = [warning for peer in cluster.peers.values() for warning in merged([peer]).warnings]
    assert sum("no copy of the delayed queue" in warning for warning in warnings) == 1
    assert any("no copy of the ready jobs of 1 of" in warning for warning in warnings)


@pytest.mark.parametrize("has_origins", [True, False])
def test_old_journal_brings_back_no_job_that_has_finished_or_was_cancelled(has_origins: bool) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=2_000, disks=True)
    old = owner_of(cluster)
    old.put("t", 30)
    cancelled, kept = old.put("t", 2, 900_000)
    cluster.run(100)
    cluster.kill(old.name)
    cluster.run(10_000)
    other_than_owner(cluster).ask_and_wait(CancelJob(cancelled))
    cluster.run(120_000)
    for peers in permutations(cluster.peers.values()):
        journals = [journal_of(peer) for peer in peers]
        for segment in [segment for journal in journals for segment in journal.contents.segments if not has_origins]:
            segment.contents.origins, segment.contents.results, segment.contents.tombstones = [], [], []
            for entry in segment.entries:
                if isinstance(entry, Put):
                    entry.log_id = 0
        assert merge_journals(journals, 0, no_progress, salvage=False).contents().jobs.keys() == {kept}


def test_jobs_from_both_sides_of_a_partition_are_kept() -> None:
    cluster = form_cluster("a", "b", slots=0, disks=True)
    jobs = set(cluster.peers["a"].put("t", 3))
    cluster.run(100)
    cluster.cut("a", "b")
    cluster.run(40_000)
    jobs.update(
        job for peer in cluster.peers.values() for delay_ms in (0, 900_000) for job in peer.put("t", 2, delay_ms)
    )
    cluster.run(100)
    for peers in permutations(cluster.peers.values()):
        assert merged(peers).jobs.keys() == jobs


@pytest.mark.parametrize("after_ms", range(0, 20, 2))
def test_jobs_that_were_moving_to_the_owner_are_kept(after_ms: int) -> None:
    cluster = form_cluster("a", "b", "c", slots=0, specs=(CALL,), disks=True)
    jobs = {job for peer in cluster.peers.values() for job in peer.put("call", 5)}
    cluster.run(100)
    for peer in cluster.peers.values():
        peer.define(T, TaskSpec("call", limits=(LimitSpec("call()", running=1),)))
    cluster.run(after_ms)
    assert merged(cluster.peers.values()).jobs.keys() == jobs


@pytest.mark.parametrize("after_ms", [0, 3, 6])
def test_import_that_was_in_progress_is_complete_or_absent(after_ms: int) -> None:
    source = earlier_cluster("x").peers["x"]
    jobs = set(source.put("t", 40))
    cluster = form_cluster("a", slots=0, disks=True, limits=Limits())
    peer = cluster.peers["a"]

    def stop(call: Call) -> None:
        if isinstance(call, CommitRestore):
            peer.ask(call)
            cluster.run(after_ms)
            raise InterruptedError

    with suppress(InterruptedError):
        load(peer, export(source), stop)
    assert peer.engine.status.shards.jobs_count < len(jobs)
    assert merged([peer]).jobs.keys() == (jobs if after_ms else set())


def test_damaged_journal_is_used_only_on_request() -> None:
    peer = form_cluster("a", slots=0, disks=True).peers["a"]
    jobs = set(peer.put("t", 3))
    peer.cluster.run(100)
    journal = journal_of(peer)
    journal.damage.append("checksum mismatch in entries")
    for segment in journal.contents.segments:
        segment.is_damaged = True
    with pytest.raises(DataDirInvalid, match=r"checksum mismatch.*--salvage"):
        merge_journals([journal], 0, no_progress, salvage=False)
    contents = merge_journals([journal], 0, no_progress, salvage=True).contents()
    assert contents.jobs.keys() == jobs
    assert "is damaged" in contents.warnings[0]
