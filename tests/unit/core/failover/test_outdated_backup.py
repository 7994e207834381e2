"""The primary dies while it is replacing a silent backup, whose replica and list of backups are out of date."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from tests.support.engine_cluster import TICK, form_cluster
from zhero._model.schema.events import TakeoverCompleted
from zhero._model.schema.messages import BackupList


def backups_of(cluster, primary, name):
    """Return the peers in the last list of backups that the primary has sent for its shard of this kind."""
    lists = [item for item in cluster.sent(BackupList) if item.shard_id[:2] == (name, primary.incarnation)]
    return [peer for peer in cluster.peers.values() if peer.incarnation in lists[-1].backups]


def test_only_one_of_two_backups_that_do_not_know_each_other_takes_over():
    cluster = form_cluster("a", "b", "c", slots=0)
    a, b, c = cluster.peers.values()
    jobs = a.put("t", 2)
    cluster.run(100)
    (old,) = backups_of(cluster, a, "own")
    cluster.cut("a", old.name, both=False)
    jobs += a.put("t", 2)
    cluster.until(lambda: len(backups_of(cluster, a, "own")) == 2)
    cluster.run(10)
    cluster.latency_ms = 20
    cluster.heal()
    cluster.kill("a")
    for peer in (b, c):
        peer.do(partial(peer.engine.executor.set_capacity, 4))
    cluster.run(10_000)
    assert [len(peer.events_of(TakeoverCompleted)) for peer in (old, b if old is c else c)] == [0, 1]
    assert len(cluster.runs_of(jobs)) == 4


def test_scheduled_run_that_only_its_worker_knows_is_not_created_again():
    cluster = form_cluster("a", "b", "c", "d", slots=0, run_duration_ms=20_000)
    a = cluster.peers["a"]
    for peer in cluster.peers.values():
        peer.define(replace(TICK, frequency_ms=500))
    cluster.run(100)
    (old,) = backups_of(cluster, a, "delayed")
    cluster.cut("a", old.name, both=False)
    cluster.until(lambda: len(backups_of(cluster, a, "delayed")) == 2)
    (new,) = {*backups_of(cluster, a, "delayed")} - {old}
    (worker,) = {*cluster.peers.values()} - {a, old, new}
    worker.do(partial(worker.engine.executor.set_capacity, 1))
    cluster.until(lambda: bool(worker.runs))
    cluster.heal()
    cluster.kill("a")
    cluster.kill(new.name)
    cluster.run(30_000)
    first = worker.runs[0].number
    assert [run.number for run in worker.runs] == [first, first + 1]
