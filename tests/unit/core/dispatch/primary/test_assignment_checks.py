"""A worker's reply to a check counts only for the assignment about which the primary has asked."""

from __future__ import annotations

import pytest

from tests.support.shard_logs import HEADER, new_log
from zhero._core.dispatch.primary.assignment_checks import AssignmentChecks
from zhero._core.effects.buffer import EffectBuffer
from zhero._model.schema.entries import Assigned, Orphaned, Put, Unassigned
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation

JOB = JobId(1)
WORKER = Incarnation(NodeId(b"w" * 16), 1, 0)


def asked_once():
    log, checks = new_log("a"), AssignmentChecks(None, None, None, None, EffectBuffer())
    log.append(Put(HEADER, [(JOB, b"")], 1_000, 0))
    log.append(Assigned([JOB], WORKER))
    checks.ask(log, WORKER, [JOB])
    return log, checks, log.last_index


def test_reply_to_the_first_of_two_checks_counts() -> None:
    log, checks, first = asked_once()
    log.append(Put(HEADER, [(JobId(2), b"")], 1_000, 0))
    checks.ask(log, WORKER, [JOB])
    assert checks.take_current(log, [JOB], first) == [JOB]


@pytest.mark.parametrize("is_asked_again", [False, True])
@pytest.mark.parametrize("is_returned", [False, True])
def test_reply_does_not_count_for_a_later_assignment(is_returned: bool, is_asked_again: bool) -> None:
    log, checks, first = asked_once()
    if is_returned:
        assert checks.take_current(log, [JOB], None) == [JOB]
    log.append(Unassigned([JOB]) if is_returned else Orphaned([JOB], []))
    log.append(Assigned([JOB], WORKER))
    if is_asked_again:
        checks.ask(log, WORKER, [JOB])

    assert checks.take_current(log, [JOB], first) == []
    assert checks.take_current(log, [JOB], log.last_index) == [JOB] * is_asked_again
