"""Randomized tests of deduplication while members die, leave and join: the newest arguments always run.

Each seed produces one scenario, which runs on engines with a reliable network.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from random import Random

import pytest

from tests.unit.cluster import ALL, ONCE, Cluster, Peer, T, formed
from zhero.codec.values import decode, encode
from zhero.core.schema.requests import Accepted, Enqueue, Leave
from zhero.core.schema.values import TaskSpec, UniqueRule

TASKS = tuple(
    TaskSpec(then, result_ttl_ms=3_600_000, unique=UniqueRule(("customer",), then))
    for then in ("keep", "replace", "again")
)
WORKS_MS = 200


@dataclass
class Asked:
    """One enqueue call. `number` increases from call to call."""

    task: str
    customer: int
    number: int
    peer: Peer
    ref: int


def live(cluster: Cluster) -> list[Peer]:
    return [peer for peer in cluster.peers.values() if peer.running]


def tell_story(rng: Random) -> tuple[Cluster, list[Asked], dict[str, int]]:
    """Run a random scenario. Return the idle cluster, the enqueue calls, and the time at which each member stopped."""
    cluster = formed("a", "b", "c", works_ms=WORKS_MS, specs=TASKS)
    asked: list[Asked] = []
    over: dict[str, int] = {}
    for number in range(150):
        peer = rng.choice(live(cluster))
        task, customer = rng.choice(TASKS).name, rng.randint(1, 2)
        params = encode({"customer": customer, "number": number}, "params")
        call = Enqueue(task, [(cluster.new_id(), params)], delay_ms=rng.choice((0, 0, 100, 1_000)))
        asked.append(Asked(task, customer, number, peer, peer.ask(call)))
        cluster.run(rng.choice((5, 20, 300)))  # Make sure that the owner receives the calls in this order.
        if number % 50 == 25:
            gone = rng.choice(live(cluster))
            if rng.random() < 0.5:
                cluster.kill(gone.name)
            else:
                ref = gone.ask(Leave(5_000))
                cluster.until(lambda gone=gone, ref=ref: ref in gone.replies)
                gone.running = False
            over[gone.name] = cluster.now_ms
        if number % 50 == 45:
            cluster.run(20_000)  # Let the replicas get in sync again.
            new = cluster.start(f"new-{number}", *[other.name for other in live(cluster)])
            new.works_ms = WORKS_MS
            new.define(T, ONCE, ALL, *TASKS)
            cluster.run(5_000)
    cluster.run(60_000)
    return cluster, asked, over


@pytest.mark.parametrize("seed", range(4))
def test_newest_arguments_run_and_follow_ups_never_overlap(seed: int) -> None:
    cluster, asked, over = tell_story(Random(seed))
    runs = [(it, decode(it.run.params)) for it in cluster.begun if it.run.header.task in {spec.name for spec in TASKS}]
    accepted = [(it, answer) for it in asked if isinstance(answer := it.peer.replies.get(it.ref), Accepted)]
    assert len(accepted) > 140
    for it, answer in accepted:
        (job,) = answer.jobs
        assert cluster.runs_of([job]), it
        same = [
            given["number"] for run, given in runs if (run.run.header.task, given["customer"]) == (it.task, it.customer)
        ]
        assert it.task == "keep" or max(same) >= it.number, it
    for peer in live(cluster):
        assert all(len(log.shard) == 0 for log in peer.engine.shards)
    assert len({job for _, answer in accepted for job in answer.jobs}) < len(accepted) * 0.9
    for customer in (1, 2):
        turns = [
            it
            for it in cluster.begun
            if it.run.header.task == "again" and decode(it.run.params)["customer"] == customer
        ]
        assert len(turns) > 10
        for one, other in pairwise(turns):
            ended_ms = min(one.at_ms + WORKS_MS, over.get(one.peer, 1 << 62))
            assert other.at_ms >= ended_ms, (one, other)
