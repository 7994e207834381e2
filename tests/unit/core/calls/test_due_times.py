"""Jobs with the same `run_at` keep their order, however long each call takes to arrive."""

from __future__ import annotations

import pytest

from tests.unit.core.calls.test_intake import shared_cluster
from zhero._core.calls.due_times import POSTPONED_MAX_MS, TIMES_MAX_COUNT, DueTimes
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue


def delay_of(times, run_at_ms, delay_ms, now_ms=100):
    return times.align(Enqueue("t", [], delay_ms=delay_ms, run_at_ms=run_at_ms), now_ms).delay_ms


# Plain jobs that are assigned to two workers can start in any order.
@pytest.mark.parametrize(("names", "task"), [("a", "t"), ("a", "ordered"), ("ab", "ordered")])
def test_faster_call_does_not_overtake(names, task):
    cluster = shared_cluster(names)
    peer, jobs = cluster.peers[names[-1]], []
    for delay_ms in (900, 500, 700, 0):
        jobs.append(cluster.new_id())
        peer.ask(Enqueue(task, [(jobs[-1], NO_PARAMS)], delay_ms=delay_ms, run_at_ms=1_800_000_000_000))
    cluster.run(3_000)
    assert [item.run.job for item in cluster.runs_of(jobs)] == jobs


def test_only_a_job_with_the_same_time_is_postponed():
    times = DueTimes()
    calls = [(7, 50), (8, 20), (0, 10), (7, 40), (7, 60), (7, 50)]
    assert [delay_of(times, *call) for call in calls] == [50, 20, 10, 50, 60, 60]
    assert [delay_of(times, 7, 0, now_ms) for now_ms in (160, 200, 202 + POSTPONED_MAX_MS)] == [1, 1, 0]


def test_caller_with_a_wrong_clock_postpones_no_other_job():
    times = DueTimes()
    delay_of(times, 7, POSTPONED_MAX_MS + 11)
    assert delay_of(times, 7, 10) == 10


def test_old_times_are_forgotten():
    times = DueTimes()
    for run_at_ms in range(1, 2 * TIMES_MAX_COUNT + 2):
        delay_of(times, run_at_ms, 50)
    assert (delay_of(times, 1, 10), delay_of(times, TIMES_MAX_COUNT + 1, 10)) == (10, 50)
