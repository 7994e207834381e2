"""The journal's files shrink after their contents are gone, although nothing else is written."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.journal_files import HEADER, NOW_MS, JournaledPrimary, opened, put, rebuilt
from tests.support.waiting import until_sync
from zhero._core.journal import writer
from zhero._model.schema.entries import Done, Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import DiskUsage
from zhero._model.schema.limits import MIB
from zhero._model.schema.values import SUCCEEDED
from zhero._runtime.storage.journal import journal
from zhero._runtime.storage.journal.space import DiskSpace

JOBS = [JobId(number) for number in range(100, 130)]
VALUE_BYTES = 800_000
TTL_MS = 600_000


@pytest.mark.parametrize(("free_mib", "should_vacuum"), [(43, True), (32, False)])
def test_database_shrinks_if_its_copy_fits(tmp_path: Path, monkeypatch, free_mib: int, should_vacuum: bool) -> None:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.execute("CREATE TABLE jobs (arguments)")
        db.executemany("INSERT INTO jobs VALUES (zeroblob(?))", [[28 * MIB], [20 * MIB]])
        db.execute("DELETE FROM jobs WHERE rowid = 2")
        monkeypatch.setattr(
            os, "statvfs", lambda _: SimpleNamespace(f_blocks=120, f_bavail=free_mib, f_bfree=free_mib, f_frsize=MIB)
        )
        space = DiskSpace(tmp_path)
        space.measure(db)
    assert space.should_vacuum(is_full=True) is should_vacuum


@pytest.mark.release
@pytest.mark.parametrize("kind", ["arguments", "results"])
def test_idle_journal_gives_space_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    def size_bytes() -> int:
        return sum(file.stat().st_size for file in tmp_path.glob("journal.sqlite*"))

    def value_if(wanted: str) -> bytes:
        return os.urandom(VALUE_BYTES if kind == wanted else 1)

    monkeypatch.setattr(journal, "MEASURE_INTERVAL_S", 0.01)
    monkeypatch.setattr(writer, "FEW_JOBS_COUNT", 1)
    monkeypatch.setattr(writer, "LARGE_JOBS_FACTOR", 1)
    primary, header = JournaledPrimary(), replace(HEADER, result_ttl_ms=TTL_MS)
    with opened(tmp_path) as recorder:
        recorder.append(primary.apply(put(1, 10), Put(header, [(job, value_if("arguments")) for job in JOBS], NOW_MS)))
        outcomes = [replace(SUCCEEDED, result=value_if("results")) for _ in JOBS]
        recorder.append(primary.apply(Done(JOBS, outcomes, NOW_MS)))
        recorder.wait(2)
        until_sync(lambda: size_bytes() > len(JOBS) * VALUE_BYTES)
        primary.journal.handle_disk_usage(DiskUsage())
        primary.buffer.pending_work.cluster = True
        primary.journal.flush(None, NOW_MS + TTL_MS)
        (compaction,) = primary.buffer.drain()
        recorder.append(compaction)
        until_sync(lambda: size_bytes() < VALUE_BYTES)
    with opened(tmp_path) as recorder:
        assert (len(rebuilt(recorder.journal)), recorder.journal.damage) == (10, [])
