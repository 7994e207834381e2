"""Tests of the history's SQLite store: retention by age and size, and the file format."""

from __future__ import annotations

import sqlite3
from collections import Counter
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from zhero._model.schema.limits import MIB
from zhero._runtime.history import counts
from zhero._runtime.history.counts import DAY_S, HOUR_S, MINUTE_S
from zhero._runtime.history.records import SUSPENSION_MARK, Batch, Period, Row, Search, Series, position_at
from zhero._runtime.history.store import Store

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


@pytest.mark.release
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


def test_suspended_attempts_displace_no_failure(tmp_path: Path) -> None:
    with closing(Store(tmp_path / "history", DAY_S, MIB)) as store:
        store.add(Batch([row(NOW_S, "")]))
        for at_s in range(NOW_S + 1, NOW_S + 100):
            store.add(Batch([replace(row(at_s, "", 20_000), fields=SUSPENSION_MARK)]))
            store.prune_by_size()
        assert store.search(Search(10, statuses=[""])).batch.rows == [row(NOW_S, "")]


def fill(store: Store, first_s: int, status: str, size_bytes: int) -> None:
    """Add rows of about twice the size limit, within 100 seconds."""
    count = 20_000 // size_bytes
    for at_s in range(first_s, first_s + 100):
        store.add(Batch([row(at_s + index / count, status, size_bytes) for index in range(count)]))
        store.prune_by_size()


def rows_with(store: Store, *statuses: str) -> list[Row]:
    rows: list[Row] = []
    while page := store.search(Search(999, before=rows[-1].position if rows else 1 << 62, statuses=[*statuses])).batch:
        rows += page.rows
    return rows


@pytest.mark.release
@pytest.mark.parametrize(("failure", "order"), [("failed", 1), ("", -1)], ids=["endings last", "attempts first"])
def test_successes_and_failures_each_keep_half_of_a_full_file(tmp_path: Path, failure: str, order: int) -> None:
    kinds = [("succeeded", 500), (failure, 20_000)][::order]
    with closing(Store(tmp_path / "history", DAY_S, MIB)) as store:
        fill(store, NOW_S, *kinds[0])
        assert sum(item.size for item in rows_with(store, kinds[0][0])) > 0.6 * MIB  # Unused space is not reserved.
        fill(store, NOW_S + 100, *kinds[1])
        for (status, _), end_s in zip(kinds, (NOW_S + 100, NOW_S + 200), strict=True):
            rows = rows_with(store, status)
            assert 0.25 * MIB < sum(len(item.details) for item in rows) < 0.4 * MIB
            assert rows[0].position >= position_at((end_s - 1) * 10**6)


def test_every_reader_learns_up_to_when_each_kind_was_deleted(tmp_path: Path) -> None:
    with closing(Store(tmp_path / "history", DAY_S, MIB)) as store:
        store.add(Batch([row(NOW_S - 2 * DAY_S, "failed"), row(NOW_S - 60, "failed")]))
        assert store.search(Search(1)).deleted_until_ms == 0
        store.prune_by_age(NOW_S)
        fill(store, NOW_S, "succeeded", 500)
    with closing(Store(tmp_path / "history", DAY_S, MIB)) as store:
        failures, everything = store.search(Search(1, statuses=["failed"])), store.search(Search(1))
        assert (failures.deleted_until_ms, failures.oldest_at_ms) == (
            (NOW_S - 2 * DAY_S + 1) * 1000,
            (NOW_S - 60) * 1000,
        )
        kept = [item for item in rows_with(store) if item.position >= position_at(everything.deleted_until_ms * 1000)]
        assert len(kept) == 40 * (NOW_S + 100 - everything.deleted_until_ms // 1000) >= len(rows_with(store)) - 41


def test_file_shrinks_to_a_lower_limit(tmp_path: Path) -> None:
    with closing(Store(tmp_path / "history", DAY_S, 8 * MIB)) as store:
        fill(store, NOW_S, "failed", 20_000)
        fill(store, NOW_S + 100, "succeeded", 500)
    with closing(Store(tmp_path / "history", DAY_S, MIB)) as store:
        store.prune_by_size()
        assert {item.status for item in rows_with(store)} == {"failed", "succeeded"}
    assert (tmp_path / "history").stat().st_size <= MIB


def test_no_process_can_write_during_a_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    connect, connections, refusals = sqlite3.connect, list[sqlite3.Connection](), list[bool]()

    def try_to_write(statement: str) -> None:
        if "wal_checkpoint" in statement:
            with closing(connect(tmp_path / "history", timeout=0)) as other:
                refusals.append(True)
                with suppress(sqlite3.OperationalError):
                    other.execute("BEGIN IMMEDIATE")
                    refusals[-1] = False

    def traced_connect(*args: Any, **kwargs: Any) -> sqlite3.Connection:
        connections.append(connect(*args, **kwargs))
        connections[-1].set_trace_callback(try_to_write)
        return connections[-1]

    monkeypatch.setattr(sqlite3, "connect", traced_connect)
    with closing(Store(tmp_path / "history", DAY_S, MIB)) as store:
        fill(store, NOW_S, "succeeded", 20_000)
        assert [db.execute("PRAGMA wal_autocheckpoint").fetchone() for db in connections if db.total_changes] == [(0,)]
    assert set(refusals) == {True}


def test_repeated_rows_are_ignored_and_counts_are_added() -> None:
    batch = Batch([row(NOW_S)], [Period(HOUR_S, NOW_S, "mail", counts.pack_cells({counts.FAILED: 2}))])
    with closing(Store(None, DAY_S, MIB)) as store:
        store.add(batch)
        store.add(batch)
        taken = store.take()
        assert taken.rows == batch.rows
        assert [counts.unpack_cells(item.cells) for item in taken.periods] == [{counts.FAILED: 4}]
        assert store.is_empty


def test_file_without_tags_has_the_first_format_version(tmp_path: Path) -> None:
    with closing(Store(tmp_path / "history", DAY_S, MIB)) as store:
        store.add(Batch([row(NOW_S)]))
        assert not store.search(Search(1, tags=(("tenant", "acme"),))).batch
    with closing(sqlite3.connect(tmp_path / "history")) as db:
        assert db.execute("PRAGMA user_version").fetchone() == (1,)


@pytest.mark.parametrize(("share", "expected_ms"), [(0.5, 100), (0.95, 1_500)])
def test_run_time_percentile_is_within_a_bucket_of_the_real_value(share: float, expected_ms: float) -> None:
    def cell(duration_s: float) -> int:
        return counts.FIRST_RUN_CELL + sum(bound < duration_s for bound in counts.RUN_BOUNDS_S)

    assert counts.run_percentile_ms(Counter({cell(0.1): 90, cell(1.5): 10}), share) == pytest.approx(expected_ms, 0.19)
