"""Assignments that wait for a preload when their worker or their primary departs."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._model.codec import values as codec
from zhero._model.schema.limits import LARGE_BYTES
from zhero._model.schema.requests import Leave

PARAMS = codec.encode({"data": bytes(LARGE_BYTES)}, "params")


@pytest.mark.parametrize("task", variants(["t", "once"], in_ci=["t"]))
@pytest.mark.parametrize("event", variants(["worker leaves", "worker dies", "primary leaves"], in_ci=["worker leaves"]))
def test_job_that_waits_for_its_preload_uses_no_attempt(task: str, event: str) -> None:
    cluster = form_cluster("a", "b")
    primary, worker = cluster.peers.values()
    primary.do(partial(primary.engine.executor.set_capacity, 0))
    cluster.run(1_100)
    jobs = primary.put(task, params=PARAMS)
    cluster.run(100)  # The peers of this cluster never complete a preload.
    assert primary.engine.status.shards.own.shard.jobs.assigned_counts == {worker.incarnation: 1}
    departing, survivor = (primary, worker) if event == "primary leaves" else (worker, primary)
    if event != "worker dies":
        departing.ask_and_wait(Leave(5_000))
    cluster.kill(departing.name)
    survivor.do(partial(survivor.engine.executor.set_capacity, 1))
    assert survivor.outcomes(jobs) == {"succeeded": 1}
    assert [started.run.attempt for started in cluster.runs_of(jobs)] == [1]
