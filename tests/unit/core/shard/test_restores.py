"""Tests of a shard's receipts for imported exports."""

from __future__ import annotations

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from zhero._core.shard import restores
from zhero._core.shard.restores import RestoreTable
from zhero._model.schema.records import RestoreReceipt

RECEIPTS = st.lists(st.builds(RestoreReceipt, st.integers(0, 3), st.integers(1, 3), st.integers(1, 3)), max_size=6)


def merged(*sides: list[RestoreReceipt]) -> list[RestoreReceipt]:
    table = RestoreTable({})
    with patch.object(restores, "RECEIPTS_MAX_COUNT", 4):
        for side in sides:
            table.merge(side)
    return table.receipts


@given(RECEIPTS, RECEIPTS, RECEIPTS)
def test_merge_is_commutative_associative_and_idempotent(
    first: list[RestoreReceipt], second: list[RestoreReceipt], third: list[RestoreReceipt]
) -> None:
    assert merged(first, second) == merged(second, first) == merged(first, second, first)
    assert merged(merged(first, second), third) == merged(first, merged(second, third))
    assert merged(first, second) == sorted({*first, *second})[-4:]
