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
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from operator import xor
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
from msgpack import packb, unpackb

from zhero.cluster.cluster import Cluster
from zhero.core.jobs.shard import Shard
from zhero.core.journal import compaction
from zhero.core.journal import writer as journal
from zhero.core.journal.writer import JournalWriter
from zhero.core.limits import Limits
from zhero.core.membership.roster import MemberList
from zhero.core.replication.backup import Replicas
from zhero.core.replication.log import LocalShards, ShardLog
from zhero.core.schema.effects import Outbox, Persist
from zhero.core.schema.entries import (
    Assigned,
    DeadLettered,
    DeadLetterRemoved,
    Done,
    Due,
    Entry,
    Moved,
    Put,
    RetryAt,
    ScheduleSet,
)
from zhero.core.schema.journal import (
    AppendToSegment,
    ClusterMetadata,
    CompactSegment,
    CreateSegment,
    DeleteSegment,
    DiskFault,
    StoredSegment,
)
from zhero.core.schema.records import Chunk
from zhero.core.schema.values import (
    SUCCEEDED,
    Header,
    Incarnation,
    JobId,
    MemberInfo,
    NodeId,
    Outcome,
    RateLimiterState,
    Status,
)
from zhero.errors import ConfigError, DataDirInvalid
from zhero.runtime.driver import open_journal_in
from zhero.runtime.journal.data_dir import DATABASE_FILE, DataDir
from zhero.runtime.journal.journal import PAGE_BYTES, VERSION, Journal
from zhero.runtime.journal.reserve import RESERVE_BYTES, DiskReserve
from zhero.runtime.journal.tables import Op
from zhero.runtime.journal.wal import find_wal_damage
from zhero.sim.surroundings.disk import SimDisk

PATIENCE_S = 60.0
LIFE = Incarnation(NodeId(bytes(16)), 1_000, 0)
OTHER = Incarnation(NodeId(b"o" * 16), 1_000, 0)
HEADER = Header("send_email")
NOW_MS = 1_700_000_000_000
JOBS = 6
"""The number of leading items of `shard_state` that describe live jobs."""


class Kept:
    """An open journal, and a record of its callbacks."""

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.faults: list[DiskFault] = []
        self.has_room = threading.Event()
        self.is_faulty = threading.Event()
        self._written = 0
        self._changed = threading.Condition()
        journal.start(self._on_written, self._on_fault, self.has_room.set)

    def _on_written(self, ticket: int) -> None:
        with self._changed:
            self._written = ticket
            self._changed.notify_all()

    def _on_fault(self, fault: DiskFault, why: str) -> None:
        with self._changed:
            self.faults.append(fault)
            self._changed.notify_all()
        self.is_faulty.set()

    def wait(self, ticket: int) -> None:
        """Wait until the ticket is written. Keep waiting on a full disk, but fail at once on a permanent error."""
        with self._changed:
            self._changed.wait_for(lambda: self._written >= ticket or DiskFault.FAILED in self.faults, PATIENCE_S)
            assert self._written >= ticket, (self._written, self.faults)

    def append(self, persist: Persist) -> None:
        self.journal.append(persist)


@contextmanager
def opened(folder: Path, cluster: str = "shop", level: str = "process", now_ms: int = NOW_MS) -> Iterator[Kept]:
    kept = Kept(Journal(folder, cluster, level, now_ms))
    try:
        yield kept
    finally:
        kept.journal.close()


class Home:
    """A primary that journals its shard as the engine does. `stored` is the segment that it continues, if any."""

    def __init__(self, slice_: Shard | None = None, found: StoredSegment | None = None) -> None:
        self.outbox = Outbox()
        roster = MemberList(MemberInfo(LIFE, "web-1", "tcp://127.0.0.1:1", 1, "0"))
        self.log = ShardLog(slice_ or Shard("own", LIFE, 1, Limits()))
        shards = LocalShards(self.log)
        replicas = Replicas(shards, Limits(), self.outbox)
        self.journal = JournalWriter(roster, shards, replicas, self.outbox, lambda shard_id: (), is_enabled=True)
        if found is not None:
            self.journal.attach(self.log, found)

    def decide(self, *entries: Entry) -> Persist | None:
        for entry in entries:
            self.log.append(entry)
        self.log.shard.finished.clear()
        self.journal.flush(None, NOW_MS)
        found = [it for it in self.outbox.drain() if isinstance(it, Persist)]
        assert len(found) <= 1
        return found[0] if found else None


def put(first: int, count: int, *, due_at_ms: int = 0, keyed: bool = False) -> Put:
    jobs = [(JobId(number), b"\x81\xa1n" + bytes([number % 100])) for number in range(first, first + count)]
    return Put(HEADER, jobs, NOW_MS, due_at_ms, keyed)


def told(shard: Shard) -> tuple[object, ...]:
    """Return a shard's whole state in comparable form, starting with its live jobs."""
    remembered = Chunk()
    for job in shard.results.jobs():
        shard.results.export(job, remembered)
    return (
        sorted((job, shard.headers.header_of(held), held[4:]) for job, held in shard.ready.items()),
        sorted((job, shard.headers.header_of(held), held[4:]) for job, held in shard.delayed.items()),
        sorted(shard.records.items()),
        sorted(shard.dead.items()),
        sorted(shard.schedules.items()),
        sorted(shard.keyed),
        sorted((it.job, it.outcome.status.value, it.at_ms, it.ttl_ms) for it in remembered.results),
        sorted(remembered.keyed_ids),
        shard.limiter_states,
        shard.last_index,
        shard.epoch,
    )


@pytest.mark.parametrize("level", ["process", "power"])
@pytest.mark.parametrize("count", [10, 25_000])
def test_written_shard_is_restored_after_reopening(tmp_path: Path, level: str, count: int) -> None:
    home, simulated = Home(), SimDisk(LIFE.node)
    jobs = [JobId(number) for number in range(1, count + 1)]
    steps = [
        [put(1, count), ScheduleSet("tick", 1_000, False, 7, NOW_MS + 5)],
        [put(count + 1, 3, due_at_ms=NOW_MS + 50), put(count + 10, 1, keyed=True)],
        [Assigned(jobs[:6], LIFE, [RateLimiterState("send_email()", b"", NOW_MS + 9_000)])],
        [Done(jobs[:4], [SUCCEEDED, Outcome(Status.CANCELLED), SUCCEEDED, SUCCEEDED], NOW_MS + 3)],
        [RetryAt(jobs[4], Outcome(Status.FAILED), NOW_MS + 500, True), Due([JobId(count + 1)])],
        [Assigned([JobId(count + 10)], OTHER), Done([JobId(count + 10)], [SUCCEEDED], NOW_MS + 9)],
    ]
    with opened(tmp_path, level=level) as kept:
        node, boot = kept.journal.node, kept.journal.boot
        for entries in steps:
            persist = home.decide(*entries)
            assert persist is not None
            simulated.write([persist])
            kept.append(persist)
        kept.wait(len(steps))
    with opened(tmp_path, level=level) as kept:
        assert kept.journal.damage == []
        assert (kept.journal.node, kept.journal.boot) == (node, boot + 1)
        (shelf,) = kept.journal.contents.segments
        again = rebuilt(kept.journal)
        assert told(again) == told(home.log.shard)
        assert (shelf.last_index > 0) == (count > 20_000)
        assert [it.chunks_bytes for it in simulated.read().segments] == [shelf.chunks_bytes]
        again.check()


def rebuilt(journal: Journal) -> Shard:
    (shelf,) = journal.contents.segments
    shard = Shard(shelf.shard_id.name, shelf.primary, shelf.epoch, Limits())
    shard.import_chunk(shelf.contents)
    shard.epoch, shard.last_index = shelf.epoch, max(0, shelf.last_index)
    for entry in shelf.entries:
        shard.apply(entry)
    return shard


def test_compaction_removes_rows_of_finished_jobs(tmp_path: Path) -> None:
    home = Home()
    ticket = 0
    with opened(tmp_path) as kept:
        for first in range(1, 75_001, 25_000):
            jobs = [JobId(number) for number in range(first, first + 25_000)]
            for entries in ([put(first, 25_000)], [Assigned(jobs, LIFE)], [Done(jobs, [SUCCEEDED] * 25_000, NOW_MS)]):
                persist = home.decide(*entries)
                assert persist is not None
                kept.append(persist)
                ticket += 1
        kept.wait(ticket)
    db = sqlite3.connect(tmp_path / DATABASE_FILE)
    assert db.execute("SELECT count(*) FROM portions").fetchone() == (0,)
    assert db.execute("SELECT count(*) FROM log").fetchone() == (0,)
    db.close()


def test_deleted_segment_is_not_restored(tmp_path: Path) -> None:
    home = Home()
    with opened(tmp_path) as kept:
        persist = home.decide(put(1, 20_000))
        assert persist is not None
        kept.append(persist)
        kept.append(Persist(2, [DeleteSegment(1), ClusterMetadata([OTHER.node], None)]))
        kept.wait(2)
    with opened(tmp_path) as kept:
        assert kept.journal.contents.segments == []
        assert kept.journal.contents.metadata == ClusterMetadata([OTHER.node], None)


def test_incomplete_replica_is_not_restored(tmp_path: Path) -> None:
    with opened(tmp_path) as kept:
        shard_id = Home().log.id
        kept.append(Persist(1, [CreateSegment(1, shard_id, True, 5)]))
        kept.wait(1)
    with opened(tmp_path) as kept:
        assert kept.journal.contents.segments == []


def test_boot_time_increases_even_if_the_clock_goes_back(tmp_path: Path) -> None:
    with opened(tmp_path, now_ms=NOW_MS) as kept:
        node = kept.journal.node
    with opened(tmp_path, now_ms=NOW_MS - 5_000) as kept:
        assert (kept.journal.node, kept.journal.boot) == (node, NOW_MS + 1)


def test_journal_of_other_cluster_or_newer_version_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path):
        pass
    with pytest.raises(DataDirInvalid, match=r"holds the journal of cluster 'shop'.*another data directory"):
        Journal(tmp_path, "bakery", "process", NOW_MS)
    db = sqlite3.connect(tmp_path / DATABASE_FILE)
    db.execute("PRAGMA user_version = 99")
    db.close()
    with pytest.raises(
        DataDirInvalid, match=rf"version 99, .* up to {VERSION}: run the newer zhero .* another data dir"
    ):
        Journal(tmp_path, "shop", "process", NOW_MS)
    assert version_of(tmp_path) == 99


# --- compaction -------------------------------------------------------------------------------------------------------


@pytest.fixture
def compacts_on_every_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compact on every write, into chunks of a few jobs, and rewrite all chunks once half of their data is stale."""
    monkeypatch.setattr(journal, "COMPACT_AFTER_COUNT", 1)
    for name, value in {"PORTION_BYTES": 400, "SLACK_BYTES": 0, "AGAIN_FACTOR": 0, "RECORD_BYTES": 40}.items():
        monkeypatch.setattr(compaction, name, value)


def files_of(folder: Path, into: Path) -> Path:
    """Copy the database files as they are, because an open journal locks out other connections."""
    into.mkdir(exist_ok=True)
    for end in ("", "-wal"):
        (into / (DATABASE_FILE + end)).write_bytes((folder / (DATABASE_FILE + end)).read_bytes())
    return into


def portions_count(folder: Path) -> int:
    with contextlib.closing(sqlite3.connect(folder / DATABASE_FILE)) as db:
        (count,) = db.execute("SELECT count(*) FROM portions").fetchone()
    return int(count)


@pytest.mark.usefixtures("compacts_on_every_write")
def test_latest_job_state_wins_across_many_restarts(tmp_path: Path) -> None:
    jobs = [JobId(number) for number in range(1, 41)]
    turns: list[list[Entry]] = [
        [put(1, 40)],
        [Assigned(jobs[:9], LIFE), put(50, 20, due_at_ms=NOW_MS + 50)],
        [Done(jobs[:5], [SUCCEEDED] * 5, NOW_MS + 3), RetryAt(jobs[5], Outcome(Status.FAILED), NOW_MS + 500, True)],
        [Due([JobId(50), JobId(51)]), DeadLettered(jobs[6], Outcome(Status.FAILED), NOW_MS)],
        [put(1, 3, keyed=True), Moved(jobs[20:25])],
        [Assigned(jobs[:2], LIFE), Done(jobs[:1], [SUCCEEDED], NOW_MS + 4)],
        [DeadLetterRemoved(jobs[6]), put(7, 1)],
        [Assigned([jobs[6]], LIFE), Done([jobs[6]], [SUCCEEDED], NOW_MS + 5), put(21, 5)],
    ]
    home = Home()
    for entries in turns:
        with opened(tmp_path) as kept:
            persist = home.decide(*entries)
            assert persist is not None
            kept.append(persist)
            kept.wait(persist.ticket)
        with opened(tmp_path) as kept:
            assert kept.journal.damage == []
            (shelf,) = kept.journal.contents.segments
            assert shelf.entries == []
            again = rebuilt(kept.journal)
            again.check()
            # only live jobs: this test reuses ids whose results are still stored
            assert told(again)[:JOBS] == told(home.log.shard)[:JOBS]
            home = Home(again, shelf)


@pytest.mark.usefixtures("compacts_on_every_write")
def test_stale_chunks_are_eventually_removed(tmp_path: Path) -> None:
    home, standing, turns = Home(), 60, 150
    counts: list[int] = []
    with opened(tmp_path) as kept:
        for first in range(1, turns * 20, 20):
            over = [JobId(job) for job in range(max(1, first - standing), first - standing + 20)]
            lent = [Assigned(over, LIFE), Done(over, [SUCCEEDED] * len(over), NOW_MS)] if over else []
            persist = home.decide(put(first, 20), *lent)
            assert persist is not None
            kept.append(persist)
            kept.wait(persist.ticket)
            counts.append(portions_count(files_of(tmp_path, tmp_path / "now")))
        assert counts[-1] <= max(counts) < 50  # about 400 were written
        left = list(home.log.shard.ready)
        assert len(left) == standing
        persist = home.decide(Assigned(left, LIFE), Done(left, [SUCCEEDED] * len(left), NOW_MS))
        assert persist is not None
        kept.append(persist)
        kept.wait(persist.ticket)
        assert portions_count(files_of(tmp_path, tmp_path / "now")) == 0


@pytest.mark.usefixtures("compacts_on_every_write")
def test_queued_jobs_are_restored_in_order(tmp_path: Path) -> None:
    home = Home()
    with opened(tmp_path) as kept:
        for turn, at_ms in enumerate((1, 2, 2, 3, 3, 3, 4)):
            entry = put(1000 - 100 * at_ms + 10 * turn, 10)
            entry.at_ms += at_ms
            persist = home.decide(entry)
            assert persist is not None
            kept.append(persist)
        kept.wait(7)
    order = list(home.log.shard.ready)
    with opened(tmp_path) as kept:
        again = rebuilt(kept.journal)
        assert list(again.ready) == order
        assert again.take(100, LIFE, {HEADER.work_key}) == order


def test_damaged_chunk_is_reported_and_others_are_read(tmp_path: Path) -> None:
    written(tmp_path, 60_000)
    assert portions_count(tmp_path) > 1
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        db.execute("UPDATE portions SET body = zeroblob(length(body)) WHERE number = 2")
        db.commit()
    with opened(tmp_path, now_ms=NOW_MS + 10) as kept:
        assert "checksum mismatch in job chunk 2" in kept.journal.damage
        (shelf,) = kept.journal.contents.segments
        assert shelf.is_damaged
        assert 20_000 < len(rebuilt(kept.journal)) < 60_000


def test_reused_segment_has_no_old_contents(tmp_path: Path) -> None:
    """A segment is reused if it held a replica that was incomplete when the process was killed."""
    home = Home()
    persist = home.decide(put(1, 20_000))
    assert persist is not None
    with opened(tmp_path) as kept:
        kept.append(
            Persist(1, [replace(it, last_index=-1) if isinstance(it, CompactSegment) else it for it in persist.ops])
        )
        kept.wait(1)
    with opened(tmp_path) as kept:
        assert kept.journal.contents.segments == []
        persist = Home().decide(put(50_000, 30_000))
        assert persist is not None
        kept.append(persist)
        kept.wait(1)
    with opened(tmp_path) as kept:
        assert len(rebuilt(kept.journal)) == 30_000


# --- older versions -----------------------------------------------------------------------------------------------

OLD = sorted((Path(__file__).parents[2] / "golden").glob("journal_*.sqlite"))
"""One journal of each earlier version, written by a node of that version and never modified.

Each has five ready jobs of the task "add", one job with a caller-chosen id, one delayed by a minute, a dead letter of
"bad", a result of 42, and the hourly schedule of "tick". No table is empty: some data is compacted, and some is in the
log.
"""


def sum_of(number: int, *parts: bytes) -> int:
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
    for shelf in journal.contents.segments:
        shard = Shard(shelf.shard_id.name, shelf.primary, shelf.epoch, Limits())
        shard.import_chunk(shelf.contents)
        for entry in shelf.entries:
            shard.apply(entry)
        infos = [shard.info(job) for job in (*shard.ready, *shard.delayed, *shard.records, *shard.dead)]
        counts = found[shelf.shard_id.name] = Counter(
            f"{it.task} {it.state.value} {unpackb(it.params)}" for it in infos if it is not None
        )
        counts.update(
            f"{plan.task} each {plan.frequency_ms} from {plan.due_at_ms}" for plan in shard.schedules.values()
        )
        outcomes = map(shard.results.outcome, shard.results.jobs())
        counts.update(f"{it.status.value} {it.result!r}" for it in outcomes if it is not None)
        counts["keyed"] = len(shard.keyed)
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


def test_every_older_version_has_a_golden_journal() -> None:
    assert [file.stem for file in OLD] == [f"journal_{version}" for version in range(1, VERSION)]


@pytest.mark.parametrize("old", OLD, ids=lambda file: file.stem)
def test_older_journal_is_migrated_without_loss(old: Path, tmp_path: Path) -> None:
    new = tmp_path / "new"
    new.mkdir()
    with opened(new):
        pass
    folder = tmp_path / "old"
    folder.mkdir()
    shutil.copy(old, folder / DATABASE_FILE)
    with opened(folder, "golden") as kept:
        assert not kept.journal.damage
        assert kept.journal.node.hex() == "2256aff836761e694366e1b6b0e863ae"
        first = summary_of(kept.journal)
        assert first == {"own": OLD_OWN, "delayed": OLD_DELAYED}
    assert version_of(folder) == VERSION
    assert schema_of(folder) == schema_of(new)
    with opened(folder, "golden") as kept:
        assert summary_of(kept.journal) == first


@pytest.mark.parametrize("old", OLD, ids=lambda file: file.stem)
def test_migration_on_full_disk_leaves_journal_unchanged(
    old: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copy(old, tmp_path / DATABASE_FILE)
    version = version_of(tmp_path)
    connect = Journal._connect

    def small(journal: Journal) -> None:
        connect(journal)
        (pages,) = journal._db.execute("PRAGMA page_count").fetchone()
        journal._db.execute(f"PRAGMA max_page_count = {pages}")

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "_connect", small)
        with pytest.raises(DataDirInvalid, match=rf"from version {version} to version {VERSION} .* full; .* unchanged"):
            Journal(tmp_path, "golden", "process", NOW_MS)
    assert version_of(tmp_path) == version
    with opened(tmp_path, "golden") as kept:
        assert not kept.journal.damage


ROWS = [
    ("shelves", "shelf", "body"),
    ("headers", "xor(number, shelf << 20)", "body"),
    ("jobs", "shelf << 4 | kind", "job, body"),
    ("portions", "xor(number, shelf << 20)", "body"),
    ("ended", "xor(xor(id, shelf << 20), forget_at_ms)", "body"),
    ("log", "xor(id, shelf << 20)", "body"),
]
"""Each table with the SQL for its checksum's seed and the columns that the checksum covers."""
FORMS = [
    pytest.param(version, *row, id=f"{version}-{row[0]}")
    for version in range(1, VERSION + 1)
    for row in ROWS
    if row[0] != ("jobs" if version > 2 else "portions")
]


@pytest.mark.parametrize(("version", "table", "number", "over"), FORMS)
def test_valid_rows_in_unknown_format_are_refused_unchanged(
    tmp_path: Path, version: int, table: str, number: str, over: str
) -> None:
    shutil.copy(OLD[min(version, VERSION - 1) - 1], tmp_path / DATABASE_FILE)
    if version == VERSION:
        with opened(tmp_path, "golden"):
            pass
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        db.create_function("xor", 2, xor)
        where = "WHERE kind & 7 > 1" if table == "jobs" else ""  # the bodies of queued jobs are raw bytes
        db.execute(f"UPDATE {table} SET body = ? {where}", [packb("of another time")])
        for first, *parts, old in db.execute(f"SELECT {number}, {over}, crc FROM {table} {where}").fetchall():
            db.execute(f"UPDATE {table} SET crc = ? WHERE crc = ?", [sum_of(first, *parts), old])
        db.commit()
        before = list(db.iterdump())
    with pytest.raises(DataDirInvalid, match=r"unknown format: .* version that wrote it .* another data directory"):
        Journal(tmp_path, "golden", "process", NOW_MS)
    assert version_of(tmp_path) == version
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        assert list(db.iterdump()) == before


def test_journal_without_a_version_counts_as_damaged(tmp_path: Path) -> None:
    with opened(tmp_path):
        pass
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        db.execute("PRAGMA user_version = 0")
    with opened(tmp_path) as kept:
        assert any("unknown format version 0" in text for text in kept.journal.damage)


# --- damage -------------------------------------------------------------------------------------------------------


def written(folder: Path, count: int = 20_000) -> bytes:
    """Write a journal with compacted jobs and log entries, and return its node id."""
    home = Home()
    with opened(folder) as kept:
        for number, entry in enumerate((put(1, count), put(count + 1, 50), put(count + 100, 50)), 1):
            persist = home.decide(entry)
            assert persist is not None
            kept.append(persist)
            kept.wait(number)
        return kept.journal.node


@pytest.mark.parametrize("seed", range(20))
def test_flipped_bit_is_detected_or_harmless(tmp_path: Path, seed: int) -> None:
    node = written(tmp_path)
    rng = random.Random(seed)
    file = tmp_path / DATABASE_FILE
    data = bytearray(file.read_bytes())
    data[rng.randrange(100, len(data))] ^= 1 << rng.randrange(8)
    file.write_bytes(data)
    with opened(tmp_path, now_ms=NOW_MS + 10) as kept:
        found = kept.journal.contents.segments
        if not kept.journal.damage:
            assert kept.journal.node == node
            assert len(rebuilt(kept.journal)) == 20_100
            return
        assert kept.journal.node != node  # a new identity, so that the replicas on other nodes take precedence
        assert all(it.is_replica and it.is_damaged and it.last_index == 0 for it in found)
        assert (tmp_path / f"damaged-{NOW_MS + 10}" / DATABASE_FILE).exists()


@pytest.mark.parametrize("gone", [True, False])
def test_lost_header_does_not_give_jobs_another_task(tmp_path: Path, gone: bool) -> None:
    home = Home()
    with opened(tmp_path) as kept:
        puts = [
            Put(Header(task), [(JobId(number), task.encode()) for number in range(first, first + 7_000)], NOW_MS)
            for task, first in (("a", 1), ("b", 10_001), ("c", 20_001))
        ]
        persist = home.decide(*puts)
        assert persist is not None
        kept.append(persist)
        kept.wait(persist.ticket)
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as db:
        assert db.execute("SELECT count(*) FROM headers").fetchone() == (3,)
        db.execute("DELETE FROM headers WHERE number = 1" if gone else "UPDATE headers SET crc = 0 WHERE number = 1")
        db.commit()
    with opened(tmp_path, now_ms=NOW_MS + 10) as kept:
        assert "headers of 7000 jobs are missing" in kept.journal.damage
        again = rebuilt(kept.journal)
        infos = [info for job in again.ready if (info := again.info(job)) is not None]
        assert Counter(it.task for it in infos) == {"a": 7_000, "c": 7_000}
        assert all(it.params == it.task.encode() for it in infos)


def test_empty_database_is_damaged_only_if_wal_has_data(tmp_path: Path) -> None:
    (tmp_path / DATABASE_FILE).touch()
    with opened(tmp_path) as kept:
        assert kept.journal.damage == []
    killed(tmp_path, tmp_path / "left")
    (tmp_path / "left" / DATABASE_FILE).write_bytes(b"")
    with opened(tmp_path / "left", now_ms=NOW_MS + 10) as kept:
        assert kept.journal.damage[0] == f"{DATABASE_FILE} is empty, but {DATABASE_FILE}-wal is not"
        assert len(kept.journal.damage) == 2
        assert (tmp_path / "left" / f"damaged-{NOW_MS + 10}" / f"{DATABASE_FILE}-wal").stat().st_size


@pytest.mark.parametrize("share", [0.0, 0.1, 0.5, 0.9])
def test_truncated_journal_is_quarantined(tmp_path: Path, share: float) -> None:
    node = written(tmp_path)
    file = tmp_path / DATABASE_FILE
    size = file.stat().st_size
    with file.open("r+b") as opened_file:
        opened_file.truncate(int(size * share))
    with opened(tmp_path, now_ms=NOW_MS + 10) as kept:
        assert kept.journal.damage or share == 0.0
        assert kept.journal.node != node
    with opened(tmp_path) as kept:  # the replacement journal is intact
        assert kept.journal.damage == []


def killed(folder: Path, into: Path) -> None:
    """Copy the files of an open journal, which is what a killed process leaves behind."""
    home = Home()
    with opened(folder) as kept:
        for number in range(1, 31):
            persist = home.decide(put(100 * number, 20))
            assert persist is not None
            kept.append(persist)
            kept.wait(number)
        files_of(folder, into)


def test_torn_wal_tail_loses_only_the_last_write(tmp_path: Path) -> None:
    killed(tmp_path, tmp_path / "left")
    wal = tmp_path / "left" / (DATABASE_FILE + "-wal")
    with wal.open("r+b") as file:
        file.truncate(wal.stat().st_size - 1_000)
    assert find_wal_damage(wal) == []
    with opened(tmp_path / "left") as kept:
        assert kept.journal.damage == []
        assert len(rebuilt(kept.journal)) == 29 * 20


def torn(before: bytes, after: bytes, rng: random.Random) -> bytes:
    """Return a WAL as a power failure may leave it: any changed page may still have its old contents.

    The header is always new, because SQLite syncs it before writing anything else.
    """
    pages = [rng.choice([before, after])[at : at + 4096].ljust(4096, b"\0") for at in range(0, len(after), 4096)]
    return after[:32] + b"".join(pages)[32 : len(after)]


def system_starts(monkeypatch: pytest.MonkeyPatch, folder: Path, start: str) -> None:
    file = folder / "boot_id"
    file.write_text(f"{start}\n")
    monkeypatch.setattr("zhero.runtime.journal.journal.BOOT_ID", file)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("level", ["process", "power"])
def test_power_failure_loses_only_unsynced_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, level: str, seed: int
) -> None:
    """At level "power" that is only the last commit; at level "process" it can be any commit since the start."""
    rng = random.Random(seed)
    system_starts(monkeypatch, tmp_path, "first")
    folder, wal = tmp_path / "data", f"{DATABASE_FILE}-wal"
    folder.mkdir()
    home = Home()
    with opened(folder, level=level) as kept:
        node = kept.journal.node
        states = [(folder / wal).read_bytes()]  # after each commit
        for number in range(1, 13):
            persist = home.decide(
                *(put(10_000 * number + 1_000 * task, 700) for task in range(1 if number < 12 else 8))
            )
            assert persist is not None
            kept.append(persist)
            kept.wait(number)
            states.append((folder / wal).read_bytes())
        left = files_of(folder, tmp_path / "left")
    synced = 11 if level == "power" else rng.randrange(12)
    (left / wal).write_bytes(torn(states[synced], states[-1], rng))
    system_starts(monkeypatch, tmp_path, "second")
    with opened(left, level=level) as kept:
        assert (kept.journal.damage, kept.journal.node) == ([], node)
        found = len(rebuilt(kept.journal)) if kept.journal.contents.segments else 0
        assert found in [700 * count for count in (*range(synced, 12), 19)]


def break_middle(folder: Path) -> None:
    """Zero one page in the middle of the WAL."""
    wal = folder / f"{DATABASE_FILE}-wal"
    data = wal.read_bytes()
    middle = len(data) // 2
    wal.write_bytes(data[:middle] + bytes(4096) + data[middle + 4096 :])


def test_lost_wal_page_without_a_reboot_is_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system_starts(monkeypatch, tmp_path, "first")
    killed(tmp_path, tmp_path / "left")
    break_middle(tmp_path / "left")
    with opened(tmp_path / "left") as kept:
        assert any("later transactions follow" in text for text in kept.journal.damage)


@pytest.mark.parametrize("place", [0, 8, 16, 100])  # offsets of page number, salt, checksum and page data
def test_bad_frame_in_middle_of_wal_is_detected(tmp_path: Path, place: int) -> None:
    killed(tmp_path, tmp_path / "left")
    wal = tmp_path / "left" / (DATABASE_FILE + "-wal")
    assert find_wal_damage(wal) == []
    data = bytearray(wal.read_bytes())
    (page,) = struct.unpack(">I", data[8:12])
    middle = 32 + (len(data) - 32) // (page + 24) // 2 * (page + 24)
    data[middle + place] ^= 4
    data[middle + page + 24 + 8] ^= 4  # also damage the salt of the next frame
    wal.write_bytes(data)
    with opened(tmp_path / "left") as kept:
        assert any("later transactions follow" in text for text in kept.journal.damage)


# --- disk failures ----------------------------------------------------------------------------------------------------


def failing_at(query: str, name: str, is_bad: Callable[[], bool] = lambda: True) -> type[sqlite3.Connection]:
    """Return a connection class that raises the SQLite error `name` for statements that start with `query`."""

    class Failing(sqlite3.Connection):
        def execute(self, sql: str, *given: Any) -> sqlite3.Cursor:
            if sql.startswith(query) and is_bad():
                error = sqlite3.OperationalError("something is wrong")
                error.sqlite_errorname, error.sqlite_errorcode = name, getattr(sqlite3, name)
                raise error
            return super().execute(sql, *given)

    return Failing


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("SQLITE_FULL", "free some disk space"),
        ("SQLITE_IOERR_WRITE", "check the system log for disk errors"),
        ("SQLITE_CANTOPEN", "check write permission"),
        ("SQLITE_READONLY_DIRECTORY", "give this user write permission"),
        ("SQLITE_BUSY", "stop the program that has it open"),
    ],
)
@pytest.mark.parametrize("query", ["PRAGMA user_version", "PRAGMA quick_check(10)", "SELECT key", "INSERT"])
def test_disk_error_on_opening_leaves_journal_intact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, advice: str, query: str
) -> None:
    node = written(tmp_path, 10)
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing_at(query, name)))
        with pytest.raises(DataDirInvalid, match=rf"{name}.*is unchanged: {advice}.* then start again"):
            Journal(tmp_path, "shop", "process", NOW_MS + 10)
    with opened(tmp_path) as kept:
        assert (kept.journal.damage, kept.journal.node) == ([], node)
        assert len(rebuilt(kept.journal)) == 110


@pytest.mark.parametrize("query", ["PRAGMA journal_mode", "INSERT", "COMMIT"])
def test_creation_on_full_disk_succeeds_at_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing_at(query, "SQLITE_FULL")))
        with pytest.raises(DataDirInvalid, match=r"can't open .*: free some disk space, then start again"):
            Journal(tmp_path, "shop", "process", NOW_MS)
    assert (tmp_path / DATABASE_FILE).exists()
    with opened(tmp_path) as kept:
        assert kept.journal.damage == []


def test_damaged_journal_is_unchanged_while_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(folder: Path, **given: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    left = tmp_path / "left"
    killed(tmp_path, left)
    break_middle(left)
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
    (left / DATABASE_FILE).rename(left / f"{DATABASE_FILE}.away")  # as if killed in `close_unchanged`
    with opened(left, now_ms=NOW_MS + 20) as kept:
        assert any("later transactions follow" in text for text in kept.journal.damage)
        assert kept.journal.contents.segments
        aside = left / f"damaged-{NOW_MS + 20}"
        assert {file.name: file.read_bytes() for file in aside.iterdir()} == before


@pytest.mark.parametrize("is_damaged", [False, True])
def test_opening_on_full_disk_uses_the_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    left, reserve = tmp_path / "left", tmp_path / "left" / "reserve"
    killed(tmp_path, left)
    assert DiskReserve(left).allocate()
    if is_damaged:
        break_middle(left)
    full = failing_at("INSERT", "SQLITE_FULL", reserve.exists)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=full))
    with opened(left, now_ms=NOW_MS + 10) as kept:
        assert bool(kept.journal.damage) is is_damaged
        assert len(set(kept.journal.damage)) == len(kept.journal.damage)
        assert kept.journal.contents.segments


def test_reserve_file_is_reused_after_a_restart(tmp_path: Path) -> None:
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


def test_directory_entries_of_new_journal_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a power failure could lose the file or its directory."""
    folder = tmp_path / "a" / "b"
    synced: list[tuple[int, list[str]]] = []
    fsync = os.fsync

    def noted(descriptor: int) -> None:
        if os.path.isdir(f"/dev/fd/{descriptor}"):
            synced.append((os.fstat(descriptor).st_ino, sorted(os.listdir(descriptor))))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", noted)
    DataDir(folder).close()
    assert (tmp_path.stat().st_ino, ["a"]) in synced
    assert (folder.parent.stat().st_ino, ["b"]) in synced
    with opened(folder):
        assert any(
            place == folder.stat().st_ino and {DATABASE_FILE, f"{DATABASE_FILE}-wal"} <= {*it} for place, it in synced
        )


@pytest.mark.parametrize("values_max", [999, 32_766])
def test_large_inserts_respect_the_sqlite_variable_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, values_max: int
) -> None:
    """Before SQLite 3.32, a statement could have at most 999 values."""

    class Older(sqlite3.Connection):
        def __init__(self, *given: Any, **named: Any) -> None:
            super().__init__(*given, **named)
            self.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, values_max)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Older))
    with opened(tmp_path) as kept:
        rows = [(1, number, b"header", 0) for number in range(1_300)]
        kept.journal._commit([("INSERT INTO headers VALUES (*)", rows)])
        assert kept.journal._db.execute("SELECT * FROM headers ORDER BY number").fetchall() == rows


def test_open_journal_has_no_memory_mapped_file(tmp_path: Path) -> None:
    """Writing to a mapped file on a full disk kills the process."""
    with opened(tmp_path):
        assert {file.name for file in tmp_path.iterdir()} == {DATABASE_FILE, f"{DATABASE_FILE}-wal", "reserve"}


def on_a_small_disk(journal: Journal, monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Limit the database to 30 pages until the returned event is set.

    The writer thread lifts the limit, because using a connection from two threads causes errors that no disk would.
    """
    is_larger = threading.Event()
    wait_for_room = Journal._wait_for_space

    def wait(journal: Journal) -> bool:
        goes_on = wait_for_room(journal)
        if is_larger.is_set():
            journal._db.execute("PRAGMA max_page_count = 100000")
        return goes_on

    monkeypatch.setattr(Journal, "_wait_for_space", wait)
    journal._db.execute("PRAGMA max_page_count = 30")
    return is_larger


def test_full_disk_is_reported_and_writes_resume_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = Home()
    with opened(tmp_path) as kept:
        is_larger = on_a_small_disk(kept.journal, monkeypatch)
        persist = home.decide(put(1, 20_000))
        assert persist is not None
        kept.append(persist)
        assert kept.is_faulty.wait(PATIENCE_S)
        assert not (tmp_path / "reserve").exists()  # released so that running jobs can be recorded
        is_larger.set()
        kept.wait(1)
        assert kept.has_room.wait(PATIENCE_S)
        assert kept.faults == [DiskFault.FULL]
    with opened(tmp_path) as kept:
        assert len(rebuilt(kept.journal)) == 20_000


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
    home = Home()
    with opened(tmp_path) as kept:
        is_bad.set()
        persist = home.decide(put(1, 10))
        assert persist is not None
        kept.append(persist)
        assert kept.is_faulty.wait(PATIENCE_S)
        is_bad.clear()
        if fault is DiskFault.FULL:
            kept.wait(1)
            assert kept.has_room.wait(PATIENCE_S)
        assert kept.faults == [fault]


def test_idle_journal_notices_free_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = Home()
    looks = threading.Semaphore(0)
    there_is_room = threading.Event()
    keep_reserve = DiskReserve.allocate

    def keep(reserve: DiskReserve) -> bool:
        looks.release()
        return there_is_room.is_set() and keep_reserve(reserve)

    with opened(tmp_path) as kept:
        monkeypatch.setattr(DiskReserve, "allocate", keep)
        is_larger = on_a_small_disk(kept.journal, monkeypatch)
        persist = home.decide(put(1, 20_000))
        assert persist is not None
        kept.append(persist)
        assert kept.is_faulty.wait(PATIENCE_S)
        is_larger.set()
        kept.wait(1)  # the write fits, although the reserve does not
        assert looks.acquire(timeout=PATIENCE_S)
        assert not kept.has_room.is_set()
        there_is_room.set()
        assert kept.has_room.wait(PATIENCE_S)
        assert kept.faults == [DiskFault.FULL]
        assert (tmp_path / "reserve").exists()


def failing(error: str) -> Callable[..., None]:
    def execute(*given: object) -> None:
        raise sqlite3.OperationalError(error)

    return execute


def test_missing_sqlite3_error_suggests_a_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "zhero.runtime.journal.journal")
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    with pytest.raises(ConfigError, match=r"without sqlite3.*--no-data"):
        open_journal_in(tmp_path, Cluster("shop"), "process", NOW_MS)


def test_write_error_stops_the_journal_permanently(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = Home()
    with opened(tmp_path) as kept:
        monkeypatch.setattr(kept.journal, "_commit", failing("disk I/O error"))
        for entry in (put(1, 10), put(20, 10)):
            persist = home.decide(entry)
            assert persist is not None
            kept.append(persist)
        assert kept.is_faulty.wait(PATIENCE_S)
    assert kept.faults == [DiskFault.FAILED]
    with opened(tmp_path) as kept:
        assert kept.journal.contents.segments == []


def test_sync_error_in_wal_checkpoint_stops_the_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At level "process" this is the only sync, and an automatic checkpoint would hide the error."""
    is_bad = threading.Event()
    failing = failing_at("PRAGMA wal_checkpoint", "SQLITE_IOERR_FSYNC", is_bad.is_set)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing))
    monkeypatch.setattr("zhero.runtime.journal.journal.WAL_CHECKPOINT_PAGES", 1)
    home = Home()
    with opened(tmp_path) as kept:
        is_bad.set()
        persist = home.decide(put(1, 10))
        assert persist is not None
        kept.append(persist)
        kept.wait(1)
        assert kept.is_faulty.wait(PATIENCE_S)
    assert kept.faults == [DiskFault.FAILED]


def test_wal_checkpoint_on_full_disk_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_full = threading.Event()
    failing = failing_at("PRAGMA wal_checkpoint", "SQLITE_FULL", is_full.is_set)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=failing))
    monkeypatch.setattr("zhero.runtime.journal.journal.WAL_CHECKPOINT_PAGES", 1)
    monkeypatch.setattr("zhero.runtime.journal.journal.LOOK_S", 0.01)
    home = Home()
    with opened(tmp_path) as kept:
        is_full.set()
        for first in (1, 20, 40):  # all writes succeed, because the WAL has space
            persist = home.decide(put(first, 10))
            assert persist is not None
            kept.append(persist)
            kept.wait(persist.ticket)
        assert kept.is_faulty.wait(PATIENCE_S)
        assert not kept.has_room.is_set()
        is_full.clear()
        assert kept.has_room.wait(PATIENCE_S)
        assert kept.faults == [DiskFault.FULL]


def test_wal_size_stays_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero.runtime.journal.journal.WAL_CHECKPOINT_PAGES", 50)
    home = Home()
    with opened(tmp_path) as kept:
        for number in range(1, 201):
            persist = home.decide(put(100 * number, 10))
            assert persist is not None
            kept.append(persist)
            kept.wait(number)
        pages = (tmp_path / f"{DATABASE_FILE}-wal").stat().st_size // PAGE_BYTES
        assert 25 < pages < 100  # more than 200 were written


@pytest.mark.parametrize(("level", "synchronous", "fullfsync"), [("process", 1, 0), ("power", 2, 1)])
def test_durability_level_sets_the_sync_pragmas(tmp_path: Path, level: str, synchronous: int, fullfsync: int) -> None:
    """A test cannot cut the power, so this checks SQLite's settings instead."""
    journal = Journal(tmp_path, "shop", level, NOW_MS)
    told = [journal._db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("synchronous", "fullfsync")]
    journal.close()
    assert told == [synchronous, fullfsync]


def test_queued_writes_share_a_commit_without_delay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commits: list[int] = []  # the number of log rows in each commit
    is_writing, may_write = threading.Semaphore(0), threading.Semaphore(0)
    commit, firsts = Journal._commit, count(100, 100)

    def slow(journal: Journal, ops: list[Op]) -> None:
        commits.append(sum(len(rows) for sql, rows in ops if sql.startswith("INSERT INTO log")))
        is_writing.release()
        assert may_write.acquire(timeout=PATIENCE_S)
        commit(journal, ops)

    monkeypatch.setattr(Journal, "_commit", slow)
    home = Home()
    with opened(tmp_path) as kept:
        for number, lot in enumerate((1, 5, 1)):
            for _ in range(lot):
                persist = home.decide(put(next(firsts), 5))
                assert persist is not None
                kept.append(persist)
            if number:  # this batch arrived while the previous one was being written
                may_write.release()
            assert is_writing.acquire(timeout=PATIENCE_S)
        may_write.release()
        kept.wait(7)
    assert commits == [1, 5, 1]


def test_small_write_is_appended_without_compaction(tmp_path: Path) -> None:
    home = Home()
    persist = home.decide(put(1, 5))
    assert persist is not None
    assert [type(step) for step in persist.ops] == [CreateSegment, AppendToSegment]


def test_compaction_keeps_rate_limiter_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "COMPACT_AFTER_COUNT", 1)
    persist = Home().decide(
        put(1, 2), Assigned([JobId(1)], LIFE, [RateLimiterState("send_email()", b"", NOW_MS + 9_000)])
    )
    assert persist is not None
    with opened(tmp_path) as kept:
        kept.append(persist)
        kept.wait(1)
    with opened(tmp_path) as kept:
        assert kept.journal.contents.segments[0].entries == []
        assert rebuilt(kept.journal).limiter_states == {("send_email()", b""): NOW_MS + 9_000}
