"""A backup that returns after its shard was continued elsewhere keeps the jobs that only its replica has."""

from __future__ import annotations

from copy import deepcopy

import pytest

from tests.unit.engine_cluster import T, form_cluster
from zhero.core.schema.messages import Frame, ShardMoved


@pytest.mark.parametrize("delay_ms", [0, 2_000], ids=["local queue", "delayed queue"])
def test_jobs_that_only_a_returning_backup_has_run_once(delay_ms: int) -> None:
    cluster = form_cluster("a", "b", disks=True, slots=0)
    primary = cluster.peers["a"]
    journaled = primary.put("t", 3, delay_ms)
    cluster.run(100)
    incomplete_disk = deepcopy(primary.disk)
    only_replicated = primary.put("t", 3, delay_ms)
    cluster.run(100)
    primary.running = cluster.peers["b"].running = False
    primary.disk = incomplete_disk  # A power failure has destroyed the end of the journal.
    for name, seeds in (("a", ()), ("b", ("a",))):
        peer = cluster.restart(name, *seeds)
        peer.run_duration_ms = 5
        peer.define(T)
        cluster.run(70_000)
    jobs = journaled + only_replicated
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs
    assert peer.engine.is_stable


@pytest.mark.parametrize("is_primary_dead", [True, False])
def test_takeover_from_a_stale_replica_loses_no_job_of_the_current_backup(is_primary_dead: bool) -> None:
    cluster = form_cluster("a", "b", "c", slots=0)
    primary = cluster.peers["a"]
    jobs = primary.put("t", 3)
    cluster.run(100)
    own = primary.engine.shards.own
    (backup,) = [peer for peer in cluster.peers.values() if peer.incarnation in own.backups]
    (stale,) = [peer for peer in cluster.peers.values() if peer not in (primary, backup)]
    primary.stopped = is_primary_dead  # The backup does not notice this for several seconds.
    # A former backup that was cut off announces that it has taken the shard over, without any of these jobs.
    moved = ShardMoved(own.id, stale.engine.shards.own.id)
    cluster.deliver(stale, backup.endpoint, Frame(stale.incarnation, backup.incarnation, [moved]))
    cluster.run(30_000)
    live = [peer for peer in cluster.peers.values() if not peer.stopped]
    assert [sum(peer.engine.shards.find_job(job) is not None for peer in live) for job in jobs] == [1, 1, 1]


@pytest.mark.parametrize("delay_ms", [0, 600_000], ids=["local queue", "delayed queue"])
@pytest.mark.parametrize("is_primary_dead", [True, False])
def test_backup_that_rejoins_keeps_the_only_copy(is_primary_dead: bool, delay_ms: int) -> None:
    cluster = form_cluster("a", "b", slots=0)
    primary, backup = cluster.peers.values()
    jobs = primary.put("t", 3, delay_ms)
    cluster.run(100)
    for name in "cde":
        cluster.start(name, "a", slots=0).define(T)
    cluster.run(5_000)
    for inside in "ab":
        for outside in "cde":
            cluster.cut(inside, outside)
    cluster.run(60_000)
    incarnation = backup.incarnation
    cluster.heal()
    for outside in "cde":
        cluster.cut("a", outside)
    cluster.until(lambda: backup.incarnation != incarnation, 60_000)
    primary.stopped = is_primary_dead
    cluster.heal()
    cluster.run(60_000)
    live = [peer for peer in cluster.peers.values() if not peer.stopped]
    assert [sum(peer.engine.shards.find_job(job) is not None for peer in live) for job in jobs] == [1, 1, 1]
    assert all(peer.engine.is_stable for peer in live)
