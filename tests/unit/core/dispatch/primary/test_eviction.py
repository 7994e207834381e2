"""Tests of `max_bytes` on a cluster of engines: what is evicted, what is kept, and that the replicas follow."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster, owner_of
from tests.support.flows import FLOW, enqueue_call, result_of, step
from tests.support.seeds import variants
from zhero._core.dispatch.workflows import runner as flows
from zhero._core.dispatch.workflows.graph import WorkflowGraph
from zhero._core.dispatch.workflows.runner import WINDOW_BYTES
from zhero._model.codec.values import decode, encode
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.events import ResultsEvicted
from zhero._model.schema.ids import JobId, step_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Accepted, DiscardFailedJob, Enqueue, NewStep, Refusal, Refused, RetryFailedJob
from zhero._model.schema.values import Disposition, Failure, Outcome, Run, Status, TaskSpec
from zhero._model.schema.workflows import StepInput

MAX_BYTES = 1_000_000
LIMITS = Limits(jobs_max_bytes=MAX_BYTES)
DATA = "x" * 50_000
FAILED = Disposition.DEAD, Outcome(Status.FAILED, b"", Failure("ValueError", "planned failure"))


def returned(value: object) -> tuple[Disposition, Outcome]:
    return Disposition.DONE, Outcome(Status.SUCCEEDED, encode(value, "result"))


def work(run: Run) -> tuple[Disposition, Outcome]:
    params = decode(run.params)
    return FAILED if params.get("fails") else returned([*range(params["count"])] if "count" in params else DATA)


def start_cluster(*names: str, **options: Any) -> Cluster:
    cluster = form_cluster(*names, **{"limits": LIMITS, "specs": (FLOW,), **options})
    cluster.work = work
    return cluster


def run_jobs(cluster: Cluster, peer: Peer, count: int, **params: Any) -> list[JobId]:
    jobs: list[JobId] = []
    for _ in range(count):
        jobs += peer.put("t", params=encode(params, "params"))
        cluster.run(50)
    return jobs


def total_bytes(peer: Peer) -> int:
    return sum(log.shard.total_bytes for log in peer.engine.status.shards)


def with_params(new_step: NewStep, **params: Any) -> NewStep:
    return NewStep(new_step.task, encode(params, "params"), new_step.step)


def enqueue_map(cluster: Cluster, count: int, *more: NewStep, **shared: Any) -> JobId:
    mapped = step(2, 1, inputs=(StepInput("x", (1,)),), each="x")
    flow, call = enqueue_call(cluster, with_params(step(1), count=count), with_params(mapped, **shared), *more)
    assert isinstance(owner_of(cluster).ask_and_wait(call), Accepted)
    return flow


def peak_bytes_until_finished(cluster: Cluster, flow: JobId) -> int:
    owner, sizes = owner_of(cluster), [0]
    delayed = owner.engine.status.shards.delayed
    assert delayed is not None

    def has_finished() -> bool:
        sizes.append(total_bytes(owner))
        return not delayed.shard.jobs.is_live(flow)

    cluster.until(has_finished, 120_000)
    return max(sizes)


def test_oldest_results_are_evicted_and_reported() -> None:
    cluster = start_cluster("a")
    peer = cluster.peers["a"]
    first, *_, last = run_jobs(cluster, peer, 40)
    assert total_bytes(peer) <= MAX_BYTES
    assert decode(result_of(peer, last).result) == DATA
    evicted = result_of(peer, first)
    assert (evicted.status, evicted.result, evicted.failure.kind) == (Status.SUCCEEDED, b"", "ResultEvicted")
    assert len(peer.events_of(ResultsEvicted)) == 1


def test_job_with_an_evicted_result_is_still_deduplicated() -> None:
    cluster = start_cluster("a", specs=(TaskSpec("daily", unique=UniqueRule(per_ms=50_000), result_ttl_ms=60_000),))
    peer = cluster.peers["a"]
    (job,) = peer.put("daily")
    cluster.run(50)
    run_jobs(cluster, peer, 80)
    for _ in range(30):  # These results share a shard with the first one.
        peer.put("t", delay_ms=1)
        cluster.run(50)
    assert result_of(peer, job).failure.kind == "ResultEvicted"
    for repeated in (job, cluster.new_id()):
        assert peer.ask_and_wait(Enqueue("daily", [(repeated, encode({}, "params"))])).jobs == [job]


def test_results_use_only_the_space_that_failed_jobs_leave() -> None:
    cluster = start_cluster("a")
    peer = cluster.peers["a"]
    failed = run_jobs(cluster, peer, 15, fails=True, data=DATA)
    succeeded = run_jobs(cluster, peer, 40)
    assert total_bytes(peer) <= MAX_BYTES
    assert list(peer.engine.status.shards.own.shard.dead) == failed
    assert decode(result_of(peer, succeeded[-3]).result) == DATA


def test_new_job_is_refused_and_displaces_no_failed_job() -> None:
    cluster = start_cluster("a")
    peer = cluster.peers["a"]
    failed = run_jobs(cluster, peer, 15, fails=True, data=DATA)
    jobs = [job for _ in range(4) for job in peer.put("t", delay_ms=5_000, params=encode({"data": DATA}, "params"))]
    answer = peer.ask_and_wait(Enqueue("t", [(cluster.new_id(), encode({"data": DATA}, "params"))]))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.QUEUE_FULL
    assert "failed jobs use 75%" in answer.detail
    assert peer.outcomes(jobs) == {"succeeded": 4}
    assert list(peer.engine.status.shards.own.shard.dead) == failed


def test_jobs_that_fail_on_a_full_node_are_kept_without_their_tracebacks() -> None:
    cluster = start_cluster("a")
    cluster.work = lambda run: (Disposition.DEAD, Outcome(Status.FAILED, b"", Failure("OSError", "down", "x" * 16_000)))
    peer = cluster.peers["a"]
    first, *_, last = jobs = peer.put("t", 300)
    assert peer.outcomes(jobs) == {"failed": 300}
    assert len(peer.engine.status.shards.own.shard.dead) == 300
    assert total_bytes(peer) < MAX_BYTES * 11 // 10
    assert len(result_of(peer, first).failure.traceback) == 16_000
    assert result_of(peer, last).failure == Failure(
        "OSError", "down", "(not kept, because the node had reached max_bytes)"
    )


@pytest.mark.parametrize(
    ("primary_max_bytes", "backup_max_bytes"),
    variants([(MAX_BYTES, 100 * MAX_BYTES), (2 * MAX_BYTES, 300_000)], in_ci=[(MAX_BYTES, 100 * MAX_BYTES)]),
)
def test_replica_follows_the_evictions_of_its_primary(primary_max_bytes: int, backup_max_bytes: int) -> None:
    cluster = start_cluster("a", limits=Limits(jobs_max_bytes=primary_max_bytes))
    cluster.limits = Limits(jobs_max_bytes=backup_max_bytes)
    backup, primary = cluster.start("b", "a"), cluster.peers["a"]
    backup.define(T, ONCE, ALL, FLOW)
    cluster.run(8_000)
    jobs = [*run_jobs(cluster, primary, 4, fails=True, data=DATA), *run_jobs(cluster, primary, 40)]
    cluster.run(1_000)
    log = primary.engine.status.shards.own
    shard, replica = log.shard, backup.engine.status.replicas.get(log.id).shard
    assert primary_max_bytes // 2 < shard.total_bytes <= primary_max_bytes
    assert (list(replica.dead), replica.total_bytes) == (list(shard.dead), shard.total_bytes)
    assert [replica.results.outcome(job) for job in jobs] == [shard.results.outcome(job) for job in jobs]


# --- workflows ----------------------------------------------------------------------------------------------------


def test_shared_argument_is_copied_only_as_memory_allows() -> None:
    cluster = start_cluster("a")
    flow = enqueue_map(cluster, 200, step(3, 2), data=DATA)
    assert peak_bytes_until_finished(cluster, flow) < MAX_BYTES * 3 // 4
    assert result_of(owner_of(cluster), flow).status is Status.SUCCEEDED
    assert len(cluster.started_runs) == 202


def test_result_for_many_steps_is_copied_only_as_memory_allows() -> None:
    cluster = start_cluster("a")
    consumers = [step(number, 1, inputs=(StepInput("x", (1,)),)) for number in range(2, 200)]
    flow, call = enqueue_call(cluster, step(1), *consumers)
    assert isinstance(owner_of(cluster).ask_and_wait(call), Accepted)
    assert peak_bytes_until_finished(cluster, flow) < MAX_BYTES * 3 // 4
    assert decode(result_of(owner_of(cluster), flow).result) == DATA


def test_workflow_progresses_on_a_node_that_other_jobs_have_filled() -> None:
    cluster = start_cluster("a")
    peer = cluster.peers["a"]
    peer.put("t", 16, delay_ms=3_600_000, params=encode({"data": DATA}, "params"))
    flow = enqueue_map(cluster, 50, step(3, 2), data=DATA)
    assert peak_bytes_until_finished(cluster, flow) < MAX_BYTES + WINDOW_BYTES
    assert result_of(peer, flow).status is Status.SUCCEEDED


def test_workflow_fails_before_its_failed_jobs_fill_the_node_and_can_be_retried() -> None:
    cluster = start_cluster("a")
    peer = cluster.peers["a"]
    flow = enqueue_map(cluster, 200, fails=True, data=DATA)
    assert peak_bytes_until_finished(cluster, flow) <= MAX_BYTES
    assert "planned failure" in result_of(peer, flow).failure.message
    cluster.run(5_000)
    assert len(cluster.started_runs) < 25
    cluster.work = lambda run: returned(1)
    peer.ask_and_wait(RetryFailedJob(flow))
    assert decode(result_of(peer, flow).result) == [1] * 200


@pytest.mark.release
def test_results_that_cannot_fit_into_a_list_are_not_accumulated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._core.dispatch.workflows.step_values.PAYLOAD_MAX_BYTES", 2_000_000)
    cluster = start_cluster("a", limits=Limits(payload_max_bytes=1_000_000))
    flow = enqueue_map(cluster, 400, step(3, 2, inputs=(StepInput("xs", (2,)),)))
    assert peak_bytes_until_finished(cluster, flow) < 3_000_000
    assert "max_payload" in result_of(owner_of(cluster), flow).failure.message


def test_step_fails_if_its_result_does_not_fit_on_the_node() -> None:
    cluster = start_cluster("a")
    producers = [step(number) for number in range(1, 41)]
    late = [step(40 + number, *range(1, 41), inputs=(StepInput("x", (number,)),)) for number in range(1, 41)]
    flow, call = enqueue_call(cluster, *producers, *late)
    peer = cluster.peers["a"]
    assert isinstance(peer.ask_and_wait(call), Accepted)
    assert peak_bytes_until_finished(cluster, flow) < MAX_BYTES * 13 // 10
    assert "max_bytes" in result_of(peer, flow).failure.message


def test_failed_workflows_fill_the_node_until_one_is_discarded() -> None:
    cluster = start_cluster("a")
    peer, flows = cluster.peers["a"], list[JobId]()
    for _ in range(30):
        flow, call = enqueue_call(cluster, with_params(step(1), fails=True), with_params(step(2, 1), data=DATA))
        if isinstance(peer.ask_and_wait(call), Accepted):
            flows.append(flow)
        cluster.run(100)
    shard = peer.engine.status.shards.delayed.shard
    assert len(flows) == 19
    assert [len(shard.steps.jobs[flow]) for flow in flows] == [3] * 19
    peer.ask_and_wait(DiscardFailedJob(flows[0]))
    cluster.run(100)
    assert isinstance(peer.ask_and_wait(call), Accepted)


def test_retrying_elements_one_by_one_does_not_rebuild_the_graph(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster("a")
    peer = cluster.peers["a"]
    flow = enqueue_map(cluster, 50, fails=True)
    assert result_of(peer, flow).status is Status.FAILED
    built: list[JobId] = []

    class CountedGraph(WorkflowGraph):
        def __init__(self, *args: Any) -> None:
            built.append(flow)
            super().__init__(*args)

    monkeypatch.setattr(flows, "WorkflowGraph", CountedGraph)
    cluster.work = lambda run: returned(1)
    for position in range(50):
        peer.ask_and_wait(RetryFailedJob(step_id(flow, 2, position)))
        cluster.run(20)
    assert decode(result_of(peer, flow).result) == [1] * 50
    assert len(built) <= 2
