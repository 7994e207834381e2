"""Tests of the result store: what it remembers about finished jobs, for how long, and within which limits."""

from __future__ import annotations

import tracemalloc

import pytest

from tests.support.memory import stop_tracing
from zhero._core.shard.result_store import ResultStore
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import TOMBSTONE_MS, Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import SUCCEEDED, Outcome, Status

FAILED = Outcome(Status.FAILED)
ME = Incarnation(NodeId(b"n" * 16), 1, 0)
A, B, C, D = (JobId(number) for number in range(1, 5))


@pytest.fixture
def store() -> ResultStore:
    return ResultStore(Limits(results_max_count=3, ids_max_count=2, id_ttl_ms=1000), lambda: 0)


def test_outcome_expires_after_its_ttl(store: ResultStore) -> None:
    store.add(A, SUCCEEDED, None, 100, 50)
    assert store.deadline_ms() == 150
    store.expire(149)
    assert store.outcome(A) is SUCCEEDED
    assert A in store
    store.expire(150)
    assert store.outcome(A) is None
    assert A not in store
    assert store.deadline_ms() is None


def test_each_outcome_has_its_own_ttl(store: ResultStore) -> None:
    store.add(A, SUCCEEDED, None, 100, 500)
    store.add(B, SUCCEEDED, None, 100, 50)
    assert store.deadline_ms() == 150
    store.expire(150)
    assert (store.outcome(A), store.outcome(B)) == (SUCCEEDED, None)
    assert store.deadline_ms() == 600


def test_results_of_child_jobs_expire_together_with_the_result_of_the_parent_job(store: ResultStore) -> None:
    store.add(A, SUCCEEDED, {ME: SUCCEEDED}, 100, 50)
    assert store.child_outcomes(A) == {ME: SUCCEEDED}
    store.expire(150)
    assert store.child_outcomes(A) is None


def test_full_store_evicts_the_oldest_outcome(store: ResultStore) -> None:
    for at_ms, (job, ttl_ms) in enumerate([(A, 9000), (B, 50), (C, 50), (D, 50)]):
        store.add(job, SUCCEEDED, None, at_ms, ttl_ms)
    assert [job for job in (A, B, C, D) if job in store] == [B, C, D]
    assert len(store) == 3


def test_expiry_time_is_reset_when_a_job_stores_a_second_result(store: ResultStore) -> None:
    store.add(A, FAILED, None, 0, 100)
    store.drop(A)
    assert store.outcome(A) is None
    store.add(A, SUCCEEDED, None, 90, 100)
    store.expire(100)
    assert store.outcome(A) is SUCCEEDED
    store.expire(190)
    assert store.outcome(A) is None


def test_store_respects_its_size_limit_after_a_job_finishes_twice(store: ResultStore) -> None:
    store.add(A, FAILED, None, 0, 100)
    store.drop(A)
    for job in (A, B, C, D):
        store.add(job, SUCCEEDED, None, 1, 100)
    assert [job for job in (A, B, C, D) if job in store] == [B, C, D]


def test_repeatedly_adding_and_removing_a_result_leaks_no_memory(
    store: ResultStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zhero._core.shard.result_store.STALE_MAX_COUNT", 20)
    store.add(B, SUCCEEDED, None, 0, 10**6)
    tracemalloc.start()
    for at_ms in range(2000):
        store.add(A, FAILED, None, at_ms, 10**6)
        store.drop(A)
    used_bytes = stop_tracing()
    assert used_bytes < 20_000
    assert store.outcome(B) is SUCCEEDED


def test_custom_id_expires_after_its_ttl(store: ResultStore) -> None:
    store.add_keyed_id(A, 100)
    assert A in store
    assert A in store
    assert store.outcome(A) is None
    assert store.deadline_ms() == 1100
    store.expire(1099)
    assert A in store
    store.expire(1100)
    assert A not in store
    assert store.deadline_ms() is None


def test_ttl_of_a_custom_id_restarts_when_the_job_finishes_again(store: ResultStore) -> None:
    store.add_keyed_id(A, 0)
    store.add_keyed_id(A, 500)
    store.expire(1000)
    assert A in store
    store.expire(1500)
    assert A not in store


def test_custom_ids_outlast_any_number_of_other_ids_and_survive_a_copy(store: ResultStore) -> None:
    for job in (A, B, C):
        store.add_custom_id(job, 100)
    for number in range(100, 110):
        store.add_keyed_id(JobId(number), 101)
    chunk, copy = Chunk(), ResultStore(Limits(ids_max_count=2, id_ttl_ms=10), lambda: 0)
    store.export_all(store.jobs(), chunk)
    copy.merge(chunk)
    copy.add_keyed_id(JobId(200), 102)
    copy.add_custom_id(JobId(201), 102)  # With the shorter `id_ttl`, it expires before the older ids.
    copy.expire(1099)
    assert [job for job in (A, B, C, JobId(201)) if job in copy] == [A, B, C]
    copy.expire(1100)
    assert copy.custom_id_count == 0


def test_full_store_evicts_the_oldest_id_that_is_not_custom(store: ResultStore) -> None:
    for at_ms, job in enumerate((A, B, C)):
        store.add_keyed_id(job, at_ms)
    assert [job for job in (A, B, C) if job in store] == [B, C]


def test_custom_id_that_is_added_repeatedly_stays_stored(store: ResultStore) -> None:
    store.add_keyed_id(A, 0)
    for at_ms in range(1, 4):
        store.add_keyed_id(B, at_ms)
    assert B in store
    store.expire(999)
    assert B in store


def test_imported_ids_expire_with_the_store_and_do_not_count_as_finished(store: ResultStore) -> None:
    store.imported.add([A])
    store.expire(1_000)
    assert A in store.imported
    assert A not in store  # an imported job may still be live
    store.expire(1_000 + TOMBSTONE_MS)
    assert A not in store.imported


@pytest.mark.parametrize("has_children", [False, True])
def test_exporting_jobs_together_or_separately_gives_the_same_data(has_children: bool) -> None:
    store = ResultStore(Limits(), lambda: 0)
    jobs = [JobId(number) for number in range(1, 13)]
    store.add_all(jobs[:3], [SUCCEEDED] * 3, 100, 50)
    store.add_all(jobs[3:6], [Outcome(Status.SUCCEEDED, bytes([number])) for number in range(3)], 101, 60)
    store.add(jobs[6], FAILED, {ME: FAILED} if has_children else None, 102, 70)
    store.add_keyed_id(jobs[0], 100)
    store.add_keyed_id(jobs[7], 103)
    store.add_tombstone(jobs[8], 104)
    store.drop(jobs[1])
    requested = jobs[::2] + jobs[1::2]
    individually, many = Chunk(), Chunk()
    for job in requested:
        store.export(job, individually)
    store.export_all(requested, many)
    assert (len(many.results), len(many.keyed_ids), len(many.tombstones)) == (6, 2, 1)
    assert many == individually
