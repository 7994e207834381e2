"""A backup that returns after its shard was continued elsewhere keeps the jobs that only its replica has."""

from __future__ import annotations

from copy import deepcopy

import pytest

from tests.unit.engine_cluster import T, form_cluster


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
