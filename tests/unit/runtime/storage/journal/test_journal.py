"""The SQLite journal on its own: round trips, migrations, damage detection and disk failures."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import shutil
import sqlite3
import struct
import sys
import threading
import zlib
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count
from operator import xor
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any
from zlib import crc32

import pytest
from msgpack import packb, unpackb

from tests.sim.environment.disk import SimDisk
from tests.support.journal_files import (
    HEADER,
    INCARNATION,
    NOW_MS,
    TIMEOUT_S,
    JournaledPrimary,
    copy_files,
    opened,
    put,
    rebuilt,
)
from zhero._core.journal import compaction
from zhero._core.journal import writer as journal
from zhero._core.shard.apply.moves import import_chunk
from zhero._core.shard.shard import Shard
from zhero._model.rules.policies import work_of
from zhero._model.schema.constraints import RateLimiterState
from zhero._model.schema.effects import Persist
from zhero._model.schema.entries import (
    Assigned,
    Done,
    Due,
    Entry,
    FailedJobRemoved,
    MarkedFailed,
    Moved,
    Put,
    RetryAt,
    ScheduleSet,
    TransferStarted,
)
from zhero._model.schema.health import MissingMember, ShardLoss
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import (
    AppendToSegment,
    ClusterMetadata,
    CompactSegment,
    CreateSegment,
    DeleteSegment,
    DiskFault,
    StoreOverrides,
)
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.overrides import LimitOverride
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import SUCCEEDED, Disposition, FinalReport, Header, Outcome, RunReport, Status
from zhero._runtime.discovery.cluster import Cluster
from zhero._runtime.driver.driver_setup import open_journal_in
from zhero._runtime.storage.journal.data_dir import DATABASE_FILE, LOCK_FILE, DataDir
from zhero._runtime.storage.journal.file_store import FileStore
from zhero._runtime.storage.journal.journal import PAGE_BYTES, Journal
from zhero._runtime.storage.journal.location import JournalLocation
from zhero._runtime.storage.journal.reserve import RESERVE_BYTES, DiskReserve
from zhero._runtime.storage.journal.tables import VERSION, Op
from zhero._runtime.storage.journal.wal import find_wal_damage
from zhero._system.errors import ConfigError, DataDirInvalid

OTHER = Incarnation(NodeId(b"o" * 16), 1_000, 0)
LIVE_JOB_ITEMS = 6
"""The number of leading items of `shard_state` that describe live jobs."""


def shard_state(shard: Shard) -> tuple[object, ...]:
    """Return a shard's whole state in comparable form, starting with its live jobs."""
    remembered = Chunk()
    for job in shard.results.jobs():
        shard.results.export(job, remembered)
    return (
        sorted((job, shard.jobs.headers.header_of(stored), stored[4:]) for job, stored in shard.jobs.ready.items()),
        sorted((job, shard.jobs.headers.header_of(stored), stored[4:]) for job, stored in shard.jobs.delayed.items()),
        sorted(shard.jobs.records.items()),
        sorted(shard.dead.items()),
        sorted(shard.schedules.items()),
        sorted(shard.jobs.keyed),
        sorted((item.job, item.outcome.status.value, item.at_ms, item.ttl_ms) for item in remembered.results),
        sorted(remembered.keyed_ids),
        shard.queue.limiter_states.until_ms,
        shard.queue.limiter_states.histories,
        shard.lineage.transferred.origins,
        shard.lineage.transferred.complete_logs,
        shard.last_index,
        shard.epoch,
    )


@pytest.mark.slow
@pytest.mark.parametrize("level", ["process", "power"])
@pytest.mark.parametrize("count", [10, 25_000])
def test_written_shard_is_restored_after_reopening(tmp_path: Path, level: str, count: int) -> None:
    primary, simulated = JournaledPrimary(), SimDisk(INCARNATION.node)
    jobs = [JobId(number) for number in range(1, count + 1)]
    steps = [
        [put(count + 20, 1), TransferStarted([JobId(count + 20)]), Moved([JobId(count + 20)])],
        [put(1, count), ScheduleSet("tick", 1_000, False, 7, NOW_MS + 5)],
        [put(count + 1, 3, due_at_ms=NOW_MS + 50), put(count + 10, 1, keyed=True)],
        [Assigned(jobs[:6], INCARNATION, [RateLimiterState("send_email()", b"", NOW_MS + 9_000)])],
        [Done(jobs[:4], [SUCCEEDED, Outcome(Status.CANCELLED), SUCCEEDED, SUCCEEDED], NOW_MS + 3)],
        [RetryAt(jobs[4], Outcome(Status.FAILED), NOW_MS + 500, True), Due([JobId(count + 1)])],
        [Assigned([JobId(count + 10)], OTHER), Done([JobId(count + 10)], [SUCCEEDED], NOW_MS + 9)],
    ]
    with opened(tmp_path, level=level) as recorder:
        node, boot = recorder.journal.node, recorder.journal.boot
        for entries in steps:
            persist = primary.apply(*entries)
            assert persist is not None
            simulated.write([persist])
            recorder.append(persist)
        recorder.wait(len(steps))
    with opened(tmp_path, level=level) as recorder:
        assert recorder.journal.damage == []
        assert (recorder.journal.node, recorder.journal.boot) == (node, boot + 1)
        (segment,) = recorder.journal.contents.segments
        restored = rebuilt(recorder.journal)
        assert shard_state(restored) == shard_state(primary.log.shard)
        assert [*restored.lineage.transferred.origins] == [count + 20]
        assert (segment.last_index > 0) == (count > 20_000)
        assert [item.chunks_bytes for item in simulated.read().segments] == [segment.chunks_bytes]
        restored.check()


@pytest.mark.slow
def test_compaction_removes_rows_of_finished_jobs(tmp_path: Path) -> None:
    primary = JournaledPrimary()
    ticket = 0
    with opened(tmp_path) as recorder:
        for first in range(1, 75_001, 25_000):
            jobs = [JobId(number) for number in range(first, first + 25_000)]
            for entries in (
                [put(first, 25_000)],
                [Assigned(jobs, INCARNATION)],
                [Done(jobs, [SUCCEEDED] * 25_000, NOW_MS)],
            ):
                persist = primary.apply(*entries)
                assert persist is not None
                recorder.append(persist)
                ticket += 1
        recorder.wait(ticket)
    db = sqlite3.connect(tmp_path / DATABASE_FILE)
    assert db.execute("SELECT count(*) FROM portions").fetchone() == (0,)
    assert db.execute("SELECT count(*) FROM log").fetchone() == (0,)
    db.close()


def test_cluster_metadata_is_restored(tmp_path: Path) -> None:
    report = RunReport(JobId(1), 2, Disposition.DONE, Outcome(Status.SUCCEEDED, b"result"))
    metadata = ClusterMetadata([], None, final_reports=[FinalReport(OTHER, [JobId(2)], [report])])
    metadata.losses = [ShardLoss(ShardId("own", OTHER, 1), OTHER, "other", None, 5, True, is_given_up=True)]
    metadata.handed_off = [(2**62, 7)]
    metadata.missing = [MissingMember(OTHER, 7, 5)]
    with opened(tmp_path) as recorder:
        recorder.append(Persist(1, [metadata]))
        recorder.wait(1)
    with opened(tmp_path) as recorder:
        assert recorder.journal.contents.metadata == metadata


@pytest.mark.parametrize("replaces_all", [False, True])
def test_latest_overrides_are_restored(tmp_path: Path, replaces_all: bool) -> None:
    first = [LimitOverride("customers", b"%d" % number, running=2) for number in range(1_000)]
    reset = LimitOverride("customers", b"0", at_ms=5, is_reset=True)
    with opened(tmp_path) as recorder:
        recorder.append(Persist(1, [StoreOverrides(first)]))
        recorder.append(Persist(2, [StoreOverrides([reset], replaces_all)]))
        recorder.wait(2)
    with opened(tmp_path) as recorder:
        assert recorder.journal.contents.overrides[0] == reset
        assert {*recorder.journal.contents.overrides[1:]} == {*([] if replaces_all else first[1:])}


def test_deleted_segment_is_not_restored(tmp_path: Path) -> None:
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        persist = primary.apply(put(1, 20_000))
        assert persist is not None
        recorder.append(persist)
        recorder.append(Persist(2, [DeleteSegment(1), ClusterMetadata([OTHER.node], None)]))
        recorder.wait(2)
    with opened(tmp_path) as recorder:
        assert recorder.journal.contents.segments == []
        assert recorder.journal.contents.metadata == ClusterMetadata([OTHER.node], None)


def test_incomplete_replica_is_not_restored(tmp_path: Path) -> None:
    with opened(tmp_path) as recorder:
        shard_id = JournaledPrimary().log.id
        recorder.append(Persist(1, [CreateSegment(1, shard_id, True, 5)]))
        recorder.wait(1)
    with opened(tmp_path) as recorder:
        assert recorder.journal.contents.segments == []


def test_boot_time_increases_even_if_the_clock_goes_back(tmp_path: Path) -> None:
    with opened(tmp_path, now_ms=NOW_MS) as recorder:
        node = recorder.journal.node
    with opened(tmp_path, now_ms=NOW_MS - 5_000) as recorder:
        assert (recorder.journal.node, recorder.journal.boot) == (node, NOW_MS + 1)


def test_journal_of_other_cluster_or_newer_version_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path):
        pass
    with pytest.raises(DataDirInvalid, match=r"holds the journal of cluster 'shop'.*another data directory"):
        Journal(tmp_path, "bakery", "process", NOW_MS)
    db = sqlite3.connect(tmp_path / DATABASE_FILE)
    db.execute("PRAGMA user_version = 99")
    db.close()
    with pytest.raises(DataDirInvalid, match=rf"version 99, .* 3 to {VERSION}: run the zhero .* another data dir"):
        Journal(tmp_path, "shop", "process", NOW_MS)
    assert version_of(tmp_path) == 99


# --- compaction -------------------------------------------------------------------------------------------------------


@pytest.fixture
def compacts_on_every_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compact on every write, into chunks of a few jobs, and rewrite all chunks once half of their data is stale."""
    monkeypatch.setattr(journal, "COMPACT_AFTER_COUNT", 1)
    for name, value in {"CHUNK_BYTES": 400, "SLACK_BYTES": 0, "REWRITE_FACTOR": 0, "RECORD_BYTES": 40}.items():
        monkeypatch.setattr(compaction, name, value)


def chunks_count(folder: Path) -> int:
    with contextlib.closing(sqlite3.connect(folder / DATABASE_FILE)) as db:
        (count,) = db.execute("SELECT count(*) FROM portions").fetchone()
    return int(count)


@pytest.mark.usefixtures("compacts_on_every_write")
def test_latest_job_state_wins_across_many_restarts(tmp_path: Path) -> None:
    jobs = [JobId(number) for number in range(1, 41)]
    batches: list[list[Entry]] = [
        [put(1, 40)],
        [Assigned(jobs[:9], INCARNATION), put(50, 20, due_at_ms=NOW_MS + 50)],
        [Done(jobs[:5], [SUCCEEDED] * 5, NOW_MS + 3), RetryAt(jobs[5], Outcome(Status.FAILED), NOW_MS + 500, True)],
        [Due([JobId(50), JobId(51)]), MarkedFailed(jobs[6], Outcome(Status.FAILED), NOW_MS)],
        [put(1, 3, keyed=True), Moved(jobs[20:25])],
        [Assigned(jobs[:2], INCARNATION), Done(jobs[:1], [SUCCEEDED], NOW_MS + 4)],
        [FailedJobRemoved(jobs[6]), put(7, 1)],
        [Assigned([jobs[6]], INCARNATION), Done([jobs[6]], [SUCCEEDED], NOW_MS + 5), put(21, 5)],
    ]
    primary = JournaledPrimary()
    for entries in batches:
        with opened(tmp_path) as recorder:
            persist = primary.apply(*entries)
            assert persist is not None
            recorder.append(persist)
            recorder.wait(persist.ticket)
        with opened(tmp_path) as recorder:
            assert recorder.journal.damage == []
            (segment,) = recorder.journal.contents.segments
            assert segment.entries == []
            restored = rebuilt(recorder.journal)
            restored.check()
            # only live jobs: this test reuses ids whose results are still stored
            assert shard_state(restored)[:LIVE_JOB_ITEMS] == shard_state(primary.log.shard)[:LIVE_JOB_ITEMS]
            primary = JournaledPrimary(restored, segment)


@pytest.mark.release
@pytest.mark.usefixtures("compacts_on_every_write")
def test_stale_chunks_are_eventually_removed(tmp_path: Path) -> None:
    primary, backlog, iterations = JournaledPrimary(), 60, 150
    counts: list[int] = []
    with opened(tmp_path) as recorder:
        for first in range(1, iterations * 20, 20):
            over = [JobId(job) for job in range(max(1, first - backlog), first - backlog + 20)]
            assigned = [Assigned(over, INCARNATION), Done(over, [SUCCEEDED] * len(over), NOW_MS)] if over else []
            persist = primary.apply(put(first, 20), *assigned)
            assert persist is not None
            recorder.append(persist)
            recorder.wait(persist.ticket)
            counts.append(chunks_count(copy_files(tmp_path, tmp_path / "now")))
        assert counts[-1] <= max(counts) < 50  # about 400 were written
        left = list(primary.log.shard.jobs.ready)
        assert len(left) == backlog
        persist = primary.apply(Assigned(left, INCARNATION), Done(left, [SUCCEEDED] * len(left), NOW_MS))
        assert persist is not None
        recorder.append(persist)
        recorder.wait(persist.ticket)
        assert chunks_count(copy_files(tmp_path, tmp_path / "now")) == 0


@pytest.mark.usefixtures("compacts_on_every_write")
def test_queued_jobs_are_restored_in_order(tmp_path: Path) -> None:
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        for index, at_ms in enumerate((1, 2, 2, 3, 3, 3, 4)):
            entry = put(1000 - 100 * at_ms + 10 * index, 10)
            entry.at_ms += at_ms
            persist = primary.apply(entry)
            assert persist is not None
            recorder.append(persist)
        recorder.wait(7)
    order = list(primary.log.shard.jobs.ready)
    with opened(tmp_path) as recorder:
        restored = rebuilt(recorder.journal)
        assert list(restored.jobs.ready) == order
        assert restored.queue.take(100, INCARNATION, {work_of(HEADER, {})}) == order


@pytest.mark.release
def test_damaged_chunk_is_reported_and_others_are_read(tmp_path: Path) -> None:
    write_sample_journal(tmp_path, 60_000)
    assert chunks_count(tmp_path) > 1
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        db.execute("UPDATE portions SET body = zeroblob(length(body)) WHERE number = 2")
        db.commit()
    with opened(tmp_path, now_ms=NOW_MS + 10) as recorder:
        assert "checksum mismatch in job chunk 2" in recorder.journal.damage
        (segment,) = recorder.journal.contents.segments
        assert segment.is_damaged
        assert 20_000 < len(rebuilt(recorder.journal)) < 60_000


@pytest.mark.release
def test_reused_journal_segment_does_not_keep_its_old_contents(tmp_path: Path) -> None:
    """A segment is reused if it held a replica that was incomplete when the process was killed."""
    primary = JournaledPrimary()
    persist = primary.apply(put(1, 20_000))
    assert persist is not None
    with opened(tmp_path) as recorder:
        recorder.append(
            Persist(
                1, [replace(item, last_index=-1) if isinstance(item, CompactSegment) else item for item in persist.ops]
            )
        )
        recorder.wait(1)
    with opened(tmp_path) as recorder:
        assert recorder.journal.contents.segments == []
        persist = JournaledPrimary().apply(put(50_000, 30_000))
        assert persist is not None
        recorder.append(persist)
        recorder.wait(1)
    with opened(tmp_path) as recorder:
        assert len(rebuilt(recorder.journal)) == 30_000


# --- older versions -----------------------------------------------------------------------------------------------

OLD = sorted((Path(__file__).parents[3] / "golden").glob("journal_*.sqlite"))
"""One journal of each earlier version, written by a node of that version and never modified.

Each has five ready jobs of the task "add", one job with a caller-chosen id, one delayed by a minute, a failed job of
"bad", a result of 42, and the hourly schedule of "tick". No table is empty: some data is compacted, and some is in the
log. zhero 0.2.0 to 0.5.0 wrote the journals of versions 3 to 6, each by migrating the previous one.
"""


def row_checksum(number: int, *parts: bytes) -> int:
    """Return the checksum of a row."""
    return crc32(b"".join(parts), number & 0xFFFFFFFF)


def version_of(folder: Path) -> int:
    with contextlib.closing(sqlite3.connect(folder / DATABASE_FILE)) as db:
        (version,) = db.execute("PRAGMA user_version").fetchone()
    return int(version)


def schema_of(folder: Path) -> list[tuple[str, str]]:
    with contextlib.closing(sqlite3.connect(folder / DATABASE_FILE)) as db:
        return db.execute("SELECT name, sql FROM sqlite_master ORDER BY name").fetchall()


def summary_of(journal: Journal) -> dict[str, Counter[str]]:
    """Count the jobs, schedules and results in each shard of the journal, by their description."""
    found: dict[str, Counter[str]] = {}
    for segment in journal.contents.segments:
        shard = Shard(segment.shard_id.name, segment.primary, segment.epoch, Limits())
        import_chunk(shard, segment.contents)
        for entry in segment.entries:
            shard.apply(entry)
        infos = [shard.info(job) for job in (*shard.jobs.ready, *shard.jobs.delayed, *shard.jobs.records, *shard.dead)]
        counts = found[segment.shard_id.name] = Counter(
            f"{item.task} {item.state.value} {unpackb(item.params)}" for item in infos if item is not None
        )
        counts.update(
            f"{schedule.task} each {schedule.frequency_ms} from {schedule.due_at_ms}"
            for schedule in shard.schedules.values()
        )
        outcomes = map(shard.results.outcome, shard.results.jobs())
        counts.update(f"{item.status.value} {item.result!r}" for item in outcomes if item is not None)
        counts["keyed"] = len(shard.jobs.keyed)
    return found


OLD_OWN = {
    **{f"add ready {{'a': {number}, 'b': 1}}": 1 for number in range(5)},
    "bad dead {}": 1,
    "failed b''": 1,
    "keyed": 0,
}
OLD_DELAYED = {
    "add ready {'a': 17, 'b': 1}": 1,
    "add delayed {'a': 100, 'b': 1}": 1,
    "tick each 3600000 from 1795561666545": 1,
    "succeeded b'*'": 1,
    "keyed": 1,
}


def test_every_older_format_version_has_a_sample_journal_file() -> None:
    assert [file.stem for file in OLD] == [f"journal_{version}" for version in range(3, VERSION)]


@pytest.mark.release
@pytest.mark.parametrize("old", OLD, ids=lambda file: file.stem)
def test_older_journal_is_migrated_without_loss(old: Path, tmp_path: Path) -> None:
    new = tmp_path / "new"
    new.mkdir()
    with opened(new):
        pass
    folder = tmp_path / "old"
    folder.mkdir()
    shutil.copy(old, folder / DATABASE_FILE)
    with opened(folder, "golden") as recorder:
        assert not recorder.journal.damage
        assert recorder.journal.node.hex() == "2256aff836761e694366e1b6b0e863ae"
        first = summary_of(recorder.journal)
        assert first == {"own": OLD_OWN, "delayed": OLD_DELAYED}
    assert version_of(folder) == VERSION
    assert schema_of(folder) == schema_of(new)
    with opened(folder, "golden") as recorder:
        assert summary_of(recorder.journal) == first


@pytest.mark.parametrize("old", OLD[:3], ids=lambda file: file.stem)  # Later ones need no new table.
def test_migration_waits_for_space_without_preventing_the_start(
    old: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copy(old, tmp_path / DATABASE_FILE)
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        db.execute("VACUUM")  # The migration must not find a free page.
    version = version_of(tmp_path)
    connect = Journal._connect

    def small(journal: Journal) -> None:
        connect(journal)
        (pages,) = journal._db.execute("PRAGMA page_count").fetchone()
        journal._db.execute(f"PRAGMA max_page_count = {pages}")

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "_connect", small)
        journal = Journal(tmp_path, "golden", "process", NOW_MS)
    assert summary_of(journal) == {"own": OLD_OWN, "delayed": OLD_DELAYED}
    assert journal._db.execute("PRAGMA user_version").fetchone() == (version,)
    journal._db.execute("PRAGMA max_page_count = 1000000")
    journal.start(lambda sequence: None, lambda fault, text: None, lambda: None)
    journal.close()
    assert version_of(tmp_path) == VERSION
    with opened(tmp_path, "golden") as recorder:
        assert summary_of(recorder.journal) == {"own": OLD_OWN, "delayed": OLD_DELAYED}


ROWS = [
    ("shelves", "shelf", "body"),
    ("headers", "xor(number, shelf << 20)", "body"),
    ("portions", "xor(number, shelf << 20)", "body"),
    ("ended", "xor(xor(id, shelf << 20), forget_at_ms)", "body"),
    ("log", "xor(id, shelf << 20)", "body"),
]
"""Each table with the SQL for its checksum's seed and the columns that the checksum covers."""
FORMS = [pytest.param(version, *row, id=f"{version}-{row[0]}") for version in range(3, VERSION + 1) for row in ROWS]


@pytest.mark.release
@pytest.mark.parametrize(("version", "table", "number", "over"), FORMS)
def test_journal_in_an_unknown_format_is_refused_and_left_unchanged(
    tmp_path: Path, version: int, table: str, number: str, over: str
) -> None:
    shutil.copy(OLD[min(version, VERSION - 1) - 3], tmp_path / DATABASE_FILE)
    if version == VERSION:
        with opened(tmp_path, "golden"):
            pass
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        db.create_function("xor", 2, xor)
        db.execute(f"UPDATE {table} SET body = ?", [packb("of another time")])
        for first, *parts, old in db.execute(f"SELECT {number}, {over}, crc FROM {table}").fetchall():
            db.execute(f"UPDATE {table} SET crc = ? WHERE crc = ?", [row_checksum(first, *parts), old])
        db.commit()
        before = list(db.iterdump())
    with pytest.raises(DataDirInvalid, match=r"unknown format: .* version that wrote it .* another data directory"):
        Journal(tmp_path, "golden", "process", NOW_MS)
    assert version_of(tmp_path) == version
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        assert list(db.iterdump()) == before


def test_journal_from_before_the_first_release_is_refused_and_kept(tmp_path: Path) -> None:
    shutil.copy(OLD[0], tmp_path / DATABASE_FILE)
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        db.execute("PRAGMA user_version = 2")
    with pytest.raises(DataDirInvalid, match="format version 2, but this zhero supports versions 3 to"):
        Journal(tmp_path, "golden", "process", NOW_MS)
    assert version_of(tmp_path) == 2


def test_journal_without_a_version_counts_as_damaged(tmp_path: Path) -> None:
    with opened(tmp_path):
        pass
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        db.execute("PRAGMA user_version = 0")
    with opened(tmp_path) as recorder:
        assert any("unknown format version 0" in text for text in recorder.journal.damage)


# --- damage -------------------------------------------------------------------------------------------------------


def write_sample_journal(folder: Path, count: int = 20_000) -> bytes:
    """Write a journal with compacted jobs and log entries, and return its node id."""
    primary = JournaledPrimary()
    with opened(folder) as recorder:
        for number, entry in enumerate((put(1, count), put(count + 1, 50), put(count + 100, 50)), 1):
            persist = primary.apply(entry)
            assert persist is not None
            recorder.append(persist)
            recorder.wait(number)
        return recorder.journal.node


@pytest.mark.release
@pytest.mark.parametrize("seed", range(20))
def test_single_bit_corruption_is_reported_unless_all_jobs_are_intact(tmp_path: Path, seed: int) -> None:
    node = write_sample_journal(tmp_path)
    rng = random.Random(seed)
    file = tmp_path / DATABASE_FILE
    data = bytearray(file.read_bytes())
    data[rng.randrange(100, len(data))] ^= 1 << rng.randrange(8)
    file.write_bytes(data)
    with opened(tmp_path, now_ms=NOW_MS + 10) as recorder:
        found = recorder.journal.contents.segments
        if not recorder.journal.damage:
            assert recorder.journal.node == node
            assert len(rebuilt(recorder.journal)) == 20_100
            return
        assert recorder.journal.node != node  # a new identity, so that the replicas on other nodes take precedence
        assert all(item.is_replica and item.is_damaged and item.last_index == 0 for item in found)
        assert (tmp_path / f"damaged-{NOW_MS + 10}" / DATABASE_FILE).exists()


@pytest.mark.release
@pytest.mark.parametrize("gone", [True, False])
def test_jobs_with_missing_or_corrupt_metadata_are_not_restored(tmp_path: Path, gone: bool) -> None:
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        puts = [
            Put(Header(task), [(JobId(number), task.encode()) for number in range(first, first + 7_000)], NOW_MS)
            for task, first in (("a", 1), ("b", 10_001), ("c", 20_001))
        ]
        persist = primary.apply(*puts)
        assert persist is not None
        recorder.append(persist)
        recorder.wait(persist.ticket)
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        assert db.execute("SELECT count(*) FROM headers").fetchone() == (3,)
        db.execute("DELETE FROM headers WHERE number = 1" if gone else "UPDATE headers SET crc = 0 WHERE number = 1")
        db.commit()
    with opened(tmp_path, now_ms=NOW_MS + 10) as recorder:
        assert "headers of 7000 jobs are missing" in recorder.journal.damage
        restored = rebuilt(recorder.journal)
        infos = [info for job in restored.jobs.ready if (info := restored.info(job)) is not None]
        assert Counter(item.task for item in infos) == {"a": 7_000, "c": 7_000}
        assert all(item.params == item.task.encode() for item in infos)


def test_empty_database_is_reported_as_damaged_if_the_write_ahead_log_has_data(tmp_path: Path) -> None:
    (tmp_path / DATABASE_FILE).touch()
    with opened(tmp_path) as recorder:
        assert recorder.journal.damage == []
    copy_as_if_killed(tmp_path, tmp_path / "left")
    (tmp_path / "left" / DATABASE_FILE).write_bytes(b"")
    with opened(tmp_path / "left", now_ms=NOW_MS + 10) as recorder:
        assert recorder.journal.damage[0] == f"{DATABASE_FILE} is empty, but {DATABASE_FILE}-wal is not"
        assert len(recorder.journal.damage) == 2
        assert (tmp_path / "left" / f"damaged-{NOW_MS + 10}" / f"{DATABASE_FILE}-wal").stat().st_size


@pytest.mark.parametrize("share", [0.0, 0.1, 0.5, 0.9])
def test_truncated_journal_is_quarantined(tmp_path: Path, share: float) -> None:
    node = write_sample_journal(tmp_path)
    file = tmp_path / DATABASE_FILE
    size = file.stat().st_size
    with file.open("r+b") as opened_file:
        opened_file.truncate(int(size * share))
    with opened(tmp_path, now_ms=NOW_MS + 10) as recorder:
        assert recorder.journal.damage or share == 0.0
        assert recorder.journal.node != node
    with opened(tmp_path) as recorder:  # the replacement journal is intact
        assert recorder.journal.damage == []


def copy_as_if_killed(folder: Path, into: Path) -> None:
    """Copy the files of an open journal, which is what a killed process leaves behind."""
    primary = JournaledPrimary()
    with opened(folder) as recorder:
        for number in range(1, 31):
            persist = primary.apply(put(100 * number, 20))
            assert persist is not None
            recorder.append(persist)
            recorder.wait(number)
        copy_files(folder, into)


def test_truncated_write_ahead_log_loses_only_the_last_write(tmp_path: Path) -> None:
    copy_as_if_killed(tmp_path, tmp_path / "left")
    wal = tmp_path / "left" / (DATABASE_FILE + "-wal")
    with wal.open("r+b") as file:
        file.truncate(wal.stat().st_size - 1_000)
    assert find_wal_damage(wal) == []
    with opened(tmp_path / "left") as recorder:
        assert recorder.journal.damage == []
        assert len(rebuilt(recorder.journal)) == 29 * 20


def torn(before: bytes, after: bytes, rng: random.Random) -> bytes:
    """Return a WAL as a power failure may leave it: any changed page may still have its old contents.

    The header is always new, because SQLite syncs it before writing anything else.
    """
    pages = [rng.choice([before, after])[at : at + 4096].ljust(4096, b"\0") for at in range(0, len(after), 4096)]
    return after[:32] + b"".join(pages)[32 : len(after)]


def simulate_boot(monkeypatch: pytest.MonkeyPatch, folder: Path, start: str) -> None:
    """Give the system this boot id, which is unknown if it is empty."""
    file = folder / "boot_id"
    file.write_text(f"{start}\n")
    monkeypatch.setattr("zhero._system.os.identity.BOOT_ID", file)


def test_restarts_that_a_power_failure_may_have_undone_are_counted(tmp_path: Path, monkeypatch) -> None:
    folder, counts = tmp_path / "journal", []
    folder.mkdir()
    for machine_boot, resumes in [("a", True), ("b", False), ("c", False), ("c", False), ("d", True), ("e", False)]:
        simulate_boot(monkeypatch, tmp_path, machine_boot)
        journal = Journal(folder, "shop", "process", NOW_MS)
        counts.append(journal.contents.undone_restarts)
        journal.start(lambda ticket: None, lambda fault, reason: None, lambda: None)
        if resumes:
            shard_id = ShardId("own", Incarnation(journal.node, journal.boot, 0), 1)
            journal.append(Persist(1, [CreateSegment(1, shard_id, False, 0)]))
        journal.close()
    assert counts == [0, 0, 1, 1, 2, 0]


def test_graceful_stop_is_no_power_failure_without_a_boot_id(tmp_path: Path, monkeypatch) -> None:
    simulate_boot(monkeypatch, tmp_path, "")
    for number in range(3):
        journal = Journal(tmp_path, "shop", "process", NOW_MS)
        assert journal.contents.undone_restarts == 0
        journal.start(lambda ticket: None, lambda fault, reason: None, lambda: None)
        if number == 0:
            shard_id = ShardId("own", Incarnation(journal.node, journal.boot, 0), 1)
            journal.append(Persist(1, [CreateSegment(1, shard_id, False, 0)]))
        journal.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "boots"),
    [*((seed, ("first", "second")) for seed in range(10)), *enumerate(2 * [("", ""), ("", "second"), ("first", "")])],
)
@pytest.mark.parametrize("level", ["process", "power"])
def test_power_failure_loses_only_unsynced_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, level: str, seed: int, boots: tuple[str, str]
) -> None:
    """At level "power" that is only the last commit; at level "process" it can be any commit since the start."""
    rng = random.Random(seed)
    simulate_boot(monkeypatch, tmp_path, boots[0])
    folder, wal = tmp_path / "data", f"{DATABASE_FILE}-wal"
    folder.mkdir()
    primary = JournaledPrimary()
    with opened(folder, level=level) as recorder:
        node = recorder.journal.node
        states = [(folder / wal).read_bytes()]  # after each commit
        for number in range(1, 13):
            persist = primary.apply(
                *(put(10_000 * number + 1_000 * task, 700) for task in range(1 if number < 12 else 8))
            )
            assert persist is not None
            recorder.append(persist)
            recorder.wait(number)
            states.append((folder / wal).read_bytes())
        left = copy_files(folder, tmp_path / "left")
    synced = 11 if level == "power" else rng.randrange(12)
    (left / wal).write_bytes(torn(states[synced], states[-1], rng))
    simulate_boot(monkeypatch, tmp_path, boots[1])
    with opened(left, level=level) as recorder:
        assert (recorder.journal.damage, recorder.journal.node) == ([], node)
        found = len(rebuilt(recorder.journal)) if recorder.journal.contents.segments else 0
        assert found in [700 * count for count in (*range(synced, 12), 19)]


def damage_wal(folder: Path) -> None:
    """Zero one page in the middle of the WAL."""
    wal = folder / f"{DATABASE_FILE}-wal"
    data = wal.read_bytes()
    middle = len(data) // 2
    wal.write_bytes(data[:middle] + bytes(4096) + data[middle + 4096 :])


def test_damaged_write_ahead_log_is_reported_after_a_process_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    simulate_boot(monkeypatch, tmp_path, "first")
    copy_as_if_killed(tmp_path, tmp_path / "left")
    damage_wal(tmp_path / "left")
    with opened(tmp_path / "left") as recorder:
        assert any("later transactions follow" in text for text in recorder.journal.damage)


@pytest.mark.release
@pytest.mark.parametrize("offset", [0, 8, 16, 100])  # offsets of page number, salt, checksum and page data
def test_corruption_in_the_middle_of_the_write_ahead_log_is_detected(tmp_path: Path, offset: int) -> None:
    copy_as_if_killed(tmp_path, tmp_path / "left")
    wal = tmp_path / "left" / (DATABASE_FILE + "-wal")
    assert find_wal_damage(wal) == []
    data = bytearray(wal.read_bytes())
    (page,) = struct.unpack(">I", data[8:12])
    middle = 32 + (len(data) - 32) // (page + 24) // 2 * (page + 24)
    data[middle + offset] ^= 4
    data[middle + page + 24 + 8] ^= 4  # also damage the salt of the next frame
    wal.write_bytes(data)
    with opened(tmp_path / "left") as recorder:
        assert any("later transactions follow" in text for text in recorder.journal.damage)


# --- disk failures ----------------------------------------------------------------------------------------------------


def failing_at(query: str, name: str, is_bad: Callable[[], bool] = lambda: True) -> type[sqlite3.Connection]:
    """Return a connection class that raises the SQLite error `name` for statements that start with `query`."""

    class Failing(sqlite3.Connection):
        def execute(self, sql: str, *args: Any) -> sqlite3.Cursor:
            self._check(sql)
            return super().execute(sql, *args)

        def executescript(self, script: str) -> sqlite3.Cursor:
            statements = script.split(";")
            for index, sql in enumerate(statements):
                try:
                    self._check(sql)
                except sqlite3.Error:
                    super().executescript(";".join(statements[:index]))
                    raise
            return super().executescript(script)

        def _check(self, sql: str) -> None:
            if sql.startswith(query) and is_bad():
                error = sqlite3.OperationalError("something is wrong")
                error.sqlite_errorname, error.sqlite_errorcode = name, getattr(sqlite3, name)
                raise error

    return Failing


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("SQLITE_FULL", "free some disk space"),
        ("SQLITE_IOERR_WRITE", "check the system log for disk errors"),
        ("SQLITE_CANTOPEN", "check write permission"),
        ("SQLITE_READONLY_DIRECTORY", "give this user write permission"),
        ("SQLITE_BUSY", "stop the other program that has the journal open"),
    ],
)
@pytest.mark.parametrize("query", ["PRAGMA user_version", "PRAGMA quick_check(10)", "SELECT key", "INSERT"])
def test_disk_error_on_opening_leaves_journal_intact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, advice: str, query: str
) -> None:
    node = write_sample_journal(tmp_path, 10)
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing_at(query, name)))
        if (query, name) == ("INSERT", "SQLITE_FULL"):  # A journal that can be read opens on a full disk.
            Journal(tmp_path, "shop", "process", NOW_MS + 10).close()
        else:
            with pytest.raises(DataDirInvalid, match=rf"{name}.*is unchanged: {advice}.* then start again"):
                Journal(tmp_path, "shop", "process", NOW_MS + 10)
    with opened(tmp_path) as recorder:
        assert (recorder.journal.damage, recorder.journal.node) == ([], node)
        assert len(rebuilt(recorder.journal)) == 110


@pytest.mark.parametrize("query", ["PRAGMA journal_mode", "INSERT", "COMMIT"])
def test_journal_is_created_at_the_next_start_if_the_disk_was_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing_at(query, "SQLITE_FULL")))
        with pytest.raises(DataDirInvalid, match=r"can't open .*: free some disk space, then start again"):
            Journal(tmp_path, "shop", "process", NOW_MS)
    assert (tmp_path / DATABASE_FILE).exists()
    with opened(tmp_path) as recorder:
        assert recorder.journal.damage == []


def test_damaged_journal_is_unchanged_while_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(folder: Path, **args: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    left = tmp_path / "left"
    copy_as_if_killed(tmp_path, left)
    damage_wal(left)
    before = {file.name: file.read_bytes() for file in left.iterdir()}
    for _ in range(2):
        with monkeypatch.context() as patch:
            patch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing_at("INSERT", "SQLITE_FULL")))
            with pytest.raises(DataDirInvalid, match="is unchanged: free some disk space"):
                Journal(left, "shop", "process", NOW_MS + 10)
        with monkeypatch.context() as patch:
            patch.setattr(Path, "mkdir", full)
            with pytest.raises(DataDirInvalid, match=r"No space left .* is unchanged"):
                Journal(left, "shop", "process", NOW_MS + 10)
        assert {file.name: file.read_bytes() for file in left.iterdir()} == before
    (left / DATABASE_FILE).rename(left / f"{DATABASE_FILE}.away")  # as a killed node of 0.5.0 can leave it
    with opened(left, now_ms=NOW_MS + 20) as recorder:
        assert any("later transactions follow" in text for text in recorder.journal.damage)
        assert recorder.journal.contents.segments
        damaged_dir = left / f"damaged-{NOW_MS + 20}"
        assert {file.name: file.read_bytes() for file in damaged_dir.iterdir()} == before


@pytest.mark.parametrize("is_damaged", [False, True])
def test_journal_uses_its_reserved_space_to_open_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    left, reserve = tmp_path / "left", tmp_path / "left" / "reserve"
    copy_as_if_killed(tmp_path, left)
    assert DiskReserve(left).allocate()
    if is_damaged:
        damage_wal(left)
    full = failing_at("INSERT", "SQLITE_FULL", reserve.exists)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=full))
    with opened(left, now_ms=NOW_MS + 10) as recorder:
        assert bool(recorder.journal.damage) is is_damaged
        assert len(set(recorder.journal.damage)) == len(recorder.journal.damage)
        assert recorder.journal.contents.segments


def test_journal_that_opened_on_a_full_disk_stores_its_start_time_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, is_full = write_sample_journal(tmp_path, 10), threading.Event()
    is_full.set()
    commit = Journal._commit

    def commit_unless_full(journal: Journal, ops: list[Any]) -> None:
        if is_full.is_set():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        commit(journal, ops)

    full = failing_at("INSERT", "SQLITE_FULL", is_full.is_set)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=full))
    monkeypatch.setattr(Journal, "_commit", commit_unless_full)
    with opened(tmp_path, now_ms=NOW_MS + 500) as recorder:
        assert (recorder.journal.node, len(rebuilt(recorder.journal))) == (node, 110)
        assert recorder.is_faulty.wait(TIMEOUT_S)
        is_full.clear()
        assert recorder.has_space.wait(TIMEOUT_S)
    with opened(tmp_path, now_ms=NOW_MS) as recorder:
        assert recorder.journal.boot == NOW_MS + 501


@pytest.mark.release
def test_file_that_reserves_disk_space_is_reused_after_a_restart(tmp_path: Path) -> None:
    """Otherwise every start would write 4 MiB."""
    reserve = tmp_path / "reserve"
    with opened(tmp_path):
        first = reserve.stat().st_ino, reserve.read_bytes()
    with opened(tmp_path):
        assert (reserve.stat().st_ino, reserve.read_bytes()) == first
    assert len(zlib.compress(first[1], 1)) > RESERVE_BYTES * 0.99  # or a compressing file system would reserve nothing
    blocks = {first[1][start : start + 512] for start in range(0, RESERVE_BYTES, 512)}
    assert len(blocks) * 512 == len(first[1]) == RESERVE_BYTES  # or a deduplicating one would not
    reserve.write_bytes(bytes(RESERVE_BYTES))
    with opened(tmp_path):
        assert any(reserve.read_bytes())


def test_creating_a_journal_calls_fsync_on_its_parent_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a power failure could lose the file or its directory."""
    folder = tmp_path / "a" / "b"
    synced: list[tuple[int, list[str]]] = []
    fsync = os.fsync

    def recording_fsync(descriptor: int) -> None:
        if os.path.isdir(f"/dev/fd/{descriptor}"):
            synced.append((os.fstat(descriptor).st_ino, sorted(os.listdir(descriptor))))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", recording_fsync)
    DataDir(folder).close()
    assert (tmp_path.stat().st_ino, ["a"]) in synced
    assert (folder.parent.stat().st_ino, ["b"]) in synced
    with opened(folder):
        assert any(
            inode == folder.stat().st_ino and {DATABASE_FILE, f"{DATABASE_FILE}-wal"} <= {*item}
            for inode, item in synced
        )


@pytest.mark.parametrize("values_max", [999, 32_766])
def test_large_inserts_respect_the_sqlite_variable_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, values_max: int
) -> None:
    """Before SQLite 3.32, a statement could have at most 999 values."""

    class Older(sqlite3.Connection):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, values_max)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Older))
    with opened(tmp_path) as recorder:
        rows = [(1, number, b"header", 0) for number in range(1_300)]
        recorder.journal._commit([("INSERT INTO headers VALUES (*)", rows)])
        assert recorder.journal._db.execute("SELECT * FROM headers ORDER BY number").fetchall() == rows


def test_open_journal_has_no_memory_mapped_file(tmp_path: Path) -> None:
    """Writing to a mapped file on a full disk kills the process."""
    with opened(tmp_path):
        assert {file.name for file in tmp_path.iterdir()} == {
            DATABASE_FILE,
            f"{DATABASE_FILE}-wal",
            "reserve",
            "intake",
        }


def on_a_small_disk(journal: Journal, monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Limit the database to 30 pages until the returned event is set.

    The writer thread lifts the limit, because using a connection from two threads causes errors that no disk would.
    """
    is_larger = threading.Event()
    wait_for_room = Journal._wait_for_space

    def wait(journal: Journal) -> bool:
        should_retry = wait_for_room(journal)
        if is_larger.is_set():
            journal._db.execute("PRAGMA max_page_count = 100000")
        return should_retry

    monkeypatch.setattr(Journal, "_wait_for_space", wait)
    journal._db.execute("PRAGMA max_page_count = 30")
    return is_larger


@pytest.mark.release
def test_full_disk_is_reported_and_writes_resume_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        is_larger = on_a_small_disk(recorder.journal, monkeypatch)
        persist = primary.apply(put(1, 20_000))
        assert persist is not None
        recorder.append(persist)
        assert recorder.is_faulty.wait(TIMEOUT_S)
        assert not (tmp_path / "reserve").exists()  # released so that running jobs can be recorded
        is_larger.set()
        recorder.wait(1)
        assert recorder.has_space.wait(TIMEOUT_S)
        assert recorder.faults == [DiskFault.FULL]
    with opened(tmp_path) as recorder:
        assert len(rebuilt(recorder.journal)) == 20_000


@pytest.mark.parametrize(("error", "fault"), [(errno.EDQUOT, DiskFault.FULL), (errno.EIO, DiskFault.FAILED)])
def test_exhausted_quota_is_distinguished_from_disk_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int, fault: DiskFault
) -> None:
    """SQLite reports both as a failed write."""
    is_bad = threading.Event()
    failing = failing_at("INSERT", "SQLITE_IOERR_WRITE", is_bad.is_set)
    write = DiskReserve._write

    def bad(reserve: DiskReserve, file: Path, size: int) -> None:
        if is_bad.is_set():
            raise OSError(error, os.strerror(error))
        write(reserve, file, size)

    monkeypatch.setattr(DiskReserve, "_write", bad)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing))
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        is_bad.set()
        persist = primary.apply(put(1, 10))
        assert persist is not None
        recorder.append(persist)
        assert recorder.is_faulty.wait(TIMEOUT_S)
        is_bad.clear()
        if fault is DiskFault.FULL:
            recorder.wait(1)
            assert recorder.has_space.wait(TIMEOUT_S)
        assert recorder.faults == [fault]


@pytest.mark.parametrize("work", ["call", "failing write"])
def test_thread_does_not_take_a_stamp_of_the_lock_file_for_a_replaced_journal(tmp_path, monkeypatch, work):
    """For a replaced journal, the thread refuses calls, and confirms a failed write because a rewrite follows."""
    is_bad, outcomes, utime = threading.Event(), SimpleQueue(), os.utime
    failing = failing_at("INSERT", "SQLITE_CORRUPT", is_bad.is_set)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing))

    def utime_and_start_work(path):
        utime(path)
        if work == "call":
            called = journal.between_writes(lambda: None)
            called.add_done_callback(lambda future: outcomes.put(future.exception() or "called"))
        else:
            is_bad.set()
            journal.append(JournaledPrimary().apply(put(1, 10)))
        with contextlib.suppress(Empty):  # The thread gets the time to finish, unless it waits for the stamp.
            outcomes.put(outcomes.get(timeout=0.3))

    with contextlib.closing(JournalLocation(DataDir(tmp_path), tmp_path, "")) as location:
        utime(tmp_path / LOCK_FILE, (1, 1))
        with contextlib.closing(Journal(tmp_path, "shop", "process", NOW_MS)) as journal:
            journal.start(
                lambda ticket: ticket and outcomes.put("written"),
                lambda fault, reason: outcomes.put(fault),
                lambda: None,
                location=location,
            )
            journal.between_writes(lambda: None).result(TIMEOUT_S)
            monkeypatch.setattr(os, "utime", utime_and_start_work)
            journal.files.stamp()
            assert outcomes.get(timeout=TIMEOUT_S) == ("called" if work == "call" else DiskFault.FAILED)


@pytest.mark.parametrize("query", ["INSERT", "PRAGMA wal_checkpoint"])
@pytest.mark.parametrize(("failures", "faults"), [(1, []), (2, [DiskFault.FAILED])])
def test_write_is_retried_once_if_the_quota_may_have_been_freed_before_the_test_write(
    tmp_path, monkeypatch, query, failures, faults
):
    remaining = []
    failing = failing_at(query, "SQLITE_IOERR_WRITE", lambda: bool(remaining and remaining.pop()))
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing))
    monkeypatch.setattr("zhero._runtime.storage.journal.journal.WAL_CHECKPOINT_PAGES", 1)
    with opened(tmp_path) as recorder:
        remaining += [True] * failures
        recorder.append(JournaledPrimary().apply(put(1, 10)))
    assert (remaining, recorder.faults) == ([], faults)
    if not faults:
        with opened(tmp_path) as recorder:
            assert len(rebuilt(recorder.journal)) == 10


def test_write_waits_for_a_free_file_descriptor(tmp_path, monkeypatch):
    remaining, write_pending = [], FileStore.write_pending

    def write_or_fail(files):
        if remaining:
            raise OSError(remaining.pop(), "Too many open files")
        write_pending(files)

    monkeypatch.setattr(FileStore, "write_pending", write_or_fail)
    with opened(tmp_path) as recorder:
        remaining += [errno.EMFILE, errno.ENFILE]
        recorder.append(JournaledPrimary().apply(put(1, 10)))
        recorder.wait(1)
    assert (remaining, recorder.faults) == ([], [])


@pytest.mark.release
def test_idle_journal_detects_when_the_disk_is_no_longer_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = JournaledPrimary()
    space_checks = threading.Semaphore(0)
    has_free_space = threading.Event()
    keep_reserve = DiskReserve.allocate

    def keep(reserve: DiskReserve) -> bool:
        space_checks.release()
        return has_free_space.is_set() and keep_reserve(reserve)

    with opened(tmp_path) as recorder:
        monkeypatch.setattr(DiskReserve, "allocate", keep)
        is_larger = on_a_small_disk(recorder.journal, monkeypatch)
        persist = primary.apply(put(1, 20_000))
        assert persist is not None
        recorder.append(persist)
        assert recorder.is_faulty.wait(TIMEOUT_S)
        is_larger.set()
        recorder.wait(1)  # the write fits, although the reserve does not
        assert space_checks.acquire(timeout=TIMEOUT_S)
        assert not recorder.has_space.is_set()
        has_free_space.set()
        assert recorder.has_space.wait(TIMEOUT_S)
        assert recorder.faults == [DiskFault.FULL]
        assert (tmp_path / "reserve").exists()


def failing(error: str) -> Callable[..., None]:
    def execute(*args: object) -> None:
        raise sqlite3.OperationalError(error)

    return execute


def test_missing_sqlite3_error_suggests_a_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "zhero._runtime.storage.journal.journal")
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    with pytest.raises(ConfigError, match=r"without sqlite3.*--no-data"):
        open_journal_in(tmp_path, Cluster("shop"), "process", NOW_MS)


def test_write_error_stops_the_journal_permanently(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        monkeypatch.setattr(recorder.journal, "_commit", failing("disk I/O error"))
        for entry in (put(1, 10), put(20, 10)):
            persist = primary.apply(entry)
            assert persist is not None
            recorder.append(persist)
        assert recorder.is_faulty.wait(TIMEOUT_S)
    assert recorder.faults == [DiskFault.FAILED]
    with opened(tmp_path) as recorder:
        assert recorder.journal.contents.segments == []


def test_fsync_error_during_a_sqlite_checkpoint_stops_the_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At level "process" this is the only sync, and an automatic checkpoint would hide the error."""
    is_bad = threading.Event()
    failing = failing_at("PRAGMA wal_checkpoint", "SQLITE_IOERR_FSYNC", is_bad.is_set)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing))
    monkeypatch.setattr("zhero._runtime.storage.journal.journal.WAL_CHECKPOINT_PAGES", 1)
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        is_bad.set()
        persist = primary.apply(put(1, 10))
        assert persist is not None
        recorder.append(persist)
        recorder.wait(1)
        assert recorder.is_faulty.wait(TIMEOUT_S)
    assert recorder.faults == [DiskFault.FAILED]


def test_sqlite_checkpoint_is_retried_after_a_disk_full_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_full = threading.Event()
    failing = failing_at("PRAGMA wal_checkpoint", "SQLITE_FULL", is_full.is_set)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing))
    monkeypatch.setattr("zhero._runtime.storage.journal.journal.WAL_CHECKPOINT_PAGES", 1)
    monkeypatch.setattr("zhero._runtime.storage.journal.journal.FREE_SPACE_CHECK_S", 0.01)
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        is_full.set()
        for first in (1, 20, 40):  # all writes succeed, because the WAL has space
            persist = primary.apply(put(first, 10))
            assert persist is not None
            recorder.append(persist)
            recorder.wait(persist.ticket)
        assert recorder.is_faulty.wait(TIMEOUT_S)
        assert not recorder.has_space.is_set()
        is_full.clear()
        assert recorder.has_space.wait(TIMEOUT_S)
        assert recorder.faults == [DiskFault.FULL]


def test_size_of_the_write_ahead_log_stays_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._runtime.storage.journal.journal.WAL_CHECKPOINT_PAGES", 50)
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        for number in range(1, 201):
            persist = primary.apply(put(100 * number, 10))
            assert persist is not None
            recorder.append(persist)
            recorder.wait(number)
        pages = (tmp_path / f"{DATABASE_FILE}-wal").stat().st_size // PAGE_BYTES
        assert 25 < pages < 100  # more than 200 were written


@pytest.mark.parametrize(("level", "synchronous", "fullfsync"), [("process", 1, 0), ("power", 2, 1)])
def test_durability_level_sets_the_sync_pragmas(tmp_path: Path, level: str, synchronous: int, fullfsync: int) -> None:
    """A test cannot cut the power, so this checks SQLite's settings instead."""
    journal = Journal(tmp_path, "shop", level, NOW_MS)
    pragmas = [journal._db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("synchronous", "fullfsync")]
    journal.close()
    assert pragmas == [synchronous, fullfsync]


def test_queued_writes_are_committed_together_without_an_added_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commits: list[int] = []  # the number of log rows in each commit
    is_writing, may_write = threading.Semaphore(0), threading.Semaphore(0)
    commit, firsts = Journal._commit, count(100, 100)

    def slow(journal: Journal, ops: list[Op]) -> None:
        commits.append(sum(len(rows) for sql, rows in ops if sql.startswith("INSERT INTO log")))
        is_writing.release()
        assert may_write.acquire(timeout=TIMEOUT_S)
        commit(journal, ops)

    monkeypatch.setattr(Journal, "_commit", slow)
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        for number, batch_size in enumerate((1, 5, 1)):
            for _ in range(batch_size):
                persist = primary.apply(put(next(firsts), 5))
                assert persist is not None
                recorder.append(persist)
            if number:  # this batch arrived while the previous one was being written
                may_write.release()
            assert is_writing.acquire(timeout=TIMEOUT_S)
        may_write.release()
        recorder.wait(7)
    assert commits == [1, 5, 1]


def test_small_write_is_appended_without_compaction(tmp_path: Path) -> None:
    primary = JournaledPrimary()
    persist = primary.apply(put(1, 5))
    assert persist is not None
    assert [type(step) for step in persist.ops] == [CreateSegment, AppendToSegment]


def test_compaction_keeps_rate_limiter_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "COMPACT_AFTER_COUNT", 1)
    persist = JournaledPrimary().apply(
        put(1, 2), Assigned([JobId(1)], INCARNATION, [RateLimiterState("send_email()", b"", NOW_MS + 9_000)])
    )
    assert persist is not None
    with opened(tmp_path) as recorder:
        recorder.append(persist)
        recorder.wait(1)
    with opened(tmp_path) as recorder:
        assert recorder.journal.contents.segments[0].entries == []
        assert rebuilt(recorder.journal).queue.limiter_states.until_ms == {("send_email()", b""): NOW_MS + 9_000}
