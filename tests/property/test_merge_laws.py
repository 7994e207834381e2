"""Merging is commutative, associative and idempotent, whichever log entries the copies of a shard have applied."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from typing import get_args

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from tests.support.examples import search_settings
from tests.support.shard_logs import DUE_MS, HEADER, new_log
from zhero._core.failover import shard_merge
from zhero._core.failover.shard_merge import ShardMerge
from zhero._core.failover.workers import requeue_jobs_of
from zhero._core.replication.log import ShardLog
from zhero._core.shard.lineage import log_id_of
from zhero._core.shard.snapshot import export_all, export_lineage, export_schedules
from zhero._core.shard.transitions import TRANSITIONS
from zhero._model.schema import entries as e
from zhero._model.schema.ids import JobId, NodeId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.mail import Letter, LetterKind
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import SUCCEEDED, JobState, Outcome, Status

JOB = JobId(1)
WORKER = Incarnation(NodeId(b"w" * 16), 1, 0)
FAILED = Outcome(Status.FAILED)
JOB_ENTRIES = {
    e.Due: lambda log, value: e.Due([JOB]),
    e.Assigned: lambda log, value: e.Assigned([JOB], WORKER),
    e.Unassigned: lambda log, value: e.Unassigned([JOB]),
    e.Orphaned: lambda log, value: e.Orphaned([JOB], []),
    e.Adopted: lambda log, value: e.Adopted([JOB], [log.shard.info(JOB).attempt + 1], WORKER),
    e.Done: lambda log, value: e.Done([JOB], [SUCCEEDED], 1_000),
    e.RetryAt: lambda log, value: e.RetryAt(JOB, FAILED, DUE_MS, uses_retry=True),
    e.MarkedFailed: lambda log, value: e.MarkedFailed(JOB, FAILED, 1_000),
    e.CancelRequested: lambda log, value: e.CancelRequested(JOB),
    e.Revived: lambda log, value: e.Revived(JOB),
    e.FailedJobRemoved: lambda log, value: e.FailedJobRemoved(JOB),
    e.Replaced: lambda log, value: e.Replaced(JOB, value, DUE_MS),
    e.CheckpointSaved: lambda log, value: e.CheckpointSaved(JOB, value),
    e.Delivered: lambda log, value: delivery(log),
}
histories = st.lists(st.tuples(st.integers(0, 20), st.sampled_from([b"x", b"y"])), max_size=7)


def delivery(log: ShardLog) -> e.Delivered:
    log_id, index = log_id_of(log.id), log.last_index + 1
    letter = Letter(LetterKind.QUEUED, keyed_id("letter", f"{log_id} {index}"), at_us=index, log_id=log_id, index=index)
    return e.Delivered(JOB, [letter], 1_000, log_id=log_id)


def merged(name: str, *sources: ShardLog) -> ShardLog:
    """Return a new shard that has merged the sources one after the other. The worker of their runs has died."""
    target = new_log(name)
    for source in sources:
        merge = ShardMerge(target, source.id, export_lineage(source.shard, source.id, 0))
        for chunk in (*export_all(source.shard), export_schedules(source.shard)):
            merge.add(chunk, 1_000)
        merge.finish(1_000)
        requeue_jobs_of(target, WORKER, 1_000, final_state=None)
        for now_ms in (10**8, 2 * 10**8):  # Only origins and versions may decide, and no result or tombstone.
            target.shard.results.expire(now_ms)
        target.shard.check()
    return target


def allowed_entries(log: ShardLog) -> list[type]:
    record = log.shard.jobs.record(JOB)
    if record is not None and record.cancel_requested:  # A primary never requeues such a job.
        return [e.Done, e.MarkedFailed, e.CheckpointSaved]
    return [kind for kind in JOB_ENTRIES if TRANSITIONS.get((log.shard.jobs.state(JOB), kind))]


def changed(name: str, base: ShardLog, history: list[tuple[int, bytes]]) -> ShardLog:
    """Return a shard that has taken over `base` and applied some of the entries that the job's state allows."""
    log = merged(name, base)
    for choice, value in history:
        if kinds := allowed_entries(log):
            log.append(JOB_ENTRIES[kinds[choice % len(kinds)]](log, value))
    log.shard.results.expire(10**8)
    return log


def original() -> ShardLog:
    log = new_log("original")
    log.append(e.Put(HEADER, [(JOB, b"first")], 1_000, DUE_MS))
    return log


def contents(log: ShardLog) -> tuple[object, ...]:
    """Return the arguments, checkpoint, letters and used retries of the job, or nothing if the job has finished."""
    if not log.shard.jobs.is_live(JOB):
        return ()
    info, record = log.shard.info(JOB), log.shard.jobs.record(JOB)
    # A letter that has met a finished copy of the job is in a parcel, which delivers it to the revived job.
    holders = filter(None, map(log.shard.jobs.record, (JOB, *log.shard.jobs.mail.parcels)))
    letters = {letter.id for holder in holders for letter in holder.mailbox}
    return info.params, b"" if record is None else record.checkpoint, letters, info.tries


@pytest.mark.slow
@given(histories, histories, histories)
@example(*[[(choice, b"x") for choice in choices] for choices in ((0, 0, 0, 7), (0, 0, 4, 0), (14,))])
@search_settings(200)
def test_concurrent_copies_merge_to_the_same_job_in_any_order(a_history, b_history, c_history) -> None:
    base = original()
    a, b, c = (
        changed(name, base, history) for name, history in zip("abc", (a_history, b_history, c_history), strict=True)
    )
    # Two independent revivals are two jobs with one id. Cancelling one of them cancels both only if they have merged.
    assume(len({log.shard.lineage.origins.get(JOB) for log in (base, a, b, c)} - {None}) <= 2)
    expected = contents(merged("all", a, b, c))
    for first, second, third in permutations((a, b, c)):
        assert contents(merged("in order", first, second, third)) == expected
        assert contents(merged("grouped", first, merged("pair", second, third))) == expected
    assert contents(merged("repeated", a, b, a, c, b)) == expected


@pytest.mark.slow
@given(histories, histories)
@search_settings(400)
def test_older_copy_never_changes_a_newer_copy(earlier, later) -> None:
    older = changed("a", original(), earlier)
    newer = changed("b", older, later)
    expected = contents(merged("newer", newer))
    assert contents(merged("newer first", newer, older)) == expected
    assert contents(merged("older first", older, newer)) == expected


def test_older_copy_that_shows_a_run_does_not_cut_short_the_wait_for_a_retry() -> None:
    older = merged("a", original())
    older.append(e.Due([JOB]))
    older.append(e.Assigned([JOB], WORKER))
    newer = new_log("b")
    ShardMerge(newer, older.id, Chunk()).add(next(export_all(older.shard)), 1_000)
    newer.append(e.RetryAt(JOB, FAILED, DUE_MS, uses_retry=True))
    ShardMerge(newer, older.id, Chunk()).add(next(export_all(older.shard)), 1_000)
    assert newer.shard.jobs.state(JOB) is JobState.DELAYED


def test_every_kind_of_entry_is_covered() -> None:
    covered_elsewhere = {
        *(e.Put, e.Imported, e.Moved, e.TransferStarted),  # test_job_versions.py
        *(e.ScheduleSet, e.ScheduleStopped, e.ScheduleAdvanced),  # test_schedule_merging.py
        *(e.BroadcastStarted, e.HoldEnded, e.StepCompleted),  # test_merging.py and the unit tests of failover
        *(e.PrimaryRejoined, e.WorkerRejoined),  # These only rename a member.
        e.Erased,  # unit/core/api/test_erasure.py
    }
    assert set(get_args(e.Entry)) == JOB_ENTRIES.keys() | covered_elsewhere


def test_job_from_a_damaged_journal_that_has_finished_does_not_return_with_an_intact_journal() -> None:
    intact = original()
    lost_in_damage = JobId(2)
    damaged_chunks = list(export_all(intact.shard))
    intact.append(e.Put(HEADER, [(lost_in_damage, b"second")], 1_000, DUE_MS))
    successor = new_log("successor")
    merge = ShardMerge(successor, intact.id, Chunk())  # A damaged replica claims no entry.
    for chunk in damaged_chunks:
        merge.add(chunk, 1_000)
    merge.finish(1_000)
    successor.append(e.Done([JOB], [SUCCEEDED], 1_000))
    successor.shard.results.expire(10**8)
    for sources in permutations((successor, intact)):
        assert list(merged("all", *sources).shard.jobs.live()) == [lost_in_damage]


def test_jobs_that_a_large_damaged_journal_may_have_finished_are_held(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_merge, "MARKS_MAX_COUNT", 1)
    intact, unlisted, waiting = original(), JobId(2), JobId(3)
    intact.append(e.Put(HEADER, [(unlisted, b"second"), (waiting, b"third")], 1_000, DUE_MS))
    successor = new_log("successor")
    merge = ShardMerge(successor, intact.id, Chunk())
    for chunk in export_all(intact.shard):
        merge.add(chunk, 1_000)
    merge.finish(1_000)
    successor.append(e.Done([JOB, unlisted], [SUCCEEDED] * 2, 1_000))
    successor.shard.results.expire(10**8)
    for sources in permutations((successor, intact)):
        jobs = merged("all", *sources).shard.jobs
        assert {job: jobs.state(job) for job in jobs.live()} == {unlisted: JobState.HELD, waiting: JobState.DELAYED}


@pytest.mark.parametrize(
    ("has_later_job", "return_at_ms", "state"),
    [(False, 10**9, JobState.ABSENT), (True, 10**7, JobState.ABSENT), (True, 10**9, JobState.HELD)],
)
def test_finished_job_without_an_origin_never_runs_again(has_later_job, return_at_ms, state) -> None:
    old, successor = new_log("old"), new_log("successor")

    def merge_old(now_ms: int) -> None:
        merge = ShardMerge(successor, old.id, Chunk(known_logs=[(log_id_of(old.id), old.last_index)]))
        for chunk in export_all(old.shard):
            merge.add(chunk, now_ms)
        merge.finish(now_ms)

    old.shard.apply(e.Put(HEADER, [(JOB, b"first")], 1_000, DUE_MS))  # Without a log id, as 0.2.0 wrote it.
    merge_old(1_000)
    successor.append(e.Done([JOB], [SUCCEEDED], 1_000))
    successor.shard.results.expire(return_at_ms)
    if has_later_job:
        old.shard.apply(e.Put(HEADER, [(JobId(2), b"second")], 1_000, DUE_MS))
    merge_old(return_at_ms)
    assert successor.shard.jobs.state(JOB) is state
    assert (JobId(2) in successor.shard) is has_later_job


@pytest.mark.parametrize("is_old_copy_target", [False, True])
@pytest.mark.parametrize(
    ("return_at_ms", "later_id_count", "state"),
    [(10**7, 0, JobState.ABSENT), (10**9, 0, JobState.HELD), (10**7, 3, JobState.HELD)],
)
def test_job_without_an_origin_is_held_if_its_id_may_be_forgotten(
    is_old_copy_target, return_at_ms, later_id_count, state
) -> None:
    def merge_into(target: ShardLog, source: ShardLog, now_ms: int) -> None:
        merge = ShardMerge(target, source.id, export_lineage(source.shard, source.id, source.last_index))
        for chunk in export_all(source.shard):
            merge.add(chunk, now_ms)
        merge.finish(now_ms)

    old, successor = (new_log(name, Limits(backups=0, ids_max_count=3)) for name in ("old", "successor"))
    old.shard.apply(e.Put(HEADER, [(JOB, b"first")], 1_000, DUE_MS))  # Without a log id, as 0.2.0 wrote it.
    merge_into(successor, old, 1_000)
    old.append(e.Put(HEADER, [(JobId(2), b"second")], 1_000, DUE_MS))
    successor.append(e.Done([JOB], [SUCCEEDED], 1_000))
    for job in map(JobId, range(10, 10 + later_id_count)):
        successor.append(e.Put(HEADER, [(job, b"later")], 2_000, keyed=True))
        successor.append(e.Done([job], [SUCCEEDED], 2_000))
    successor.shard.results.expire(return_at_ms)

    target, source = (old, successor) if is_old_copy_target else (successor, old)
    merge_into(target, source, return_at_ms)
    assert target.shard.jobs.state(JOB) is state
    assert target.shard.jobs.state(JobId(2)) is JobState.DELAYED


@pytest.mark.parametrize("status", [Status.LOST, Status.FAILED])
def test_success_in_one_copy_replaces_the_failure_in_another(status) -> None:
    succeeded = new_log("original")
    succeeded.append(e.Put(replace(HEADER, result_ttl_ms=10**9), [(JOB, b"first")], 1_000))
    failed = merged("failed", succeeded)
    for log in (succeeded, failed):
        log.append(e.Adopted([JOB], [1], WORKER))
    succeeded.append(e.Done([JOB], [SUCCEEDED], 2_000))
    failed.append(e.MarkedFailed(JOB, Outcome(status), 3_000))
    for sources in permutations((succeeded, failed)):
        target = new_log("both")
        for source in sources:
            merge = ShardMerge(target, source.id, export_lineage(source.shard, source.id, 0))
            for chunk in export_all(source.shard):
                merge.add(chunk, 4_000)
            merge.finish(1_000)
        assert (target.shard.results.outcome(JOB), list(target.shard.dead)) == (SUCCEEDED, [])
