"""A cancellation that is repeated after a failover reports its own effect."""

from __future__ import annotations

from tests.support.engine_cluster import form_cluster
from zhero._model.schema.requests import ActionResult, CancelJob


def test_cancel_succeeds_if_the_primary_dies_before_it_answers():
    cluster = form_cluster("a", "b", slots=0)
    primary, caller = cluster.peers.values()
    (job,) = primary.put("t")
    cluster.run(100)
    caller.ask(CancelJob(job))
    replica = caller.engine.status.replicas.get(primary.engine.status.shards.own.id)
    while job in replica.shard:
        cluster.run(1)
    assert caller.answer is None
    cluster.kill("a")
    cluster.until(lambda: caller.answer is not None, 30_000)
    assert caller.answer == ActionResult(True)
    assert caller.ask_and_wait(CancelJob(job)) == ActionResult(False)


def test_repeated_cancel_of_a_job_that_has_succeeded_fails():
    cluster = form_cluster("a", "b")
    primary, caller = cluster.peers.values()
    (job,) = primary.put("t")
    assert primary.outcomes([job]) == {"succeeded": 1}
    assert caller.ask_and_wait(CancelJob(job, is_resent=True)) == ActionResult(False)
