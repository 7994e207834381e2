"""Tests of the result store: what it remembers about finished jobs, for how long, and within which limits."""

from __future__ import annotations

import tracemalloc

import pytest

from zhero.core.jobs.history import ResultStore
from zhero.core.limits import TOMBSTONE_MS, Limits
from zhero.core.schema.records import Chunk
from zhero.core.schema.values import SUCCEEDED, Incarnation, JobId, NodeId, Outcome, Status

FAILED = Outcome(Status.FAILED)
ME = Incarnation(NodeId(b"n" * 16), 1, 0)
A, B, C, D = (JobId(number) for number in range(1, 5))


@pytest.fixture
def memory() -> ResultStore:
    return ResultStore(Limits(results_max_count=3, ids_max_count=2, id_ttl_ms=1000))


def test_outcome_expires_after_its_ttl(memory: ResultStore) -> None:
    memory.add(A, SUCCEEDED, None, 100, 50)
    assert memory.deadline_ms() == 150
    memory.expire(149)
    assert memory.outcome(A) is SUCCEEDED
    assert A in memory
    memory.expire(150)
    assert memory.outcome(A) is None
    assert A not in memory
    assert memory.deadline_ms() is None


def test_each_outcome_has_its_own_ttl(memory: ResultStore) -> None:
    memory.add(A, SUCCEEDED, None, 100, 500)
    memory.add(B, SUCCEEDED, None, 100, 50)
    assert memory.deadline_ms() == 150
    memory.expire(150)
    assert (memory.outcome(A), memory.outcome(B)) == (SUCCEEDED, None)
    assert memory.deadline_ms() == 600


def test_child_outcomes_expire_with_the_parent_outcome(memory: ResultStore) -> None:
    memory.add(A, SUCCEEDED, {ME: SUCCEEDED}, 100, 50)
    assert memory.child_outcomes(A) == {ME: SUCCEEDED}
    memory.expire(150)
    assert memory.child_outcomes(A) is None


def test_full_store_evicts_the_oldest_outcome(memory: ResultStore) -> None:
    for at_ms, (job, ttl_ms) in enumerate([(A, 9000), (B, 50), (C, 50), (D, 50)]):
        memory.add(job, SUCCEEDED, None, at_ms, ttl_ms)
    assert [job for job in (A, B, C, D) if job in memory] == [B, C, D]
    assert len(memory) == 3


def test_second_outcome_of_a_job_gets_a_full_ttl(memory: ResultStore) -> None:
    memory.add(A, FAILED, None, 0, 100)
    memory.drop(A)
    assert memory.outcome(A) is None
    memory.add(A, SUCCEEDED, None, 90, 100)
    memory.expire(100)
    assert memory.outcome(A) is SUCCEEDED
    memory.expire(190)
    assert memory.outcome(A) is None


def test_count_limit_holds_after_a_job_finishes_twice(memory: ResultStore) -> None:
    memory.add(A, FAILED, None, 0, 100)
    memory.drop(A)
    for job in (A, B, C, D):
        memory.add(job, SUCCEEDED, None, 1, 100)
    assert [job for job in (A, B, C, D) if job in memory] == [B, C, D]


def test_repeatedly_dropped_outcomes_leak_no_memory(memory: ResultStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero.core.jobs.history.STALE_MAX_COUNT", 20)
    memory.add(B, SUCCEEDED, None, 0, 10**6)
    tracemalloc.start()
    for at_ms in range(2000):
        memory.add(A, FAILED, None, at_ms, 10**6)
        memory.drop(A)
    taken_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert taken_bytes < 20_000
    assert memory.outcome(B) is SUCCEEDED


def test_keyed_id_expires_after_its_ttl(memory: ResultStore) -> None:
    memory.add_keyed_id(A, 100)
    assert A in memory
    assert A in memory
    assert memory.outcome(A) is None
    assert memory.deadline_ms() == 1100
    memory.expire(1099)
    assert A in memory
    memory.expire(1100)
    assert A not in memory
    assert memory.deadline_ms() is None


def test_keyed_id_ttl_counts_from_the_last_finish(memory: ResultStore) -> None:
    memory.add_keyed_id(A, 0)
    memory.add_keyed_id(A, 500)
    memory.expire(1000)
    assert A in memory
    memory.expire(1500)
    assert A not in memory


def test_full_store_evicts_the_oldest_keyed_id(memory: ResultStore) -> None:
    for at_ms, job in enumerate((A, B, C)):
        memory.add_keyed_id(job, at_ms)
    assert [job for job in (A, B, C) if job in memory] == [B, C]


def test_keyed_id_added_repeatedly_stays_stored(memory: ResultStore) -> None:
    memory.add_keyed_id(A, 0)
    for at_ms in range(1, 4):
        memory.add_keyed_id(B, at_ms)
    assert B in memory
    memory.expire(999)
    assert B in memory


def taken(memory: ResultStore) -> list[JobId]:
    return [job for job in (A, B, C, D) if memory.was_imported(job)]


def test_imported_ids_are_kept_while_old_primary_may_return(memory: ResultStore) -> None:
    memory.mark_imported([A, B])
    memory.mark_imported([C])
    memory.expire(1_000)
    memory.mark_imported([B, D])
    memory.expire(2_000)
    assert A not in memory  # an imported job may still be live
    memory.expire(999 + TOMBSTONE_MS)
    assert taken(memory) == [A, B, C, D]
    memory.expire(1_000 + TOMBSTONE_MS)
    assert taken(memory) == [B, D]  # the time counts from the latest import
    memory.expire(2_000 + TOMBSTONE_MS)
    assert taken(memory) == []


def test_number_of_imported_ids_is_bounded() -> None:
    memory = ResultStore(Limits(jobs_max=2, results_max_count=0, ids_max_count=0))
    for job in (A, B, C, B, D):
        memory.mark_imported([job])
        memory.expire(job)
    assert taken(memory) == [B, D]


@pytest.mark.parametrize("has_parts", [False, True])
def test_bulk_export_matches_export_of_single_jobs(has_parts: bool) -> None:
    memory = ResultStore(Limits())
    jobs = [JobId(number) for number in range(1, 13)]
    memory.add_all(jobs[:3], [SUCCEEDED] * 3, 100, 50)
    memory.add_all(jobs[3:6], [Outcome(Status.SUCCEEDED, bytes([number])) for number in range(3)], 101, 60)
    memory.add(jobs[6], FAILED, {ME: FAILED} if has_parts else None, 102, 70)
    memory.add_keyed_id(jobs[0], 100)
    memory.add_keyed_id(jobs[7], 103)
    memory.add_tombstone(jobs[8], 104)
    memory.drop(jobs[1])
    asked = jobs[::2] + jobs[1::2]
    each, many = Chunk(), Chunk()
    for job in asked:
        memory.export(job, each)
    memory.export_all(asked, many)
    assert (len(many.results), len(many.keyed_ids), len(many.tombstones)) == (6, 2, 1)
    assert many == each
