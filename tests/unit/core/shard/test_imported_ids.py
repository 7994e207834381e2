"""A shard remembers the ids of the jobs that it has merged, for a day and in little memory."""

import tracemalloc

from hypothesis import given
from hypothesis import strategies as st

from tests.support.memory import stop_tracing
from zhero._core.shard.imported_ids import ImportedIds
from zhero._model.schema.ids import IdSource, JobId
from zhero._model.schema.limits import TOMBSTONE_MS

A, B, C, D = (IdSource(origin).take() for origin in range(1, 5))


def known(ids):
    return [job for job in (A, B, C, D) if job in ids]


def test_ids_expire_a_day_after_their_latest_import():
    ids = ImportedIds(100)
    ids.add([A, B])
    ids.add([C])
    ids.expire(1_000)
    ids.add([B, D])
    ids.expire(2_000)
    ids.expire(999 + TOMBSTONE_MS)
    assert known(ids) == [A, B, C, D]
    ids.expire(1_000 + TOMBSTONE_MS)
    assert known(ids) == [B, D]
    ids.expire(2_000 + TOMBSTONE_MS)
    assert known(ids) == []


def test_oldest_ids_are_dropped_at_the_limit():
    ids = ImportedIds(2)
    for now_ms, job in enumerate((A, B, C, B, D)):
        ids.add([job])
        ids.expire(now_ms)
    assert known(ids) == [B, D]


@given(st.lists(st.lists(st.integers(0, 300) | st.integers(0, 2**128 - 1))))
def test_ids_behave_like_a_set(batches):
    ids, expected = ImportedIds(10_000), {job for batch in batches for job in batch}
    for now_ms, batch in enumerate(batches):
        ids.add(batch)
        ids.expire(now_ms)
    for job in (*range(301), *expected, *(job + 1 for job in expected)):
        assert (JobId(job) in ids) is (job in expected)
        assert ids.contains_none([JobId(job)]) is (job not in expected)


def test_jobs_of_many_recycled_workers_take_a_few_bytes_each():
    tracemalloc.start()
    try:
        ids = ImportedIds(1_000_000)
        for worker in range(1, 21):
            ids.add(IdSource(worker).take_many(1_000))
            ids.expire(worker)
        size_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        stop_tracing()
    assert size_bytes < 5 * 20_000
