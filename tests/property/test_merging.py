"""Properties of merging two shards that have diverged: no job is lost, and finished jobs stay finished.

A shard applies some entries and is copied, as in a takeover. Both sides then enqueue, assign, finish, fail, cancel and
retry jobs. Finally one side is merged into the other. In every case:

- the shard's invariants hold, and a replica built from the entries equals it;
- a job that was live on both sides, or live on one and unknown to the other, is live;
- a job that finished on one side is not live, unless it was retried there or left no trace;
- a failed job of either side is still a failed job, or is live, or has finished for good on the other side;
- a failed job of both sides that was retried on either side runs again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.examples import search_settings
from zhero._core.dispatch.occurrences import drop_superseded
from zhero._core.dispatch.primary.dispositions import Dispositions
from zhero._core.effects.buffer import EffectBuffer
from zhero._core.failover.reconcile import merge
from zhero._core.failover.workers import requeue_jobs_of
from zhero._core.membership.member_list import MemberList
from zhero._core.replication.log import ShardLog
from zhero._core.shard.apply.moves import import_chunk
from zhero._core.shard.result_store import TOMBSTONE_MIN_MS
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_all, export_jobs, export_results, export_schedules
from zhero._model.rules.codec import NO_CODEC
from zhero._model.schema.entries import (
    Assigned,
    BroadcastStarted,
    CancelRequested,
    Done,
    Due,
    Entry,
    FailedJobRemoved,
    MarkedFailed,
    Orphaned,
    Put,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    Unassigned,
)
from zhero._model.schema.ids import NO_JOB, JobId, NodeId, occurrence_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, ShardId
from zhero._model.schema.records import BroadcastState, Chunk
from zhero._model.schema.values import SUCCEEDED, Header, JobState, Outcome, Status

if TYPE_CHECKING:
    from zhero._core.dispatch.waiters import Waiters

LIMITS = Limits(backups=0)
A, B, C = (Incarnation(NodeId(letter * 16), 1, 0) for letter in (b"a", b"b", b"c"))
HEADERS = (Header("mail"), Header("sms", priority=3, result_ttl_ms=0), Header("clean", "all", result_ttl_ms=0))
FAILED, CANCELLED = Outcome(Status.FAILED), Outcome(Status.CANCELLED)
NONE = BroadcastState({}, {})
IDS = [JobId(number) for number in range(1, 7)]

Choices = list[tuple[int, int, bool]]
"""Random choices for each entry: the job, one of the entries that its state allows, and an entry-specific flag."""

steps = st.lists(st.tuples(st.integers(0, 11), st.integers(0, 11), st.booleans()), max_size=25)


def possible_entries(shard: Shard, job: JobId, choice: int, flag: bool, at_ms: int) -> list[Entry]:
    """Return the entries that the job's current state allows."""
    state, info = shard.jobs.state(job), shard.info(job)
    if info is None:
        if job in shard.results or job not in IDS:
            return []
        return [Put(HEADERS[job % 3], [(job, b"12")], at_ms, at_ms + 50 if flag else 0, keyed=job == 1)]
    is_broadcast = info.scope == "all" and not info.parent
    entries: dict[JobState, list[Entry]] = {
        JobState.DELAYED: [Due([job]), Done([job], [CANCELLED], at_ms)],
        JobState.READY: [
            BroadcastStarted(job, [A, B] if flag else [C], [], at_ms)
            if is_broadcast
            else Assigned([job], (A, B, C)[choice % 3]),
            Done([job], [CANCELLED], at_ms),
        ],
        JobState.ASSIGNED: [
            Unassigned([job]),
            Orphaned([job], [job] if flag else []),
            Done([job], [SUCCEEDED], at_ms),
            RetryAt(job, FAILED, at_ms + 70, flag),
            MarkedFailed(job, FAILED, at_ms),
            CancelRequested(job),
        ],
        JobState.BROADCAST: [CancelRequested(job)]
        if shard.broadcasts.get(job, NONE).pending
        else [Done([job], [SUCCEEDED], at_ms)],
        JobState.DEAD: [FailedJobRemoved(job)] if info.parent else [FailedJobRemoved(job), Revived(job)],
    }
    return entries[state]


def apply_choices(log: ShardLog, choices: Choices, at_ms: int) -> None:
    shard = log.shard
    for number, (job_index, choice, flag) in enumerate(choices):
        jobs = [*IDS, *(child for broadcast in shard.broadcasts.values() for child in broadcast.pending)]
        entries = possible_entries(shard, jobs[job_index % len(jobs)], choice, flag, at_ms + number)
        if entries:
            log.append(entries[choice % len(entries)])
    shard.endings.finished.clear()
    shard.check()


def copy_of(shard: Shard, primary: Incarnation) -> ShardLog:
    copy = Shard("own", primary, 1, LIMITS)
    for chunk in (*export_all(shard), export_schedules(shard)):
        import_chunk(copy, chunk)
    return ShardLog(copy)


def job_states(shard: Shard) -> dict[JobId, tuple[object, ...]]:
    live = {job: shard.info(job) for job in (*shard.jobs.live(), *shard.dead)}
    return {
        job: (item.state, item.task, item.params, item.attempt, item.tries, item.node, item.run_at_ms, item.parent)
        for job, item in live.items()
        if item is not None
    }


@given(steps)
@search_settings(150)
def test_shard_can_be_rebuilt_from_its_exported_chunks(choices: Choices) -> None:
    log = ShardLog(Shard("own", A, 1, LIMITS))
    apply_choices(log, choices, 1_000)
    copy = copy_of(log.shard, A).shard
    copy.check()
    assert job_states(copy) == job_states(log.shard)
    assert (copy.jobs.keyed, copy.jobs.bytes, copy.jobs.assigned_counts) == (
        log.shard.jobs.keyed,
        log.shard.jobs.bytes,
        log.shard.jobs.assigned_counts,
    )
    for job in IDS:
        assert copy.results.outcome(job) == log.shard.results.outcome(job)
        assert (job in copy.results) is (job in log.shard.results)


@pytest.mark.slow
@given(steps, steps, steps)
@search_settings(400)
def test_diverged_shards_merge_without_losing_jobs(
    first: Choices,
    of_one: Choices,
    of_other: Choices,
) -> None:
    one = ShardLog(Shard("own", A, 1, LIMITS))
    apply_choices(one, first, 1_000)
    other = copy_of(one.shard, B)
    dead = set(one.shard.dead)
    apply_choices(one, of_one, 2_000)
    apply_choices(other, of_other, 2_000)
    before = {"one": job_states(one.shard), "other": job_states(other.shard)}
    finished = {
        name: {job for job in IDS if job in item.shard.results} for name, item in (("one", one), ("other", other))
    }
    replica = copy_of(other.shard, C).shard
    entries: list[Entry] = []
    other.on_append = lambda number, entry: entries.append(entry)
    chunks: list[Chunk] = [*export_all(one.shard), export_schedules(one.shard)]
    for chunk in chunks:
        merge(other, chunk, ShardId("own", A, 1), 3_000)
    shard = other.shard
    shard.check()
    for entry in entries:
        replica.apply(entry)
    replica.check()
    assert job_states(replica) == job_states(shard)
    after = job_states(shard)
    for job in IDS:
        was = [before[name].get(job) for name in ("one", "other")]
        has_finished = [job in finished[name] for name in ("one", "other")]
        states = [None if item is None else item[0] for item in was]
        is_live = [item is not None and item is not JobState.DEAD for item in states]
        if any(is_live) and not any(has_finished):
            finished_via_children = JobState.BROADCAST in states and job in shard.results
            assert finished_via_children or job in after, (job, states)
            assert finished_via_children or after[job][0] is not JobState.DEAD
        if any(has_finished) and not any(is_live):
            assert job not in after or after[job][0] is JobState.DEAD
        if job in dead and JobState.DEAD in states and any(is_live):
            assert after[job][0] is not JobState.DEAD, (job, states)
        if JobState.DEAD in states and not any(has_finished[side] and states[side] is None for side in (0, 1)):
            assert job in after, (job, states, has_finished)


occurrences = st.tuples(st.integers(2, 4), st.sampled_from(["finished", "waiting", "started"]))
"""The number and the state of a schedule's last occurrence."""


def shard_with_occurrence(primary: Incarnation, number: int, state: str) -> ShardLog:
    log = ShardLog(Shard("delayed", primary, 1, LIMITS))
    job = occurrence_id("tick", number)
    log.append(ScheduleSet("tick", 100, False, number - 1, 1_000 + number))
    log.append(ScheduleAdvanced(Header("tick"), job, number, 1_000 + number, 0))
    if state != "waiting":
        log.append(Assigned([job], primary))
    if state == "finished":
        log.append(Done([job], [SUCCEEDED], 1_050))
    return log


@given(occurrences, occurrences)
def test_merge_drops_a_scheduled_run_that_is_pending_when_a_later_run_exists(
    first: tuple[int, str], second: tuple[int, str]
) -> None:
    (number, state), behind = max(first, second), min(first, second)
    for into, other in ((first, second), (second, first)):
        log, incoming = shard_with_occurrence(A, *into), shard_with_occurrence(B, *other)
        for chunk in (*export_all(incoming.shard), export_schedules(incoming.shard)):
            merge(log, chunk, ShardId("delayed", B, 1), 3_000)
        shard = log.shard
        shard.check()
        assert shard.schedules["tick"].number == number
        if behind[1] == "waiting" and behind[0] < number:
            live_jobs = [] if state == "finished" else [occurrence_id("tick", number)]
            assert list(shard.jobs.live()) == live_jobs
            assert shard.schedules["tick"].running == (live_jobs or [NO_JOB])[0]


def test_outdated_scheduled_job_is_dropped_if_its_worker_never_started_it() -> None:
    log, ahead = shard_with_occurrence(A, 2, "started"), shard_with_occurrence(B, 4, "finished")
    for chunk in (*export_all(ahead.shard), export_schedules(ahead.shard)):
        merge(log, chunk, ShardId("delayed", B, 1), 3_000)
    job = occurrence_id("tick", 2)
    assert list(log.shard.jobs.live()) == [job]  # The job may have started.
    log.append(Unassigned([job]))
    drop_superseded(log, [job])
    log.shard.check()
    assert list(log.shard.jobs.live()) == []
    assert log.shard.schedules["tick"].number == 4


@pytest.mark.parametrize("case", ["worker is gone", "worker lacks the job"])
def test_outdated_scheduled_run_is_not_repeated_if_it_may_have_started(case: str) -> None:
    log, ahead = shard_with_occurrence(A, 2, "started"), shard_with_occurrence(B, 4, "finished")
    for chunk in (*export_all(ahead.shard), export_schedules(ahead.shard)):
        merge(log, chunk, ShardId("delayed", B, 1), 3_000)
    job = occurrence_id("tick", 2)
    if case == "worker is gone":
        requeue_jobs_of(log, A, 3_000, final_state=MemberState.DEAD)
    else:
        member_list = MemberList(MemberInfo(A, "a", "tcp://a:1", 1, "0"))
        Dispositions(member_list, cast("Waiters", None), None, NO_CODEC, EffectBuffer()).handle_missing(
            log, A, [job], 3_000
        )
    log.shard.check()
    assert list(log.shard.jobs.live()) == []
    outcome = log.shard.results.outcome(job)
    assert outcome is not None
    assert outcome.status is Status.LOST


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize("waits", [False, True])
def test_merge_drops_a_waiting_job_that_already_finished_on_another_node(keyed: bool, waits: bool) -> None:
    header, put_ms = Header("mail", result_ttl_ms=100 if keyed else 0), 1_000
    one = ShardLog(Shard("own", A, 1, LIMITS))
    one.append(Put(header, [(IDS[0], b"")], put_ms, keyed=keyed))
    other = copy_of(one.shard, B)
    one.append(Assigned([IDS[0]], A))
    one.append(Done([IDS[0]], [SUCCEEDED], put_ms))
    now_ms = put_ms + (TOMBSTONE_MIN_MS + 1 if keyed else 1)
    one.shard.results.expire(now_ms)
    if not waits:
        other.append(Assigned([IDS[0]], B))
    for chunk in (*export_all(one.shard), export_schedules(one.shard)):
        merge(other, chunk, ShardId("own", A, 1), now_ms)
    other.shard.check()
    assert list(other.shard.jobs.live()) == ([] if waits else IDS[:1])  # A running job stays until its report arrives.
    assert other.shard.moved_jobs == (IDS[:1] if waits else [])


@pytest.mark.parametrize("keyed", [False, True])
def test_job_retried_in_one_copy_of_a_shard_stays_unfinished_after_a_merge(keyed: bool) -> None:
    one = ShardLog(Shard("own", A, 1, LIMITS))
    one.append(Put(Header("mail", result_ttl_ms=0), [(IDS[0], b"")], 1_000, keyed=keyed))
    other = copy_of(one.shard, B)
    for entry in (Assigned([IDS[0]], A), MarkedFailed(IDS[0], FAILED, 1_001), Revived(IDS[0])):
        one.append(entry)
    for chunk in (*export_all(one.shard), export_schedules(one.shard)):
        merge(other, chunk, ShardId("own", A, 1), 1_002)
    assert list(other.shard.jobs.live()) == IDS[:1]


@pytest.mark.parametrize("retried", ["one", "other"])
@pytest.mark.parametrize("is_assigned", [False, True])
def test_failed_job_retried_in_either_copy_of_a_shard_runs_after_a_merge(retried: str, is_assigned: bool) -> None:
    job, header = JobId(1), Header("mail")
    one = ShardLog(Shard("own", A, 1, LIMITS))
    for entry in (Put(header, [(job, b"12")], 1_000), Assigned([job], A), MarkedFailed(job, FAILED, 1_010)):
        one.append(entry)
    other = copy_of(one.shard, B)
    (one if retried == "one" else other).append(Revived(job))
    if is_assigned:
        (one if retried == "one" else other).append(Assigned([job], C))
    for chunk in (*export_jobs(one.shard, [job]), *export_results(one.shard, [job]), export_schedules(one.shard)):
        merge(other, chunk, ShardId("own", A, 1), 3_000)
    other.shard.check()
    assert other.shard.jobs.state(job) is (JobState.ASSIGNED if is_assigned else JobState.READY)
    assert other.shard.results.outcome(job) is None  # Otherwise waiting callers would get the old outcome.


def test_failed_job_stays_failed_after_merging_with_an_outdated_copy_of_the_shard() -> None:
    one = ShardLog(Shard("own", A, 1, LIMITS))
    one.append(Put(Header("mail"), [(IDS[0], b"12")], 1_000))
    one.append(Assigned([IDS[0]], C))
    other = copy_of(one.shard, B)
    other.append(MarkedFailed(IDS[0], FAILED, 1_010))
    for source, target in ((one, other), (other, one)):
        into = copy_of(target.shard, B)
        for chunk in (*export_all(source.shard), export_schedules(source.shard)):
            merge(into, chunk, ShardId("own", A, 1), 3_000)
        into.shard.check()
        assert into.shard.jobs.state(IDS[0]) is JobState.DEAD


def test_merge_keeps_the_child_jobs_of_a_broadcast_that_started_in_another_copy() -> None:
    one = ShardLog(Shard("own", A, 1, LIMITS))
    one.append(Put(Header("clean", "all"), [(IDS[0], b"12")], 1_000))
    other = copy_of(one.shard, B)
    one.append(BroadcastStarted(IDS[0], [A, B], [], 1_010))
    (child, *_) = one.shard.broadcasts[IDS[0]].pending
    one.append(Assigned([child], A))
    for chunk in (*export_all(one.shard), export_schedules(one.shard)):
        merge(other, chunk, ShardId("own", A, 1), 3_000)
    other.shard.check()
    assert other.shard.jobs.state(IDS[0]) is JobState.BROADCAST
    assert other.shard.jobs.state(child) is JobState.ASSIGNED  # The child job is already assigned.
