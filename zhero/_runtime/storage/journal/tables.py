"""The journal's SQL schema, and the conversion between journal operations and table rows.

A *segment* is the stored data of one shard or replica. Changes to a segment are appended to a log. *Compaction*
replaces that log with *chunks*, which are groups of jobs. In SQL names, `shelf` means segment and `portion` means
chunk.

    meta     key -> value                          node identity and cluster metadata
    shelves  segment -> shard, state               segment metadata, as of the last compaction
    headers  segment, number -> header             job headers, which queued jobs refer to by number
    portions segment, number -> jobs               chunks; if a job is in several chunks, the newest is valid
    ended    id -> segment, forget_at_ms, chunk    results of finished jobs, one row per compaction
    log      id -> segment, entries                log entries since the last compaction
    overrides  name, key -> override               overrides of limits, including the tombstones

Large payloads and large rows of `log` are stored in files beside the database (see `payload_files.py`). The newest jobs
may be only in the intake (see `intake_files.py`).

Every row has a CRC-32 checksum. `VERSION` is stored as SQLite's `user_version`.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from dataclasses import field, replace
from functools import cache
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any
from zlib import crc32

from zhero._core.journal.intake import has_missing_records, unread_records
from zhero._model.codec.encodings import Encoding
from zhero._model.codec.large_values import is_shared_id
from zhero._model.codec.records import encoding_for, packer
from zhero._model.schema.entries import Entry, Imported, Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import (
    AppendToSegment,
    ClusterMetadata,
    CompactSegment,
    CreateSegment,
    DeleteSegment,
    JournalChunk,
    JournalContents,
    JournalOp,
    RenameSegment,
    StoredSegment,
    StoreOverrides,
    merge_chunks,
)
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.overrides import LimitOverride
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import Header
from zhero._system.lazy_dataclass import dataclass

from .data_dir import DATABASE_FILE, INTAKE_DIR, PAYLOADS_DIR, WAL_FILE
from .intake_files import read_intakes
from .payload_files import PayloadFiles, RowKey
from .payload_format import PayloadMissing
from .wal import find_wal_damage, has_rebooted_unsynced

VERSION = 8
# Jobs are written only in batches and never looked up individually, so a backlog costs little more than its encoding.
_CHUNKS_TABLE = """
CREATE TABLE portions (shelf INTEGER, number INTEGER, body BLOB NOT NULL, crc INTEGER NOT NULL,
  PRIMARY KEY (shelf, number));
"""
_ENDED_INDEX = "CREATE INDEX ended_by_time ON ended (shelf, forget_at_ms);"
_OVERRIDES_TABLE = """
CREATE TABLE overrides (name TEXT, key BLOB, body BLOB NOT NULL, crc INTEGER NOT NULL,
  PRIMARY KEY (name, key)) WITHOUT ROWID;
"""
_FIRST_OVERRIDES_VERSION = 6
_OTHER_TABLES = """
CREATE TABLE meta (key TEXT PRIMARY KEY, body BLOB NOT NULL, crc INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE shelves (shelf INTEGER PRIMARY KEY, body BLOB NOT NULL, crc INTEGER NOT NULL);
CREATE TABLE headers (shelf INTEGER, number INTEGER, body BLOB NOT NULL, crc INTEGER NOT NULL,
  PRIMARY KEY (shelf, number)) WITHOUT ROWID;
CREATE TABLE ended (id INTEGER PRIMARY KEY, shelf INTEGER NOT NULL, forget_at_ms INTEGER NOT NULL, body BLOB NOT NULL,
  crc INTEGER NOT NULL);
CREATE TABLE log (id INTEGER PRIMARY KEY, shelf INTEGER NOT NULL, body BLOB NOT NULL, crc INTEGER NOT NULL);
"""
SCHEMA = _OTHER_TABLES + _CHUNKS_TABLE + _ENDED_INDEX + _OVERRIDES_TABLE
MIGRATIONS = {
    3: "",  # Records have new fields, and their defaults are right for the old rows.
    4: "",  # The log can append to a checkpoint.
    5: _OVERRIDES_TABLE,  # The journal also has the files of the intake.
    6: "",  # Jobs have mailboxes, which zhero 0.5.0 would drop. `_core/calls/courier.py` converts its message jobs.
    7: "",  # A log entry can have columns.
}
"""The SQL that upgrades each version to the next. When you raise `VERSION`, add an entry and a test journal."""


def migration_ops(version: int) -> list[Op]:
    """Return the statements that upgrade a journal, which are none if it has the current version."""
    steps = [MIGRATIONS[old_version] for old_version in range(version, VERSION)]
    return [(sql.strip("\n;"), [()]) for sql in [*steps, f"PRAGMA user_version = {VERSION}"] if steps and sql]


def is_unsupported(version: int) -> bool:
    """Return whether a newer zhero has written a journal, or one from before the first release. 0 means damage."""
    return version > VERSION or 0 < version < min(MIGRATIONS)


@dataclass(slots=True)
class _SegmentRow:
    """The metadata of one segment, as a row of `shelves`. `dead` lists the failed jobs, oldest first."""

    shard_id: ShardId
    is_replica: bool
    behind_ms: int
    primary: Incarnation
    epoch: int
    number: int
    copies: list[int]
    taken: list[ShardId]
    schedules: Chunk
    dead: list[JobId] = field(default_factory=list[JobId])


_pack_state, _unpack_state = packer(_SegmentRow, "segment")
_pack_header, _unpack_header = packer(Header, "header")
_pack_cluster_state, _unpack_cluster_state = packer(ClusterMetadata, "noted")
_pack_override, _unpack_override = packer(LimitOverride, "override")
_BODY_TYPES = {"portions": JournalChunk, "ended": Chunk, "log": list[Entry]}
"""The type of the `body` column in each table whose rows can contain payloads."""

_DAMAGE_CODES = {
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    sqlite3.SQLITE_FORMAT,
    sqlite3.SQLITE_TOOBIG,
    sqlite3.SQLITE_ERROR,  # a table is missing, or has other columns
}

SEGMENT_TABLES = ("shelves", "headers", "portions", "ended", "log")
"""The tables that store the shards and replicas."""

Op = tuple[str, list[tuple[Any, ...]]]
"""A pair of an SQL statement and the rows of values to execute it with.

Before execution, `(*)` in the statement is replaced with one group of `?` placeholders for each row.
"""


@cache
def _body_encoding(table: str) -> Encoding:
    return encoding_for(_BODY_TYPES[table], table)


class Tables:
    """The component that reads the journal's tables, and converts journal operations into SQL statements.

    It also keeps the state that later writes depend on, such as the highest row ids.

    Args:
        damage: Receives a message for everything that cannot be read.

    Attributes:
        torn_logs: For each segment whose log a power failure has cut short, the id of the first row that is lost.
    """

    def __init__(self, damage: list[str], files: PayloadFiles) -> None:
        self.files = files
        self.torn_logs: dict[int, int] = {}
        self._damage = damage
        self._segment_rows: dict[int, _SegmentRow] = {}
        self._incomplete_records: dict[ShardId, list[Put]] = {}
        self._log_id = self._ended_id = 0  # the highest row ids so far
        self._scrubbed_ids: dict[int, int] = {}  # segment -> `_ended_id` when its scrub began

    # --- reading --------------------------------------------------------------------------------------------------

    def rows(self, db: sqlite3.Connection, query: str) -> Iterator[tuple[Any, ...]]:
        """Yield the rows of a query. If the file is damaged, record that and stop.

        Raises:
            sqlite3.Error: The query failed for another reason, such as a disk error.
        """
        try:
            yield from db.execute(query)
        except sqlite3.Error as error:
            if not is_damage(error):
                raise
            self._damage.append(f"{DATABASE_FILE}: {error}")

    def verify_row(self, crc: int, label: str, number: int, *parts: bytes) -> bool:
        """Return whether a row's checksum is valid. If it is not, record the damage."""
        if crc == checksum(number, *parts):
            return True
        self._damage.append(f"checksum mismatch in {label}")
        return False

    def _unpack(self, body: bytes, key: RowKey, *, reads_files: bool = True) -> Any:
        """Decode the body of a row. If one of its payloads is lost, record the damage and return None."""
        try:
            return self.files.unpack(_body_encoding(key[1]), body, key, reads_files=reads_files)
        except PayloadMissing as error:
            self._damage.append(str(error))
            return None

    def check_file(self, file: Path) -> bool:
        """Return whether SQLite may open the file. It would discard the WAL of an empty file, which is damage."""
        wal = file.with_name(WAL_FILE)
        if not file.stat().st_size and wal.exists() and wal.stat().st_size:
            self._damage.append(f"{DATABASE_FILE} is empty, but {WAL_FILE} is not")
            return False
        return True

    def check(self, db: sqlite3.Connection, file: Path) -> tuple[int | None, dict[str, bytes]]:
        """Record damage in the database and its WAL, and return the format version and the `meta` table.

        The version is None if the database has no tables yet. A newer format is neither checked nor read.
        """
        meta: dict[str, bytes] = {}
        (version,) = db.execute("PRAGMA user_version").fetchone()
        if version > VERSION:
            return version, meta
        if not version and not db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
            version = None
        else:
            for (text,) in self.rows(db, "PRAGMA quick_check(10)"):
                if text != "ok":
                    self._damage.append(f"{DATABASE_FILE}: {text}")
            rows = self.rows(db, "SELECT key, body, crc FROM meta")
            meta = {key: body for key, body, crc in rows if self.verify_row(crc, f"meta {key}", 0, key.encode(), body)}
        self._damage += find_wal_damage(file.with_name(WAL_FILE), may_be_torn=has_rebooted_unsynced(meta))
        return version, meta

    def read_intakes(self, folder: Path) -> dict[ShardId, list[Put]]:
        """Return the intact records of the intake, for `read`."""
        return read_intakes(folder, self.files, self._incomplete_records)

    def segment_bytes(self, db: sqlite3.Connection) -> Counter[int]:
        """Return the size of the rows of each segment, without reading them."""
        sizes = Counter[int]()
        for table in ("portions", "ended", "log"):
            sizes.update(dict(self.rows(db, f"SELECT shelf, sum(length(body)) FROM {table} GROUP BY shelf")))
        return sizes

    def replicas(self, db: sqlite3.Connection) -> dict[int, ShardId]:
        """Return the segments that store a replica."""
        return {segment: row.shard_id for segment, row in self._segments(db) if row.is_replica}

    def _segments(self, db: sqlite3.Connection) -> Iterator[tuple[int, _SegmentRow]]:
        for segment, body, crc in self.rows(db, "SELECT shelf, body, crc FROM shelves"):
            if self.verify_row(crc, f"segment {segment}", segment, body):
                yield segment, _unpack_state(body)

    def read(
        self,
        db: sqlite3.Connection,
        meta: dict[str, bytes],
        version: int,
        intakes: dict[ShardId, list[Put]],
        skipped: Container[int] = (),
    ) -> JournalContents:
        """Read the shards and replicas, except the segments `skipped`. `meta` and `version` come from `check`."""
        contents = JournalContents(intakes=intakes)
        if "noted" in meta:
            contents.metadata = _unpack_cluster_state(meta["noted"])
        if version >= _FIRST_OVERRIDES_VERSION:
            rows = self.rows(db, "SELECT body, crc FROM overrides")
            contents.overrides = [
                _unpack_override(body) for body, crc in rows if self.verify_row(crc, "override", 0, body)
            ]
        segments: dict[int, StoredSegment] = {}
        for segment, state in self._segments(db):
            if segment not in skipped:
                self._segment_rows[segment] = state
                segments[segment] = StoredSegment(
                    segment,
                    state.shard_id,
                    state.is_replica,
                    state.behind_ms,
                    state.primary,
                    state.epoch,
                    state.number,
                    state.copies,
                    state.taken,
                )
        self._read_chunks(db, segments)
        self._read_headers(db, segments)
        self._read_results(db, segments)
        self._read_log(db, segments, may_be_torn=has_rebooted_unsynced(meta))
        for segment, stored_segment in segments.items():
            stored_segment.contents.copy_schedules_from(self._segment_rows[segment].schedules)
            if stored_segment.last_index >= 0:  # a negative index marks an incomplete replica
                contents.segments.append(stored_segment)
        if self._has_lost_records(contents) and not has_rebooted_unsynced(meta):
            self._damage.append(f"records in {INTAKE_DIR}/ are missing or have a wrong checksum")
        return contents

    def _has_lost_records(self, contents: JournalContents) -> bool:
        """Return whether a stored shard needs a record of the intake that is missing or has lost its payload."""
        intakes = {
            shard_id: sorted([*contents.intakes.get(shard_id, ()), *records], key=attrgetter("position"))
            for shard_id, records in self._incomplete_records.items()
        }
        with_incomplete = JournalContents(intakes=intakes)
        return has_missing_records(contents) or any(
            len(unread_records(with_incomplete, segment)) > len(unread_records(contents, segment))
            for segment in contents.segments
        )

    def _read_log(self, db: sqlite3.Connection, segments: dict[int, StoredSegment], *, may_be_torn: bool) -> None:
        for id_, segment, stored, crc in self.rows(db, "SELECT id, shelf, body, crc FROM log ORDER BY id"):
            self._log_id = max(self._log_id, id_)
            if segment not in segments or segment in self.torn_logs:
                continue
            if not self.verify_row(crc, "entries", id_ ^ segment << 20, stored):
                continue
            body = self.files.unspool(segment, stored)
            if body is None and may_be_torn:
                self.torn_logs[segment] = id_
            elif body is None:
                self._damage.append(f"log entries in {PAYLOADS_DIR}/ are missing or have a wrong checksum")
            else:
                key, encoding = (segment, "log", 0), _body_encoding("log")
                try:
                    segments[segment].entries += self.files.unpack(encoding, body, key)
                except PayloadMissing as error:
                    is_import = Imported in map(type, self.files.outline(encoding, body, key))
                    if may_be_torn and is_shared_id(error.payload_id) and not is_import:  # The file was not synced.
                        self.torn_logs[segment] = id_
                    else:
                        self._damage.append(str(error))

    def _read_results(self, db: sqlite3.Connection, segments: dict[int, StoredSegment]) -> None:
        # A later row replaces the result of a job that was evicted, which must not be loaded into memory again.
        newest: dict[int, set[JobId]] = {segment: set() for segment in segments}
        chunks: list[tuple[int, Chunk]] = []
        for id_, segment, forget_at_ms, body, crc in self.rows(
            db, "SELECT id, shelf, forget_at_ms, body, crc FROM ended ORDER BY id DESC"
        ):
            self._ended_id = max(self._ended_id, id_)
            if segment in segments and self.verify_row(crc, "outcomes", id_ ^ segment << 20 ^ forget_at_ms, body):
                key = segment, "ended", forget_at_ms
                chunk = self._unpack(body, key, reads_files=False)
                if self.files.has_references(key) and any(item.job not in newest[segment] for item in chunk.results):
                    chunk = self._unpack(body, key) or replace(chunk, results=[])
                chunk.results = [result for result in chunk.results if result.job not in newest[segment]]
                newest[segment].update([result.job for result in chunk.results])
                chunks.append((segment, chunk))
        for segment, chunk in reversed(chunks):
            target = segments[segment].contents
            target.results += chunk.results
            target.keyed_ids += chunk.keyed_ids
            target.custom_ids += chunk.custom_ids
            target.tombstones += chunk.tombstones
        for stored in segments.values():  # They expire in this order, and a scrub writes old ones after new ones.
            stored.contents.results.sort(key=attrgetter("at_ms"))
            stored.contents.tombstones.sort(key=itemgetter(1))

    def _read_chunks(self, db: sqlite3.Connection, segments: dict[int, StoredSegment]) -> None:
        chunks: dict[int, list[JournalChunk]] = {segment: [] for segment in segments}  # newest first
        for segment, number, body, crc in self.rows(
            db, "SELECT shelf, number, body, crc FROM portions ORDER BY shelf, number DESC"
        ):
            if self.verify_row(crc, f"job chunk {number}", number ^ segment << 20, body) and segment in segments:
                if (chunk := self._unpack(body, (segment, "portions", number))) is not None:
                    chunks[segment].append(chunk)
                segments[segment].next_chunk = max(segments[segment].next_chunk, number + 1)
                segments[segment].chunks_bytes += len(body) + self.files.size_of((segment, "portions", number))
        for segment, newest_first in chunks.items():
            segments[segment].contents = merge_chunks(newest_first, self._segment_rows[segment].dead)

    def _read_headers(self, db: sqlite3.Connection, segments: dict[int, StoredSegment]) -> None:
        # Header number -> index in the list.
        positions: dict[int, dict[bytes, bytes]] = {segment: {} for segment in segments}
        for segment, number, body, crc in self.rows(db, "SELECT shelf, number, body, crc FROM headers ORDER BY 1, 2"):
            if self.verify_row(crc, "header", number ^ segment << 20, body) and segment in segments:
                headers = segments[segment].contents.headers
                positions[segment][number.to_bytes(4)] = len(headers).to_bytes(4)
                headers.append(_unpack_header(body))
        missing_count = 0
        for segment, stored_segment in segments.items():
            chunk, position_of = stored_segment.contents, positions[segment]
            if all(number == position for number, position in position_of.items()) and position_of.keys() >= {
                packed_job[:4] for _, packed_job in (*chunk.ready, *chunk.delayed)
            }:
                continue
            queued = len(chunk.ready) + len(chunk.delayed)
            for queue in (chunk.ready, chunk.delayed):
                queue[:] = [
                    (job, position_of[packed_job[:4]] + packed_job[4:])
                    for job, packed_job in queue
                    if packed_job[:4] in position_of
                ]
            missing_count += queued - len(chunk.ready) - len(chunk.delayed)
        if missing_count:
            self._damage.append(f"headers of {missing_count} jobs are missing")

    # --- writing --------------------------------------------------------------------------------------------------

    def ops(self, step: JournalOp) -> Iterable[Op]:
        """Return the SQL statements that apply a journal operation."""
        if isinstance(step, AppendToSegment):
            body = self._pack(step.entries, (step.segment, "log", 0))
            if Imported in map(type, step.entries):
                self.files.require_sync(step.segment)
            else:
                body = self.files.spool(step.segment, body)
            self._log_id += 1
            row = (self._log_id, step.segment, body, checksum(self._log_id ^ step.segment << 20, body))
            return [("INSERT INTO log VALUES (*)", [row])]
        if isinstance(step, CompactSegment):
            return self._compaction_ops(step)
        if isinstance(step, DeleteSegment):
            self._segment_rows.pop(step.segment, None)
            return self._clear(step.segment)
        if isinstance(step, ClusterMetadata):
            body = _pack_cluster_state(step)
            return [("INSERT OR REPLACE INTO meta VALUES (*)", [("noted", body, checksum(0, b"noted", body))])]
        if isinstance(step, StoreOverrides):
            return _override_ops(step)
        if isinstance(step, CreateSegment):
            number = -1 if step.is_replica else 0
            primary, epoch = step.shard_id.primary, step.shard_id.term if step.shard_id.name == "delayed" else 1
            self._segment_rows[step.segment] = _SegmentRow(
                step.shard_id, step.is_replica, step.behind_ms, primary, epoch, number, [], [], Chunk()
            )
            # Clear the segment first: an incomplete replica is ignored on opening, so its segment can be reused.
            return [*self._clear(step.segment), self.segment_op(step.segment)]
        assert isinstance(step, RenameSegment)
        self._segment_rows[step.segment] = replace(
            self._segment_rows[step.segment], shard_id=step.shard_id, taken=step.imported
        )
        return [self.segment_op(step.segment)]

    def _pack(self, value: object, key: RowKey) -> bytes:
        return self.files.pack(_body_encoding(key[1]), value, key)

    def _clear(self, segment: int) -> list[Op]:
        self.files.release(segment)
        tables = ("shelves", "headers", "portions", "ended", "log")
        return [(f"DELETE FROM {table} WHERE shelf = ?", [(segment,)]) for table in tables]

    def _compaction_ops(self, step: CompactSegment) -> list[Op]:
        segment = step.segment
        self._segment_rows[segment] = replace(
            self._segment_rows[segment],
            primary=step.primary,
            epoch=step.epoch,
            number=step.last_index,
            copies=step.backup_counts,
            taken=step.imported,
            schedules=step.schedules,
            dead=step.dead,
        )
        ops = [("DELETE FROM log WHERE shelf = ?", [(segment,)]), self.segment_op(segment)]
        # Delete first, so that the new rows reuse the pages and the file need not grow.
        ops.append(("DELETE FROM portions WHERE shelf = ? AND number < ?", [(segment, step.first_needed_chunk)]))
        ops.append(("DELETE FROM ended WHERE shelf = ? AND forget_at_ms <= ?", [(segment, step.now_ms)]))
        self.files.release(segment, "log")
        if step.headers:
            packed = [(number, _pack_header(header)) for number, header in enumerate(step.headers, step.first_header)]
            rows = [(segment, number, body, checksum(number ^ segment << 20, body)) for number, body in packed]
            ops.append(("INSERT OR REPLACE INTO headers VALUES (*)", rows))
        if step.chunks:
            ops.append(self.chunks_op(segment, step.first_chunk, step.chunks))
        self.files.release(segment, "portions", below=step.first_needed_chunk)
        self.files.release(segment, "ended", below=step.now_ms + 1)
        if step.begins_scrub:
            self._scrubbed_ids[segment] = self._ended_id
            self.files.regroup(segment, "ended", "scrubbed")
        if step.ends_scrub:
            ops.append(("DELETE FROM ended WHERE shelf = ? AND id <= ?", [(segment, self._scrubbed_ids.pop(segment))]))
            self.files.release(segment, "scrubbed")
        if step.results is not None:
            body = self._pack(step.results, (segment, "ended", step.forget_at_ms))
            self._ended_id += 1
            crc = checksum(self._ended_id ^ segment << 20 ^ step.forget_at_ms, body)
            row = (self._ended_id, segment, step.forget_at_ms, body, crc)
            ops.append(("INSERT INTO ended VALUES (*)", [row]))
        return ops

    def segment_op(self, segment: int) -> Op:
        """Return the SQL statement that writes the metadata of a segment."""
        body = _pack_state(self._segment_rows[segment])
        return "INSERT OR REPLACE INTO shelves VALUES (*)", [(segment, body, checksum(segment, body))]

    def replica_op(self, segment: int) -> Op:
        """Return the SQL statement that makes a segment a replica."""
        self._segment_rows[segment].is_replica = True
        return self.segment_op(segment)

    def chunks_op(self, segment: int, first: int, chunks: list[JournalChunk]) -> Op:
        """Return an SQL statement that inserts one row per chunk (group of jobs). `first` is the first row's number."""
        packed = [
            (number, self._pack(chunk, (segment, "portions", number))) for number, chunk in enumerate(chunks, first)
        ]
        rows = [(segment, number, body, checksum(number ^ segment << 20, body)) for number, body in packed]
        return "INSERT INTO portions VALUES (*)", rows


def _override_ops(step: StoreOverrides) -> list[Op]:
    bodies = [(item, _pack_override(item)) for item in step.overrides]
    rows = [(item.name, item.key, body, checksum(0, body)) for item, body in bodies]
    deletion: list[Op] = [("DELETE FROM overrides", [()])] if step.replaces_all else []
    return [*deletion, ("INSERT OR REPLACE INTO overrides VALUES (*)", rows)]


def merge_ops(ops: Iterable[Op]) -> Iterator[Op]:
    """Combine consecutive inserts that have the same SQL text into a single insert with many rows."""
    last: Op | None = None
    for sql, rows in ops:
        if last is not None and last[0] == sql and "(*)" in sql:
            last[1].extend(rows)
        else:
            if last is not None:
                yield last
            last = (sql, list(rows))
    if last is not None:
        yield last


def is_damage(error: sqlite3.Error) -> bool:
    """Return whether the error means that the file is corrupt, as opposed to a disk error or a lock conflict."""
    code = getattr(error, "sqlite_errorcode", None)  # None if a text column cannot be decoded
    return code is None or code & 0xFF in _DAMAGE_CODES


def checksum(number: int, *parts: bytes) -> int:
    """Return the CRC-32 of the concatenated `parts`. Its initial value is `number`, which identifies the row."""
    crc = number & 0xFFFFFFFF
    for part in parts:
        crc = crc32(part, crc)
    return crc
