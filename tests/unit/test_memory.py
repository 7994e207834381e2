"""What is remembered of jobs that have ended, for how long, and how much at most."""

from __future__ import annotations

import tracemalloc

import pytest

from zhero.core.jobs.history import History
from zhero.core.limits import TOMBSTONE_MS, Limits
from zhero.core.schema.records import Chunk
from zhero.core.schema.values import SUCCEEDED, JobId, Life, NodeId, Outcome, Status

FAILED = Outcome(Status.FAILED)
ME = Life(NodeId(b"n" * 16), 1, 0)
A, B, C, D = (JobId(number) for number in range(1, 5))


@pytest.fixture
def memory() -> History:
    return History(Limits(results_max_count=3, ids_max_count=2, id_ttl_ms=1000))


def test_an_outcome_is_kept_for_its_time_and_not_longer(memory: History) -> None:
    memory.keep(A, SUCCEEDED, None, 100, 50)
    assert memory.deadline_ms() == 150
    memory.forget(149)
    assert memory.outcome(A) is SUCCEEDED
    assert A in memory
    memory.forget(150)
    assert memory.outcome(A) is None
    assert A not in memory
    assert memory.deadline_ms() is None


def test_each_outcome_has_its_own_time(memory: History) -> None:
    memory.keep(A, SUCCEEDED, None, 100, 500)
    memory.keep(B, SUCCEEDED, None, 100, 50)
    assert memory.deadline_ms() == 150
    memory.forget(150)
    assert (memory.outcome(A), memory.outcome(B)) == (SUCCEEDED, None)
    assert memory.deadline_ms() == 600


def test_the_parts_of_a_job_are_kept_as_long_as_its_outcome(memory: History) -> None:
    memory.keep(A, SUCCEEDED, {ME: SUCCEEDED}, 100, 50)
    assert memory.parts(A) == {ME: SUCCEEDED}
    memory.forget(150)
    assert memory.parts(A) is None


def test_beyond_the_limit_the_one_that_ended_first_makes_room(memory: History) -> None:
    for at_ms, (job, ttl_ms) in enumerate([(A, 9000), (B, 50), (C, 50), (D, 50)]):
        memory.keep(job, SUCCEEDED, None, at_ms, ttl_ms)
    assert [job for job in (A, B, C, D) if job in memory] == [B, C, D]
    assert len(memory) == 3


def test_a_second_end_is_kept_for_the_whole_time(memory: History) -> None:
    memory.keep(A, FAILED, None, 0, 100)
    memory.drop(A)
    assert memory.outcome(A) is None
    memory.keep(A, SUCCEEDED, None, 90, 100)
    memory.forget(100)
    assert memory.outcome(A) is SUCCEEDED
    memory.forget(190)
    assert memory.outcome(A) is None


def test_the_limit_holds_also_after_second_ends(memory: History) -> None:
    memory.keep(A, FAILED, None, 0, 100)
    memory.drop(A)
    for job in (A, B, C, D):
        memory.keep(job, SUCCEEDED, None, 1, 100)
    assert [job for job in (A, B, C, D) if job in memory] == [B, C, D]


def test_what_was_dropped_many_times_takes_no_room(memory: History, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero.core.jobs.history.STALE_MAX", 20)
    memory.keep(B, SUCCEEDED, None, 0, 10**6)
    tracemalloc.start()
    for at_ms in range(2000):
        memory.keep(A, FAILED, None, at_ms, 10**6)
        memory.drop(A)
    taken_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert taken_bytes < 20_000
    assert memory.outcome(B) is SUCCEEDED


def test_an_id_is_kept_for_its_time_and_not_longer(memory: History) -> None:
    memory.keep_id(A, 100)
    assert A in memory
    assert A in memory
    assert memory.outcome(A) is None
    assert memory.deadline_ms() == 1100
    memory.forget(1099)
    assert A in memory
    memory.forget(1100)
    assert A not in memory
    assert memory.deadline_ms() is None


def test_an_id_is_remembered_from_its_last_end_on(memory: History) -> None:
    memory.keep_id(A, 0)
    memory.keep_id(A, 500)
    memory.forget(1000)
    assert A in memory
    memory.forget(1500)
    assert A not in memory


def test_beyond_the_limit_the_oldest_id_makes_room(memory: History) -> None:
    for at_ms, job in enumerate((A, B, C)):
        memory.keep_id(job, at_ms)
    assert [job for job in (A, B, C) if job in memory] == [B, C]


def test_an_id_that_ends_again_and_again_pushes_out_no_other(memory: History) -> None:
    memory.keep_id(A, 0)
    for at_ms in range(1, 4):
        memory.keep_id(B, at_ms)
    assert B in memory
    memory.forget(999)
    assert B in memory


def taken(memory: History) -> list[JobId]:
    return [job for job in (A, B, C, D) if memory.was_taken(job)]


def test_what_was_taken_over_is_known_as_long_as_its_old_home_may_come_back(memory: History) -> None:
    memory.keep_taken([A, B])
    memory.keep_taken([C])
    memory.forget(1_000)
    memory.keep_taken([B, D])
    memory.forget(2_000)
    assert A not in memory  # it may well live
    memory.forget(999 + TOMBSTONE_MS)
    assert taken(memory) == [A, B, C, D]
    memory.forget(1_000 + TOMBSTONE_MS)
    assert taken(memory) == [B, D]  # from the last time on
    memory.forget(2_000 + TOMBSTONE_MS)
    assert taken(memory) == []


def test_of_what_was_taken_over_no_more_is_known_than_there_may_be_jobs_outcomes_and_ids() -> None:
    memory = History(Limits(jobs_max=2, results_max_count=0, ids_max_count=0))
    for job in (A, B, C, B, D):
        memory.keep_taken([job])
        memory.forget(job)
    assert taken(memory) == [B, D]


@pytest.mark.parametrize("has_parts", [False, True])
def test_of_many_the_same_is_told_as_of_each(has_parts: bool) -> None:
    memory = History(Limits())
    jobs = [JobId(number) for number in range(1, 13)]
    memory.keep_all(jobs[:3], [SUCCEEDED] * 3, 100, 50)
    memory.keep_all(jobs[3:6], [Outcome(Status.SUCCEEDED, bytes([number])) for number in range(3)], 101, 60)
    memory.keep(jobs[6], FAILED, {ME: FAILED} if has_parts else None, 102, 70)
    memory.keep_id(jobs[0], 100)
    memory.keep_id(jobs[7], 103)
    memory.entomb(jobs[8], 104)
    memory.drop(jobs[1])
    asked = jobs[::2] + jobs[1::2]
    each, many = Chunk(), Chunk()
    for job in asked:
        memory.tell(job, each)
    memory.tell_all(asked, many)
    assert (len(many.ended), len(many.ids), len(many.tombs)) == (6, 2, 1)
    assert many == each
