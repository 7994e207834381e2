"""A merge tells the copies of a cancelled job from another job that was accepted under its custom id."""

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster, owner_of
from tests.support.seeds import variants
from zhero._model.codec.values import decode, encode
from zhero._model.schema.ids import keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    Enqueue,
    FindJob,
    JobList,
    NewStep,
    WakeJob,
)
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import Disposition, Outcome, RunReport, Status, TaskSpec
from zhero._model.schema.workflows import StepSpec

FIRST = keyed_id("t", "visit")
SMALL_PARTS = Limits(at_once_count=2, chunk_bytes=100)
both_directions = pytest.mark.parametrize("owner_cancels", [True, False])


def visit(text: str, task: str = "t", delay_ms: int = 60_000) -> Enqueue:
    params = encode({"text": text}, "")
    call = Enqueue(task, [(keyed_id(task, "visit"), params)], keyed=True, key="visit", result_ttl_ms=10**7)
    if task != WORKFLOW_TASK:
        return replace(call, delay_ms=delay_ms)
    steps = [StepSpec(0, 1, (), ()), StepSpec(0, 2, (1,), (), delay_ms=delay_ms)]
    return replace(call, steps=[NewStep("t", params, step) for step in steps])


def split(owner_cancels: bool, limits: Limits | None = None) -> tuple[Cluster, Peer, Peer]:
    """Return a partitioned cluster, the peer that cancels its job, and the peer that keeps its job."""
    cluster = form_cluster("a", "b", limits=limits, specs=(TaskSpec(WORKFLOW_TASK),), disks=True)
    owner = owner_of(cluster)
    (other,) = (peer for peer in cluster.peers.values() if peer is not owner)
    owner.put("t", 20, 10**7)
    cluster.run(100)
    cluster.cut("a", "b")
    cluster.run(30_000)
    return (cluster, owner, other) if owner_cancels else (cluster, other, owner)


def heal(cluster: Cluster) -> None:
    cluster.heal()
    cluster.until(lambda: all(len(peer.member_names) == 2 for peer in cluster.peers.values()), 50_000)
    cluster.run(3_000)


def texts(cluster: Cluster) -> list[str]:
    return [decode(item.run.params)["text"] for item in cluster.started_runs]


def cancel(peer: Peer, call: Enqueue) -> None:
    job = call.jobs[0][0]
    assert peer.ask_and_wait(call) == Accepted([job])
    peer.cluster.run(100)
    assert peer.ask_and_wait(CancelJob(job)) == ActionResult(True)


def status(peer: Peer, task: str = "t") -> Status:
    return peer.ask_and_wait(AwaitResult(keyed_id(task, "visit")), 200_000).outcome.status


@pytest.mark.slow
@both_directions
@pytest.mark.parametrize("limits", variants([None, SMALL_PARTS], in_ci=[None]), ids=["whole", "parts"])
@pytest.mark.parametrize("cancel_count", variants([1, 3], in_ci=[3]))
@pytest.mark.parametrize(("task", "run_count"), variants([("t", 1), ("all", 2), (WORKFLOW_TASK, 2)], in_ci=[("t", 1)]))
def test_job_of_the_other_side_runs(owner_cancels: bool, limits: Limits, cancel_count: int, task: str, run_count: int):
    cluster, canceller, keeper = split(owner_cancels, limits)
    keeper.ask_and_wait(visit("kept", task))
    for _ in range(cancel_count):
        cancel(canceller, visit("cancelled", task))
    early_count = texts(cluster).count("cancelled")
    heal(cluster)
    assert canceller.ask_and_wait(visit("again", task)).existed
    assert (status(keeper, task), status(canceller, task)) == (Status.SUCCEEDED, Status.SUCCEEDED)
    assert sorted(texts(cluster)) == ["cancelled"] * early_count + ["kept"] * run_count
    assert canceller.ask_and_wait(visit("again", task)).existed


@pytest.mark.release
@both_directions
def test_equal_arguments_do_not_make_a_job_a_copy(owner_cancels: bool):
    cluster, canceller, keeper = split(owner_cancels)
    keeper.ask_and_wait(visit("equal"))
    cancel(canceller, replace(visit("equal"), is_resent=True))
    heal(cluster)
    assert (status(keeper), texts(cluster)) == (Status.SUCCEEDED, ["equal"])


@both_directions
@pytest.mark.parametrize("earlier_count", variants([0, 1], in_ci=[1]))
def test_handle_reports_a_success_before_the_merge(owner_cancels: bool, earlier_count: int):
    cluster, canceller, keeper = split(owner_cancels)
    for _ in range(earlier_count):
        cancel(keeper, visit("cancelled"))
    keeper.ask_and_wait(visit("kept", delay_ms=0))
    for _ in range(3):
        cancel(canceller, visit("cancelled"))
    heal(cluster)
    assert (status(keeper), texts(cluster)) == (Status.SUCCEEDED, ["kept"])


@pytest.mark.release
@both_directions
def test_running_job_of_the_other_side_finishes(owner_cancels: bool):
    cluster, canceller, keeper = split(owner_cancels)
    keeper.run_duration_ms = 60_000
    keeper.ask_and_wait(visit("kept", delay_ms=0))
    cancel(canceller, visit("cancelled"))
    heal(cluster)
    assert (status(keeper), texts(cluster)) == (Status.SUCCEEDED, ["kept"])


@both_directions
@pytest.mark.parametrize("is_later", variants([False, True], in_ci=[True]))
def test_cancelled_run_that_outlasts_the_merge_spares_the_other_job(owner_cancels: bool, is_later: bool):
    cluster, canceller, keeper = split(owner_cancels)
    if is_later:
        cancel(keeper, visit("cancelled"))
        cancel(canceller, visit("cancelled"))
        cancel(canceller, visit("cancelled"))
    keeper.ask_and_wait(visit("kept"))
    canceller.run_duration_ms = None  # The executor ignores the request to stop.
    canceller.ask_and_wait(visit("cancelled", delay_ms=0))
    cluster.run(100)
    canceller.ask(CancelJob(FIRST))
    cluster.run(100)
    (run,) = canceller.runs
    canceller.do(partial(canceller.engine.executor.handle_cannot_stop, run.job))
    cluster.run(100)
    assert canceller.answer == ActionResult(True, is_running=True)
    heal(cluster)
    keeper.define(ONCE, ALL)  # Only the worker of the cancelled run can take the other job.
    canceller.run_duration_ms = 5
    cluster.run(60_000)
    report = RunReport(run.job, run.attempt, Disposition.CANCELLED, Outcome(Status.CANCELLED))
    canceller.do(partial(canceller.engine.executor.handle_finished, [report]))
    cluster.run(1_000)
    assert (status(keeper), texts(cluster)) == (Status.SUCCEEDED, ["kept"])


@pytest.mark.release
@both_directions
def test_cancelled_workflow_with_a_running_step_spares_the_other_workflow(owner_cancels: bool):
    cluster, canceller, keeper = split(owner_cancels)
    keeper.ask_and_wait(visit("kept", WORKFLOW_TASK))
    canceller.run_duration_ms = None
    cancel(canceller, visit("cancelled", WORKFLOW_TASK))
    heal(cluster)
    canceller.run_duration_ms = 5
    assert (status(keeper, WORKFLOW_TASK), texts(cluster)) == (Status.SUCCEEDED, ["kept", "kept"])


@pytest.mark.release
@both_directions
@pytest.mark.parametrize("is_cancelled", variants([False, True], in_ci=[True]))
def test_two_unfinished_jobs_become_one(owner_cancels: bool, is_cancelled: bool):
    cluster, canceller, keeper = split(owner_cancels)
    keeper.ask_and_wait(visit("first"))
    cancel(canceller, visit("cancelled"))
    canceller.ask_and_wait(visit("second"))
    heal(cluster)
    assert keeper.ask_and_wait(CancelJob(FIRST) if is_cancelled else WakeJob(FIRST)).done
    cluster.run(100_000)
    assert texts(cluster) == ([] if is_cancelled else ["second"])


@pytest.mark.release
@pytest.mark.parametrize("is_restarted", variants([False, True], in_ci=[True]))
def test_copy_from_a_resent_call_stays_cancelled(is_restarted: bool):
    cluster = form_cluster("a", "b", disks=True)
    owner = owner_of(cluster)
    (caller,) = (peer for peer in cluster.peers.values() if peer is not owner)
    cluster.cut(owner.name, caller.name, both=False)  # The owner stores the job, and its backup never learns of it.
    caller.ask(visit("resent", delay_ms=120_000))
    cluster.run(50)
    assert isinstance(owner.ask_and_wait(FindJob(FIRST)), JobList)
    cluster.cut("a", "b")
    if is_restarted:
        cluster.kill(owner.name)
    cluster.until(lambda: caller.answer is not None, 60_000)
    assert caller.answer == Accepted([FIRST])
    assert caller.ask_and_wait(CancelJob(FIRST)) == ActionResult(True)
    if is_restarted:
        owner = cluster.restart(owner.name, caller.name)
        owner.run_duration_ms = 5
        owner.define(T, ONCE, ALL)
    heal(cluster)
    cluster.run(200_000)
    assert texts(cluster) == []
