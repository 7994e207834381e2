"""Tests of the wait for a job's next change."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import Peer, form_cluster, owner_of
from tests.support.seeds import variants
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ActionResult, AwaitResult, CancelJob, FindJob, Leave, ListJobs, WakeJob
from zhero._model.schema.values import ProgressReport, TaskSpec

CHANGED = ActionResult(False)


def watch(peer: Peer, job: JobId) -> int:
    return peer.ask(AwaitResult(job, seen=peer.ask_and_wait(FindJob(job)).jobs[0].mark))


@pytest.mark.parametrize("change", variants([WakeJob, CancelJob], in_ci=[WakeJob]))
def test_watch_on_any_node_ends_only_when_its_own_job_changes(change) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    a = cluster.peers["a"]
    job, other = a.put("t", 2, delay_ms=3_600_000)
    refs = {peer: watch(peer, job) for peer in cluster.peers.values()}
    a.ask_and_wait(change(other))
    cluster.run(10_000)
    assert not [peer for peer, ref in refs.items() if ref in peer.replies]
    a.ask_and_wait(change(job))
    cluster.run(100)
    assert [peer.replies[ref] for peer, ref in refs.items()] == [CHANGED] * 3


def test_watch_ends_at_once_if_the_caller_has_missed_a_change() -> None:
    (a,) = form_cluster("a", run_duration_ms=60_000).peers.values()
    (job,) = a.put("t", delay_ms=3_600_000)
    mark = a.ask_and_wait(FindJob(job)).jobs[0].mark
    a.ask_and_wait(WakeJob(job))
    assert a.ask_and_wait(AwaitResult(job, seen=mark)) == CHANGED


def test_progress_on_another_worker_ends_a_watch() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=60_000)
    a, b = cluster.peers.values()
    a.do(lambda now_ms: a.engine.executor.set_capacity(0, now_ms))
    (job,) = a.put("t")
    cluster.until(lambda: job in b.executing)
    cluster.run(100)
    ref = watch(a, job)
    cluster.run(100)
    assert ref not in a.replies
    b.do(partial(b.engine.executor.handle_progress, {job: ProgressReport(1)}))
    cluster.run(100)
    assert a.replies[ref] == CHANGED


@pytest.mark.parametrize("departure", variants(["kill", "leave"], in_ci=["kill"]))
def test_watch_is_not_lost_with_the_primary(departure) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    a, _, c = cluster.peers.values()
    (job,) = a.put("t", delay_ms=3_600_000)
    ref = watch(c, job)
    cluster.kill("a") if departure == "kill" else a.ask(Leave(1_000))
    cluster.run(20_000)
    c.ask_and_wait(WakeJob(job))
    cluster.run(100)
    assert c.replies[ref] == CHANGED


@pytest.mark.release
@pytest.mark.parametrize("is_cancelled", variants([True, False], in_ci=[True]))
def test_wait_for_the_next_run_of_a_schedule_ends_although_its_owner_was_cut_off(is_cancelled) -> None:
    cluster = form_cluster("a", "b", "c", specs=(TaskSpec("report", frequency_ms=90_000),))
    cluster.run(5_000)
    owner = owner_of(cluster)
    others = {name: peer for name, peer in cluster.peers.items() if peer is not owner}
    (run,) = owner.ask_and_wait(ListJobs("report")).jobs
    ref = owner.ask(AwaitResult(run.job))
    for name in others:
        cluster.cut(owner.name, name)
    cluster.run(20_000)
    if is_cancelled:
        assert next(iter(others.values())).ask_and_wait(CancelJob(run.job)) == ActionResult(True)
    cluster.heal()
    cluster.run(20_000)
    assert (ref in owner.replies) == is_cancelled
    cluster.run(90_000)
    assert is_cancelled or owner.replies[ref].outcome.is_success
