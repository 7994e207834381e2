"""A budget for the function calls of the engines and the codec, for one job that runs on another node.

Time is virtual here, so the counts include the acks and writes that follow a start. With real sockets and threads their
order is random, and `integration/test_call_counts.py` cannot count them.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, defaultdict
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, form_cluster
from zhero.codec import frames as wire
from zhero.core.schema.requests import AwaitResult, JobResult

BASELINE = {
    "memory": {
        "call": 87,
        "process_pending": 320,
        "encode": 110,
        "decode": 242,
        "receive": 286,
        "handle_started": 8,
        "handle_finished": 15,
    },
    "journal": {
        "call": 88,
        "process_pending": 683,
        "encode": 127,
        "decode": 293,
        "receive": 312,
        "handle_persisted": 51,
        "handle_started": 8,
        "handle_finished": 15,
    },
}
"""The calls of both nodes by stage. A stage is one engine input, without the `process_pending` that follows it."""
STAGES = {
    **{
        f"Engine.{item}": item
        for item in ("call", "receive", "handle_persisted", "handle_started", "handle_finished", "process_pending")
    },
    "encode": "encode",
    "decode": "decode",
}


@pytest.mark.parametrize("storage", BASELINE)
def test_function_call_counts_stay_within_5_percent_of_the_baseline(storage, monkeypatch):
    cluster = form_cluster("a", "b", slots=0, disks=storage == "journal")
    primary, other = cluster.peers.values()
    other.do(partial(other.engine.set_capacity, 4))
    primary.engine.listening = other.engine.listening = False
    cluster.run(1_000)
    deliver, tag = Cluster.deliver, wire.cluster_tag("calls")
    monkeypatch.setattr(
        Cluster, "deliver", lambda *item: deliver(*item[:-1], wire.decode(wire.encode(item[-1], tag), tag))
    )
    jobs = []

    def count_call(frame, event, called):
        if event in ("call", "c_call"):
            name = frame.f_code.co_qualname if event == "call" else called.__name__
            while frame is not None and frame.f_code.co_qualname not in STAGES:
                frame = frame.f_back
            if frame is not None:
                jobs[-1][STAGES[frame.f_code.co_qualname]][name] += 1

    for _ in range(5):  # Take the minimum: the first job compiles classes, and heartbeats add to some jobs.
        jobs.append(defaultdict(Counter))
        sys.setprofile(count_call)
        try:
            assert isinstance(primary.ask_and_wait(AwaitResult(*primary.put("t"))), JobResult)
            cluster.run(100)
        finally:
            sys.setprofile(None)
    calls = {stage: min([item[stage] for item in jobs], key=Counter.total) for stage in jobs[-1]}
    assert calls.keys() == BASELINE[storage].keys()
    for stage, baseline in BASELINE[storage].items():
        count = calls[stage].total()
        assert count <= math.ceil(1.05 * baseline), (
            f"{stage}: {count} calls, baseline {baseline}: {calls[stage].most_common()}"
        )
