"""The journal's SQL schema: how journal operations become rows, and how the rows are read back.

`VERSION` is SQLite's `user_version`. Every row has a CRC-32. In table and column names, `shelf` means a segment and
`portion` means a chunk.

    meta     key -> value                          node identity and cluster metadata
    shelves  segment -> shard, state               as of the last compaction
    headers  segment, number -> header             job headers, to which queued jobs refer by number
    portions segment, number -> jobs               compacted jobs; the newest chunk that mentions a job wins
    ended    id -> segment, forget_at_ms, chunk    results of finished jobs, one row per compaction
    log      id -> segment, entries                log entries since the last compaction

Jobs are written only in batches and never looked up individually, so a backlog costs little more than its encoding.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from dataclasses import field, replace
from operator import attrgetter
from typing import Any
from zlib import crc32

from ...codec.records import packer
from ...core.lazy_dataclass import dataclass
from ...core.schema.entries import Entry
from ...core.schema.journal import (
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
    merge_chunks,
)
from ...core.schema.records import Chunk
from ...core.schema.values import Header, Incarnation, JobId, ShardId
from .migrations import LAST_WITH_ROWS, chunks_of

VERSION = 3
_PORTIONS = """
CREATE TABLE portions (shelf INTEGER, number INTEGER, body BLOB NOT NULL, crc INTEGER NOT NULL,
  PRIMARY KEY (shelf, number));
"""
_ENDED_BY_TIME = "CREATE INDEX ended_by_time ON ended (shelf, forget_at_ms);"
_OTHERS = """
CREATE TABLE meta (key TEXT PRIMARY KEY, body BLOB NOT NULL, crc INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE shelves (shelf INTEGER PRIMARY KEY, body BLOB NOT NULL, crc INTEGER NOT NULL);
CREATE TABLE headers (shelf INTEGER, number INTEGER, body BLOB NOT NULL, crc INTEGER NOT NULL,
  PRIMARY KEY (shelf, number)) WITHOUT ROWID;
CREATE TABLE ended (id INTEGER PRIMARY KEY, shelf INTEGER NOT NULL, forget_at_ms INTEGER NOT NULL, body BLOB NOT NULL,
  crc INTEGER NOT NULL);
CREATE TABLE log (id INTEGER PRIMARY KEY, shelf INTEGER NOT NULL, body BLOB NOT NULL, crc INTEGER NOT NULL);
"""
SCHEMA = _OTHERS + _PORTIONS + _ENDED_BY_TIME
MIGRATIONS = {
    1: _ENDED_BY_TIME,  # each compaction searches for expired results
    2: _PORTIONS + "DROP TABLE jobs;",  # the old rows are rewritten as chunks
}
"""The SQL that upgrades each version to the next. When you raise `VERSION`, add an entry and a test journal."""


@dataclass(slots=True)
class _State:
    """A row of the `shelves` table. `dead` lists the segment's dead letters, oldest first."""

    shard_id: ShardId
    is_copy: bool
    behind_ms: int
    home: Incarnation
    epoch: int
    number: int
    copies: list[int]
    taken: list[ShardId]
    plans: Chunk
    dead: list[JobId] = field(default_factory=list[JobId])


_pack_state, _unpack_state = packer(_State, "segment")
_pack_header, _unpack_header = packer(Header, "header")
_pack_portion, _unpack_portion = packer(JournalChunk, "journal chunk")
_pack_chunk, _unpack_chunk = packer(Chunk, "chunk")
_pack_entries, _unpack_entries = packer(list[Entry], "entries")
_pack_noted, _unpack_noted = packer(ClusterMetadata, "noted")

_DAMAGE = {
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    sqlite3.SQLITE_FORMAT,
    sqlite3.SQLITE_TOOBIG,
    sqlite3.SQLITE_ERROR,  # a table is missing, or has other columns
}

Op = tuple[str, list[tuple[Any, ...]]]
"""An SQL statement and its rows. `(*)` in the statement stands for the placeholders of all the rows."""


class Tables:
    """The reader and encoder of the journal's tables. It keeps the state that is needed to continue writing.

    Args:
        name: The database file name, for messages.
        damage: Receives a message for everything that cannot be read.
    """

    def __init__(self, name: str, damage: list[str]) -> None:
        self._name = name
        self._damage = damage
        self._states: dict[int, _State] = {}
        self._log_id = self._ended_id = 0  # the highest row ids so far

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
            self._damage.append(f"{self._name}: {error}")

    def is_whole(self, crc: int, what: str, number: int, *parts: bytes) -> bool:
        """Return whether a row's checksum is valid. If it is not, record the damage."""
        if crc == checksum(number, *parts):
            return True
        self._damage.append(f"checksum mismatch in {what}")
        return False

    def read_meta(self, db: sqlite3.Connection) -> dict[str, bytes]:
        """Read the `meta` table, which has the node's identity and the cluster metadata."""
        rows = self.rows(db, "SELECT key, body, crc FROM meta")
        return {key: body for key, body, crc in rows if self.is_whole(crc, f"meta {key}", 0, key.encode(), body)}

    def read(self, db: sqlite3.Connection, meta: dict[str, bytes], version: int) -> JournalContents:
        """Read all segments of a journal of the given version."""
        found = JournalContents()
        if "noted" in meta:
            found.metadata = _unpack_noted(meta["noted"])
        shelves: dict[int, StoredSegment] = {}
        for shelf, body, crc in self.rows(db, "SELECT shelf, body, crc FROM shelves"):
            if self.is_whole(crc, f"segment {shelf}", shelf, body):
                state: _State = _unpack_state(body)
                self._states[shelf] = state
                shelves[shelf] = StoredSegment(
                    shelf,
                    state.shard_id,
                    state.is_copy,
                    state.behind_ms,
                    state.home,
                    state.epoch,
                    state.number,
                    state.copies,
                    state.taken,
                )
        if 0 < version <= LAST_WITH_ROWS:
            self._read_rows(db, shelves)
        else:
            self._read_portions(db, shelves)
        self._read_headers(db, shelves)
        for id_, shelf, forget_at_ms, body, crc in self.rows(
            db, "SELECT id, shelf, forget_at_ms, body, crc FROM ended"
        ):
            self._ended_id = max(self._ended_id, id_)
            if shelf in shelves and self.is_whole(crc, "outcomes", id_ ^ shelf << 20 ^ forget_at_ms, body):
                chunk = _unpack_chunk(body)
                into = shelves[shelf].contents
                into.results += chunk.results
                into.keyed_ids += chunk.keyed_ids
                into.tombstones += chunk.tombstones
        for id_, shelf, body, crc in self.rows(db, "SELECT id, shelf, body, crc FROM log ORDER BY id"):
            self._log_id = max(self._log_id, id_)
            if shelf in shelves and self.is_whole(crc, "entries", id_ ^ shelf << 20, body):
                shelves[shelf].entries += _unpack_entries(body)
        for shelf, it in shelves.items():
            it.contents.copy_schedules_from(self._states[shelf].plans)
            if it.last_index >= 0:  # a negative index marks an incomplete replica
                found.segments.append(it)
        return found

    def _read_rows(self, db: sqlite3.Connection, shelves: dict[int, StoredSegment]) -> None:
        rows = (
            (shelf, job, kind, body)
            for shelf, job, kind, body, crc in self.rows(db, "SELECT shelf, job, kind, body, crc FROM jobs")
            if self.is_whole(crc, f"job {job.hex()}", shelf << 4 | kind, job, body) and shelf in shelves
        )
        for shelf, chunk in chunks_of(rows).items():
            self._states[shelf].dead = [it.job for it in sorted(chunk.dead, key=attrgetter("enqueued_at_ms"))]
            shelves[shelf].contents = merge_chunks([JournalChunk(chunk, [])], self._states[shelf].dead)

    def _read_portions(self, db: sqlite3.Connection, shelves: dict[int, StoredSegment]) -> None:
        portions: dict[int, list[JournalChunk]] = {shelf: [] for shelf in shelves}  # newest first
        for shelf, number, body, crc in self.rows(
            db, "SELECT shelf, number, body, crc FROM portions ORDER BY shelf, number DESC"
        ):
            if self.is_whole(crc, f"job chunk {number}", number ^ shelf << 20, body) and shelf in shelves:
                portions[shelf].append(_unpack_portion(body))
                shelves[shelf].next_chunk = max(shelves[shelf].next_chunk, number + 1)
                shelves[shelf].chunks_bytes += len(body)
        for shelf, told in portions.items():
            shelves[shelf].contents = merge_chunks(told, self._states[shelf].dead)

    def _read_headers(self, db: sqlite3.Connection, shelves: dict[int, StoredSegment]) -> None:
        places: dict[int, dict[bytes, bytes]] = {shelf: {} for shelf in shelves}  # header number -> index in the list
        for shelf, number, body, crc in self.rows(db, "SELECT shelf, number, body, crc FROM headers ORDER BY 1, 2"):
            if self.is_whole(crc, "header", number ^ shelf << 20, body) and shelf in shelves:
                headers = shelves[shelf].contents.headers
                places[shelf][number.to_bytes(4)] = len(headers).to_bytes(4)
                headers.append(_unpack_header(body))
        without = 0
        for shelf, found in shelves.items():
            chunk, place_of = found.contents, places[shelf]
            if all(number == place for number, place in place_of.items()) and place_of.keys() >= {
                held[:4] for _, held in (*chunk.ready, *chunk.delayed)
            }:
                continue
            queued = len(chunk.ready) + len(chunk.delayed)
            for queue in (chunk.ready, chunk.delayed):
                queue[:] = [(job, place_of[held[:4]] + held[4:]) for job, held in queue if held[:4] in place_of]
            without += queued - len(chunk.ready) - len(chunk.delayed)
        if without:
            self._damage.append(f"headers of {without} jobs are missing")

    # --- writing --------------------------------------------------------------------------------------------------

    def ops(self, step: JournalOp) -> Iterable[Op]:
        """Return the SQL statements that apply a journal operation."""
        if isinstance(step, AppendToSegment):
            body = _pack_entries(step.entries)
            self._log_id += 1
            row = (self._log_id, step.segment, body, checksum(self._log_id ^ step.segment << 20, body))
            return [("INSERT INTO log VALUES (*)", [row])]
        if isinstance(step, CompactSegment):
            return self._fold(step)
        if isinstance(step, DeleteSegment):
            self._states.pop(step.segment, None)
            return self._clear(step.segment)
        if isinstance(step, ClusterMetadata):
            body = _pack_noted(step)
            return [("INSERT OR REPLACE INTO meta VALUES (*)", [("noted", body, checksum(0, b"noted", body))])]
        if isinstance(step, CreateSegment):
            number = -1 if step.is_replica else 0
            home, epoch = step.shard_id.primary, step.shard_id.term if step.shard_id.name == "delayed" else 1
            self._states[step.segment] = _State(
                step.shard_id, step.is_replica, step.behind_ms, home, epoch, number, [], [], Chunk()
            )
            # Clear the segment first: an incomplete replica is ignored on opening, so its segment can be reused.
            return [*self._clear(step.segment), self.shelf_op(step.segment)]
        assert isinstance(step, RenameSegment)
        self._states[step.segment] = replace(self._states[step.segment], shard_id=step.shard_id)
        return [self.shelf_op(step.segment)]

    def _clear(self, shelf: int) -> list[Op]:
        tables = ("shelves", "headers", "portions", "ended", "log")
        return [(f"DELETE FROM {table} WHERE shelf = ?", [(shelf,)]) for table in tables]

    def _fold(self, step: CompactSegment) -> list[Op]:
        shelf = step.segment
        self._states[shelf] = replace(
            self._states[shelf],
            home=step.primary,
            epoch=step.epoch,
            number=step.last_index,
            copies=step.backup_counts,
            taken=step.imported,
            plans=step.schedules,
            dead=step.dead,
        )
        ops = [("DELETE FROM log WHERE shelf = ?", [(shelf,)]), self.shelf_op(shelf)]
        if step.headers:
            told = [(number, _pack_header(header)) for number, header in enumerate(step.headers, step.first_header)]
            rows = [(shelf, number, body, checksum(number ^ shelf << 20, body)) for number, body in told]
            ops.append(("INSERT OR REPLACE INTO headers VALUES (*)", rows))
        if step.chunks:
            ops.append(portions_op(shelf, step.first_chunk, step.chunks))
        ops.append(("DELETE FROM portions WHERE shelf = ? AND number < ?", [(shelf, step.first_needed_chunk)]))
        ops.append(("DELETE FROM ended WHERE shelf = ? AND forget_at_ms <= ?", [(shelf, step.now_ms)]))
        if step.results is not None:
            body = _pack_chunk(step.results)
            self._ended_id += 1
            crc = checksum(self._ended_id ^ shelf << 20 ^ step.forget_at_ms, body)
            row = (self._ended_id, shelf, step.forget_at_ms, body, crc)
            ops.append(("INSERT INTO ended VALUES (*)", [row]))
        return ops

    def shelf_op(self, shelf: int) -> Op:
        """Return the statement that writes a segment's row."""
        body = _pack_state(self._states[shelf])
        return "INSERT OR REPLACE INTO shelves VALUES (*)", [(shelf, body, checksum(shelf, body))]


def portions_op(shelf: int, first: int, portions: list[JournalChunk]) -> Op:
    """Return the statement that inserts the chunks, numbered from `first`."""
    told = [(number, _pack_portion(portion)) for number, portion in enumerate(portions, first)]
    rows = [(shelf, number, body, checksum(number ^ shelf << 20, body)) for number, body in told]
    return "INSERT INTO portions VALUES (*)", rows


def together(ops: Iterable[Op]) -> Iterator[Op]:
    """Merge consecutive inserts that use the same statement into one."""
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
    return code is None or code & 0xFF in _DAMAGE


def checksum(number: int, *parts: bytes) -> int:
    """Return the CRC-32 of the parts, seeded with a number that identifies their row."""
    crc = number & 0xFFFFFFFF
    for part in parts:
        crc = crc32(part, crc)
    return crc
