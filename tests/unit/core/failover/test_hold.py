"""The holds that no merge can decide: those of a forgotten shard, and those of jobs that their primary lacks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster, owner_of
from tests.support.flows import FLOW, enqueue_call, result_of, step
from tests.support.merging import SPECS, live_jobs, prepared, replace_node
from tests.support.seeds import variants
from tests.support.shard_logs import DUE_MS, HEADER, merge_into, merged, new_log
from zhero._core.dispatch.final_entries import append_final
from zhero._core.failover import placement
from zhero._core.failover.hold import Hold, HoldReason
from zhero._core.failover.hold_rules import release_answered, release_unjournaled
from zhero._core.membership import swim
from zhero._core.replication.log import ShardLog
from zhero._core.shard import lineage
from zhero._model.schema.entries import Adopted, CheckpointSaved, Done, Put, Replaced, RetryAt, TransferStarted
from zhero._model.schema.events import JobsHeld
from zhero._model.schema.ids import JobId, step_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.records import Chunk
from zhero._model.schema.requests import ActionResult, DiscardFailedJob, RetryFailedJob
from zhero._model.schema.values import LOST, JobState, Outcome, Status


@pytest.fixture(autouse=True)
def short_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "LOGS_MAX_COUNT", 2)
    monkeypatch.setattr(swim, "TOMBSTONE_MS", 1_000)


def churn(cluster: Cluster, peer: Peer) -> Peer:
    """Replace `peer` so often that its shards forget their oldest logs, and return the last replacement."""
    for name in ("w", "x", "y", "z"):
        peer.put("mail")
        peer.put("mail", 1, 10)
        cluster.run(100)
        peer = replace_node(cluster, peer, name)
    assert all(log.shard.lineage.is_full for log in peer.engine.status.shards)
    return peer


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", variants([0, 2_000], in_ci=[0]), ids=["local queue", "delayed queue"])
@pytest.mark.parametrize(
    ("returning", "remembered_moves"), variants([("a", 1), ("a", 100), ("c", 1)], in_ci=[("a", 1)])
)
def test_jobs_of_a_forgotten_shard_are_held_until_an_operator_decides(
    returning: str, remembered_moves: int, delay_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The returning node is the old primary "a", or its backup "c"."""
    monkeypatch.setattr(placement, "ANNOUNCED_MAX_COUNT", remembered_moves)
    cluster = form_cluster("a", "b", "c", disks=True, specs=SPECS, slots=0, limits=Limits(backups=2))
    retried, discarded = cluster.peers["a"].put("mail", 2, delay_ms)
    cluster.run(100)
    cluster.kill("a")
    cluster.kill("c")
    survivor = cluster.peers["b"]
    survivor.do(lambda now_ms: survivor.engine.executor.set_capacity(4, now_ms))
    cluster.run(70_000)
    last = churn(cluster, survivor)
    returned = prepared(cluster.restart(returning, last.name))
    cluster.run(20_000)
    assert len(cluster.runs_of([retried, discarded])) == 2
    assert [event.jobs for event in returned.events_of(JobsHeld)] == [2]
    assert last.ask_and_wait(RetryFailedJob(retried)) == ActionResult(True)
    assert last.ask_and_wait(DiscardFailedJob(discarded)) == ActionResult(True)
    cluster.run(5_000)
    assert (len(cluster.runs_of([retried])), len(cluster.runs_of([discarded]))) == (2, 1)
    assert live_jobs(returned, last) == 0


@pytest.mark.release
def test_cluster_that_was_only_switched_off_resumes_all_jobs() -> None:
    cluster = form_cluster("a", disks=True, specs=SPECS)
    first = churn(cluster, cluster.peers["a"])
    second = prepared(cluster.start("b", first.name, has_disk=True))
    cluster.run(3_000)
    for peer in (first, second):
        peer.do(lambda now_ms, peer=peer: peer.engine.executor.set_capacity(0, now_ms))
    jobs = [job for peer in (first, second) for job in peer.put("mail", 2) + peer.put("mail", 2, 2_000)]
    cluster.run(100)
    first.running = second.running = False
    cluster.run(400 * 24 * 3_600_000)
    peers = [prepared(cluster.restart(first.name)), prepared(cluster.restart("b", first.name))]
    cluster.run(20_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs
    assert not any(peer.events_of(JobsHeld) for peer in peers)


def test_merge_of_a_long_history_keeps_the_most_recent_logs_of_both_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "LOGS_MAX_COUNT", 4)
    history = lineage.Lineage()
    history.absorb([(1, 1), (2, 1), (3, 1), (4, 1)])
    history.absorb([(11, 1), (12, 1), (13, 1), (14, 1)])
    assert history.known.keys() == {3, 4, 13, 14}


@pytest.mark.parametrize("is_transferring", [False, True])
def test_at_most_once_job_that_its_primary_lacks_is_lost_unless_it_is_being_transferred(is_transferring: bool) -> None:
    log, job, awaited_log = new_log("a"), JobId(1), 7
    log.append(Put(replace(HEADER, once=True), [(job, b"")], 1_000, 0))
    if is_transferring:
        log.append(TransferStarted([job]))
    Hold(HoldReason.MAY_HAVE_STARTED, awaited_log=awaited_log).apply_to_jobs(log, [job])
    log.amend(Chunk(known_logs=[(lineage.end_mark(awaited_log), 1)]))

    release_unjournaled(log, 2_000)
    assert log.shard.jobs.is_live(job) is is_transferring


def lose(peer: Peer, job: JobId) -> None:
    """End a waiting at-most-once job as lost, as a merge does if the job may have started without a trace."""
    log = peer.engine.status.shards.find_job(job)
    assert log is not None
    Hold(HoldReason.MAY_HAVE_STARTED).apply_to_jobs(log, [job])
    append_final(log, Done([job], [LOST], peer.clock_ms))
    peer.cluster.run(1_000)
    assert job in log.shard.dead


def test_retry_of_a_lost_job_keeps_its_due_time() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=20)
    owner = owner_of(cluster)
    (job,) = owner.put("once", delay_ms=60_000)
    cluster.run(1_000)
    lose(owner, job)

    assert owner.ask_and_wait(RetryFailedJob(job)) == ActionResult(True)
    cluster.kill(owner.name)
    cluster.run(57_000)
    assert not cluster.runs_of([job])
    cluster.run(3_000)
    assert len(cluster.runs_of([job])) == 1


@pytest.mark.release
def test_retry_of_a_lost_workflow_step_waits_for_the_earlier_steps() -> None:
    cluster = form_cluster("a", "b", specs=(FLOW,), run_duration_ms=30_000)
    owner = owner_of(cluster)
    flow, request = enqueue_call(cluster, step(1), step(2, 1, task="once"))
    owner.ask_and_wait(request)
    lose(owner, second := step_id(flow, 2))

    assert owner.ask_and_wait(RetryFailedJob(second)) == ActionResult(True)
    cluster.run(20_000)
    assert not cluster.runs_of([second])
    assert result_of(owner, flow).status is Status.SUCCEEDED
    assert len(cluster.runs_of([second])) == 1


def test_job_that_a_merge_holds_returns_to_the_worker_of_its_latest_attempt() -> None:
    job, worker, absent = JobId(1), new_log("worker").primary, new_log("absent").primary.node
    first = new_log("first")
    first.append(Put(HEADER, [(job, b"")], 1_000, 0, log_id=lineage.log_id_of(first.id), index=1))
    served, outdated = merged("served", first), merged("outdated", first)
    served.append(Adopted([job], [1], worker))
    Hold(HoldReason.OUTDATED, awaited_log=lineage.log_id_of(outdated.id), awaited_nodes=(absent,)).apply_to_jobs(
        outdated, [job]
    )

    merge_into(served, outdated)
    assert served.shard.jobs.state(job) is JobState.HELD
    release_answered(served, [absent])
    assert served.shard.jobs.record_of(job).worker == worker


def test_job_that_its_primary_lacks_returns_to_its_worker() -> None:
    log, job, awaited_log, worker = new_log("a"), JobId(1), 7, new_log("worker").primary
    log.append(Put(HEADER, [(job, b"")], 1_000, 0))
    log.append(Adopted([job], [1], worker))
    Hold(HoldReason.OUTDATED, awaited_log=awaited_log).apply_to_jobs(log, [job])
    log.amend(Chunk(known_logs=[(lineage.end_mark(awaited_log), 1)]))

    release_unjournaled(log, 2_000)
    assert log.shard.jobs.record_of(job).worker == worker


def two_copies(job: JobId) -> tuple[ShardLog, ShardLog]:
    first = new_log("first")
    first.append(Put(HEADER, [(job, b"old")], 1_000, 0))
    return merged("older", first), merged("newer", first)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("params", [b"old", b"new"])
@pytest.mark.parametrize("held", [(0,), (1,), (0, 1)], ids=["older", "newer", "both"])
def test_job_that_stays_held_gets_the_newer_arguments_and_progress(
    held: tuple[int, ...], params: bytes, order: int
) -> None:
    job = JobId(1)
    _, newer = copies = two_copies(job)
    if params == b"new":
        newer.append(Replaced(job, params, 0))
    newer.append(Adopted([job], [1], newer.primary))
    newer.append(CheckpointSaved(job, b"page 2"))
    newer.append(RetryAt(job, Outcome(Status.FAILED), DUE_MS, uses_retry=True))
    for index in held:
        Hold(HoldReason.OUTDATED, awaited_log=lineage.log_id_of(copies[index].id)).apply_to_jobs(copies[index], [job])

    target, source = copies[::order]
    merge_into(target, source)
    record = target.shard.jobs.record_of(job)
    assert record.state is JobState.HELD
    assert (record.params, record.checkpoint, record.tries, record.due_at_ms) == (params, b"page 2", 1, DUE_MS)


def test_held_job_returns_to_its_worker_with_the_newer_checkpoint() -> None:
    job, worker = JobId(1), new_log("worker").primary
    older, newer = two_copies(job)
    for log in (older, newer):
        log.append(Adopted([job], [1], worker))
    newer.append(CheckpointSaved(job, b"page 2"))
    newer.append(RetryAt(job, Outcome(Status.FAILED), DUE_MS, uses_retry=True))
    for log in (older, newer):
        Hold(HoldReason.OUTDATED, awaited_nodes=(worker.node,)).apply_to_jobs(log, [job])

    merge_into(older, newer)
    release_answered(older, [worker.node])
    older.shard.check()
    record = older.shard.jobs.record_of(job)
    assert (record.worker, record.checkpoint) == (worker, b"page 2")
