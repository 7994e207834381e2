"""Tests of `Shard`: the effect of each log entry on its jobs."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace

import pytest

from zhero.core.jobs import queue
from zhero.core.jobs.history import TOMBSTONE_MIN_MS
from zhero.core.jobs.shard import Shard
from zhero.core.limits import Limits
from zhero.core.schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    DeadLettered,
    Done,
    Due,
    Entry,
    Imported,
    Put,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    Unassigned,
)
from zhero.core.schema.records import Chunk, FinishedBatch, StoredResult
from zhero.core.schema.values import (
    NO_JOB,
    SUCCEEDED,
    Failure,
    Header,
    Incarnation,
    JobId,
    JobState,
    NodeId,
    Outcome,
    ShardId,
    Status,
    child_job_id,
    occurrence_id,
)
from zhero.errors import Bug

ME, OTHER = (Incarnation(NodeId(bytes([number]) * 16), 1, 0) for number in range(2))
MAIL, CLEAN, TICK = Header("mail"), Header("clean", "all"), Header("tick")
FAILED, CANCELLED = Outcome(Status.FAILED), Outcome(Status.CANCELLED)
ALL = {(name, "") for name in ("mail", "clean", "tick")}
A, B, C, D = (JobId(number) for number in range(1, 5))


class Checked(Shard):
    """A shard that checks its invariants after each entry."""

    def apply(self, entry: object) -> None:
        super().apply(entry)  # type: ignore[arg-type]  # any entry
        self.check()


def a_slice(**limits: int) -> Checked:
    return Checked("own", ME, 1, replace(Limits(), **limits))


def put(*ids: JobId, header: Header = MAIL, at_ms: int = 1, due_at_ms: int = 0, params: bytes = b"\x80") -> Put:
    return Put(header, [(job, params) for job in ids], at_ms, due_at_ms)


# --- jobs -------------------------------------------------------------------------------------------------------------


def test_queued_job_info_has_all_enqueued_fields() -> None:
    shard = a_slice()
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
    shard = a_slice()
    shard.apply(put(A, at_ms=5, due_at_ms=9, params=b"params"))
    shard.apply(Due([A]))
    shard.apply(Assigned([A], ME))
    shard.mark_started(A, 12)
    shard.apply(RetryAt(A, FAILED, 30, uses_retry=True))
    shard.apply(Due([A]))
    shard.apply(Assigned([A], ME))
    shard.apply(DeadLettered(A, FAILED, 40))
    shard.apply(Revived(A))
    info = shard.info(A)
    assert info is not None
    assert (info.params, info.enqueued_at_ms, info.attempt, info.tries) == (b"params", 5, 2, 0)
    assert (info.run_at_ms, info.started_at_ms, info.outcome) == (0, 0, FAILED)


@pytest.mark.parametrize(
    "entry", [DeadLettered(A, FAILED, 5), Done([A], [SUCCEEDED], 5), Unassigned([A]), RetryAt(A, FAILED, 9, True)]
)
def test_shard_stays_consistent_after_partly_invalid_entry(entry: Entry) -> None:
    shard = a_slice()
    shard.apply(put(A))
    with pytest.raises(Bug):  # as in a damaged journal that lost the entry for B
        shard.apply(Assigned([A, B], OTHER))
    shard.check()
    assert shard.assigned_counts == {OTHER: 1}
    shard.apply(entry)
    assert not shard.assigned_counts


def test_carried_headers_are_freed_with_their_jobs() -> None:
    shard = a_slice()
    traced = replace(MAIL, carried=(("trace", "ab"),))
    shard.apply(put(A, B, header=traced, params=b"12345"))
    shard.apply(put(C, header=traced, due_at_ms=9, params=b"123"))
    assert shard.take(9, ME, ALL) == [A, B]
    assert shard.bytes == 5 + 5 + 3 + 3 * len("traceab")
    shard.apply(Assigned([A, B], ME))
    assert shard.record_of(A).header is shard.record_of(C).header is traced
    assert shard.headers.from_number(0) == []  # the header table never shrinks, so it must not get this header
    shard.apply(Done([A, B], [SUCCEEDED, CANCELLED], 4))
    shard.apply(Due([C]))
    shard.apply(Assigned([C], ME))
    shard.apply(Done([C], [SUCCEEDED], 5))
    assert (len(shard), shard.bytes) == (0, 0)


def test_size_and_state_counts_track_every_transition() -> None:
    shard = a_slice()
    shard.apply(put(A, B, params=b"12345"))
    shard.apply(put(C, due_at_ms=9, params=b"123"))
    assert (len(shard), shard.bytes) == (3, 13)
    assert (shard.count(JobState.READY), shard.count(JobState.DELAYED)) == (2, 1)
    shard.apply(Assigned([A, B], ME))
    shard.mark_started(A, 2)
    assert (shard.count(JobState.READY), shard.count(JobState.ASSIGNED), shard.count(JobState.RUNNING)) == (0, 1, 1)
    shard.apply(DeadLettered(A, FAILED, 3))
    assert (len(shard), shard.bytes, shard.count(JobState.DEAD)) == (2, 8, 1)
    shard.apply(Revived(A))
    assert (len(shard), shard.bytes, shard.count(JobState.DEAD)) == (3, 13, 0)
    shard.apply(Done([B, C], [SUCCEEDED, CANCELLED], 4))
    assert (len(shard), shard.bytes, list(shard.live())) == (1, 5, [A])


def test_attempts_count_all_starts_and_tries_only_counted_ones() -> None:
    shard = a_slice()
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
    shard = a_slice()
    shard.apply(put(A))
    shard.apply(Assigned([A], ME))
    shard.apply(RetryAt(A, FAILED, 5, uses_retry=True))
    shard.apply(Adopted([A], [1], OTHER))
    info = shard.info(A)
    assert info is not None
    assert (info.state, info.attempt, info.tries, info.node) == (JobState.ASSIGNED, 1, 0, OTHER)


def test_returned_job_uses_no_attempt_and_goes_first() -> None:
    shard = a_slice()
    shard.apply(put(A, B, C))
    assert shard.take(2, ME, ALL) == [A, B]
    shard.apply(Assigned([A, B], OTHER))
    shard.apply(Unassigned([B]))
    info = shard.info(B)
    assert info is not None
    assert (info.attempt, info.node, info.state) == (0, None, JobState.READY)
    assert shard.take(3, ME, ALL) == [B, C]


def test_delayed_jobs_become_due_in_time_order() -> None:
    shard = a_slice()
    shard.apply(put(A, due_at_ms=30))
    shard.apply(put(B, due_at_ms=10))
    shard.apply(put(C, due_at_ms=20))
    shard.apply(Done([C], [CANCELLED], 5))
    assert shard.next_due_ms() == 10
    assert shard.take_due(9) == []
    assert shard.take_due(30) == [B, A]
    shard.apply(Due([B, A]))
    assert shard.next_due_ms() is None
    assert shard.take(9, ME, ALL) == [B, A]


def test_cancelled_job_is_not_dispatched() -> None:
    shard = a_slice()
    shard.apply(put(A, B))
    shard.apply(Done([A], [CANCELLED], 5))
    assert shard.waiting_work() == {("mail", ""): 1}
    assert shard.take(9, ME, ALL) == [B]
    shard.apply(Assigned([B], ME))
    assert shard.waiting_work() == {}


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
        shard.finished.clear()
    taken_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert taken_bytes < 40_000
    assert len(shard) == 2
    shard.check()


def test_replaying_entries_on_a_replica_leaks_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue, "STALE_MAX_COUNT", 20)
    copy = Shard("own", ME, 1, Limits(results_max_count=10))
    tracemalloc.start()
    for number in range(1, 2000):
        job = JobId(number)
        copy.apply(put(job, due_at_ms=5))
        copy.apply(Due([job]))
        copy.apply(Assigned([job], ME))
        copy.apply(Done([job], [SUCCEEDED], 5))
        copy.finished.clear()
    taken_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert taken_bytes < 40_000
    copy.check()


def test_jobs_due_together_keep_their_order() -> None:
    shard = a_slice()
    other = Header("other")
    shard.apply(put(A, B, due_at_ms=5))
    shard.apply(put(C, header=other, due_at_ms=5))
    shard.apply(put(D, due_at_ms=5))
    shard.apply(Due([A, C, B, D]))
    assert shard.count(JobState.READY) == 4
    assert shard.take(9, ME, {("mail", "")}) == [A, B, D]
    assert shard.take(9, ME, {("other", "")}) == [C]


# --- finished jobs ----------------------------------------------------------------------------------------------------


def test_finished_job_is_reported_with_its_record() -> None:
    shard = a_slice()
    shard.apply(put(A))
    shard.apply(Assigned([A], ME))
    shard.mark_started(A, 7)
    shard.apply(Done([A], [SUCCEEDED], 9))
    (ending,) = shard.finished
    assert isinstance(ending, FinishedBatch)
    assert [(it.job, it.started_at_ms) for it in ending.records] == [(A, 7)]
    assert (ending.outcomes, ending.at_ms) == ([SUCCEEDED], 9)
    assert shard.results.outcome(A) is SUCCEEDED


def test_finished_jobs_are_batched_by_worker_header_and_status() -> None:
    shard = a_slice(id_ttl_ms=10**6)
    shard.apply(put(A, B))
    shard.apply(replace(put(C), keyed=True))
    shard.apply(put(D, header=Header("other", result_ttl_ms=0)))
    shard.apply(Assigned([A, C, D], ME))
    shard.apply(Assigned([B], OTHER))
    shard.mark_started(A, 7)
    shard.apply(Done([A, B, C, D], [SUCCEEDED, SUCCEEDED, FAILED, FAILED], 9))
    told = [(*it.outcomes, it.jobs) for it in shard.finished if isinstance(it, FinishedBatch)]
    # A and B ran on different workers
    assert told == [(SUCCEEDED, [A]), (SUCCEEDED, [B]), (FAILED, [C]), (FAILED, [D])]
    assert (len(shard), shard.bytes, shard.assigned_counts) == (0, 0, {})
    assert [shard.results.outcome(job) for job in (A, B, C, D)] == [SUCCEEDED, SUCCEEDED, FAILED, None]
    assert D in shard.results
    shard.results.expire(9 + TOMBSTONE_MIN_MS)
    assert [job in shard.results for job in (A, B, C, D)] == [False, False, True, False]
    shard.check()


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("last", [SUCCEEDED, replace(SUCCEEDED, failure=Failure("ResultTooLarge", ""))])
def test_jobs_finishing_together_keep_their_own_results(has_begun, last) -> None:
    shard = a_slice(results_max_count=3)
    shard.apply(put(A, B, C, D))
    shard.apply(Assigned([A, B, C, D], ME))
    if has_begun:
        shard.mark_started(A, 7)
    outcomes = [*[replace(SUCCEEDED, result=bytes([it])) for it in range(3)], last]
    shard.apply(Done([A, B, C, D], outcomes, 9))
    assert [it.outcomes for it in shard.finished] == [outcomes]
    assert [shard.results.outcome(job) for job in (A, B, C, D)] == [None, *outcomes[1:]]
    shard.results.drop(B)
    told = Chunk()
    for job in (A, B, C, D):
        shard.results.export(job, told)
    assert [(it.job, it.outcome) for it in told.results] == [(C, outcomes[2]), (D, last)]
    shard.check()


def test_jobs_that_finish_first_attempt_need_no_records() -> None:
    shard = a_slice()
    shard.apply(put(A, B))
    shard.apply(put(C, D))
    shard.apply(Assigned([A, B], ME))
    shard.apply(Assigned([C, D], ME))
    assert [shard.state(job) for job in (A, D)] == [JobState.ASSIGNED, JobState.ASSIGNED]
    assert (list(shard.in_flight_batches), list(shard.peek_records()), shard.assigned_counts) == (
        [A, B, C, D],
        [A, B, C, D],
        {ME: 4},
    )
    shard.check()
    shard.apply(Done([A, B, C], [SUCCEEDED] * 3, 9))
    (ending,) = shard.finished
    assert isinstance(ending, FinishedBatch)
    assert (ending.jobs, ending.worker, ending.records) == ([A, B, C], ME, [])
    assert (list(shard.in_flight_batches), shard.assigned_counts, shard.results.outcome(C)) == ([D], {ME: 1}, SUCCEEDED)
    shard.check()


def test_job_record_is_created_on_demand() -> None:
    shard = a_slice()
    shard.apply(put(A, B, C))
    shard.apply(Assigned([B, A], ME))
    looked = shard.peek_records()
    assert list(shard.in_flight_batches) == [B, A]  # peeking creates no records
    shard.apply(Unassigned([A]))
    assert not shard.in_flight_batches
    assert shard.records[B] == looked[B]
    assert (shard.records[A].state, shard.records[A].attempt, shard.assigned_counts) == (JobState.READY, 0, {ME: 1})
    shard.apply(Assigned([C], OTHER))
    assert list(shard.records) == [B, A, C]
    shard.apply(Done([B, C], [SUCCEEDED] * 2, 9))
    assert len(shard) == 1
    shard.check()


def test_finishing_a_job_twice_in_one_entry_is_a_bug() -> None:
    shard = a_slice()
    shard.apply(put(A))
    shard.apply(Assigned([A], ME))
    with pytest.raises(Bug, match="should have been ignored"):
        shard.apply(Done([A, A], [SUCCEEDED, SUCCEEDED], 9))


def test_duplicate_job_id_in_one_put_is_a_bug() -> None:
    with pytest.raises(Bug, match="twice"):
        a_slice().apply(put(A, A))


def test_job_without_stored_result_leaves_a_tombstone() -> None:
    shard = a_slice()
    shard.apply(put(A, header=Header("mail", result_ttl_ms=0)))
    shard.apply(Done([A], [CANCELLED], 1))
    assert shard.results.outcome(A) is None
    shard.results.expire(TOMBSTONE_MIN_MS)
    assert A in shard.results
    shard.results.expire(TOMBSTONE_MIN_MS + 1)
    assert A not in shard.results


def test_oldest_dead_letter_is_evicted_and_reported() -> None:
    shard = a_slice(dead_max_count=2)
    shard.apply(put(A, B, C))
    shard.apply(Assigned([A, B, C], ME))
    for job in (B, A, C):
        shard.apply(DeadLettered(job, FAILED, 1))
    assert list(shard.dead) == [A, C]
    displaced = [ending.evicted and ending.evicted.job for ending in shard.finished]
    assert displaced == [None, None, B]


def test_keyed_id_is_tracked_through_failure_and_retry() -> None:
    shard = a_slice(id_ttl_ms=10**6)
    shard.apply(Put(MAIL, [(A, b"")], 1, keyed=True))
    shard.apply(put(B))
    assert shard.keyed == {A}
    shard.apply(Assigned([A, B], ME))
    shard.apply(DeadLettered(A, FAILED, 10))
    shard.apply(DeadLettered(B, FAILED, 10))
    for job in (A, B):
        shard.results.drop(job)  # drop the outcome so that only the keyed id remains
    assert (shard.keyed, A in shard.results, B in shard.results) == (set(), True, False)
    shard.apply(Revived(A))
    shard.apply(Revived(B))
    assert shard.keyed == {A}
    shard.apply(Done([A], [CANCELLED], 90))
    shard.results.expire(189)
    shard.results.drop(A)
    assert A in shard.results


# --- broadcasts -------------------------------------------------------------------------------------------------------


def spread(shard: Shard, job: JobId = A, members: tuple[Incarnation, ...] = (ME, OTHER)) -> list[JobId]:
    shard.apply(put(job, header=CLEAN, params=b"12"))
    assert shard.take_broadcasts(ALL) == [job]
    shard.apply(BroadcastStarted(job, list(members), [], 2))
    return [child_job_id(job, member.node) for member in members]


def test_child_job_is_dispatched_only_to_its_member() -> None:
    shard = a_slice()
    mine, others = spread(shard)
    assert shard.state(A) is JobState.BROADCAST
    assert shard.take(9, ME, ALL) == [mine]
    assert shard.take(9, OTHER, ALL) == [others]
    assert shard.bytes == 6
    info = shard.info(mine)
    assert info is not None
    assert (info.parent, info.node, info.scope) == (A, ME, "all")


def test_retried_child_job_stays_pinned_to_its_member() -> None:
    shard = a_slice()
    mine, _ = spread(shard)
    shard.take(9, ME, ALL)
    shard.apply(Assigned([mine], ME))
    shard.apply(RetryAt(mine, FAILED, 5, uses_retry=True))
    shard.apply(Due([mine]))
    assert shard.take(9, ME, ALL) == [mine]
    shard.apply(Assigned([mine], ME))
    shard.apply(Unassigned([mine]))
    assert shard.take(9, ME, ALL) == [mine]


def test_broadcast_records_the_outcome_of_each_child() -> None:
    shard = a_slice()
    mine, others = spread(shard)
    shard.apply(Assigned([mine], ME))
    shard.apply(Assigned([others], OTHER))
    shard.apply(DeadLettered(others, FAILED, 5))
    shard.apply(Done([mine], [SUCCEEDED], 5))
    assert shard.broadcasts[A].pending == {}
    shard.apply(Done([A], [FAILED], 5))
    assert shard.finished[-1].child_outcomes == {OTHER: FAILED, ME: SUCCEEDED}
    assert shard.results.child_outcomes(A) == {OTHER: FAILED, ME: SUCCEEDED}
    assert shard.state(others) is JobState.DEAD


def test_imported_results_supply_missing_child_outcomes() -> None:
    shard = a_slice()
    shard.apply(put(A, B, C, header=CLEAN))
    shard.apply(Done([A], [FAILED], 5))
    ending = shard.finished[-1]
    assert shard.results.child_outcomes(A) == ending.child_outcomes == {}
    remembered = [StoredResult(A, FAILED, 5, 1_000, [(ME, FAILED)])]
    shard.apply(Imported(ShardId("own", OTHER, 1), Chunk(results=remembered)))
    assert shard.results.child_outcomes(A) == ending.child_outcomes == {ME: FAILED}
    shard.apply(Done([B, C], [CANCELLED, Outcome(Status.LOST)], 6))
    assert shard.results.child_outcomes(B) is shard.results.child_outcomes(C) is None  # these broadcasts never ran


def test_retried_dead_child_becomes_standalone_job_on_same_member() -> None:
    shard = a_slice()
    mine, _ = spread(shard)
    shard.apply(Assigned([mine], ME))
    shard.apply(DeadLettered(mine, FAILED, 5))
    shard.apply(Revived(mine))
    info = shard.info(mine)
    assert info is not None
    assert info.parent == NO_JOB
    assert shard.take(9, OTHER, ALL) == [child_job_id(A, OTHER.node)]
    assert shard.take(9, ME, ALL) == [mine]


def test_repeated_broadcast_replaces_dead_child_with_same_id() -> None:
    shard = a_slice()
    (part,) = spread(shard, members=(ME,))
    shard.apply(Assigned([part], ME))
    shard.apply(DeadLettered(part, FAILED, 5))
    shard.apply(Done([A], [FAILED], 5))
    assert spread(shard, members=(ME,)) == [part]
    assert (shard.state(part), shard.count(JobState.DEAD)) == (JobState.READY, 0)


# --- schedules --------------------------------------------------------------------------------------------------------

ROUND = occurrence_id("tick", 8)


def planned(*, fixed_rate: bool = False) -> Checked:
    shard = a_slice()
    shard.apply(ScheduleSet("tick", 100, fixed_rate, 7, 1000))
    return shard


def test_one_entry_advances_schedule_and_enqueues_occurrence() -> None:
    shard = planned()
    shard.apply(ScheduleAdvanced(TICK, ROUND, 8, 1001, 0))
    plan = shard.schedules["tick"]
    assert (plan.number, plan.running, plan.is_waiting) == (8, ROUND, False)
    assert shard.state(ROUND) is JobState.READY
    info = shard.info(ROUND)
    assert info is not None
    assert (info.number, info.enqueued_at_ms) == (8, 1001)


def test_finishing_an_occurrence_sets_the_next_due_time() -> None:
    shard = planned()
    shard.apply(ScheduleAdvanced(TICK, ROUND, 8, 1001, 0))
    shard.apply(Assigned([ROUND], ME))
    shard.apply(RetryAt(ROUND, FAILED, 1500, uses_retry=True))
    assert not shard.schedules["tick"].is_waiting
    shard.apply(Due([ROUND]))
    shard.apply(Assigned([ROUND], ME))
    shard.apply(DeadLettered(ROUND, FAILED, 1600))
    plan = shard.schedules["tick"]
    assert (plan.is_waiting, plan.due_at_ms, shard.occurrences) == (True, 1701, {})
    assert shard.finished[-1].number == 8


@pytest.mark.parametrize(("end_ms", "due_ms"), [(1001, 1100), (1099, 1100), (1100, 1200), (1101, 1200), (9999, 10000)])
def test_fixed_rate_schedule_stays_on_period_boundaries(end_ms: int, due_ms: int) -> None:
    shard = planned(fixed_rate=True)
    shard.apply(ScheduleAdvanced(TICK, ROUND, 8, 1001, 0))
    shard.apply(Done([ROUND], [CANCELLED], end_ms))
    assert shard.schedules["tick"].due_at_ms == due_ms


@pytest.mark.parametrize("fixed_rate", [False, True])
def test_later_due_time_set_during_a_run_is_kept(fixed_rate: bool) -> None:
    shard = planned()
    shard.apply(ScheduleAdvanced(TICK, ROUND, 8, 1001, 0))
    shard.apply(ScheduleStopped("tick"))
    shard.apply(ScheduleSet("tick", 100, fixed_rate, 8, 5000))
    assert shard.schedules["tick"].running == ROUND
    shard.apply(Done([ROUND], [CANCELLED], 1100))
    assert shard.schedules["tick"].due_at_ms == 5000


def test_child_job_has_the_occurrence_number_of_its_parent() -> None:
    shard = a_slice()
    shard.apply(ScheduleSet("clean", 100, False, 7, 1000))
    job = occurrence_id("clean", 8)
    shard.apply(ScheduleAdvanced(CLEAN, job, 8, 1001, 1100))
    shard.apply(BroadcastStarted(job, [ME], [], 1001))
    part = child_job_id(job, ME.node)
    info = shard.info(part)
    assert info is not None
    assert info.number == 8
    shard.apply(Assigned([part], ME))
    shard.apply(DeadLettered(part, FAILED, 1005))
    shard.apply(Done([job], [FAILED], 1005))
    assert [ending.number for ending in shard.finished] == [8, 8]
    assert (shard.schedules["clean"].is_waiting, shard.schedules["clean"].due_at_ms) == (True, 1100)
    shard.apply(Revived(part))
    shard.apply(Done([part], [CANCELLED], 1010))
    assert shard.finished[-1].number == 0


def test_out_of_sequence_schedule_entry_is_a_bug() -> None:
    for entry in (
        ScheduleAdvanced(TICK, occurrence_id("tick", 7), 7, 1001, 0),
        ScheduleAdvanced(Header("unknown"), occurrence_id("unknown", 1), 1, 1001, 0),
        ScheduleSet("tick", 100, False, 6, 1000),
    ):
        with pytest.raises(Bug):
            planned().apply(entry)
    shard = planned()
    shard.apply(ScheduleAdvanced(TICK, ROUND, 8, 1001, 0))
    with pytest.raises(Bug):
        shard.apply(ScheduleAdvanced(TICK, occurrence_id("tick", 9), 9, 1002, 0))
    shard = planned()
    shard.apply(ScheduleStopped("tick"))
    with pytest.raises(Bug):
        shard.apply(ScheduleAdvanced(TICK, ROUND, 8, 1001, 0))


# --- invariant checks -------------------------------------------------------------------------------------------------


def test_check_detects_each_kind_of_corruption() -> None:
    def lose_a_job(shard: Shard) -> None:
        del shard.ready[A]

    def count_bytes_twice(shard: Shard) -> None:
        shard.bytes += 1

    def claim_and_forget(shard: Shard) -> None:
        shard.take(1, ME, ALL)

    def take_due_and_forget(shard: Shard) -> None:
        shard.take_due(10**9)

    def two_places(shard: Shard) -> None:
        shard.delayed[A] = shard.ready[A]

    def no_executor(shard: Shard) -> None:
        shard.records[C].worker = None

    def id_of_nobody(shard: Shard) -> None:
        shard.keyed.add(JobId(99))

    def round_of_nobody(shard: Shard) -> None:
        shard.occurrences[JobId(99)] = ("tick", 7)

    for breaking in (
        lose_a_job,
        count_bytes_twice,
        claim_and_forget,
        take_due_and_forget,
        two_places,
        no_executor,
        id_of_nobody,
        round_of_nobody,
    ):
        shard = planned()
        shard.apply(put(C))
        shard.apply(Assigned(shard.take(1, ME, ALL), ME))
        shard.apply(put(A))
        shard.apply(put(B, due_at_ms=50))
        Shard.apply(shard, CancelRequested(C))  # a new entry that `check` has not seen yet
        breaking(shard)
        with pytest.raises(Bug):
            shard.check()


def test_check_detects_a_job_lost_without_an_entry() -> None:
    shard = a_slice()
    shard.apply(put(A, B))
    shard.check()
    del shard.ready[A]
    with pytest.raises(Bug):
        shard.check()
