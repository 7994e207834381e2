"""Tests of `Shard`: the effect of each log entry on its jobs."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace

import pytest

from tests.support.memory import stop_tracing
from zhero._core.shard import queue
from zhero._core.shard.result_store import TOMBSTONE_MIN_MS
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    Done,
    Due,
    Entry,
    Imported,
    MarkedFailed,
    Put,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    Unassigned,
)
from zhero._model.schema.ids import NO_JOB, JobId, NodeId, child_job_id, occurrence_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.records import Chunk, FinishedBatch, StoredResult
from zhero._model.schema.values import SUCCEEDED, Failure, Header, JobState, Outcome, Status
from zhero._system.errors import Bug

ME, OTHER = (Incarnation(NodeId(bytes([number]) * 16), 1, 0) for number in range(2))
MAIL, CLEAN, TICK = Header("mail"), Header("clean", "all"), Header("tick")
FAILED, CANCELLED = Outcome(Status.FAILED), Outcome(Status.CANCELLED)
ALL = {(name, "", "default", 0) for name in ("mail", "clean", "tick")}
A, B, C, D = (JobId(number) for number in range(1, 5))


class CheckedShard(Shard):
    """A shard that checks its invariants after each entry."""

    def apply(self, entry: object) -> None:
        super().apply(entry)  # type: ignore[arg-type]  # any entry
        self.check()


def new_shard(**limits: int) -> CheckedShard:
    return CheckedShard("own", ME, 1, replace(Limits(), **limits))


def put(*ids: JobId, header: Header = MAIL, at_ms: int = 1, due_at_ms: int = 0, params: bytes = b"\x80") -> Put:
    return Put(header, [(job, params) for job in ids], at_ms, due_at_ms)


# --- jobs -------------------------------------------------------------------------------------------------------------


def test_queued_job_info_has_all_enqueued_fields() -> None:
    shard = new_shard()
    header = Header("mail", priority=7)
    shard.apply(put(A, header=header, at_ms=1_700_000_000_123, due_at_ms=1_700_000_005_000, params=b"\x81\xa1a\x01"))
    info = shard.info(A)
    assert info is not None
    assert (info.job, info.task, info.scope, info.priority, info.params) == (A, "mail", "any", 7, b"\x81\xa1a\x01")
    assert (info.state, info.enqueued_at_ms, info.run_at_ms) == (JobState.DELAYED, 1_700_000_000_123, 1_700_000_005_000)
    assert (info.attempt, info.tries, info.primary, info.node, info.parent, info.outcome) == (
        0,
        0,
        ME,
        None,
        NO_JOB,
        None,
    )


def test_job_keeps_arguments_and_enqueue_time_through_retries() -> None:
    shard = new_shard()
    shard.apply(put(A, at_ms=5, due_at_ms=9, params=b"params"))
    shard.apply(Due([A]))
    shard.apply(Assigned([A], ME))
    shard.jobs.mark_started(A, 12)
    shard.apply(RetryAt(A, FAILED, 30, uses_retry=True))
    shard.apply(Due([A]))
    shard.apply(Assigned([A], ME))
    shard.apply(MarkedFailed(A, FAILED, 40))
    shard.apply(Revived(A))
    info = shard.info(A)
    assert info is not None
    assert (info.params, info.enqueued_at_ms, info.attempt, info.tries) == (b"params", 5, 2, 0)
    assert (info.run_at_ms, info.started_at_ms, info.outcome) == (0, 0, FAILED)


@pytest.mark.parametrize(
    "entry", [MarkedFailed(A, FAILED, 5), Done([A], [SUCCEEDED], 5), Unassigned([A]), RetryAt(A, FAILED, 9, True)]
)
def test_shard_stays_consistent_after_a_log_entry_refers_to_an_unknown_job(entry: Entry) -> None:
    shard = new_shard()
    shard.apply(put(A))
    with pytest.raises(Bug):  # as in a damaged journal that lost the entry for B
        shard.apply(Assigned([A, B], OTHER))
    shard.check()
    assert shard.jobs.assigned_counts == {OTHER: 1}
    shard.apply(entry)
    assert not shard.jobs.assigned_counts


def test_context_headers_are_freed_when_their_jobs_finish() -> None:
    shard = new_shard()
    traced = replace(MAIL, carried=(("trace", "ab"),))
    shard.apply(put(A, B, header=traced, params=b"12345"))
    shard.apply(put(C, header=traced, due_at_ms=9, params=b"123"))
    assert shard.queue.take(9, ME, ALL) == [A, B]
    assert shard.jobs.bytes == 5 + 5 + 3 + 3 * len("traceab")
    shard.apply(Assigned([A, B], ME))
    assert shard.jobs.record_of(A).header is shard.jobs.record_of(C).header is traced
    assert shard.jobs.headers.from_number(0) == []  # the header table never shrinks, so it must not get this header
    shard.apply(Done([A, B], [SUCCEEDED, CANCELLED], 4))
    shard.apply(Due([C]))
    shard.apply(Assigned([C], ME))
    shard.apply(Done([C], [SUCCEEDED], 5))
    assert (len(shard), shard.jobs.bytes) == (0, 0)


def test_shard_updates_its_size_and_job_counts_when_jobs_change_state() -> None:
    shard = new_shard()
    shard.apply(put(A, B, params=b"12345"))
    shard.apply(put(C, due_at_ms=9, params=b"123"))
    assert (len(shard), shard.jobs.bytes) == (3, 13)
    assert (shard.jobs.count(JobState.READY), shard.jobs.count(JobState.DELAYED)) == (2, 1)
    shard.apply(Assigned([A, B], ME))
    shard.jobs.mark_started(A, 2)
    assert (
        shard.jobs.count(JobState.READY),
        shard.jobs.count(JobState.ASSIGNED),
        shard.jobs.count(JobState.RUNNING),
    ) == (0, 1, 1)
    shard.apply(MarkedFailed(A, FAILED, 3))
    assert (len(shard), shard.jobs.bytes, shard.jobs.count(JobState.DEAD)) == (2, 8, 1)
    shard.apply(Revived(A))
    assert (len(shard), shard.jobs.bytes, shard.jobs.count(JobState.DEAD)) == (3, 13, 0)
    shard.apply(Done([B, C], [SUCCEEDED, CANCELLED], 4))
    assert (len(shard), shard.jobs.bytes, list(shard.jobs.live())) == (1, 5, [A])


def test_attempts_and_retries_are_counted_separately() -> None:
    shard = new_shard()
    shard.apply(put(A))
    for counted in (True, False, True):
        shard.apply(Assigned([A], ME))
        shard.apply(RetryAt(A, FAILED, 5, counted))
        shard.apply(Due([A]))
    info = shard.info(A)
    assert info is not None
    assert (info.attempt, info.tries) == (3, 2)


def test_attempt_reported_by_two_primaries_counts_once() -> None:
    """One primary logged a failure of attempt 1, and a takeover then finds that attempt on another worker."""
    shard = new_shard()
    shard.apply(put(A))
    shard.apply(Assigned([A], ME))
    shard.apply(RetryAt(A, FAILED, 5, uses_retry=True))
    shard.apply(Adopted([A], [1], OTHER))
    info = shard.info(A)
    assert info is not None
    assert (info.state, info.attempt, info.tries, info.node) == (JobState.ASSIGNED, 1, 0, OTHER)


def test_job_rejected_by_a_worker_returns_to_the_front_of_the_queue() -> None:
    shard = new_shard()
    shard.apply(put(A, B, C))
    assert shard.queue.take(2, ME, ALL) == [A, B]
    shard.apply(Assigned([A, B], OTHER))
    shard.apply(Unassigned([B]))
    info = shard.info(B)
    assert info is not None
    assert (info.attempt, info.node, info.state) == (0, None, JobState.READY)
    assert shard.queue.take(3, ME, ALL) == [B, C]


def test_delayed_jobs_become_due_in_time_order() -> None:
    shard = new_shard()
    shard.apply(put(A, due_at_ms=30))
    shard.apply(put(B, due_at_ms=10))
    shard.apply(put(C, due_at_ms=20))
    shard.apply(Done([C], [CANCELLED], 5))
    assert shard.queue.due.first_due_at_ms() == 10
    assert shard.queue.take_due(9) == []
    assert shard.queue.take_due(30) == [B, A]
    shard.apply(Due([B, A]))
    assert shard.queue.due.first_due_at_ms() is None
    assert shard.queue.take(9, ME, ALL) == [B, A]


def test_cancelled_job_is_not_dispatched() -> None:
    shard = new_shard()
    shard.apply(put(A, B))
    shard.apply(Done([A], [CANCELLED], 5))
    assert shard.queue.waiting_work() == {("mail", "", "default", 0): 1}
    assert shard.queue.take(9, ME, ALL) == [B]
    shard.apply(Assigned([B], ME))
    assert shard.queue.waiting_work() == {}


def test_repeated_cancellation_leaks_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue, "STALE_MAX_COUNT", 20)
    shard = Shard("own", ME, 1, Limits(results_max_count=10))
    shard.apply(Put(CLEAN, [(A, b"")], 1))
    shard.apply(BroadcastStarted(A, [ME], [], 1))
    tracemalloc.start()
    for number in range(100, 1100):
        job = JobId(number)
        shard.apply(put(job))
        shard.apply(Done([job], [CANCELLED], 1))
        shard.apply(put(job, header=CLEAN))
        shard.apply(BroadcastStarted(job, [ME], [], 1))
        shard.apply(Done([child_job_id(job, ME.node)], [CANCELLED], 1))
        shard.apply(Done([job], [CANCELLED], 1))
        shard.apply(put(job, due_at_ms=10**9))
        shard.apply(Done([job], [CANCELLED], 1))
        shard.endings.finished.clear()
    used_bytes = stop_tracing()
    assert used_bytes < 40_000
    assert len(shard) == 2
    shard.check()


def test_replaying_entries_on_a_replica_leaks_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue, "STALE_MAX_COUNT", 20)
    replica = Shard("own", ME, 1, Limits(results_max_count=10))
    tracemalloc.start()
    for number in range(1, 2000):
        job = JobId(number)
        replica.apply(put(job, due_at_ms=5))
        replica.apply(Due([job]))
        replica.apply(Assigned([job], ME))
        replica.apply(Done([job], [SUCCEEDED], 5))
        replica.endings.finished.clear()
    used_bytes = stop_tracing()
    assert used_bytes < 40_000
    replica.check()


def test_jobs_due_together_keep_their_order() -> None:
    shard = new_shard()
    other = Header("other")
    shard.apply(put(A, B, due_at_ms=5))
    shard.apply(put(C, header=other, due_at_ms=5))
    shard.apply(put(D, due_at_ms=5))
    shard.apply(Due([A, C, B, D]))
    assert shard.jobs.count(JobState.READY) == 4
    assert shard.queue.take(9, ME, {("mail", "", "default", 0)}) == [A, B, D]
    assert shard.queue.take(9, ME, {("other", "", "default", 0)}) == [C]


# --- finished jobs ----------------------------------------------------------------------------------------------------


def test_report_of_a_finished_job_includes_its_start_time_and_outcome() -> None:
    shard = new_shard()
    shard.apply(put(A))
    shard.apply(Assigned([A], ME))
    shard.jobs.mark_started(A, 7)
    shard.apply(Done([A], [SUCCEEDED], 9))
    (finished,) = shard.endings.finished
    assert isinstance(finished, FinishedBatch)
    assert [(item.job, item.started_at_ms) for item in finished.records] == [(A, 7)]
    assert (finished.outcomes, finished.at_ms) == ([SUCCEEDED], 9)
    assert shard.results.outcome(A) is SUCCEEDED


def test_finished_jobs_are_reported_separately_if_their_workers_or_tasks_differ() -> None:
    shard = new_shard(id_ttl_ms=10**6)
    shard.apply(put(A, B))
    shard.apply(replace(put(C), keyed=True))
    shard.apply(put(D, header=Header("other", result_ttl_ms=0)))
    shard.apply(Assigned([A, C, D], ME))
    shard.apply(Assigned([B], OTHER))
    shard.jobs.mark_started(A, 7)
    shard.apply(Done([A, B, C, D], [SUCCEEDED, SUCCEEDED, FAILED, FAILED], 9))
    reported = [(*item.outcomes, item.jobs) for item in shard.endings.finished if isinstance(item, FinishedBatch)]
    # A and B ran on different workers
    assert reported == [(SUCCEEDED, [A]), (SUCCEEDED, [B]), (FAILED, [C]), (FAILED, [D])]
    assert (len(shard), shard.jobs.bytes, shard.jobs.assigned_counts) == (0, 0, {})
    assert [shard.results.outcome(job) for job in (A, B, C, D)] == [SUCCEEDED, SUCCEEDED, FAILED, None]
    assert D in shard.results
    shard.results.expire(9 + TOMBSTONE_MIN_MS)
    assert [job in shard.results for job in (A, B, C, D)] == [False, False, True, False]
    shard.check()


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize("last", [SUCCEEDED, replace(SUCCEEDED, failure=Failure("ResultTooLarge", ""))])
def test_jobs_finishing_together_keep_their_own_results(has_started, last) -> None:
    shard = new_shard(results_max_count=3)
    shard.apply(put(A, B, C, D))
    shard.apply(Assigned([A, B, C, D], ME))
    if has_started:
        shard.jobs.mark_started(A, 7)
    outcomes = [*[replace(SUCCEEDED, result=bytes([item])) for item in range(3)], last]
    shard.apply(Done([A, B, C, D], outcomes, 9))
    assert [item.outcomes for item in shard.endings.finished] == [outcomes]
    assert [shard.results.outcome(job) for job in (A, B, C, D)] == [None, *outcomes[1:]]
    shard.results.drop(B)
    reported = Chunk()
    for job in (A, B, C, D):
        shard.results.export(job, reported)
    assert [(item.job, item.outcome) for item in reported.results] == [(C, outcomes[2]), (D, last)]
    shard.check()


def test_no_record_object_is_allocated_for_jobs_that_succeed_on_the_first_attempt() -> None:
    shard = new_shard()
    shard.apply(put(A, B))
    shard.apply(put(C, D))
    shard.apply(Assigned([A, B], ME))
    shard.apply(Assigned([C, D], ME))
    assert [shard.jobs.state(job) for job in (A, D)] == [JobState.ASSIGNED, JobState.ASSIGNED]
    assert (list(shard.jobs.in_flight_batches), list(shard.jobs.peek_records()), shard.jobs.assigned_counts) == (
        [A, B, C, D],
        [A, B, C, D],
        {ME: 4},
    )
    shard.check()
    shard.apply(Done([A, B, C], [SUCCEEDED] * 3, 9))
    (finished,) = shard.endings.finished
    assert isinstance(finished, FinishedBatch)
    assert (finished.jobs, finished.worker, finished.records) == ([A, B, C], ME, [])
    assert (list(shard.jobs.in_flight_batches), shard.jobs.assigned_counts, shard.results.outcome(C)) == (
        [D],
        {ME: 1},
        SUCCEEDED,
    )
    shard.check()


def test_job_record_is_created_on_demand() -> None:
    shard = new_shard()
    shard.apply(put(A, B, C))
    shard.apply(Assigned([B, A], ME))
    peeked = shard.jobs.peek_records()
    assert list(shard.jobs.in_flight_batches) == [B, A]  # peeking creates no records
    shard.apply(Unassigned([A]))
    assert not shard.jobs.in_flight_batches
    assert shard.jobs.records[B] == peeked[B]
    assert (shard.jobs.records[A].state, shard.jobs.records[A].attempt, shard.jobs.assigned_counts) == (
        JobState.READY,
        0,
        {ME: 1},
    )
    shard.apply(Assigned([C], OTHER))
    assert list(shard.jobs.records) == [B, A, C]
    shard.apply(Done([B, C], [SUCCEEDED] * 2, 9))
    assert len(shard) == 1
    shard.check()


def test_log_entry_that_finishes_a_job_twice_raises_an_internal_error() -> None:
    shard = new_shard()
    shard.apply(put(A))
    shard.apply(Assigned([A], ME))
    with pytest.raises(Bug, match="is not valid in the current state of job"):
        shard.apply(Done([A, A], [SUCCEEDED, SUCCEEDED], 9))


def test_log_entry_that_adds_a_job_id_twice_raises_an_internal_error() -> None:
    with pytest.raises(Bug, match="twice"):
        new_shard().apply(put(A, A))


def test_id_of_a_finished_job_is_remembered_even_without_a_stored_result() -> None:
    shard = new_shard()
    shard.apply(put(A, header=Header("mail", result_ttl_ms=0)))
    shard.apply(Done([A], [CANCELLED], 1))
    assert shard.results.outcome(A) is None
    shard.results.expire(TOMBSTONE_MIN_MS)
    assert A in shard.results
    shard.results.expire(TOMBSTONE_MIN_MS + 1)
    assert A not in shard.results


def test_custom_id_is_remembered_through_a_failure_and_a_retry() -> None:
    shard = new_shard(id_ttl_ms=10**6)
    shard.apply(Put(MAIL, [(A, b"")], 1, keyed=True))
    shard.apply(put(B))
    assert shard.jobs.keyed == {A}
    shard.apply(Assigned([A, B], ME))
    shard.apply(MarkedFailed(A, FAILED, 10))
    shard.apply(MarkedFailed(B, FAILED, 10))
    for job in (A, B):
        shard.results.drop(job)  # drop the outcome so that only the keyed id remains
    assert (shard.jobs.keyed, A in shard.results, B in shard.results) == (set(), True, False)
    shard.apply(Revived(A))
    shard.apply(Revived(B))
    assert shard.jobs.keyed == {A}
    shard.apply(Done([A], [CANCELLED], 90))
    shard.results.expire(189)
    shard.results.drop(A)
    assert A in shard.results


# --- broadcasts -------------------------------------------------------------------------------------------------------


def start_broadcast(shard: Shard, job: JobId = A, members: tuple[Incarnation, ...] = (ME, OTHER)) -> list[JobId]:
    shard.apply(put(job, header=CLEAN, params=b"12"))
    assert shard.queue.ready_queues.take_broadcasts(ALL) == [job]
    shard.apply(BroadcastStarted(job, list(members), [], 2))
    return [child_job_id(job, member.node) for member in members]


def test_child_job_is_dispatched_only_to_its_member() -> None:
    shard = new_shard()
    local_child, remote_child = start_broadcast(shard)
    assert shard.jobs.state(A) is JobState.BROADCAST
    assert shard.queue.take(9, ME, ALL) == [local_child]
    assert shard.queue.take(9, OTHER, ALL) == [remote_child]
    assert shard.jobs.bytes == 6
    info = shard.info(local_child)
    assert info is not None
    assert (info.parent, info.node, info.scope) == (A, ME, "all")


def test_retried_child_job_still_runs_only_on_its_member() -> None:
    shard = new_shard()
    local_child, _ = start_broadcast(shard)
    shard.queue.take(9, ME, ALL)
    shard.apply(Assigned([local_child], ME))
    shard.apply(RetryAt(local_child, FAILED, 5, uses_retry=True))
    shard.apply(Due([local_child]))
    assert shard.queue.take(9, ME, ALL) == [local_child]
    shard.apply(Assigned([local_child], ME))
    shard.apply(Unassigned([local_child]))
    assert shard.queue.take(9, ME, ALL) == [local_child]


def test_broadcast_records_the_outcome_of_each_child() -> None:
    shard = new_shard()
    local_child, remote_child = start_broadcast(shard)
    shard.apply(Assigned([local_child], ME))
    shard.apply(Assigned([remote_child], OTHER))
    shard.apply(MarkedFailed(remote_child, FAILED, 5))
    shard.apply(Done([local_child], [SUCCEEDED], 5))
    assert shard.broadcasts[A].pending == {}
    shard.apply(Done([A], [FAILED], 5))
    assert shard.endings.finished[-1].child_outcomes == {OTHER: FAILED, ME: SUCCEEDED}
    assert shard.results.child_outcomes(A) == {OTHER: FAILED, ME: SUCCEEDED}
    assert shard.jobs.state(remote_child) is JobState.DEAD


def test_merging_a_shard_adds_the_missing_results_of_child_jobs() -> None:
    shard = new_shard()
    shard.apply(put(A, B, C, header=CLEAN))
    shard.apply(Done([A], [FAILED], 5))
    finished = shard.endings.finished[-1]
    assert shard.results.child_outcomes(A) == finished.child_outcomes == {}
    results = [StoredResult(A, FAILED, 5, 1_000, [(ME, FAILED)])]
    shard.apply(Imported(ShardId("own", OTHER, 1), Chunk(results=results)))
    assert shard.results.child_outcomes(A) == finished.child_outcomes == {ME: FAILED}
    shard.apply(Done([B, C], [CANCELLED, Outcome(Status.LOST)], 6))
    assert shard.results.child_outcomes(B) is shard.results.child_outcomes(C) is None  # these broadcasts never ran


def test_retrying_a_failed_broadcast_child_creates_a_standalone_job_on_the_same_member() -> None:
    shard = new_shard()
    local_child, _ = start_broadcast(shard)
    shard.apply(Assigned([local_child], ME))
    shard.apply(MarkedFailed(local_child, FAILED, 5))
    shard.apply(Revived(local_child))
    info = shard.info(local_child)
    assert info is not None
    assert info.parent == NO_JOB
    assert shard.queue.take(9, OTHER, ALL) == [child_job_id(A, OTHER.node)]
    assert shard.queue.take(9, ME, ALL) == [local_child]


def test_repeated_broadcast_replaces_the_failed_child_job_of_the_earlier_broadcast() -> None:
    shard = new_shard()
    (child,) = start_broadcast(shard, members=(ME,))
    shard.apply(Assigned([child], ME))
    shard.apply(MarkedFailed(child, FAILED, 5))
    shard.apply(Done([A], [FAILED], 5))
    assert start_broadcast(shard, members=(ME,)) == [child]
    assert (shard.jobs.state(child), shard.jobs.count(JobState.DEAD)) == (JobState.READY, 0)


# --- schedules --------------------------------------------------------------------------------------------------------

OCCURRENCE = occurrence_id("tick", 8)


def shard_with_schedule(*, fixed_rate: bool = False) -> CheckedShard:
    shard = new_shard()
    shard.apply(ScheduleSet("tick", 100, fixed_rate, 7, 1000))
    return shard


def test_one_log_entry_both_advances_the_schedule_and_enqueues_its_job() -> None:
    shard = shard_with_schedule()
    shard.apply(ScheduleAdvanced(TICK, OCCURRENCE, 8, 1001, 0))
    schedule = shard.schedules["tick"]
    assert (schedule.number, schedule.running, schedule.is_waiting) == (8, OCCURRENCE, False)
    assert shard.jobs.state(OCCURRENCE) is JobState.READY
    info = shard.info(OCCURRENCE)
    assert info is not None
    assert (info.number, info.enqueued_at_ms) == (8, 1001)


def test_finishing_a_scheduled_run_sets_the_next_due_time() -> None:
    shard = shard_with_schedule()
    shard.apply(ScheduleAdvanced(TICK, OCCURRENCE, 8, 1001, 0))
    shard.apply(Assigned([OCCURRENCE], ME))
    shard.apply(RetryAt(OCCURRENCE, FAILED, 1500, uses_retry=True))
    assert not shard.schedules["tick"].is_waiting
    shard.apply(Due([OCCURRENCE]))
    shard.apply(Assigned([OCCURRENCE], ME))
    shard.apply(MarkedFailed(OCCURRENCE, FAILED, 1600))
    schedule = shard.schedules["tick"]
    assert (schedule.is_waiting, schedule.due_at_ms, shard.occurrences) == (True, 1701, {})
    assert shard.endings.finished[-1].number == 8


@pytest.mark.parametrize(("end_ms", "due_ms"), [(1001, 1100), (1099, 1100), (1100, 1200), (1101, 1200), (9999, 10000)])
def test_fixed_rate_schedule_is_due_at_exact_multiples_of_the_period(end_ms: int, due_ms: int) -> None:
    shard = shard_with_schedule(fixed_rate=True)
    shard.apply(ScheduleAdvanced(TICK, OCCURRENCE, 8, 1001, 0))
    shard.apply(Done([OCCURRENCE], [CANCELLED], end_ms))
    assert shard.schedules["tick"].due_at_ms == due_ms


@pytest.mark.parametrize("fixed_rate", [False, True])
def test_finishing_a_run_does_not_overwrite_a_due_time_that_was_postponed(fixed_rate: bool) -> None:
    shard = shard_with_schedule()
    shard.apply(ScheduleAdvanced(TICK, OCCURRENCE, 8, 1001, 0))
    shard.apply(ScheduleStopped("tick"))
    shard.apply(ScheduleSet("tick", 100, fixed_rate, 8, 5000))
    assert shard.schedules["tick"].running == OCCURRENCE
    shard.apply(Done([OCCURRENCE], [CANCELLED], 1100))
    assert shard.schedules["tick"].due_at_ms == 5000


def test_child_job_of_a_periodic_broadcast_has_the_run_number_of_its_parent() -> None:
    shard = new_shard()
    shard.apply(ScheduleSet("clean", 100, False, 7, 1000))
    job = occurrence_id("clean", 8)
    shard.apply(ScheduleAdvanced(CLEAN, job, 8, 1001, 1100))
    shard.apply(BroadcastStarted(job, [ME], [], 1001))
    child = child_job_id(job, ME.node)
    info = shard.info(child)
    assert info is not None
    assert info.number == 8
    shard.apply(Assigned([child], ME))
    shard.apply(MarkedFailed(child, FAILED, 1005))
    shard.apply(Done([job], [FAILED], 1005))
    assert [finished.number for finished in shard.endings.finished] == [8, 8]
    assert (shard.schedules["clean"].is_waiting, shard.schedules["clean"].due_at_ms) == (True, 1100)
    shard.apply(Revived(child))
    shard.apply(Done([child], [CANCELLED], 1010))
    assert shard.endings.finished[-1].number == 0


def test_schedule_update_that_is_out_of_order_raises_an_internal_error() -> None:
    for entry in (
        ScheduleAdvanced(TICK, occurrence_id("tick", 7), 7, 1001, 0),
        ScheduleAdvanced(Header("unknown"), occurrence_id("unknown", 1), 1, 1001, 0),
        ScheduleSet("tick", 100, False, 6, 1000),
    ):
        with pytest.raises(Bug):
            shard_with_schedule().apply(entry)
    shard = shard_with_schedule()
    shard.apply(ScheduleAdvanced(TICK, OCCURRENCE, 8, 1001, 0))
    with pytest.raises(Bug):
        shard.apply(ScheduleAdvanced(TICK, occurrence_id("tick", 9), 9, 1002, 0))
    shard = shard_with_schedule()
    shard.apply(ScheduleStopped("tick"))
    with pytest.raises(Bug):
        shard.apply(ScheduleAdvanced(TICK, OCCURRENCE, 8, 1001, 0))


# --- invariant checks -------------------------------------------------------------------------------------------------


def test_consistency_check_detects_each_kind_of_corruption() -> None:
    def lose_a_job(shard: Shard) -> None:
        del shard.jobs.ready[A]

    def count_bytes_twice(shard: Shard) -> None:
        shard.jobs.bytes += 1

    def take_without_entry(shard: Shard) -> None:
        shard.queue.take(1, ME, ALL)

    def take_due_without_entry(shard: Shard) -> None:
        shard.queue.take_due(10**9)

    def store_twice(shard: Shard) -> None:
        shard.jobs.delayed[A] = shard.jobs.ready[A]

    def clear_worker(shard: Shard) -> None:
        shard.jobs.records[C].worker = None

    def add_unknown_keyed_id(shard: Shard) -> None:
        shard.jobs.keyed.add(JobId(99))

    def add_unknown_occurrence(shard: Shard) -> None:
        shard.occurrences[JobId(99)] = ("tick", 7)

    for corrupt in (
        lose_a_job,
        count_bytes_twice,
        take_without_entry,
        take_due_without_entry,
        store_twice,
        clear_worker,
        add_unknown_keyed_id,
        add_unknown_occurrence,
    ):
        shard = shard_with_schedule()
        shard.apply(put(C))
        shard.apply(Assigned(shard.queue.take(1, ME, ALL), ME))
        shard.apply(put(A))
        shard.apply(put(B, due_at_ms=50))
        Shard.apply(shard, CancelRequested(C))  # a new entry that `check` has not seen yet
        corrupt(shard)
        with pytest.raises(Bug):
            shard.check()


def test_consistency_check_detects_a_job_removed_without_a_log_entry() -> None:
    shard = new_shard()
    shard.apply(put(A, B))
    shard.check()
    del shard.jobs.ready[A]
    with pytest.raises(Bug):
        shard.check()


def test_jobs_with_custom_ids_finish_in_one_batch_but_keep_their_own_options() -> None:
    shard = new_shard(id_ttl_ms=10**6)
    headers = [MAIL.with_key("a"), MAIL.with_key("b"), replace(MAIL, key="c", result_ttl_ms=0)]
    for job, header in zip((A, B, C), headers, strict=True):
        shard.apply(replace(put(job, header=header), keyed=True))
    shard.apply(Assigned([A, B, C], ME))
    shard.apply(Done([A, B, C], [SUCCEEDED] * 3, 9))
    batches = [item for item in shard.endings.finished if isinstance(item, FinishedBatch)]
    assert [[record.header.key for record in batch.records] for batch in batches] == [["a", "b"], ["c"]]
    assert [shard.results.outcome(job) for job in (A, B, C)] == [SUCCEEDED, SUCCEEDED, None]
