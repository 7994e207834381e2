"""Tests of the table of overrides."""

from __future__ import annotations

from itertools import permutations
from random import Random

import pytest

from zhero._core.membership import overrides
from zhero._core.membership.overrides import Overrides
from zhero._model.schema.overrides import LimitOverride

NOW_MS = 1_000


def table_of(records: list[LimitOverride]) -> Overrides:
    table = Overrides()
    table.merge(records, NOW_MS)
    return table


@pytest.mark.parametrize(
    "newest",
    [
        LimitOverride("stripe", running=1, at_ms=6),
        LimitOverride("stripe", at_ms=6, is_reset=True),
        LimitOverride("stripe", running=1, at_ms=6, until_ms=NOW_MS),
        LimitOverride("stripe", running=9, at_ms=5),
    ],
    ids=["override", "reset", "expired", "simultaneous"],
)
def test_newest_record_wins_in_any_order(newest: LimitOverride) -> None:
    older = [LimitOverride("stripe", running=7, at_ms=5), LimitOverride("stripe", at_ms=5, is_reset=True)]
    for records in permutations([*older, newest, newest]):
        table = table_of([*records])
        assert ([*table], table.hash) == ([newest], table_of([newest]).hash)
        assert table.all_active() == ([] if newest.is_reset or newest.until_ms else [newest])


def test_new_version_is_above_that_of_a_clock_that_was_ahead() -> None:
    assert table_of([LimitOverride("stripe", running=1, at_ms=9_000)]).next_version(("stripe", b""), NOW_MS) == 9_001


def test_hash_does_not_depend_on_the_clock() -> None:
    table = table_of([LimitOverride("stripe", running=1, until_ms=2_000)])
    before = table.hash
    assert len(table.expire(2_000)) == 1
    assert table.hash == before != 0


def test_members_drop_the_same_oldest_tombstones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overrides, "BUCKET_TOMBSTONES_MAX_COUNT", 2)
    records = [LimitOverride("customers", b"%d" % number, at_ms=number + 1, is_reset=True) for number in range(2_000)]
    records.append(LimitOverride("stripe", running=1))
    first, second = table_of(records), table_of(Random(1).sample(records, len(records)))
    assert first.hash == second.hash
    assert {*records[-3:]} < {*first}
    assert len([*first]) <= 2 * 256 + 1


def test_journal_gets_each_change_once() -> None:
    first, second = LimitOverride("a", running=1), LimitOverride("b", running=1)
    table = table_of([first])
    table.take_unwritten()
    table.merge([first, second], NOW_MS)
    change, nothing, rewrite = table.take_unwritten(), table.take_unwritten(), table.take_unwritten(is_rewrite=True)
    assert change is not None
    assert rewrite is not None
    assert (change.overrides, nothing, {*rewrite.overrides}) == ([second], None, {first, second})
