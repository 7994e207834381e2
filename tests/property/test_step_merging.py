"""Copies of a workflow step agree after merging, in whatever order and however often they merge."""

from __future__ import annotations

from itertools import combinations_with_replacement, permutations

import pytest

from tests.support.shard_logs import merged, new_log
from zhero._core.replication.log import ShardLog
from zhero._model.schema.entries import Assigned, Done, Put, Replaced, StepCompleted
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Header, JobState, Outcome, Status
from zhero._model.schema.workflows import NEVER_MS, StepSpec

JOB = JobId(2)
HEADER = Header("t", result_ttl_ms=0, step=StepSpec(JobId(1), 2, (1,)))
RESULT = Outcome(Status.SUCCEEDED, b"result")
STATES = [JobState.WAITING, JobState.ASSIGNED, JobState.COMPLETED, JobState.ABSENT]
"""The states through which a step passes, in order."""


def copy_in(state: JobState, name: str, original: ShardLog) -> ShardLog:
    log = merged(name, original)
    entries = [
        [Replaced(JOB, b"filled"), Assigned([JOB], original.primary)],
        [StepCompleted(JOB, RESULT, 1_000)],
        [Done([JOB], [RESULT], 1_000)],
    ]
    for entry in [entry for stage in entries[: STATES.index(state)] for entry in stage]:
        log.append(entry)
    return log


@pytest.mark.parametrize(
    "states",
    # A job that is assigned in the target stays with its worker, even if it has finished in the source.
    [
        item
        for item in combinations_with_replacement(STATES, 3)
        if item[2] is not JobState.ABSENT or JobState.ASSIGNED not in item
    ],
)
def test_the_most_advanced_copy_of_a_step_wins(states: tuple[JobState, ...]) -> None:
    original = new_log("original")
    original.append(Put(HEADER, [(JOB, b"own")], 1_000, NEVER_MS))
    copies = [copy_in(state, f"copy-{number}", original) for number, state in enumerate(states)]
    for first, second, third in permutations(copies):
        for log in (
            merged("flat", first, second, third, first),
            merged("nested", first, merged("inner", second, third)),
        ):
            assert log.shard.jobs.state(JOB) is states[2]
            assert (log.shard.jobs.bytes, log.shard.jobs.step_outcome(JOB)) == (
                copies[2].shard.jobs.bytes,
                copies[2].shard.jobs.step_outcome(JOB),
            )
