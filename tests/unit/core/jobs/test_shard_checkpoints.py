"""Tests of checkpoints: they are replicated and journaled in the same way as their job."""

from __future__ import annotations

import pytest

from tests.conversations.harness import FAILURE, Node
from tests.unit.cluster import Cluster, Peer, T, formed
from zhero.core.limits import CHECKPOINT_MAX_BYTES
from zhero.core.membership import membership
from zhero.core.schema.entries import CheckpointSaved
from zhero.core.schema.messages import AppendEntries
from zhero.core.schema.requests import ActionResult, Refused, SaveCheckpoint
from zhero.core.schema.values import Disposition, JobId

PAGE = b"\x28"


def lent_elsewhere(cluster: Cluster) -> tuple[Peer, Peer, Peer, JobId]:
    """Start a job on a remote worker, and return its primary, that worker, a third node and the job."""
    home, *others = cluster.peers.values()
    home.do(lambda now_ms: home.engine.set_capacity(0, now_ms))
    (job,) = home.put("t")
    cluster.until(lambda: any(job in peer.executing for peer in others))
    others.sort(key=lambda peer: job not in peer.executing)
    return home, others[0], others[1], job


def test_checkpoint_survives_death_of_primary_and_worker() -> None:
    cluster = formed("a", "b", "c", works_ms=60_000)
    home, executor, other, job = lent_elsewhere(cluster)
    assert executor.hear(SaveCheckpoint(job, PAGE)) == ActionResult(True)
    cluster.kill(home.name)
    cluster.run(10_000)
    cluster.kill(executor.name)
    cluster.until(lambda: job in other.executing, 30_000)
    assert other.executing[job].checkpoint == PAGE


def test_only_the_assigned_worker_can_save_a_checkpoint() -> None:
    cluster = formed("a", "b", "c", works_ms=60_000)
    home, executor, other, job = lent_elsewhere(cluster)
    assert [peer.hear(SaveCheckpoint(job, PAGE)) for peer in (home, other)] == [ActionResult(False)] * 2
    answer = executor.hear(SaveCheckpoint(job, bytes(CHECKPOINT_MAX_BYTES + 1)))
    assert isinstance(answer, Refused)
    assert isinstance(executor.hear(SaveCheckpoint(JobId(5), PAGE)), Refused)


def test_saving_a_checkpoint_waits_for_failover() -> None:
    cluster = formed("a", "b", "c", works_ms=60_000)
    home, executor, _, job = lent_elsewhere(cluster)
    cluster.run(100)
    cluster.kill(home.name)
    assert executor.hear(SaveCheckpoint(job, PAGE), 20_000) == ActionResult(True)


def test_checkpoint_survives_restart_from_journal() -> None:
    cluster = Cluster()
    node = cluster.start("a", has_disk=True)
    node.works_ms = 60_000
    node.define(T)
    (job,) = node.put("t")
    cluster.until(lambda: job in node.executing)
    for state in (b"\x01", PAGE):
        assert node.hear(SaveCheckpoint(job, state)) == ActionResult(True)
    cluster.kill("a")
    again = cluster.restart("a")
    again.works_ms = 5
    again.define(T)
    assert again.outcomes([job]) == {"succeeded": 1}
    assert cluster.runs_of([job])[-1].run.checkpoint == PAGE


def test_saving_a_checkpoint_does_not_reset_tries() -> None:
    node = Node(T, capacity=1)
    (job,) = node.enqueue("t")
    node.started(job)
    assert node.ask(SaveCheckpoint(job, PAGE)) == ActionResult(True)
    node.finished(job, Disposition.RETRY, FAILURE, delay_ms=100)
    assert node.ask(SaveCheckpoint(job, b"\x01")) == ActionResult(False)
    node.tick(101)
    assert (node.runs[job].checkpoint, node.runs[job].tries) == (PAGE, 2)


@pytest.mark.parametrize("protocol", [0, 1])
def test_checkpoint_entry_is_not_sent_to_0_1_0_backup(monkeypatch: pytest.MonkeyPatch, protocol: int) -> None:
    monkeypatch.setattr(membership, "PROTOCOL", protocol)  # the version that heartbeats announce
    cluster = formed("a", "b", works_ms=60_000)
    a = cluster.peers["a"]
    (job,) = a.put("t")
    cluster.until(lambda: job in a.executing or job in cluster.peers["b"].executing)
    assert a.hear(SaveCheckpoint(job, PAGE)) == ActionResult(True)
    said = [entry for it in cluster.said(AppendEntries) if isinstance(it, AppendEntries) for entry in it.entries]
    assert any(isinstance(entry, CheckpointSaved) for entry in said) is (protocol == 1)
