"""Randomized tests of deduplication while members die, leave and join: the newest arguments always run.

Each seed produces one scenario, which runs on engines with a reliable network.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from random import Random

import pytest

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster
from tests.support.seeds import seeds_by_tier
from zhero._model.codec.values import decode, encode
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.requests import Accepted, Enqueue, Leave
from zhero._model.schema.values import TaskSpec

TASKS = tuple(
    TaskSpec(policy, result_ttl_ms=3_600_000, unique=UniqueRule(("customer",), policy))
    for policy in ("keep", "replace", "again")
)
RUN_DURATION_MS = 200


@dataclass
class EnqueueCall:
    """One enqueue call. `number` increases from call to call."""

    task: str
    customer: int
    number: int
    peer: Peer
    ref: int


def live(cluster: Cluster) -> list[Peer]:
    return [peer for peer in cluster.peers.values() if peer.running]


def run_scenario(rng: Random) -> tuple[Cluster, list[EnqueueCall], dict[str, int]]:
    """Run a random scenario. Return the idle cluster, the enqueue calls, and the time at which each member stopped."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=RUN_DURATION_MS, specs=TASKS)
    calls: list[EnqueueCall] = []
    stopped_at_ms: dict[str, int] = {}
    for number in range(150):
        peer = rng.choice(live(cluster))
        task, customer = rng.choice(TASKS).name, rng.randint(1, 2)
        params = encode({"customer": customer, "number": number}, "params")
        call = Enqueue(task, [(cluster.new_id(), params)], delay_ms=rng.choice((0, 0, 100, 1_000)))
        calls.append(EnqueueCall(task, customer, number, peer, peer.ask(call)))
        cluster.run(rng.choice((5, 20, 300)))  # Make sure that the owner receives the calls in this order.
        if number % 50 == 25:
            gone = rng.choice(live(cluster))
            if rng.random() < 0.5:
                cluster.kill(gone.name)
            else:
                ref = gone.ask(Leave(5_000))
                cluster.until(lambda gone=gone, ref=ref: ref in gone.replies)
                gone.running = False
            stopped_at_ms[gone.name] = cluster.now_ms
        if number % 50 == 45:
            cluster.run(20_000)  # Let the replicas get in sync again.
            new = cluster.start(f"new-{number}", *[other.name for other in live(cluster)])
            new.run_duration_ms = RUN_DURATION_MS
            new.define(T, ONCE, ALL, *TASKS)
            cluster.run(5_000)
    cluster.run(60_000)
    return cluster, calls, stopped_at_ms


@pytest.mark.parametrize("seed", seeds_by_tier(range(4), quick=1, slow=1))
def test_deduplication_policies_work_correctly_during_repeated_failovers(seed: int) -> None:
    cluster, calls, stopped_at_ms = run_scenario(Random(seed))
    runs = [
        (item, decode(item.run.params))
        for item in cluster.started_runs
        if item.run.header.task in {spec.name for spec in TASKS}
    ]
    accepted = [(item, answer) for item in calls if isinstance(answer := item.peer.replies.get(item.ref), Accepted)]
    assert len(accepted) > 140
    for item, answer in accepted:
        (job,) = answer.jobs
        assert cluster.runs_of([job]), item
        run_numbers = [
            given["number"]
            for run, given in runs
            if (run.run.header.task, given["customer"]) == (item.task, item.customer)
        ]
        assert item.task == "keep" or max(run_numbers) >= item.number, item
    for peer in live(cluster):
        assert all(len(log.shard) == 0 for log in peer.engine.status.shards)
    assert len({job for _, answer in accepted for job in answer.jobs}) < len(accepted) * 0.9
    for customer in (1, 2):
        follow_up_runs = [
            item
            for item in cluster.started_runs
            if item.run.header.task == "again" and decode(item.run.params)["customer"] == customer
        ]
        assert len(follow_up_runs) > 10
        for earlier, later in pairwise(follow_up_runs):
            ended_ms = min(earlier.at_ms + RUN_DURATION_MS, stopped_at_ms.get(earlier.peer, 1 << 62))
            assert later.at_ms >= ended_ms, (earlier, later)
