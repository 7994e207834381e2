"""A request for a result finds its job while the job's shard moves between two members."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.pods import backups_of
from tests.support.seeds import variants
from zhero._model.schema.requests import AwaitResult, CancelJob, JobResult, Leave


def test_result_is_found_if_the_successor_is_asked_before_the_handoff_and_the_source_after_it() -> None:
    cluster = form_cluster("a", "b", "c")
    source = cluster.peers["b"]
    for peer in cluster.peers.values():
        peer.run_duration_ms = 1
    (job,) = source.put("t")
    cluster.run(10_000)
    (successor,) = [cluster.peers[name] for name in backups_of(source)]
    (caller,) = [peer for peer in cluster.peers.values() if peer not in (source, successor)]
    for peer in (successor, caller):
        peer.do(partial(peer.engine.executor.set_capacity, 0))
    source.run_duration_ms = 20_000  # This job keeps the source in the cluster after its handoff.
    source.put("t")
    cluster.run(1_000)
    cluster.cut(caller.name, source.name, both=False)
    ref = caller.ask(AwaitResult(job))
    cluster.run(20)
    source.ask(Leave(25_000))
    cluster.run(200)
    cluster.heal()
    cluster.until(lambda: ref in caller.replies)
    assert isinstance(caller.replies[ref], JobResult)


@pytest.mark.parametrize("is_local", variants([True, False], in_ci=[True]), ids=["on the source", "on another member"])
def test_result_is_found_if_its_shard_is_handed_off_while_the_request_waits_for_a_commit(is_local) -> None:
    cluster = form_cluster("a", "b", "c", disks=True)
    source = cluster.peers["b"]
    caller = source if is_local else cluster.peers["c"]
    source.run_duration_ms = 20_000  # This job keeps the source in the cluster after its handoff.
    source.put("all")
    cluster.run(1_000)
    source.write_duration_ms = 200
    (job,) = source.put("t")
    source.ask(CancelJob(job))  # The commit of this outcome waits for the journal.
    ref = caller.ask(AwaitResult(job))
    cluster.run(5)
    assert ref not in caller.replies
    source.ask(Leave(25_000))
    cluster.until(lambda: ref in caller.replies)
    assert isinstance(caller.replies[ref], JobResult)
