"""Tests of the columns in which jobs with one shared header keep their own values."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zhero._core.engine.recovery import rebuild_shard
from zhero._core.shard.batches import PART_BYTES, split_put
from zhero._model.rules.validation import is_valid_entry
from zhero._model.schema.columns import Columns, columns_of, shared_part
from zhero._model.schema.constraints import UniqueKey
from zhero._model.schema.entries import Entry, Put
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import StoredSegment
from zhero._model.schema.limits import DURATION_MAX_MS, NUMBER_MAX, UNIQUE_KEY_MAX_BYTES, Limits
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.values import Header

HEADER = Header("t", key="a", unique=UniqueKey(b"a", 5, True, 7, 9), expires_ms=1, call_id=3)
JOBS = [(JobId(1), b"\x80"), (JobId(2), b"\x81")]
HEADERS = st.builds(
    Header,
    st.sampled_from("st"),
    key=st.sampled_from(["", "a", "b"]),
    carried=st.sampled_from([(), (("trace", "1"),)]),
    unique=st.none() | st.builds(UniqueKey, st.sampled_from([b"a", b"b"]), called_at_ms=st.integers(0, 1)),
    expires_ms=st.integers(0, 2),
    due_after_ms=st.integers(0, 1),
)


@pytest.mark.slow
@given(st.lists(HEADERS, min_size=20, max_size=40))
def test_headers_with_one_shared_part_are_restored_from_their_columns(headers: list[Header]) -> None:
    for part in set(map(shared_part, headers)):
        alike = [header for header in headers if shared_part(header) == part]
        jobs = [(JobId(number), b"") for number in range(len(alike))]
        assert Put(alike[0], jobs, 1, columns=columns_of(alike)).headers() == alike


def test_only_the_values_that_differ_get_a_column() -> None:
    assert columns_of([HEADER, replace(HEADER)]) is None
    assert columns_of([HEADER, replace(HEADER, key="b")]) == Columns(key=["a", "b"])


@pytest.mark.parametrize(
    ("header", "columns"),
    [
        (HEADER, Columns(key=["a"])),
        (HEADER, Columns(key=["a", "b"], unique=[b"a"] * 3)),
        (Header("t"), Columns(unique=[b"a", b"b"])),
        (HEADER, Columns(unique=[b"a", bytes(UNIQUE_KEY_MAX_BYTES + 1)])),
        (HEADER, Columns(carried=[(), (("name", "x" * 100_000),)])),
        (HEADER, Columns(expires_ms=[1, DURATION_MAX_MS + 1])),
        (HEADER, Columns(due_after_ms=[0, NUMBER_MAX + 1])),
    ],
)
def test_entry_with_bad_columns_is_invalid(header: Header, columns: Columns) -> None:
    assert is_valid_entry(Put(header, JOBS, 1, columns=Columns(key=["a", "b"])))
    assert not is_valid_entry(Put(header, JOBS, 1, columns=columns))


@pytest.mark.parametrize(("keeps_columns", "sizes"), [(True, [2, 2, 1]), (False, [1] * 5)])
def test_split_entry_is_one_batch_in_which_each_job_keeps_its_header(keeps_columns: bool, sizes: list[int]) -> None:
    jobs = [(JobId(number), bytes(PART_BYTES // 3)) for number in range(1, 6)]
    put = Put(HEADER, jobs, 1, columns=Columns(key=[*"abcde"]))
    parts = split_put(put, keeps_columns=keeps_columns)
    assert [len(part.jobs) for part in parts] == sizes
    assert [part.more for part in parts] == [True] * (len(parts) - 1) + [False]
    assert [job for part in parts for job in part.jobs] == jobs
    assert [header for part in parts for header in part.headers()] == put.headers()
    assert all((part.columns is not None) == keeps_columns for part in parts)


def test_damaged_journal_keeps_the_other_jobs_of_an_entry_that_reuses_a_custom_id() -> None:
    node = Incarnation(NodeId(bytes(16)), 1, 0)
    entries: list[Entry] = [Put(HEADER, JOBS[:1], 1), Put(HEADER, JOBS, 2, columns=Columns(key=["a", "b"]))]
    segment = StoredSegment(1, ShardId("delayed", node, 1), False, 0, node, 1, 0, is_damaged=True, entries=entries)
    shard = rebuild_shard(segment, Limits())
    assert [shard.record_of(job).header.key for job, _ in JOBS] == ["a", "b"]
