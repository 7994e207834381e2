"""The summary of evicted logs."""

from __future__ import annotations

from random import Random

import pytest

from zhero._core.replication.handed_off import HANDED_OFF_MAX_COUNT, HandedOffLogs
from zhero._core.shard import forgotten
from zhero._core.shard.lineage import LOGS_MAX_COUNT, Lineage


def log_ids(seed: int, count: int) -> list[int]:
    rng = Random(seed)
    return [rng.getrandbits(63) for _ in range(count)]


def test_union_has_every_evicted_log_and_few_others() -> None:
    first, second, others = [log_ids(seed, 20_000) for seed in range(3)]
    summary = forgotten.union(*[forgotten.with_logs(forgotten.NOTHING, logs) for logs in (first, second)])
    assert forgotten.among(summary, first + second) == first + second
    assert len(forgotten.among(summary, others)) <= len(others) // 100


def test_positions_are_part_of_the_stored_format() -> None:
    assert forgotten.with_logs(forgotten.NOTHING, [1 | 10 << 19 | 19 << 38]) == b"\2\4\10".ljust(65_536, b"\0")


def test_summary_of_another_size_has_every_log() -> None:
    assert forgotten.among(forgotten.union(forgotten.NOTHING, b"\0"), [7]) == [7]


@pytest.mark.parametrize(("free_count", "summary", "expected"), [(0, None, [7]), (1, None, []), (0, b"", [])])
def test_only_a_full_record_without_a_summary_may_have_evicted_any_log(
    free_count: int, summary: bytes | None, expected: list[int]
) -> None:
    lineage, handed_off = Lineage(), HandedOffLogs()
    lineage.absorb([(log_id, 1) for log_id in log_ids(0, LOGS_MAX_COUNT - free_count)], summary)
    handed_off.restore([(log_id, 1) for log_id in log_ids(0, HANDED_OFF_MAX_COUNT - free_count)], summary)
    assert forgotten.among(lineage.forgotten, [7]) == forgotten.among(handed_off.forgotten, [7]) == expected
