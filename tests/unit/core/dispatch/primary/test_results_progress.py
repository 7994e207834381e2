"""Tests of the progress that workers report to primaries."""

from __future__ import annotations

from functools import partial

from tests.support.conversations import FAILURE, Node
from tests.support.engine_cluster import Peer, T, form_cluster
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import FindJob, JobList
from zhero._model.schema.values import Disposition, ProgressReport

HALF = ProgressReport(1, 2, "half")


def progress_of(peer: Peer, job: JobId) -> ProgressReport | None:
    found = peer.ask_and_wait(FindJob(job))
    assert isinstance(found, JobList)
    return found.jobs[0].progress


def test_job_progress_is_visible_on_all_nodes_until_the_worker_dies() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=60_000)
    a, b = cluster.peers.values()
    a.do(lambda now_ms: a.engine.executor.set_capacity(0, now_ms))  # so that its jobs run elsewhere
    (job,) = a.put("t")
    cluster.until(lambda: job in b.executing)
    b.do(partial(b.engine.executor.handle_progress, {job: HALF, JobId(1): HALF}))
    cluster.run(100)
    assert progress_of(a, job) == progress_of(b, job) == HALF
    cluster.kill("b")
    cluster.run(10_000)
    assert progress_of(a, job) is None


def test_invalid_progress_is_ignored() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=60_000)
    a, b = cluster.peers.values()
    a.do(lambda now_ms: a.engine.executor.set_capacity(0, now_ms))
    (job,) = a.put("t")
    cluster.until(lambda: job in b.executing)
    for progress in (ProgressReport(-1), ProgressReport(1, 2, "x" * 201)):
        b.do(partial(b.engine.executor.handle_progress, {job: progress}))
    cluster.run(100)
    assert progress_of(a, job) is None


def test_job_progress_is_cleared_when_a_retry_is_scheduled() -> None:
    node = Node(T, capacity=1)
    (job,) = node.enqueue("t")
    node.started(job)
    node.engine.executor.handle_progress({job: HALF}, node.now_ms)
    found = node.ask(FindJob(job))
    assert isinstance(found, JobList)
    assert found.jobs[0].progress == HALF
    node.finished(job, Disposition.RETRY, FAILURE, delay_ms=100)
    found = node.ask(FindJob(job))
    assert isinstance(found, JobList)
    assert found.jobs[0].progress is None
