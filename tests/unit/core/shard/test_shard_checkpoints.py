"""Tests of checkpoints: they are replicated and journaled in the same way as their job."""

from __future__ import annotations

from tests.support.conversations import FAILURE, Node
from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import CHECKPOINT_MAX_BYTES
from zhero._model.schema.requests import ActionResult, PeerRequest, Refused, SaveCheckpoint
from zhero._model.schema.values import Disposition

PAGE = b"\x28"


def start_remote_job(cluster: Cluster) -> tuple[Peer, Peer, Peer, JobId]:
    """Start a job on a remote worker, and return its primary, that worker, a third node and the job."""
    primary, *others = cluster.peers.values()
    primary.do(lambda now_ms: primary.engine.executor.set_capacity(0, now_ms))
    (job,) = primary.put("t")
    cluster.until(lambda: any(job in peer.executing for peer in others))
    others.sort(key=lambda peer: job not in peer.executing)
    return primary, others[0], others[1], job


def test_checkpoint_survives_death_of_primary_and_worker() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    primary, worker, other, job = start_remote_job(cluster)
    assert worker.ask_and_wait(SaveCheckpoint(job, PAGE)) == ActionResult(True)
    cluster.kill(primary.name)
    cluster.run(10_000)
    cluster.kill(worker.name)
    cluster.until(lambda: job in other.executing, 30_000)
    assert other.executing[job].checkpoint == PAGE


def test_only_the_assigned_worker_can_save_a_checkpoint() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    primary, worker, other, job = start_remote_job(cluster)
    assert [peer.ask_and_wait(SaveCheckpoint(job, PAGE)) for peer in (primary, other)] == [ActionResult(False)] * 2
    answer = worker.ask_and_wait(SaveCheckpoint(job, bytes(CHECKPOINT_MAX_BYTES + 1)))
    assert isinstance(answer, Refused)
    assert isinstance(worker.ask_and_wait(SaveCheckpoint(JobId(5), PAGE)), Refused)


def test_checkpoint_is_sent_only_to_the_primary() -> None:
    cluster = form_cluster("a", "b", "c", "d", run_duration_ms=60_000)
    _, worker, _, job = start_remote_job(cluster)
    cluster.run(10_000)
    assert worker.ask_and_wait(SaveCheckpoint(job, PAGE)) == ActionResult(True)
    assert len(cluster.sent(PeerRequest)) == 1


def test_saving_a_checkpoint_succeeds_even_if_the_primary_has_just_died() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=60_000)
    primary, worker, _, job = start_remote_job(cluster)
    cluster.run(100)
    cluster.kill(primary.name)
    assert worker.ask_and_wait(SaveCheckpoint(job, PAGE), 20_000) == ActionResult(True)


def test_checkpoint_survives_restart_from_journal() -> None:
    cluster = Cluster()
    node = cluster.start("a", has_disk=True)
    node.run_duration_ms = 60_000
    node.define(T)
    (job,) = node.put("t")
    cluster.until(lambda: job in node.executing)
    for state in (b"\x01", PAGE):
        assert node.ask_and_wait(SaveCheckpoint(job, state)) == ActionResult(True)
    cluster.kill("a")
    restarted = cluster.restart("a")
    restarted.run_duration_ms = 5
    restarted.define(T)
    assert restarted.outcomes([job]) == {"succeeded": 1}
    assert cluster.runs_of([job])[-1].run.checkpoint == PAGE


def test_saving_a_checkpoint_does_not_reset_the_retry_count() -> None:
    node = Node(T, capacity=1)
    (job,) = node.enqueue("t")
    node.started(job)
    assert node.ask(SaveCheckpoint(job, PAGE)) == ActionResult(True)
    node.finished(job, Disposition.RETRY, FAILURE, delay_ms=100)
    assert node.ask(SaveCheckpoint(job, b"\x01")) == ActionResult(False)
    node.tick(101)
    assert (node.runs[job].checkpoint, node.runs[job].tries) == (PAGE, 2)
