"""A node verifies its shards while its peers are still in contact with it, because of an outdated report."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._model.schema.gossip import MemberUpdate, MemberUpdates
from zhero._model.schema.members import MemberState
from zhero._model.schema.messages import Frame, ShardMoved
from zhero._model.schema.values import SUCCEEDED, Disposition, RunReport


def report_death(peer, sender):
    """Make `peer` rejoin, as if a third node had declared it dead."""
    death = MemberUpdates([MemberUpdate(peer.engine.status.me, MemberState.DEAD, 0, 2)])
    peer.do(partial(peer.engine.receive, Frame(sender.incarnation, peer.incarnation, [death])))
    assert peer.incarnation.rejoin_count == 1


@pytest.mark.parametrize("has_started", variants([True, False], in_ci=[True]))
def test_rejoin_stops_a_job_only_if_the_executor_has_not_started_it(has_started):
    cluster = form_cluster("a", "b", "c", run_duration_ms=None, slots=0)
    a, b, c = cluster.peers.values()
    b.do(partial(b.engine.executor.set_capacity, 1))
    cluster.run(1_000)
    (job,) = a.put("t")
    cluster.until(lambda: bool(b.runs))
    # Under load, the driver passes the start to the engine a few milliseconds late.
    b.engine.executor.set_unreported_source(lambda: {job} if has_started else set())
    report_death(b, c)
    b.do(partial(b.engine.executor.handle_started, [job] if has_started else []))
    cluster.run(1_000)
    b.do(partial(b.engine.executor.handle_finished, [RunReport(job, 1, Disposition.DONE, SUCCEEDED)]))
    cluster.run(15_000)
    assert [run.attempt for run in b.runs] == ([1] if has_started else [1, 2])


def test_backup_keeps_its_replica_until_a_rejoined_primary_has_resumed_the_shard():
    cluster = form_cluster("a", "b", run_duration_ms=5, slots=0)
    a, b = cluster.peers.values()
    jobs = b.put("t", 3)
    cluster.run(1_000)
    cluster.cut("a", "b", both=False)  # The reply to the recovery query does not arrive.
    report_death(b, a)
    cluster.run(20)
    cluster.kill("b")
    a.do(partial(a.engine.executor.set_capacity, 3))
    cluster.run(15_000)
    assert cluster.runs_by_peer(jobs) == {"a": 3}


def test_late_report_of_a_takeover_by_a_dead_node_repeats_no_job():
    cluster = form_cluster("a", "b", "c", run_duration_ms=1_000, slots=0)
    dead = cluster.peers["c"]
    dead_shard = dead.engine.status.shards.own.id
    (job,) = dead.put("t")
    cluster.run(100)
    cluster.kill("c")
    cluster.run(3_000)
    primary, other = sorted(
        list(cluster.peers.values())[:2], key=lambda peer: job not in peer.engine.status.shards.own.shard
    )
    late, deliver = [ShardMoved(primary.engine.status.shards.own.id, dead_shard, more=True)], cluster.deliver

    def deliver_late_report(sender, endpoint, frame):
        if sender is other and frame.reliable and late and primary.runs:
            frame = replace(frame, reliable=[late.pop(), *frame.reliable[1:]])
        deliver(sender, endpoint, frame)

    cluster.deliver = deliver_late_report
    primary.do(partial(primary.engine.executor.set_capacity, 1))
    cluster.run(20_000)
    assert not late
    assert len(cluster.runs_of([job])) == 1
