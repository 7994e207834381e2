"""A job's wait counts from the time at which it last became due."""

from __future__ import annotations

from functools import partial
from typing import Any

from tests.support.engine_cluster import Peer, form_cluster
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue, GetStats, WakeJob


def test_wait_counts_from_the_wake_call() -> None:
    cluster = form_cluster("a", slots=0)
    a: Peer = cluster.peers["a"]
    a.ask(Enqueue("t", [(JobId(1), NO_PARAMS)], delay_ms=3_600_000))
    cluster.run(20_000)
    a.ask(WakeJob(JobId(1)))
    cluster.run(300)
    a.do(partial(a.engine.executor.set_capacity, 1))
    cluster.run(100)
    stats: Any = a.ask_and_wait(GetStats(per_member=True))
    total_ms, *counts = stats.members[0].waits["t"]
    assert sum(counts) == 1
    assert 300 <= total_ms < 400
