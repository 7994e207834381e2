"""Opening and reading the database of a journal. `journal.py` writes to it.

Opening a journal migrates an older format and refuses a newer format. It also checks for damage. Damaged files are
moved to a quarantine directory, and the node gets a new id. The node keeps the data that is still readable, but prefers
a replica from another node if one exists.
"""

import contextlib
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

from zhero._core.journal.intake import salvage_records
from zhero._model.codec.encodings import WireError
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import JournalContents, StoredSegment, consistent_subset
from zhero._system.errors import DataDirInvalid
from zhero._system.os.files import sync_directory
from zhero._system.os.identity import boot_id

from ...discovery.identity import new_id
from ...payload_registry import PayloadRegistry
from . import incomplete
from .data_dir import (
    DATABASE_FILE,
    INTAKE_DIR,
    PAYLOADS_DIR,
    RENAMED_DATABASE_FILE,
    SHM_FILE,
    WAL_FILE,
    make_private,
)
from .file_store import FileStore
from .orphans import DELETED_DATABASE_FILE, close_unchanged
from .payload_files import PayloadFiles
from .reserve import DiskReserve, ErrorCause
from .tables import (
    MIGRATIONS,
    SCHEMA,
    SEGMENT_TABLES,
    VERSION,
    Op,
    Tables,
    checksum,
    is_damage,
    is_unsupported,
    migration_ops,
)
from .wal import UNKNOWN_BOOT, has_rebooted_unsynced

# Rows are grouped because each SQLite call must reacquire the GIL, which is slow while the event loop is busy.
ROWS_MAX_COUNT = 500
"""Maximum number of rows that one SQL statement inserts."""
QUARANTINE_PREFIX = "damaged-"
"""The start of the name of a directory to which damaged files were moved."""
_FILES = (DATABASE_FILE, WAL_FILE, SHM_FILE)
_ADVICE = {
    sqlite3.SQLITE_FULL: "free some disk space",
    sqlite3.SQLITE_BUSY: "stop the other program that has the journal open",
    sqlite3.SQLITE_READONLY: "give this user write permission",
    sqlite3.SQLITE_CANTOPEN: "check write permission and free disk space",
}
"""Advice for the user, by SQLite error code, when a journal cannot be opened."""


class JournalDatabase:
    """The database of a node's journal, which the constructor opens and reads. The directory must already be locked.

    Args:
        cluster: The cluster name, which is stored in the journal.
        level: The durability; see `journal.py`.
        prefix: The bytes that the node id must start with. They are a hash of the node's public key, if any.
        was_named: Returns whether the cluster formerly had the given name.

    Raises:
        DataDirInvalid: The journal cannot be opened, or it belongs to another cluster or to a node with another key.

    Attributes:
        contents: The state that was read when the journal was opened.
        payloads: The large payloads in `contents`, with their ids. The node adds its later payloads.
        node: The id that this node must use.
        boot: The time at which this node started. It is greater than every start time that the journal stored before.
        damage: Descriptions of the damage that was found, if any.
    """

    def __init__(
        self,
        folder: Path,
        cluster: str,
        level: str,
        now_ms: int,
        prefix: bytes = b"",
        was_named: Callable[[str], bool] = lambda name: False,
    ) -> None:
        self.damage: list[str] = []
        self._cluster = cluster.encode()
        self._was_named = was_named
        self._sync = "FULL" if level == "power" else "NORMAL"
        self._unsynced_boot = b"" if level == "power" else boot_id() or UNKNOWN_BOOT
        self._prefix = prefix
        self.payloads = PayloadRegistry()
        self.contents = JournalContents()
        self._migration: list[Op] = []  # the statements that bring the journal to the current version
        self._first_write: list[Op] = []  # what a full disk has kept the constructor from writing
        self._use_folder(folder)
        self._open(now_ms)

    def _use_folder(self, folder: Path) -> None:
        self.folder = folder
        self._file, self._renamed_file = folder / DATABASE_FILE, folder / RENAMED_DATABASE_FILE
        self._tables = self._new_tables()
        self._reserve = DiskReserve(folder)

    def _create_again(self, folder: Path) -> None:
        """Continue with an empty database for the same node, in a locked directory that has no journal."""
        self._use_folder(folder)
        self._connect()
        self._store_identity(is_new=True)
        self._reserve.allocate()

    def _prepare_replacement(self) -> list[Op] | None:
        """Return the statements that empty the database, and forget its rows. Return None if it is damaged.

        A failed sync can lose any unsynced page, so this first syncs the database, and checks what the disk returns.
        """
        damage: list[str] = []
        tables = Tables(damage, PayloadFiles(self.folder, self.payloads))
        try:
            self._db.rollback()
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            self._db.execute("PRAGMA shrink_memory")
            tables.check(self._db, self._file)
        except sqlite3.Error as error:
            if not is_damage(error):
                raise
            return None
        if damage:
            return None
        self._tables = tables
        self._store.allows_late_sync = self._may_leave_unsynced
        return [(f"DELETE FROM {table}", [()]) for table in SEGMENT_TABLES]

    @property
    def _store(self) -> FileStore:
        return self._tables.files.store

    @property
    def _may_leave_unsynced(self) -> bool:
        return self._unsynced_boot not in (b"", UNKNOWN_BOOT)

    def _new_tables(self) -> Tables:
        return Tables(self.damage, PayloadFiles(self.folder, self.payloads))

    def _open(self, now_ms: int) -> None:
        try:
            self._load_or_create(now_ms)
        except (sqlite3.Error, OSError) as error:
            # A journal that cannot be opened, because of a full disk or any other disk error, stays unchanged.
            self._close_unchanged()
            self._undo_quarantine(self._quarantine_dir(now_ms))
            is_full = self._reserve.diagnose(error) is ErrorCause.NO_SPACE
            if is_full and self._reserve.release():
                self.damage.clear()
                self.contents = JournalContents()
                self._tables = self._new_tables()
                self._open(now_ms)
                return
            code = sqlite3.SQLITE_FULL if is_full else getattr(error, "sqlite_errorcode", 0) & 0xFF
            advice = _ADVICE.get(code, "check the system log for disk errors")
            name = getattr(error, "sqlite_errorname", type(error).__name__)
            raise DataDirInvalid(
                f"can't open {self._file}: {error} ({name}); the journal is unchanged: {advice}, then start again"
            ) from error
        except DataDirInvalid:
            self._close_unchanged()
            raise
        self._reserve.allocate()

    def _load_or_create(self, now_ms: int) -> None:
        node, boot = b"", 0
        if self._renamed_file.exists() and not self._file.exists():
            self._renamed_file.rename(self._file)
        (self.folder / DELETED_DATABASE_FILE).unlink(missing_ok=True)  # a process was killed in `remove_journal`
        if not self._file.exists():
            self._connect()
        else:
            try:
                node, boot = self._read()
            except WireError as error:  # the row's checksum is valid, so this is an unknown format and not damage
                if not self.damage:
                    raise DataDirInvalid(
                        f"{self._file} has rows in an unknown format: either run the zhero version that wrote it "
                        "until all jobs have finished, or give this node another data directory (data_dir). The "
                        "journal is unchanged"
                    ) from error
                self.damage.append(f"{self._file.name}: {error}")
            except (sqlite3.Error, ValueError) as error:
                if isinstance(error, sqlite3.Error) and not is_damage(error):
                    raise
                self.damage.append(f"{self._file.name}: {error}")
        if node and not self.damage and not node.startswith(self._prefix):
            raise DataDirInvalid(
                f"{self.folder} holds the journal of a node that uses another key than this node (key_file). Stop that "
                "node, so that other members take over its jobs. Then give this node another data directory"
            )
        if self.damage:
            self._quarantine(now_ms)
            self._connect()
            node = b""
        self.node = new_id(self._prefix) if not node else NodeId(node)
        self.boot = max(now_ms, boot + 1)
        self._store_identity(is_new=not node)

    def _store_identity(self, *, is_new: bool) -> None:
        identity = self._identity()
        self._store.allows_late_sync = self._may_leave_unsynced
        self._store.sync()
        ops = [meta_op(identity), ("DELETE FROM log WHERE shelf = ? AND id >= ?", [*self._tables.torn_logs.items()])]
        ops, self._migration = ops if is_new else [*self._migration, *ops], []

        def write() -> None:
            # Use one transaction, so that a crash or a full disk leaves either a complete journal or none.
            self._db.executescript(f"BEGIN; {SCHEMA} PRAGMA user_version = {VERSION};" if is_new else "BEGIN;")
            for op in ops:
                self._execute(*op)
            self._db.execute("COMMIT")

        if is_new:
            write()
        elif not self._try_write(write):  # The node must start, because only it can free the journal's space.
            self._first_write = ops
        self._try_checkpoint()  # syncs the identity at every durability level
        sync_directory(self.folder)  # not every SQLite build does this, and a power failure could lose the new files
        self._store.remove_unreferenced()

    def _try_write(self, write: Callable[[], object]) -> bool:
        """Perform a write. Return False if the disk is full, and raise any other error.

        A quota can be freed between the error and its diagnosis, so a write that failed for an unknown reason is
        repeated once.
        """
        may_retry = True
        while True:
            try:
                write()
            except (sqlite3.Error, OSError) as error:
                with contextlib.suppress(sqlite3.Error):
                    self._db.execute("ROLLBACK")
                cause = self._reserve.diagnose(error)
                if cause is ErrorCause.NO_SPACE:
                    return False
                if cause is ErrorCause.OTHER or not may_retry:
                    raise
                may_retry = False
            else:
                return True

    def _try_checkpoint(self, *, truncates: bool = False) -> bool:
        """Sync the write-ahead log, and copy it into the database. Return False if the copy finds no space."""
        mode = "TRUNCATE" if truncates else "PASSIVE"
        return self._try_write(lambda: self._db.execute(f"PRAGMA wal_checkpoint({mode})"))

    def _close_unchanged(self) -> None:
        """Close the database, if it is open, without modifying its files."""
        if hasattr(self, "_db"):
            close_unchanged(self._db)

    def _identity(self) -> dict[str, bytes]:
        numbers = {"boot": b"%d" % self.boot, "undone": b"%d" % self.contents.undone_restarts}
        return {"node": self.node, "cluster": self._cluster, "unsynced": self._unsynced_boot, **numbers}

    def _connect(self) -> None:
        make_private(self._file)  # SQLite gives its other files the same mode
        self._db = sqlite3.connect(self._file, isolation_level=None, check_same_thread=False, cached_statements=32)
        # Set this before the WAL is opened. It keeps the WAL index in memory and not in a mapped file, where a write on
        # a full disk would kill the process.
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")
        self._db.execute("PRAGMA journal_mode = WAL")
        # An automatic checkpoint hides sync errors, and at level "process" it is the only sync. See `_maintain`.
        self._db.execute("PRAGMA wal_autocheckpoint = 0")
        self._db.execute(f"PRAGMA synchronous = {self._sync}")
        self._db.execute(f"PRAGMA fullfsync = {self._sync == 'FULL'}")  # otherwise macOS syncs only to the disk's cache
        self._db.execute("PRAGMA checkpoint_fullfsync = ON")  # or a power failure on macOS could corrupt the database
        # Some builds overwrite every deleted page, through the WAL. A deletion could then fill the disk.
        self._db.execute("PRAGMA secure_delete = FAST")
        self._db.execute("PRAGMA temp_store = MEMORY")  # VACUUM must not copy the jobs to another disk
        self._values_max = self._db.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)

    def _read(self) -> tuple[bytes, int]:
        """Read the journal, and return the stored node id and boot time, or `(b"", 0)` if they are unknown."""
        # First, because the database may be unreadable.
        intakes = self.contents.intakes = self._tables.read_intakes(self.folder)
        if not self._tables.check_file(self._file):
            return b"", 0
        self._connect()
        version, meta = self._tables.check(self._db, self._file)
        if version is None:
            return b"", 0
        if is_unsupported(version):
            raise DataDirInvalid(
                f"{self._file} has format version {version}, but this zhero supports versions {min(MIGRATIONS)} to "
                f"{VERSION}: run the zhero that wrote it, or give this node another data directory (data_dir)"
            )
        name = meta.get("cluster", self._cluster).decode(errors="replace")
        if name != self._cluster.decode() and not self._was_named(name):
            raise DataDirInvalid(
                f"{self.folder} holds the journal of cluster {name!r}, but this "
                f"node belongs to {self._cluster.decode()!r}: give this node another data directory, or set "
                f"`cluster` to {name!r} if the project was only renamed"
            )
        if version != VERSION and version not in MIGRATIONS:
            self.damage.append(f"{self._file.name}: unknown format version {version}")
        self.contents = self._tables.read(self._db, meta, version, intakes)
        if "node" not in meta or "boot" not in meta or "cluster" not in meta:
            self.damage.append("the node's identity (id, start time or cluster name) is missing from the journal")
            return b"", 0
        self._migration = [] if self.damage else migration_ops(version)
        boot, undone_count = int(meta["boot"]), int(meta.get("undone", 0))
        self.contents.count_undone_restarts(boot, undone_count, may_be_torn=has_rebooted_unsynced(meta))
        self._convert_if_incomplete()
        return meta["node"], boot

    def _convert_if_incomplete(self) -> None:
        if not self.damage and (steps := incomplete.convert(self.folder, self.contents)):
            ops = [op for step in steps for op in self._tables.ops(step)]
            ops += [self._tables.replica_op(segment.segment) for segment in self.contents.segments]
            self._store.write_pending()
            self._commit(ops)
            self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")
            incomplete.remove_marker(self.folder)

    def _quarantine(self, now_ms: int) -> None:
        """Move the damaged journal files to a subdirectory.

        The shards that could still be read are kept in `contents`. They are marked as outdated, so that recovery
        prefers the replicas on other nodes.
        """
        self._close_unchanged()
        quarantine_dir = self._quarantine_dir(now_ms)
        quarantine_dir.mkdir(mode=0o700)
        for name in (*_FILES, PAYLOADS_DIR, INTAKE_DIR):
            with contextlib.suppress(FileNotFoundError):
                (self.folder / name).rename(quarantine_dir / name)
        self.damage.append(f"the damaged files were moved to {quarantine_dir}")
        salvage_records(self.contents)
        salvaged: list[StoredSegment] = []
        for segment in self.contents.segments:
            segment.contents = consistent_subset(segment.contents)
            segment.is_replica, segment.is_damaged, segment.last_index = True, True, 0
            if segment.contents.jobs or segment.contents.schedules or segment.entries:
                salvaged.append(segment)
        self.contents.segments, self.contents.is_damaged = salvaged, True
        self._tables = self._new_tables()

    def _quarantine_dir(self, now_ms: int) -> Path:
        return self.folder / f"{QUARANTINE_PREFIX}{now_ms}"

    def _undo_quarantine(self, quarantine_dir: Path) -> None:
        """Move the damaged journal files back to their original place, because a new journal could not be created."""
        if quarantine_dir.exists():
            for name in _FILES:  # remove all new files first: a WAL must never lie beside the wrong database
                (self.folder / name).unlink(missing_ok=True)
            for file in quarantine_dir.iterdir():
                file.rename(self.folder / file.name)
            quarantine_dir.rmdir()

    def _commit(self, ops: list[Op]) -> None:
        # A script would first commit an open transaction, which exists only if a rollback has failed.
        if not self._db.in_transaction and (script := as_script(ops)) is not None:
            self._db.executescript(script)
            return
        if len(ops) == 1 and len(ops[0][1]) <= self._rows_max(ops[0][1]):  # a single statement is its own transaction
            self._execute(*ops[0])
            return
        self._db.execute("BEGIN IMMEDIATE")
        for sql, rows in ops:
            self._execute(sql, rows)
        self._db.execute("COMMIT")

    def _execute(self, sql: str, rows: list[tuple[Any, ...]]) -> None:
        head, brackets, tail = sql.partition("(*)")
        if not brackets:
            for row in rows:
                self._db.execute(sql, row)
            return
        rows_max = self._rows_max(rows)
        for first in range(0, len(rows), rows_max):
            row_group = rows[first : first + rows_max]
            placeholders = f"({', '.join('?' * len(row_group[0]))})"
            self._db.execute(
                f"{head}{', '.join([placeholders] * len(row_group))}{tail}",
                [value for row in row_group for value in row],
            )

    def _rows_max(self, rows: list[tuple[Any, ...]]) -> int:
        """Return how many of these rows fit into one statement. SQLite before 3.32 allows only 999 values."""
        return min(ROWS_MAX_COUNT, self._values_max // len(rows[0])) if rows else ROWS_MAX_COUNT


def meta_op(values: dict[str, bytes]) -> Op:
    """Return the SQL statement that writes rows of the table `meta`."""
    rows = [(key, body, checksum(0, key.encode(), body)) for key, body in values.items()]
    return "INSERT OR REPLACE INTO meta VALUES (*)", rows


# --- scripts ----------------------------------------------------------------------------------------------------------
# Turn a small transaction into an SQL script that contains its values.
#
# `sqlite3` releases the GIL five or six times for a statement with parameters, but only once for each statement of a
# script. In a busy process, regaining the GIL takes far longer than the write.

STATEMENT_MAX_BYTES = 4_096
"""The average size of the binary values per statement up to which a script is used.

Parsing the values takes about 15 µs per kilobyte, whereas the saving is the same for each statement.
"""
SCRIPT_MAX_BYTES = 256 * 1024
"""The total size of the binary values up to which a script is used."""


def as_script(ops: list[Op]) -> str | None:
    """Return a script that executes the statements in one transaction, or None if their values are too large."""
    size_bytes = sum([len(value) for _, rows in ops for row in rows for value in row if type(value) is bytes])
    if size_bytes > min(STATEMENT_MAX_BYTES * len(ops), SCRIPT_MAX_BYTES):
        return None
    statements: list[str] = []
    for sql, rows in ops:
        if "(*)" in sql:
            statements.append(sql.replace("*", "), (".join([", ".join(map(_literal, row)) for row in rows])))
        else:
            statements += [sql.replace("?", "{}").format(*map(_literal, row)) for row in rows]
    return statements[0] if len(statements) == 1 else ";".join(["BEGIN IMMEDIATE", *statements, "COMMIT"])


def _literal(value: bytes | str | int) -> str:
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    return f"CAST(x'{value.encode().hex()}' AS TEXT)" if isinstance(value, str) else f"{value:d}"
