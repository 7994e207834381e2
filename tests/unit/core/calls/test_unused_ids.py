"""Tests of the owner's check of unused custom ids."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._model.schema.ids import keyed_id
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, ActionResult, AreIdsUnused, Enqueue

USED, UNUSED = keyed_id("t", "used"), keyed_id("t", "unused")


def test_id_counts_as_used_on_every_node_while_its_job_runs_and_afterwards() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=1_000)
    assert isinstance(cluster.peers["b"].ask_and_wait(Enqueue("t", [(USED, NO_PARAMS)], keyed=True)), Accepted)
    for _ in "running", "finished":
        for peer in cluster.peers.values():
            assert peer.ask_and_wait(AreIdsUnused([UNUSED])) == ActionResult(True)
            assert peer.ask_and_wait(AreIdsUnused([UNUSED, USED])) == ActionResult(False)
        cluster.run(5_000)


@pytest.mark.parametrize("asked_after_ms", variants([0, 50, 300, 1_000, 3_000], in_ci=[300]))
def test_used_id_is_never_reported_as_unused_during_a_failover(asked_after_ms) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    (owner,) = [name for name, peer in cluster.peers.items() if peer.is_owner]
    others = [peer for name, peer in cluster.peers.items() if name != owner]
    others[0].ask_and_wait(Enqueue("t", [(USED, NO_PARAMS)], keyed=True))
    cluster.kill(owner)
    cluster.run(asked_after_ms)
    refs = [peer.ask(AreIdsUnused([USED])) for peer in others]
    cluster.run(30_000)
    assert ActionResult(True) not in [peer.replies[ref] for peer, ref in zip(others, refs, strict=True)]
