"""Tests of the history's SQLite store: retention by age and size, and the file format."""

from __future__ import annotations

import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from zhero.core.limits import MIB
from zhero.history import counts
from zhero.history.counts import DAY_S, HOUR_S, MINUTE_S
from zhero.history.records import Batch, Period, Row, Search, Series, position_at
from zhero.history.store import Store

NOW_S = 1_800_000_000


def row(at_s: float, status: str = "succeeded", size_bytes: int = 10) -> Row:
    position = position_at(int(at_s * 1e6))
    return Row(
        position, position.to_bytes(16), "", "mail", "default", status, b"", "", 0, "", b"", b"", bytes(size_bytes)
    )


def test_old_rows_and_counts_are_deleted(tmp_path: Path) -> None:
    cells = counts.pack_cells({counts.SUCCEEDED: 1})
    times_s = [NOW_S - 8 * DAY_S, NOW_S - 2 * DAY_S, NOW_S]
    periods = [Period(step_s, at_s, "mail", cells) for at_s in times_s for step_s in (MINUTE_S, HOUR_S)]
    with closing(Store(tmp_path / "history", 7 * DAY_S, MIB)) as store:
        store.add(Batch([*map(row, times_s)], periods))
        store.prune_by_age(NOW_S)
        assert store.search(Search(10)).batch.rows == [row(times_s[2]), row(times_s[1])]
        assert [item.at_s for item in store.series(Series(HOUR_S, 0, NOW_S)).batch.periods] == times_s[1:]
        assert [item.at_s for item in store.series(Series(MINUTE_S, 0, NOW_S)).batch.periods] == times_s[2:]


def test_size_limit_holds_for_all_writers_and_failures_stay_longest(tmp_path: Path) -> None:
    with (
        closing(Store(tmp_path / "history", DAY_S, MIB)) as first,
        closing(Store(tmp_path / "history", DAY_S, MIB)) as second,
    ):
        assert first.id == second.id
        first.add(Batch([row(NOW_S, "failed")]))
        for second_s in range(1, 100):
            store = (first, second)[second_s % 2]
            store.add(Batch([row(NOW_S + second_s + index / 100, size_bytes=1_000) for index in range(30)]))
            store.prune_by_size()
            assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= MIB
        assert len(first.search(Search(10, statuses=["failed"])).batch.rows) == 1
        assert len(first.search(Search(100, first=position_at((NOW_S + 99) * 10**6))).batch.rows) == 30
        assert not first.search(Search(10, before=position_at((NOW_S + 50) * 10**6), statuses=["succeeded"])).batch


def test_repeated_rows_are_ignored_and_counts_are_added() -> None:
    batch = Batch([row(NOW_S)], [Period(HOUR_S, NOW_S, "mail", counts.pack_cells({counts.FAILED: 2}))])
    with closing(Store(None, DAY_S, MIB)) as store:
        store.add(batch)
        store.add(batch)
        taken = store.take()
        assert taken.rows == batch.rows
        assert [counts.unpack_cells(item.cells) for item in taken.periods] == [{counts.FAILED: 4}]
        assert store.is_empty


def test_file_has_its_own_format_version(tmp_path: Path) -> None:
    Store(tmp_path / "history", DAY_S, MIB).close()
    with closing(sqlite3.connect(tmp_path / "history")) as db:
        assert db.execute("PRAGMA user_version").fetchone() == (1,)


@pytest.mark.parametrize(("share", "expected_ms"), [(0.5, 100), (0.95, 1_500)])
def test_run_time_percentile_is_within_a_bucket_of_the_real_value(share: float, expected_ms: float) -> None:
    def cell(duration_s: float) -> int:
        return counts.FIRST_RUN_CELL + sum(bound < duration_s for bound in counts.RUN_BOUNDS_S)

    assert counts.run_percentile_ms(Counter({cell(0.1): 90, cell(1.5): 10}), share) == pytest.approx(expected_ms, 0.19)
