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

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster
from tests.support.seeds import seeds_by_tier, variants
from zhero._model.codec.values import decode, encode
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.requests import Accepted, AwaitResult, Enqueue, JobResult, Leave, NewStep
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import Disposition, Failure, JobState, Outcome, Run, Status, TaskSpec
from zhero._model.schema.workflows import StepInput, StepSpec

SPECS = (
    TaskSpec(WORKFLOW_TASK, result_ttl_ms=3_600_000),
    *[TaskSpec(item, result_ttl_ms=3_600_000) for item in ("add", "list")],
)
WORKS_MS = 100
FAULTS_COUNT = 3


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
class RandomFlow:
    """A random workflow and the expected result of each step. None means that the step fails."""

    steps: list[NewStep] = field(default_factory=list)
    values: list[Any] = field(default_factory=list)

    @property
    def result(self) -> int | None:
        return None if None in self.values else self.values[-1]

    def add(self, rng: Random, *, may_fail: bool) -> None:
        number = len(self.steps) + 1
        own = rng.randint(0, 9)
        numbers = [item for item in range(1, number) if not isinstance(self.values[item - 1], list)]
        lists = [item for item in range(1, number) if isinstance(self.values[item - 1], list)]
        params: dict[str, Any] = {"own": own}
        if lists and rng.random() < 0.7:
            (source,) = rng.sample(lists, 1)
            is_each = rng.random() < 0.6
            name = "x" if is_each else "xs"
            step = StepSpec(NO_JOB, number, (source,), (StepInput(name, (source,)),), name if is_each else "")
            found = self.values[source - 1]
            value: Any = [own + item for item in found] if is_each else own + sum(found)
            self._put("add", params, step, value)
            return
        needs = tuple(sorted(rng.sample(numbers, min(len(numbers), rng.randint(0, 3)))))
        given = (StepInput("xs", needs, is_list=True),) if needs else ()
        before = [self.values[item - 1] for item in needs]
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


def random_flow(rng: Random) -> RandomFlow:
    """Return a random workflow of up to 12 steps."""
    generated = RandomFlow()
    may_fail = rng.random() < 0.3
    for _ in range(rng.randint(1, 12)):
        generated.add(rng, may_fail=may_fail)
    return generated


def live(cluster: Cluster) -> list[Peer]:
    return [peer for peer in cluster.peers.values() if peer.running]


def start_node(cluster: Cluster, name: str, **options: Any) -> None:
    """Start a new node and let it join the cluster."""
    new = cluster.start(name, *[other.name for other in live(cluster)], **options)
    new.run_duration_ms = WORKS_MS
    new.define(T, ONCE, ALL, *SPECS)
    cluster.run(5_000)


def remove_member(cluster: Cluster, rng: Random) -> None:
    """Kill a random member, or make it leave."""
    victim = rng.choice(live(cluster))
    if rng.random() < 0.6:
        cluster.kill(victim.name)
        return
    ref = victim.ask(Leave(5_000))
    cluster.until(lambda: ref in victim.replies)
    victim.running = False


def partition_member(cluster: Cluster, rng: Random) -> None:
    """Isolate a random member for a while. Both sides of the partition keep working."""
    isolated, *others = rng.sample(live(cluster), len(live(cluster)))
    for other in others:
        cluster.cut(isolated.name, other.name)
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
        peer.run_duration_ms = WORKS_MS
        peer.define(T, ONCE, ALL, *SPECS)
    cluster.run(10_000)


def run_scenario(
    rng: Random, inject_fault: Callable[[Cluster, Random], None]
) -> tuple[Cluster, dict[JobId, RandomFlow]]:
    """Enqueue workflows while injecting faults, and return the idle cluster and the accepted workflows."""
    cluster = form_cluster("a", "b", "c", run_duration_ms=WORKS_MS, specs=SPECS, disks=inject_fault is restart_all)
    cluster.work = work
    requests: list[tuple[Peer, int, JobId, RandomFlow]] = []
    for number in range(60):
        peer = rng.choice(live(cluster))
        flow, generated = cluster.new_id(), random_flow(rng)
        ref = peer.ask(Enqueue(WORKFLOW_TASK, [(flow, encode({"flow": "f"}, "params"))], steps=generated.steps))
        requests.append((peer, ref, flow, generated))
        cluster.run(rng.choice((5, 50, 300)))
        if number % 20 == 10:
            inject_fault(cluster, rng)
        if number % 20 == 18:
            cluster.run(20_000)  # let the replicas get in sync again
            if len(live(cluster)) < 3:
                start_node(cluster, f"new-{number}")
    cluster.run(60_000)
    return cluster, {
        flow: generated for peer, ref, flow, generated in requests if isinstance(peer.replies.get(ref), Accepted)
    }


@pytest.mark.parametrize(
    "inject_fault", variants([remove_member, partition_member, restart_all], in_ci=[remove_member])
)
@pytest.mark.parametrize("seed", seeds_by_tier(range(2), slow=1))
def test_workflow_results_are_unaffected_by_faults(seed: int, inject_fault: Callable[[Cluster, Random], None]) -> None:
    cluster, flows = run_scenario(Random(seed), inject_fault)
    assert len(flows) > 50
    caller = live(cluster)[0]
    for flow, generated in flows.items():
        answer = caller.ask_and_wait(AwaitResult(flow))
        assert isinstance(answer, JobResult), (flow, answer)
        if generated.result is None:
            assert answer.outcome.status is Status.FAILED
            assert "planned failure" in answer.outcome.failure.message
        else:
            assert answer.outcome.status is Status.SUCCEEDED, answer
            assert decode(answer.outcome.result) == generated.result
    runs = Counter(item.run.job for item in cluster.started_runs)
    assert max(runs.values()) <= 1 + FAULTS_COUNT
    if inject_fault is not partition_member:  # in a partition, both sides rerun started steps, as for any job
        assert sum(count > 1 for count in runs.values()) < 0.1 * len(runs)
    for peer in live(cluster):
        for log in peer.engine.status.shards:
            shard = log.shard
            assert {flow for flow in shard.steps.jobs if shard.jobs.state(flow) is not JobState.DEAD} == set()
            assert set(shard.jobs.records) <= {job for jobs in shard.steps.jobs.values() for job in jobs}
