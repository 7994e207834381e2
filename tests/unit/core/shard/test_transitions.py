"""Tests of the job transition table: listed transitions work, races are ignored, and all others are rejected."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from zhero._core.shard.shard import Shard
from zhero._core.shard.transitions import TRANSITIONS
from zhero._model.schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    Delivered,
    Done,
    Due,
    Entry,
    FailedJobRemoved,
    HoldEnded,
    Imported,
    MarkedFailed,
    Moved,
    Orphaned,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    StepCompleted,
    TransferStarted,
    Unassigned,
)
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.mail import Letter, LetterKind
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.values import SUCCEEDED, Header, JobState, Outcome, Status
from zhero._model.schema.workflows import NEVER_MS, StepSpec
from zhero._system.errors import Bug

ME = Incarnation(NodeId(b"n" * 16), 1, 0)
OTHER = Incarnation(NodeId(b"o" * 16), 1, 0)
JOB = JobId(7)
HEADER = Header("mail")
STEP = Header("mail", step=StepSpec(JobId(1), 2, (1,)))
FAILED = Outcome(Status.FAILED)

ENTRIES: dict[type[Entry], Entry] = {
    Put: Put(HEADER, [(JOB, NO_PARAMS)], 10),
    ScheduleAdvanced: ScheduleAdvanced(HEADER, JOB, 5, 10, 0),
    Due: Due([JOB]),
    Assigned: Assigned([JOB], ME),
    Unassigned: Unassigned([JOB]),
    Orphaned: Orphaned([JOB], [JOB]),
    Adopted: Adopted([JOB], [3], ME),
    Done: Done([JOB], [SUCCEEDED], 10),
    RetryAt: RetryAt(JOB, FAILED, 20, True),
    MarkedFailed: MarkedFailed(JOB, FAILED, 10),
    CancelRequested: CancelRequested(JOB),
    Revived: Revived(JOB),
    FailedJobRemoved: FailedJobRemoved(JOB),
    BroadcastStarted: BroadcastStarted(JOB, [], [ME], 10),
    Moved: Moved([JOB]),
    HoldEnded: HoldEnded([JOB]),
    TransferStarted: TransferStarted([JOB]),
    Replaced: Replaced(JOB, b"new", 20),
    CheckpointSaved: CheckpointSaved(JOB, b"state"),
    Delivered: Delivered(JOB, [Letter(LetterKind.PLAIN, JobId(8), "approval")], 10),
    StepCompleted: StepCompleted(JOB, SUCCEEDED, 10),
}
"""One example of each entry type that affects a job."""

HELD_RECORD = JobRecord(JOB, replace(HEADER, once=True), NO_PARAMS, 1, JobState.HELD, target=OTHER)
ENTRIES_TO_REACH: dict[JobState, list[Entry]] = {
    JobState.ABSENT: [],
    JobState.DELAYED: [Put(HEADER, [(JOB, NO_PARAMS)], 1, due_at_ms=9)],
    JobState.READY: [ENTRIES[Put]],
    JobState.ASSIGNED: [ENTRIES[Put], ENTRIES[Assigned]],
    JobState.RUNNING: [ENTRIES[Put], ENTRIES[Assigned]],
    JobState.BROADCAST: [Put(Header("mail", "all"), [(JOB, NO_PARAMS)], 1), ENTRIES[BroadcastStarted]],
    JobState.DEAD: [ENTRIES[Put], ENTRIES[Assigned], ENTRIES[MarkedFailed]],
    JobState.HELD: [Imported(ShardId("own", OTHER, 1), Chunk(records=[HELD_RECORD]))],
    JobState.WAITING: [Put(STEP, [(JOB, NO_PARAMS)], 1, NEVER_MS)],
    JobState.COMPLETED: [Put(STEP, [(JOB, NO_PARAMS)], 1), ENTRIES[Assigned], ENTRIES[StepCompleted]],
}
"""For each state, the entries that bring a job into it."""


def shard_with_job_in(state: JobState, *, is_step: bool = False) -> Shard:
    shard = Shard("own", ME, 1, Limits())
    shard.apply(ScheduleSet("mail", 1000, False, 4, 10))  # so that `ScheduleAdvanced` is valid
    for entry in ENTRIES_TO_REACH[state]:
        shard.apply(replace(entry, header=STEP) if is_step and isinstance(entry, Put) else entry)
    if state is JobState.RUNNING:
        shard.jobs.mark_started(JOB, 5)
    shard.check()
    assert shard.jobs.state(JOB) is state
    return shard


def assert_rejected(shard: Shard, entry: Entry) -> None:
    """Assert that applying `entry` raises `Bug` and leaves the job unchanged."""
    state, info = shard.jobs.state(JOB), shard.info(JOB)
    with pytest.raises(Bug, match=f"{JOB:032x}"):
        shard.apply(entry)
    assert (shard.jobs.state(JOB), shard.info(JOB)) == (state, info)
    shard.check()


def test_transition_table_covers_every_log_entry_type_that_changes_a_job() -> None:
    assert {entry for _, entry in TRANSITIONS} == ENTRIES.keys()


@pytest.mark.parametrize(("state", "kind"), [row for row, to in TRANSITIONS.items() if to is not None])
def test_each_transition_leads_to_the_state_given_in_the_transition_table(state: JobState, kind: type[Entry]) -> None:
    shard = shard_with_job_in(state, is_step=kind is StepCompleted)
    assert shard.allows(JOB, kind)
    shard.apply(ENTRIES[kind])
    shard.check()
    assert shard.jobs.state(JOB) is TRANSITIONS[state, kind]


def test_job_added_with_a_due_time_is_delayed() -> None:
    assert shard_with_job_in(JobState.DELAYED).jobs.state(JOB) is JobState.DELAYED


def test_job_recovered_after_a_failover_still_waits_for_its_due_time() -> None:
    shard = Shard("own", ME, 1, Limits())
    shard.apply(Imported(ShardId("own", OTHER, 1), Chunk(records=[replace(HELD_RECORD, due_at_ms=50)])))
    shard.apply(HoldEnded([JOB]))
    shard.check()
    assert shard.jobs.state(JOB) is JobState.DELAYED
    assert shard.queue.take_due(49) == []
    assert shard.queue.take_due(50) == [JOB]


def test_step_in_doubt_still_waits_for_its_dependencies() -> None:
    shard = Shard("own", ME, 1, Limits())
    step = replace(HELD_RECORD, header=replace(STEP, once=True), due_at_ms=NEVER_MS)
    shard.apply(Imported(ShardId("own", OTHER, 1), Chunk(records=[step])))
    shard.apply(HoldEnded([JOB]))
    shard.check()
    assert shard.jobs.state(JOB) is JobState.WAITING
    assert shard.queue.take_due(2 * NEVER_MS) == []


def test_job_is_not_requeued_if_its_former_primary_might_still_start_it() -> None:
    shard = Shard("own", ME, 1, Limits())
    assigned = replace(HELD_RECORD, state=JobState.ASSIGNED, worker=ME, attempt=1)
    shard.apply(Imported(ShardId("own", OTHER, 1), Chunk(records=[assigned])))
    shard.apply(Unassigned([JOB]))
    shard.check()
    assert shard.jobs.state(JOB) is JobState.HELD


@pytest.mark.parametrize(("state", "kind"), [row for row, to in TRANSITIONS.items() if to is None])
def test_shard_rejects_a_log_entry_that_does_not_apply_to_the_job_state(state: JobState, kind: type[Entry]) -> None:
    shard = shard_with_job_in(state)
    assert not shard.allows(JOB, kind)
    assert_rejected(shard, ENTRIES[kind])


@pytest.mark.parametrize(("state", "kind"), [row for row in product(JobState, ENTRIES) if row not in TRANSITIONS])
def test_undefined_state_transition_raises_an_internal_error(state: JobState, kind: type[Entry]) -> None:
    shard = shard_with_job_in(state)
    with pytest.raises(Bug, match=f"{kind.__name__}.*{state.value}"):
        shard.allows(JOB, kind)
    assert_rejected(shard, ENTRIES[kind])


def test_only_an_assigned_job_can_start() -> None:
    for state in JobState:
        shard = shard_with_job_in(state)
        assert (shard.jobs.mark_started(JOB, 8) is not None) is (state is JobState.ASSIGNED)
        shard.check()
