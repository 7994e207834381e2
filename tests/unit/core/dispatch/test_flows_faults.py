"""Randomized tests of workflows under failures: each one finishes with the result that it has without failures.

Each seed generates its own workflows and faults, and runs them on engines with a lossless network.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from tests.unit.cluster import ALL, ONCE, Cluster, Peer, T, formed
from zhero.codec.values import decode, encode
from zhero.core.schema.requests import Accepted, AwaitResult, Enqueue, JobResult, Leave, NewStep
from zhero.core.schema.values import (
    NO_JOB,
    WORKFLOW_TASK,
    Disposition,
    Failure,
    JobId,
    JobState,
    Outcome,
    Run,
    Status,
    StepInput,
    StepSpec,
    TaskSpec,
)

SPECS = (
    TaskSpec(WORKFLOW_TASK, result_ttl_ms=3_600_000),
    *[TaskSpec(it, result_ttl_ms=3_600_000) for it in ("add", "list")],
)
WORKS_MS = 100
TROUBLES_COUNT = 3


def work(run: Run) -> tuple[Disposition, Outcome]:
    """Run a test task: `add` returns the sum of its arguments, and `list` returns a list whose length depends on it."""
    if run.header.task not in ("add", "list"):
        return Disposition.DONE, Outcome(Status.SUCCEEDED, b"\xc0")
    params = decode(run.params)
    if params.get("fails"):
        return Disposition.DEAD, Outcome(Status.FAILED, b"", Failure("ValueError", "planned failure"))
    total = params.get("own", 0) + params.get("x", 0) + sum(params.get("xs", ()))
    value = list(range(total % 5)) if run.header.task == "list" else total
    return Disposition.DONE, Outcome(Status.SUCCEEDED, encode(value, "result"))


@dataclass
class Graph:
    """A random workflow and the expected result of each step. None means that the step fails."""

    steps: list[NewStep] = field(default_factory=list)
    values: list[Any] = field(default_factory=list)

    @property
    def result(self) -> int | None:
        return None if None in self.values else self.values[-1]

    def add(self, rng: Random, *, may_fail: bool) -> None:
        number = len(self.steps) + 1
        own = rng.randint(0, 9)
        numbers = [it for it in range(1, number) if not isinstance(self.values[it - 1], list)]
        lists = [it for it in range(1, number) if isinstance(self.values[it - 1], list)]
        params: dict[str, Any] = {"own": own}
        if lists and rng.random() < 0.7:
            (source,) = rng.sample(lists, 1)
            is_each = rng.random() < 0.6
            name = "x" if is_each else "xs"
            step = StepSpec(NO_JOB, number, (source,), (StepInput(name, (source,)),), name if is_each else "")
            found = self.values[source - 1]
            value: Any = [own + it for it in found] if is_each else own + sum(found)
            self._put("add", params, step, value)
            return
        needs = tuple(sorted(rng.sample(numbers, min(len(numbers), rng.randint(0, 3)))))
        given = (StepInput("xs", needs, is_list=True),) if needs else ()
        before = [self.values[it - 1] for it in needs]
        value = None if None in before else own + sum(before)
        if may_fail and rng.random() < 0.1:
            params["fails"], value = True, None
        task = rng.choice(("add", "add", "list"))
        if task == "list" and value is not None:
            value = list(range(value % 5))
        self._put(task, params, StepSpec(NO_JOB, number, needs, given), value)

    def _put(self, task: str, params: dict[str, Any], step: StepSpec, value: Any) -> None:
        self.steps.append(NewStep(task, encode(params, "params"), step))
        self.values.append(value)


def graph(rng: Random) -> Graph:
    """Return a random workflow of up to 12 steps."""
    made = Graph()
    may_fail = rng.random() < 0.3
    for _ in range(rng.randint(1, 12)):
        made.add(rng, may_fail=may_fail)
    return made


def live(cluster: Cluster) -> list[Peer]:
    return [peer for peer in cluster.peers.values() if peer.running]


def begin(cluster: Cluster, name: str, **how: Any) -> None:
    """Start a new node and let it join the cluster."""
    new = cluster.start(name, *[other.name for other in live(cluster)], **how)
    new.works_ms = WORKS_MS
    new.define(T, ONCE, ALL, *SPECS)
    cluster.run(5_000)


def lose_one(cluster: Cluster, rng: Random) -> None:
    """Kill a random member, or make it leave."""
    gone = rng.choice(live(cluster))
    if rng.random() < 0.6:
        cluster.kill(gone.name)
        return
    ref = gone.ask(Leave(5_000))
    cluster.until(lambda: ref in gone.replies)
    gone.running = False


def split_off(cluster: Cluster, rng: Random) -> None:
    """Isolate a random member for a while. Both sides of the partition keep working."""
    alone, *others = rng.sample(live(cluster), len(live(cluster)))
    for other in others:
        cluster.cut(alone.name, other.name)
    cluster.run(rng.choice((2_000, 60_000)))
    cluster.heal()


def restart_all(cluster: Cluster, rng: Random) -> None:
    """Kill all nodes at once, and restart them from their journals."""
    names = [peer.name for peer in live(cluster)]
    cluster.run(rng.choice((0, 20)))
    for name in names:
        cluster.kill(name)
    for name in names:
        peer = cluster.restart(name, *names)
        peer.works_ms = WORKS_MS
        peer.define(T, ONCE, ALL, *SPECS)
    cluster.run(10_000)


def tell_story(rng: Random, trouble: Callable[[Cluster, Random], None]) -> tuple[Cluster, dict[JobId, Graph]]:
    """Enqueue workflows while injecting faults, and return the idle cluster and the accepted workflows."""
    cluster = formed("a", "b", "c", works_ms=WORKS_MS, specs=SPECS, disks=trouble is restart_all)
    cluster.work = work
    asked: list[tuple[Peer, int, JobId, Graph]] = []
    for number in range(60):
        peer = rng.choice(live(cluster))
        flow, made = cluster.new_id(), graph(rng)
        ref = peer.ask(Enqueue(WORKFLOW_TASK, [(flow, encode({"flow": "f"}, "params"))], steps=made.steps))
        asked.append((peer, ref, flow, made))
        cluster.run(rng.choice((5, 50, 300)))
        if number % 20 == 10:
            trouble(cluster, rng)
        if number % 20 == 18:
            cluster.run(20_000)  # let the replicas get in sync again
            if len(live(cluster)) < 3:
                begin(cluster, f"new-{number}")
    cluster.run(60_000)
    return cluster, {flow: made for peer, ref, flow, made in asked if isinstance(peer.replies.get(ref), Accepted)}


@pytest.mark.parametrize("trouble", [lose_one, split_off, restart_all])
@pytest.mark.parametrize("seed", range(2))
def test_workflow_results_are_unaffected_by_faults(seed: int, trouble: Callable[[Cluster, Random], None]) -> None:
    cluster, flows = tell_story(Random(seed), trouble)
    assert len(flows) > 50
    asks = live(cluster)[0]
    for flow, made in flows.items():
        answer = asks.hear(AwaitResult(flow))
        assert isinstance(answer, JobResult), (flow, answer)
        if made.result is None:
            assert answer.outcome.status is Status.FAILED
            assert "planned failure" in answer.outcome.failure.message
        else:
            assert answer.outcome.status is Status.SUCCEEDED, answer
            assert decode(answer.outcome.result) == made.result
    runs = Counter(it.run.job for it in cluster.begun)
    assert max(runs.values()) <= 1 + TROUBLES_COUNT
    if trouble is not split_off:  # in a partition, both sides rerun started steps, as for any job
        assert sum(count > 1 for count in runs.values()) < 0.1 * len(runs)
    for peer in live(cluster):
        for log in peer.engine.shards:
            shard = log.shard
            assert {flow for flow in shard.steps.jobs if shard.state(flow) is not JobState.DEAD} == set()
            assert set(shard.records) <= {job for jobs in shard.steps.jobs.values() for job in jobs}
