"""A new cluster starts no job, and deduplicates none, while other local journals may have newer state."""

import pytest

from tests.support.engine_cluster import Cluster, T
from zhero._core.failover.awaited_journals import WAIT_MAX_MS
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.exports import BeginExport
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import CountJobs, Leave, LeaveResult, ListJobs, Refused
from zhero._model.schema.values import TaskSpec

ORDERED = TaskSpec("ordered", limits=(LimitSpec("ordered", running=1, in_order=True),))
LIMITED = TaskSpec("limited", limits=(LimitSpec("limited", running=1),))


def start(cluster, name, *seeds, **options):
    peer = cluster.start(name, *seeds, has_disk=True, **options)
    peer.run_duration_ms = 5
    peer.define(T, ORDERED, LIMITED)
    cluster.run(500)
    return peer


def test_founder_starts_jobs_only_when_the_local_journals_are_open():
    cluster = Cluster()
    founder = start(cluster, "a", awaits_local_journals=True)
    ordered, others = founder.put("ordered", 3), [*founder.put(T.name), *founder.put("limited")]
    cluster.run(2_000)
    assert not cluster.runs_of([*ordered, *others])
    assert len(founder.engine.status.shards.own.shard) + len(founder.engine.status.shards.delayed.shard) == 5

    founder.do(founder.engine.disk.handle_local_journals_open)
    cluster.run(500)
    assert [item.run.job for item in cluster.runs_of(ordered)] == ordered
    assert len(cluster.runs_of(others)) == 2


def test_founder_stops_waiting_for_a_journal_that_is_never_recovered():
    cluster = Cluster()
    jobs = start(cluster, "a", awaits_local_journals=True).put("ordered")
    cluster.run(WAIT_MAX_MS - 1_000)
    assert not cluster.runs_of(jobs)
    cluster.run(1_500)
    assert cluster.runs_of(jobs)


def test_node_that_joins_a_running_cluster_does_not_wait_when_it_becomes_the_owner():
    cluster = Cluster()
    founder = start(cluster, "a")
    cluster.run(WAIT_MAX_MS)
    successor = start(cluster, "b", "a", awaits_local_journals=True)
    founder.ask_and_wait(Leave(1_000))
    jobs = successor.put("ordered")
    cluster.run(2_000)
    assert [item.peer for item in cluster.runs_of(jobs)] == ["b"]


def test_node_that_joins_a_new_cluster_waits_too():
    cluster = Cluster()
    start(cluster, "a", awaits_local_journals=True)
    second = start(cluster, "b", "a", awaits_local_journals=True)
    jobs = second.put(T.name)
    cluster.run(2_000)
    assert not cluster.runs_of(jobs)

    second.do(second.engine.disk.handle_local_journals_open)
    cluster.run(500)
    assert cluster.runs_of(jobs)


def test_founder_that_stops_leaves_its_ready_jobs_in_its_journal():
    cluster = Cluster(Limits(keeps_ready_jobs=False))
    founder = start(cluster, "a", awaits_local_journals=True)
    jobs = founder.put(T.name)
    assert founder.ask_and_wait(Leave(60_000)) == LeaveResult(0)
    assert not cluster.runs_of(jobs)


@pytest.mark.parametrize("call", [ListJobs(), CountJobs(), BeginExport(1)])
def test_answer_about_all_jobs_waits_for_the_local_journals(call):
    cluster = Cluster()
    founder = start(cluster, "a", awaits_local_journals=True)
    ref = founder.ask(call)
    cluster.run(2_000)
    assert ref not in founder.replies

    founder.do(founder.engine.disk.handle_local_journals_open)
    cluster.run(500)
    assert not isinstance(founder.replies[ref], Refused)
