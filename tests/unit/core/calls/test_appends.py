"""Appends to a checkpoint, and wakes that name an attempt. Durable steps are built on these two calls."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from tests.support.conversations import FAILURE, Node
from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.engine.recovery import rebuild_shard
from zhero._model.codec import frames
from zhero._model.schema.effects import Persist
from zhero._model.schema.entries import CheckpointSaved
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import CHECKPOINT_MAX_BYTES, LINK_WINDOW_BYTES, STEP_RECORD_MAX_BYTES, Limits
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import (
    ActionResult,
    Answer,
    FindJob,
    JobList,
    Leave,
    Refusal,
    Refused,
    SaveCheckpoint,
    WakeJob,
)
from zhero._model.schema.values import (
    JOB_SLEEPING,
    JOB_WAITING,
    OVERLAP_BYTES,
    STEP_RECORD_PREFIX,
    Disposition,
    Failure,
    JobInfo,
    JobState,
    Outcome,
    RunReport,
    Status,
)

STORED, STALE = ActionResult(True), ActionResult(False)
FIRST = STEP_RECORD_PREFIX + b"one 1111"
HOUR_MS = 3_600_000
TAG = frames.cluster_tag("test")


def append(job: JobId, record: bytes, data: bytes, attempt: int = 1) -> SaveCheckpoint:
    """Return the call with which a run that has `record` adds `data`."""
    offset = max(0, len(record) - OVERLAP_BYTES)
    return SaveCheckpoint(job, record[offset:] + data, offset, attempt)


def info_of(ask: Callable[[FindJob], Answer], job: JobId) -> JobInfo:
    answer = ask(FindJob(job, with_steps=True))
    assert isinstance(answer, JobList), answer
    return answer.jobs[0]


def running_job() -> tuple[Node, JobId]:
    """Return a single node, and a job whose first run has saved `FIRST`."""
    node = Node(T, capacity=1)
    (job,) = node.enqueue("t")
    node.started(job)
    assert node.ask(append(job, b"", FIRST)) == STORED
    return node, job


def only_worker(cluster: Cluster, name: str, slots: int = 4) -> Peer:
    for peer in cluster.peers.values():
        if peer.running:
            peer.do(partial(peer.engine.executor.set_capacity, slots if peer.name == name else 0))
    return cluster.peers[name]


def start_jobs(cluster: Cluster, count: int = 1) -> tuple[Peer, list[JobId]]:
    """Start jobs of the primary "a" on the worker "b"."""
    worker = only_worker(cluster, "b", count)
    jobs = cluster.peers["a"].put("t", count)
    cluster.until(lambda: len(worker.executing) == count)
    return worker, jobs


def suspend(worker: Peer, job: JobId, kind: str, delay_ms: int = HOUR_MS) -> None:
    outcome = Outcome(Status.FAILED, failure=Failure(kind, ""))
    report = RunReport(job, worker.executing.pop(job).attempt, Disposition.SNOOZE, outcome, delay_ms)
    worker.do(partial(worker.engine.executor.handle_finished, [report]))


# --- one append -------------------------------------------------------------------------------------------------------


def test_resent_append_changes_nothing() -> None:
    node, job = running_job()
    second, third = append(job, FIRST, b"two 2222"), append(job, FIRST + b"two 2222", b"three")
    calls = (second, second, third, second, append(job, b"", FIRST))
    assert [node.ask(call) for call in calls] == [STORED] * 5
    assert info_of(node.ask, job).checkpoint == FIRST + b"two 2222three"


def test_save_from_another_attempt_is_refused() -> None:
    node, job = running_job()
    node.finished(job, Disposition.RETRY, FAILURE, delay_ms=100)
    node.tick(101)
    assert (node.runs[job].attempt, node.runs[job].checkpoint) == (2, FIRST)
    for attempt in (1, 3):
        assert node.ask(append(job, FIRST, b"late", attempt)) == STALE
        assert node.ask(SaveCheckpoint(job, b"\x01", attempt=attempt)) == STALE
    assert node.ask(append(job, FIRST, b"two", 2)) == STORED
    assert info_of(node.ask, job).checkpoint == FIRST + b"two"


@pytest.mark.parametrize(
    "record",
    [b"", FIRST[:-OVERLAP_BYTES], FIRST[:-1] + b"2", *[FIRST + b"1" * count for count in range(1, OVERLAP_BYTES + 2)]],
)
def test_append_to_another_record_is_refused(record: bytes) -> None:
    node, job = running_job()
    assert node.ask(append(job, record, b"other")) == STALE
    assert info_of(node.ask, job).checkpoint == FIRST


def test_append_at_a_negative_offset_is_refused() -> None:
    node, job = running_job()
    assert node.ask(SaveCheckpoint(job, FIRST[-OVERLAP_BYTES:] + b"two", -OVERLAP_BYTES, 1)) == STALE


def test_record_grows_to_its_limit_and_no_further() -> None:
    node, job = running_job()
    room = STEP_RECORD_MAX_BYTES - len(FIRST)
    for call in (append(job, FIRST, bytes(room + 1)), SaveCheckpoint(job, bytes(CHECKPOINT_MAX_BYTES + 1))):
        answer = node.ask(call)
        assert isinstance(answer, Refused)
        assert answer.reason is Refusal.TOO_LARGE
    assert node.ask(append(job, FIRST, bytes(room))) == STORED
    assert info_of(node.ask, job).checkpoint == FIRST + bytes(room)


def test_records_count_towards_max_bytes_until_their_jobs_finish() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=1_000, limits=Limits(jobs_max_bytes=100_000))
    worker, jobs = start_jobs(cluster)
    # A refusal would repeat a step that has already run, so only new jobs are refused.
    assert worker.ask_and_wait(append(jobs[0], b"", bytes(200_000))) == STORED
    primary = cluster.peers["a"]
    primary.put("t")
    assert isinstance(primary.answer, Refused)
    assert primary.outcomes(jobs) == {"succeeded": 1}
    cluster.run(2_000)
    assert primary.outcomes(primary.put("t")) == {"succeeded": 1}


def test_wake_applies_only_to_the_attempt_that_it_names() -> None:
    node, job = running_job()
    assert node.ask(WakeJob(job, 1)) == STALE  # The job is still running.
    node.finished(job, Disposition.RETRY, FAILURE, delay_ms=HOUR_MS)
    assert node.ask(WakeJob(job, 2)) == STALE
    assert node.ask(WakeJob(job, 1)) == STORED
    node.finished(job, Disposition.RETRY, FAILURE, delay_ms=HOUR_MS)
    assert node.ask(WakeJob(job, 1)) == STALE
    assert info_of(node.ask, job).state is JobState.DELAYED
    assert node.ask(WakeJob(job)) == STORED


# --- journals and merges ----------------------------------------------------------------------------------------------


def test_damaged_journal_keeps_only_the_appends_before_the_gap() -> None:
    cluster = form_cluster("a", run_duration_ms=HOUR_MS, disks=True)
    (node,) = cluster.peers.values()
    (job,), record = node.put("t"), b""
    cluster.until(lambda: job in node.executing)
    for data in (FIRST, b"lost", b"three"):
        assert node.ask_and_wait(append(job, record, data)) == STORED
        record += data
    assert node.disk is not None
    (segment,) = [item for item in node.disk.recover().segments if item.shard_id.name == "own"]
    (lost,) = [entry for entry in segment.entries if isinstance(entry, CheckpointSaved) and entry.state == b"lost"]
    segment.entries.remove(lost)
    assert rebuild_shard(replace(segment, is_damaged=True), Limits()).jobs.record_of(job).checkpoint == FIRST


@pytest.mark.release
@pytest.mark.parametrize("kinds", [(JOB_SLEEPING, JOB_WAITING), (JOB_WAITING, JOB_SLEEPING)])
@pytest.mark.parametrize("owner", variants(["a", "b"], in_ci=["a"]))
def test_merge_keeps_one_record_with_its_suspension(owner: str, kinds: tuple[str, str]) -> None:
    cluster = form_cluster(*sorted("ab", key=owner.__ne__), run_duration_ms=HOUR_MS)
    _, (job,) = start_jobs(cluster)
    cluster.run(100)
    cluster.cut("a", "b")
    cluster.peers["a"].do(partial(cluster.peers["a"].engine.executor.set_capacity, 1))
    cluster.run(40_000)
    for peer, kind in zip(cluster.peers.values(), kinds, strict=True):
        call = append(job, b"", FIRST + kind.encode(), peer.executing[job].attempt)
        assert peer.ask_and_wait(call) == STORED
        suspend(peer, job, kind)
    cluster.heal()
    cluster.run(90_000)
    info = info_of(peer.ask_and_wait, job)
    assert info.outcome is not None
    assert info.outcome.failure is not None
    assert info.checkpoint == FIRST + info.outcome.failure.kind.encode()
    assert peer.ask_and_wait(WakeJob(job, info.attempt)) == STORED


# --- sizes ------------------------------------------------------------------------------------------------------------


@pytest.mark.release
def test_full_records_respect_the_limits_of_frames_and_links(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=HOUR_MS)
    deliver, sizes = cluster.deliver, dict[tuple[str, str, int], int]()

    def measure(sender: Peer, endpoint: str, frame: Frame) -> None:
        link = sender.name, endpoint, cluster.now_ms
        sizes[link] = sizes.get(link, 0) + len(frames.encode(frame, TAG))  # This raises for an oversized frame.
        deliver(sender, endpoint, frame)

    monkeypatch.setattr(cluster, "deliver", measure)
    worker, jobs = start_jobs(cluster, 12)
    record = STEP_RECORD_PREFIX.ljust(STEP_RECORD_MAX_BYTES)
    refs = [worker.ask(append(job, b"", record)) for job in jobs]
    cluster.until(lambda: all(worker.replies.get(ref) == STORED for ref in refs))
    for run in worker.executing.values():
        run.checkpoint = record  # as the executor does
    cluster.kill("a")  # The worker reports its runs to the next primary, which then needs a new backup.
    cluster.run(10_000)
    for job in jobs:
        suspend(worker, job, JOB_SLEEPING)
    last = cluster.start("d", "b", slots=len(jobs))
    last.define(T)
    cluster.run(5_000)
    for name in "bc":
        cluster.peers[name].ask(Leave(5_000))
        cluster.run(5_000)
        refs = [last.ask(FindJob(job, with_steps=True)) for job in jobs]
        cluster.run(5_000)
    assert [last.ask_and_wait(WakeJob(job)) for job in jobs] == [STORED] * len(jobs)
    cluster.until(lambda: len(last.runs) == len(jobs))
    assert all(run.checkpoint == record for run in last.runs)
    assert max(sizes.values()) <= LINK_WINDOW_BYTES + STEP_RECORD_MAX_BYTES


@pytest.mark.release
def test_bytes_per_append_do_not_grow_with_the_record(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = form_cluster("a", "b", run_duration_ms=HOUR_MS, disks=True)
    worker, (job,) = start_jobs(cluster)
    writes: list[Persist] = []
    for peer in cluster.peers.values():
        assert peer.disk is not None
        monkeypatch.setattr(peer.disk, "write", writes.extend)
    record, data, sent, journaled = b"", b"x" * 100, list[int](), list[int]()
    for _ in range(5):
        cluster.frames.clear()
        writes.clear()
        for _ in range(1_000):
            worker.ask(append(job, record, data))
            cluster.run(1)
            record += data
        cluster.run(20)
        assert worker.answer == STORED
        sent.append(sum(len(frames.encode(frame, TAG)) for frame in cluster.frames))
        journaled.append(len(repr(writes)))
    for sizes in (sent, journaled):
        assert 1_000 * len(data) < min(sizes) <= max(sizes) < 1.1 * sizes[0]
