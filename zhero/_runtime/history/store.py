"""A history store: one SQLite database, in a file or in memory. Only the history's thread uses it.

Several processes can share a file. SQLite's write-ahead log lets them read while one of them writes.

Version 2 adds the index of tags and the erasures. A file gets that version only with its first tag or erasure, so that
zhero 0.5.0 can open it during a rolling upgrade and after a rollback. The tables of version 1 do not change, so a
process of 0.5.0 that has opened the file before can go on using it.
"""

import contextlib
import math
import os
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import fields
from functools import partial
from itertools import islice, starmap
from operator import attrgetter
from pathlib import Path
from typing import Any

from zhero._model.codec.search import ParamsSearch
from zhero._model.codec.values import decode_dict
from zhero._model.rules.erasures import Erasures
from zhero._model.rules.search import TextSearch
from zhero._model.schema.ids import JobId, display_id
from zhero._model.schema.limits import MIB
from zhero._model.schema.tags import Tags
from zhero._model.schema.values import Failure
from zhero._system.os.files import private_opener

from . import counts, erasure_table, tag_index
from .arguments import candidates
from .erasure_table import ErasureTable, erasure_row, is_row_erased, newer_than
from .records import (
    LAST_POSITION,
    POSITION_SHIFT,
    REPLY_MAX_BYTES,
    SUSPENSION_MARK,
    Batch,
    Children,
    Details,
    Find,
    LastRuns,
    Period,
    Reply,
    Request,
    Row,
    Search,
    Series,
    pack_details,
    position_at,
    unpack_details,
)
from .rows import may_lack_arguments

VERSION = 2
"""The latest version of the file format. It is independent of the journal's version."""
BUSY_TIMEOUT_S = 0.5
"""How long a write waits while another process writes to the same file."""
WAL_MAX_BYTES = 2 * MIB
"""The size at which the write-ahead log is merged into the file. A smaller history has a smaller log."""
PRUNE_COUNT = 500
"""The number of rows that are deleted in one transaction, so that other processes can write in between."""
PRUNE_PARTS = 32
"""A full store frees one of this many parts of its size at a time, because it has to measure its rows first."""

_PAGE_BYTES = 4096
_SAMPLE_COUNT = 4096
_ROW_BYTES = "100 + length(words) + length(fields) + 4 * length(children) + length(details)"
_IS_SUSPENSION = f"(fields = x'{SUSPENSION_MARK.hex()}')"
_IS_SUCCESS = f"(status = 'succeeded' OR {_IS_SUSPENSION})"  # A job that sleeps in a loop must not displace failures.
_SUCCESSES, _OTHERS = "successes", "others"
_CONDITIONS = {_SUCCESSES: _IS_SUCCESS, _OTHERS: f"NOT {_IS_SUCCESS}"}
"""The two kinds of rows. For each kind, a period with the step 0 records the time up to which rows were deleted."""
_COLUMNS = [item.name for item in fields(Row)]
_VALUES_OF = attrgetter(*_COLUMNS)
_SCHEMA = (
    """CREATE TABLE jobs (position INTEGER PRIMARY KEY, job BLOB, key TEXT, task TEXT, queue TEXT, status TEXT,
        parent BLOB, schedule TEXT, expires_at_ms INTEGER, words TEXT, fields BLOB, children BLOB, details BLOB)""",
    "CREATE INDEX by_job ON jobs (job)",
    "CREATE INDEX by_key ON jobs (key) WHERE key != ''",
    "CREATE INDEX by_parent ON jobs (parent) WHERE parent != x''",
    "CREATE INDEX by_schedule ON jobs (schedule) WHERE schedule != ''",
    "CREATE TABLE links (position INTEGER, child BLOB, PRIMARY KEY (position, child)) WITHOUT ROWID",
    "CREATE INDEX by_child ON links (child)",
    """CREATE TRIGGER unlink AFTER DELETE ON jobs WHEN old.children != x''
        BEGIN DELETE FROM links WHERE position = old.position; END""",
    """CREATE TABLE periods (step_s INTEGER, at_s INTEGER, task TEXT, cells BLOB, PRIMARY KEY (step_s, at_s, task))
        WITHOUT ROWID""",
    "CREATE TABLE starts (at_ms INTEGER, node TEXT, PRIMARY KEY (at_ms, node)) WITHOUT ROWID",
    "CREATE TABLE meta AS SELECT lower(hex(randomblob(16))) AS id",
    "PRAGMA user_version = 1",
)
_UPGRADE = (*tag_index.SCHEMA, *erasure_table.SCHEMA, f"PRAGMA user_version = {VERSION}")


class NewerFormat(Exception):
    """An error for a history file that a later release of zhero has written."""


class Store:
    """An open history database.

    Args:
        file: The database file, or None for a store in memory.
        retention_s: How long rows and hourly counts are kept. In memory, rows are kept only until they expire.
        max_bytes: The size limit, including the write-ahead log.

    Attributes:
        id: A random text that identifies the database.

    Raises:
        NewerFormat: The file has a later format. It is not changed.
        sqlite3.Error: The database cannot be opened.
        OSError: The file cannot be created.
    """

    def __init__(self, file: Path | None, retention_s: float, max_bytes: int) -> None:
        import sqlite3  # Imported late, because a node without a journal needs it only for a query.

        self._file = file
        self._retention_s = retention_s
        self._wal_bytes = wal_bytes = min(WAL_MAX_BYTES, max_bytes // 8)
        self._max_pages = (max_bytes - 2 * wal_bytes) // _PAGE_BYTES
        if file is not None:
            # Never open an existing file here: closing it would release the locks of other nodes in this process.
            with contextlib.suppress(FileExistsError):
                os.close(private_opener(file, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
        self._inode = None if file is None else file.stat().st_ino
        connect = partial(
            sqlite3.connect, file or ":memory:", timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False
        )
        self._db = db = connect()
        self._checkpointer = connect()
        self._erasures = ErasureTable(db)
        self._variables_max = db.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
        try:
            if (version := self._value("PRAGMA user_version")) > VERSION:
                raise NewerFormat(f"the file has format version {version}, but this release reads only {VERSION}")
            self._version: int = version
            db.execute("PRAGMA wal_autocheckpoint = 0")  # see `_checkpoint`
            if not version:
                db.execute("PRAGMA auto_vacuum = INCREMENTAL")
                db.execute("PRAGMA journal_mode = WAL")
                with self._transaction():  # Another process may have created the tables meanwhile.
                    for statement in () if self._value("PRAGMA user_version") else _SCHEMA:
                        db.execute(statement)
            db.execute("PRAGMA synchronous = NORMAL")
            db.execute("PRAGMA secure_delete = FAST")  # Overwrite deleted entries where that costs no extra I/O.
            db.execute(f"PRAGMA journal_size_limit = {wal_bytes}")
            db.create_function("add_cells", 2, counts.add_packed_cells, deterministic=True)
            self.id: str = self._value("SELECT id FROM meta")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._checkpointer.close()
        self._db.close()

    @property
    def is_replaced(self) -> bool:
        """Whether the file has been deleted or replaced since it was opened."""
        try:
            return self._file is not None and self._file.stat().st_ino != self._inode
        except FileNotFoundError:
            return True

    @property
    def is_empty(self) -> bool:
        return not self._value("SELECT EXISTS (SELECT 1 FROM jobs) OR EXISTS (SELECT 1 FROM periods)")

    def _is_upgraded(self) -> bool:
        if self._version < VERSION:  # Another process may have upgraded the file.
            self._version = self._value("PRAGMA user_version")
        return self._version >= VERSION

    def _upgrade(self) -> None:
        if not self._is_upgraded():
            with self._transaction():
                for statement in () if self._is_upgraded() else _UPGRADE:
                    self._db.execute(statement)

    def _value(self, query: str, *arguments: object) -> Any:
        return self._db.execute(query, arguments).fetchall()[0][0]

    @contextlib.contextmanager
    def _transaction(self) -> Generator[None]:
        self._db.execute("BEGIN IMMEDIATE")
        with self._db:
            yield
        self._checkpoint()

    def _checkpoint(self) -> None:
        """Merge a full write-ahead log into the file. After a failure, the next write tries again."""
        with contextlib.suppress(OSError, self._db.Error):
            if self._file is not None and os.stat(f"{self._file}-wal").st_size > self._wal_bytes:
                self._merge_log()

    def _merge_log(self) -> None:
        # Before SQLite 3.51.3, a write that restarts the log during a checkpoint can corrupt the file (the
        # "WAL-reset bug"). One connection therefore holds the write lock while the other runs the checkpoint.
        self._db.execute("BEGIN IMMEDIATE")
        with self._db:
            self._checkpointer.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()

    def serve(self, request: Request) -> Reply:
        """Carry out a request that names this store."""
        if request.search is not None:
            return self.search(request.search)
        if request.count is not None:
            return self.count(request.count)
        if request.find is not None:
            return self.find(request.find)
        if request.last_runs is not None:
            return self.last_runs(request.last_runs)
        if request.series is not None:
            return self.series(request.series)
        if request.children is not None:
            return self.children(request.children)
        if request.batch is None:
            return Reply(error="this release does not know the request")
        self.add(request.batch)
        with contextlib.suppress(self._db.Error):  # After an error, the sender would keep what is already stored here.
            self.prune_by_size()
        return Reply()

    # --- writing ------------------------------------------------------------------------------------------------------

    def add(self, batch: Batch) -> None:
        """Store a batch atomically. Counts are added up, and a row that the store already has is ignored.

        The rows of erased jobs are dropped.
        """
        rows, tags = batch.rows, tag_index.index_entries(batch.rows)
        if tags:
            self._upgrade()
        periods = [(item.step_s, item.at_s, item.task, item.cells) for item in batch.periods]
        with self._transaction():
            if rows and self._is_upgraded() and (erasures := self._erasures.read()):
                rows = [row for row in rows if not is_row_erased(erasures, row)]
                kept = {row.position for row in rows}
                tags = [entry for entry in tags if entry[0] in kept]
            links = [
                (row.position, row.children[start : start + 16])
                for row in rows
                for start in range(0, len(row.children), 16)
            ]
            self._insert("jobs", [*map(_VALUES_OF, rows)])
            self._insert("tags", tags)
            self._insert("links", links)
            self._insert("starts", batch.starts)
            self._insert(
                "periods", periods, "(step_s, at_s, task) DO UPDATE SET cells = add_cells(cells, excluded.cells)"
            )

    def _insert(self, table: str, rows: Sequence[tuple[object, ...]], on_conflict: str = "DO NOTHING") -> None:
        # Each statement releases the GIL, and waits up to 5 ms to get it back from a busy event loop. `executemany`
        # would wait once for each row.
        if not rows:
            return
        marks = f"({','.join('?' * len(rows[0]))})"
        size = min(PRUNE_COUNT, self._variables_max // len(rows[0]))
        start = 0
        while start < len(rows):
            while size > len(rows) - start:  # Few distinct sizes keep the cache of compiled statements small.
                size = size // 4 or 1
            values = [value for row in rows[start : start + size] for value in row]
            self._db.execute(f"INSERT INTO {table} VALUES {','.join([marks] * size)} ON CONFLICT {on_conflict}", values)
            start += size

    def take(self) -> Batch:
        """Remove and return the next part of the store's contents: the counts first, and then the newest rows."""
        with self._transaction():
            found = self._db.execute("SELECT * FROM periods ORDER BY step_s DESC, at_s DESC LIMIT ?", [PRUNE_COUNT])
            periods = [Period(*values) for values in found]
            starts = self._db.execute("SELECT * FROM starts LIMIT ?", [PRUNE_COUNT]).fetchall()
            keys = [(item.step_s, item.at_s, item.task) for item in periods]
            self._db.executemany("DELETE FROM periods WHERE step_s = ? AND at_s = ? AND task = ?", keys)
            self._db.executemany("DELETE FROM starts WHERE at_ms = ? AND node = ?", starts)
            rows = self._read("1 ORDER BY position DESC", []).batch.rows
            if rows:
                self._db.execute("DELETE FROM jobs WHERE position >= ?", [rows[-1].position])
        return Batch(rows, periods, starts)

    def prune_by_age(self, now_s: float) -> None:
        """Delete the rows and counts that are older than their retention period."""
        oldest_s = now_s - self._retention_s
        for kind in () if self._file is None else _CONDITIONS:
            while self._delete_oldest(kind, range(position_at(int(oldest_s * 1e6))), math.inf):
                pass
        with self._transaction():
            if self._file is None:
                self._db.execute("DELETE FROM jobs WHERE expires_at_ms <= ?", [now_s * 1000])
            for step_s, first_s in ((counts.HOUR_S, oldest_s), (counts.MINUTE_S, max(oldest_s, now_s - counts.DAY_S))):
                self._db.execute("DELETE FROM periods WHERE step_s = ? AND at_s < ?", [step_s, first_s - step_s])
            self._db.execute("DELETE FROM starts WHERE at_ms < ?", [oldest_s * 1000])

    def prune_by_size(self) -> None:
        """Delete the oldest rows, and then the oldest counts, until the store fits.

        The kind of rows that takes more space gives way, so neither successes nor failures can displace the other kind
        from its half.
        """
        if self._used_pages() > self._max_pages:
            self._shrink(self._max_pages - self._max_pages // PRUNE_PARTS)
        if (unused_pages := self._value("PRAGMA page_count") - self._max_pages) > 0:
            self._db.executescript(f"PRAGMA incremental_vacuum({unused_pages})")
            self._checkpoint()

    def _shrink(self, pages: int) -> None:
        # Positions end with a hash, so this is a fair sample. The index is much smaller than the table.
        step = self._value("SELECT count(*) FROM jobs") // _SAMPLE_COUNT | 1
        sample = f"SELECT position FROM jobs INDEXED BY by_job WHERE position % {step} = 0"
        totals = ", ".join(f"{step} * total(({_ROW_BYTES}) * ({condition}))" for condition in _CONDITIONS.values())
        (measured,) = self._db.execute(f"SELECT {totals} FROM jobs WHERE position IN ({sample})").fetchall()
        sizes = dict(zip(_CONDITIONS, measured, strict=True))
        firsts = dict.fromkeys(_CONDITIONS, 0)  # Each deletion continues where the previous one has ended.
        while sizes and (excess := self._used_pages() - pages) > 0:
            kind = max(sizes, key=sizes.__getitem__)
            max_bytes = _PAGE_BYTES * min(excess, pages // PRUNE_PARTS + 1)
            if deleted := self._delete_oldest(kind, range(firsts[kind], LAST_POSITION), max_bytes):
                firsts[kind], sizes[kind] = deleted[0], sizes[kind] - deleted[1]
            else:
                del sizes[kind]
        oldest = "SELECT step_s, at_s FROM periods WHERE step_s > 0 ORDER BY step_s, at_s LIMIT 1"
        while self._used_pages() > self._max_pages:
            with self._transaction():
                if not self._db.execute(f"DELETE FROM periods WHERE (step_s, at_s) IN ({oldest})").rowcount:
                    break

    def _used_pages(self) -> int:
        return int(self._value("PRAGMA page_count") - self._value("PRAGMA freelist_count"))

    def _delete_oldest(self, kind: str, positions: range, max_bytes: float) -> tuple[int, int] | None:
        """Delete the oldest rows of a kind. Return the last position and the size of those rows, if there were any."""
        rows = f"FROM jobs WHERE {_CONDITIONS[kind]} AND position >= ? AND position < ?"
        oldest = f"SELECT position, {_ROW_BYTES} AS size {rows} ORDER BY position LIMIT {PRUNE_COUNT}"
        sums = f"SELECT position, size, sum(size) OVER (ORDER BY position) - size AS earlier FROM ({oldest})"
        query = f"SELECT max(position), sum(size) FROM ({sums}) WHERE earlier < ?"
        ((last, size_bytes),) = self._db.execute(query, [positions.start, positions.stop, max_bytes]).fetchall()
        if last is None:
            return None
        with self._transaction():
            self._db.execute(f"DELETE {rows}", [positions.start, last + 1])
            if self._file is not None:
                until_s = (last >> POSITION_SHIFT) // 1_000_000 + 1
                self._db.execute("DELETE FROM periods WHERE step_s = 0 AND at_s < ? AND task = ?", [until_s, kind])
                self._insert("periods", [(0, until_s, kind, counts.pack_cells({}))])
        return last, size_bytes

    # --- erasing ------------------------------------------------------------------------------------------------------

    def add_erasures(self, erasures: Erasures) -> None:
        """Store the erasures that are new. From now on, no process adds a row of their jobs."""
        self._upgrade()
        if added := newer_than(self._erasures.read(), erasures):
            with self._transaction():
                self._insert("erasures", [erasure_row(key, erasure) for key, erasure in added])

    def complete_erasures(self, check_space: Callable[[int], None]) -> bool:
        """Remove the rows of the stored erasures, and their traces. Return False if another process delays that.

        Args:
            check_space: Raises an exception if the disk cannot spare this number of bytes.
        """
        number, erasures = self._erasures.read_incomplete()
        if erasures:
            for positions in filter(None, self._erasures.erased_positions(erasures)):
                with self._transaction():
                    self._db.execute(f"DELETE FROM jobs WHERE position IN ({','.join(map(str, positions))})")
            if self._file is not None:
                # Free pages keep deleted rows, including those that were pruned long ago, and the unused part of a page
                # can keep rows that have moved. Only a new copy has neither. It passes through a temporary file and the
                # write-ahead log.
                check_space(2 * self._used_pages() * _PAGE_BYTES)
                self._db.execute("VACUUM")
            self._erasures.mark_complete(number)
        if self._file is None:
            return True
        # The log keeps earlier versions of pages. This mode takes the write lock itself, and waits for all readers.
        self._merge_log()
        return not self._value("PRAGMA wal_checkpoint(TRUNCATE)")

    # --- reading ------------------------------------------------------------------------------------------------------

    def search(self, search: Search) -> Reply:
        """Return the newest finished jobs that match."""
        where = _Conditions()
        where.add("position >= ? AND position < ?", search.first, search.before)
        checks = self._filter_contents(search, where)
        _filter_columns(search, where)
        self._filter_tags(search.tags, where)
        query = f"{where.text} ORDER BY position DESC"
        reply = self._read(
            query,
            where.arguments,
            search.limit,
            lambda row: all(check(row) for check in checks),
            is_brief=search.is_brief,
        )
        reply.dropped = self._count_dropped(search)
        if self._file is not None:
            reply.deleted_until_ms = self._deleted_until_ms(search)
            reply.oldest_at_ms = ((self._value("SELECT min(position) FROM jobs") or 0) >> POSITION_SHIFT) // 1000
        return reply

    def _filter_contents(self, search: Search, where: _Conditions) -> list[Callable[[Row], bool]]:
        """Add the conditions on arguments and text. Return the checks of a row that SQL cannot make."""
        for hashes in search.equal_fields or [[field] for field in search.fields]:
            if hashes not in search.optional.values():
                where.add(f"({' OR '.join(['instr(fields, ?)'] * len(hashes)) or 0})", *hashes)
        checks: list[Callable[[Row], bool]] = [
            partial(_has_or_omits, name, hashes) for name, hashes in search.optional.items()
        ]
        if text := search.typed_text or search.text:
            params = ParamsSearch(text)
            text_search = TextSearch(text, params, includes_names=True)
            retried = dict(search.retried)
            where.add(f"({candidates(text_search, params)} OR job IN ({_blobs(retried)}))")
            checks.append(partial(self._has_text, text_search, retried))
        return checks

    def _filter_tags(self, tags: Tags, where: _Conditions) -> None:
        if tags:
            condition, values = tag_index.tags_condition(self._db, tags) if self._is_upgraded() else ("0", [])
            where.add(condition, *values)

    def _count_dropped(self, search: Search) -> int:
        """Return how many jobs were not recorded in the hours that a search covers."""
        first_s, last_s = ((position >> POSITION_SHIFT) // 1_000_000 for position in (search.first, search.before))
        hours = "SELECT cells FROM periods WHERE step_s = ? AND at_s > ? AND at_s <= ? AND task = ''"
        found = self._db.execute(hours, [counts.HOUR_S, first_s - counts.HOUR_S, last_s])
        return sum(counts.unpack_cells(cells)[counts.DROPPED] for (cells,) in found)

    def _deleted_until_ms(self, search: Search) -> int:
        """Return the time up to which jobs with the statuses of a search may have been deleted, or 0."""
        kinds = {_SUCCESSES if status == "succeeded" else _OTHERS for status in search.statuses} or {*_CONDITIONS}
        marks: list[tuple[int, str]] = self._db.execute("SELECT at_s, task FROM periods WHERE step_s = 0").fetchall()
        return max((1000 * at_s for at_s, kind in marks if kind in kinds), default=0)

    def count(self, search: Search) -> Reply:
        """Count the finished jobs of a period, a task, a queue, a schedule and some tags by their status."""
        where = _Conditions()
        where.add("position >= ? AND position < ? AND status != ''", search.first, search.before)
        where.add(
            "? IN ('', task) AND ? IN ('', queue) AND ? IN ('', schedule)", search.task, search.queue, search.schedule
        )
        self._filter_tags(search.tags, where)
        query = f"SELECT status, count(*) FROM jobs WHERE {where.text} GROUP BY status"
        return Reply(counts=dict(self._db.execute(query, where.arguments).fetchall()))

    def _has_text(self, search: TextSearch, retried: dict[bytes, tuple[str, ...]], row: Row) -> bool:
        if search.is_in_names(JobId(int.from_bytes(row.job)), row.task, row.key):
            return True
        details: Details = unpack_details(row.details)
        if search.is_in_data(details.params, details.sensitive, details.failure):
            return True
        if row.job in retried and set(details.sensitive) <= set(retried[row.job]):
            return True
        return bool(row.status) and any(map(search.is_in_error, self._earlier_errors(row, details)))

    def _earlier_errors(self, ending: Row, details: Details) -> Generator[Failure | None]:
        """Yield the errors of a job's attempts before it ended, as far as this store has them."""
        if details.attempt <= (1 if ending.status == "succeeded" else 0):
            return
        condition = "job = ? AND position < ? ORDER BY position DESC"
        for row in self._read(condition, [ending.job, ending.position], is_brief=True).batch.rows:
            attempt: Details = unpack_details(row.details)
            # An earlier ending is found by itself. A value that became sensitive later was not redacted.
            if row.status or not set(details.sensitive) <= set(attempt.sensitive):
                break
            yield attempt.failure

    def find(self, find: Find) -> Reply:
        """Return the attempts and endings of a job, and the job that has enqueued it."""
        positions = (
            "SELECT position FROM jobs WHERE job = ? UNION SELECT position FROM jobs WHERE key != '' AND key = ?"
        )
        condition = f"position IN ({positions}) AND position < ? ORDER BY position DESC"
        reply = self._read(condition, [find.job, find.key, find.before])
        origin = "SELECT job, key FROM links JOIN jobs USING (position) WHERE child = ? ORDER BY position LIMIT 1"
        for job, key in self._db.execute(origin, [find.job]).fetchall():
            reply.enqueued_by = display_id(JobId(int.from_bytes(job)), key)
        return reply

    def last_runs(self, request: LastRuns) -> Reply:
        """Return the newest job of each schedule."""
        where = _Conditions()
        where.add("schedule != '' AND schedule > ?", request.after)
        self._filter_tags(request.tags, where)
        newest = f"SELECT max(position) FROM jobs WHERE {where.text} GROUP BY schedule"
        return self._read(f"position IN ({newest}) ORDER BY schedule", where.arguments)

    def children(self, request: Children) -> Reply:
        """Return the ids of the parts of a workflow or a broadcast, and of the jobs that a job has enqueued."""
        parts = "SELECT job AS id FROM jobs WHERE parent != x'' AND parent = ?"
        enqueued = "SELECT child FROM jobs JOIN links USING (position) WHERE job = ?"
        page = f"SELECT id FROM ({parts} UNION {enqueued}) WHERE id > ? ORDER BY id LIMIT {REPLY_MAX_BYTES // 16}"
        text = self._value(f"SELECT group_concat(hex(id)) FROM ({page})", request.job, request.job, request.after)
        ids = b"".join(sorted(map(bytes.fromhex, text.split(",")))) if text else b""
        return Reply(children=ids, has_more=len(ids) >= REPLY_MAX_BYTES)

    def series(self, series: Series) -> Reply:
        """Return counts and node starts. A reply that does not fit ends with all tasks of a period."""
        query = "SELECT * FROM periods WHERE step_s = ? AND at_s BETWEEN ? AND ? AND task != '' AND ? IN ('', task)"
        reply, size_bytes = Reply(), 0
        periods = reply.batch.periods
        arguments = [series.step_s, series.first_s, series.last_s, series.task]
        with contextlib.closing(self._db.execute(f"{query} ORDER BY at_s", arguments)) as found:
            for period in (Period(*values) for values in found):
                if size_bytes >= REPLY_MAX_BYTES and period.at_s != periods[-1].at_s:
                    reply.has_more = True
                    break
                size_bytes += 20 + len(period.task) + len(period.cells)
                periods.append(period)
        times_ms = [series.first_s * 1000, (series.last_s + series.step_s) * 1000, PRUNE_COUNT]
        starts = "SELECT * FROM starts WHERE at_ms >= ? AND at_ms < ? ORDER BY at_ms DESC LIMIT ?"
        reply.batch.starts = self._db.execute(starts, times_ms).fetchall()
        return reply

    def _read(
        self,
        condition: str,
        arguments: Iterable[object],
        limit: int | None = None,
        accept: Callable[[Row], bool] | None = None,
        *,
        is_brief: bool = False,
    ) -> Reply:
        """Return the rows that match and that `accept` accepts, up to `limit` and `REPLY_MAX_BYTES`."""
        reply, size_bytes = Reply(), 0
        with contextlib.closing(self._db.execute(f"SELECT * FROM jobs WHERE {condition}", [*arguments])) as found:
            for row in islice(filter(accept, starmap(Row, found)), limit):
                if size_bytes >= REPLY_MAX_BYTES:
                    reply.has_more = True
                    break
                if is_brief:
                    _shorten(row)
                size_bytes += row.size
                reply.batch.rows.append(row)
        return reply


class _Conditions:
    """The conditions of an SQL query, all of which a row must meet, and the values of their placeholders."""

    def __init__(self) -> None:
        self._conditions: list[str] = []
        self.arguments: list[object] = []

    def add(self, condition: str, *values: object) -> None:
        self._conditions.append(condition)
        self.arguments.extend(values)

    @property
    def text(self) -> str:
        return " AND ".join(self._conditions)


def _filter_columns(search: Search, where: _Conditions) -> None:
    """Add the conditions on the task, queue, schedule, parent and status."""
    if "" in search.statuses:  # Attempts are searched for their errors.
        where.add(f"NOT {_IS_SUSPENSION}")
    if search.task:
        where.add("task = ?", search.task)
    if search.queue:
        where.add("queue = ?", search.queue)
    if search.schedule:
        where.add("schedule != '' AND schedule = ?", search.schedule)
    if search.parent:
        children = _blobs(search.children)
        steps = "SELECT position FROM jobs WHERE parent != x'' AND parent = ?"
        where.add(f"position IN ({steps} UNION SELECT position FROM jobs WHERE job IN ({children}))", search.parent)
    where.add(
        f"status IN ({','.join('?' * len(search.statuses))})" if search.statuses else "status != ''",
        *search.statuses,
    )


def _blobs(values: Iterable[bytes]) -> str:
    return ",".join(f"x'{value.hex()}'" for value in values)


def _shorten(row: Row) -> None:
    """Remove the traceback and the log lines from a row."""
    details: Details = unpack_details(row.details)
    details.failure, details.log = details.failure and Failure(details.failure.kind, details.failure.message), []
    row.words, row.details = "", pack_details(details)


def _has_or_omits(name: str, hashes: list[bytes], row: Row) -> bool:
    """Return whether the argument `name` of a job has one of the hashes, or was omitted."""
    if any(wanted in row.fields for wanted in hashes):
        return True
    details: Details = unpack_details(row.details)
    params = decode_dict(details.params)
    return params is not None and name not in params and not (details.is_cut and may_lack_arguments(params))
