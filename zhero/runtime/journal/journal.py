"""The journal: what a node has to know again after its process has ended, in one SQLite file.

One connection, used by one thread; SQLite in WAL mode. The engine hands over steps (`core/kept.py`) as `Persist`, and
is told how far they are written. All that waits when the thread looks goes into one transaction: an idle node's step is
written at once, a busy node's share a commit. What `level` says:

- "process": written to the system before it counts, so it survives the death of every process; a power cut may cost the
  last moments (never more than that: WAL with `synchronous=NORMAL`);
- "power": synced before it counts (`synchronous=FULL`).

What is written there, and how it is read again: `tables.py`.

A journal of an older version is brought to this one when it is opened, in one transaction, so a process that is killed
meanwhile leaves it as it was. From then on older programs refuse it, as this one refuses those of later versions. Rows
that are whole, and still in no form that is known here, are another program's: such a journal is refused too, and not
taken for a damaged one.

The connection keeps its lock for as long as it is open (`locking_mode=EXCLUSIVE`): the index of the WAL is in memory
then and not in a mapped file, as whoever writes to one of those on a full disk is killed.

A disk that is full is no fault of the journal: some room is kept for that (`reserve.py`), so that what runs can still
be recorded; what waits is tried again. Any other failure of a write or sync is final: after a failed sync nobody knows
what the disk holds. At a start both refuse the journal and leave it as it is.

What is damaged is found at the start: by SQLite's own check, by the CRCs, and by transactions in the WAL that come
after a broken one. At level "process" the last is no damage if the system was started anew meanwhile, as a power cut
loses any part of what was not synced: so the journal holds under which start of the system it was written. The damaged
files are set aside, the node gets a new identity, and what can be read of them counts as an old copy: any other copy
wins over it.

SQLite brings the WAL into the database by itself, but tells nobody if a sync fails there, and at level "process" there
is no other: so that is done here, each `WAL_PAGES`, after what was written has been told.

The transaction needs the lock of the interpreter at each call of SQLite, and gets it late while the loop is busy: so
rows go in by many to a statement.
"""

from __future__ import annotations

import contextlib
import sqlite3
import threading
import time
from collections.abc import Callable
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from ...cluster.identity import new_id
from ...codec.encodings import WireError
from ...core.schema.effects import Persist
from ...core.schema.journal import DiskFault, Found, Shelf, consistent
from ...core.schema.values import NodeId
from ...errors import DataDirInvalid
from .data_dir import AWAY, DATABASE, make_private, sync_directory
from .leftovers import GONE, close_unchanged, remove
from .migrations import LAST_WITH_ROWS, portions_of
from .reserve import Reserve
from .tables import MIGRATIONS, SCHEMA, VERSION, Op, Tables, checksum, is_damage, portions_op, together
from .wal import wal_damage

AGAIN_S = 0.25
"""Between two tries to write to a disk that is full."""
LOOK_S = 1.0
"""Between two looks for room on one that was full, where nothing is to be written."""
GROUP_COUNT = 1_000
"""So many steps go into one transaction."""
ROWS_COUNT = 500
"""Rows in one statement, as far as SQLite takes as many values."""
WAL_PAGES = 1_000
"""About so many are written before they are brought into the database."""
PAGE_BYTES = 4_096
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
"""Linux has it."""
_FILES = (DATABASE, f"{DATABASE}-wal", f"{DATABASE}-shm")
_ADVICE = {
    sqlite3.SQLITE_FULL: "make some room on its disk",
    sqlite3.SQLITE_BUSY: "end the program that has it open",
    sqlite3.SQLITE_READONLY: "let this user write there",
    sqlite3.SQLITE_CANTOPEN: "let this user write there, and see whether its disk has room",
}
"""What to do where a journal can't be opened."""


def pages_of(ops: list[Op]) -> int:
    """About how many these write: one each, and what is in the rows."""
    held = sum(len(it) for _, rows in ops for row in rows for it in row if isinstance(it, bytes))
    return len(ops) + held // PAGE_BYTES


def system_start() -> bytes:
    """What tells this start of the system from others; empty: nothing does."""
    try:
        return BOOT_ID.read_bytes().strip()
    except OSError:
        return b""


class Journal:
    """A journal in a directory that this process has locked. Opened, it has found what there was: `found`.

    Args:
        cluster: its name, which stands in the journal.
        prefix: what the id of its node has to begin with.
        was_named: whether the cluster had this name before.

    Raises:
        DataDirInvalid: there is one that this version can't read, or that is another cluster's.

    Attributes:
        node, boot: who this node is from now on.
        damage: what was wrong with what was there; empty: nothing.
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
        self.folder = folder
        self.damage: list[str] = []
        self._cluster = cluster.encode()
        self._was_named = was_named
        self._sync = "FULL" if level == "power" else "NORMAL"
        self._queue: SimpleQueue[Persist | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._full = False
        self._pages = 0  # in the WAL, about
        self._closing = threading.Event()
        self._is_optional = False
        self._prefix = prefix
        self._file, self._away = folder / DATABASE, folder / AWAY
        self._tables = Tables(DATABASE, self.damage)
        self._reserve = Reserve(folder)
        self.found = Found()
        self._open(now_ms)

    # --- opening --------------------------------------------------------------------------------------------------

    def _open(self, now_ms: int) -> None:
        try:
            self._take_up(now_ms)
        except (sqlite3.Error, OSError) as error:
            self._let_go()
            self._put_back(self._aside(now_ms))
            is_full = self._reserve.is_needed(error)
            if is_full and self._reserve.free():
                self.damage.clear()
                self.found = Found()
                self._tables = Tables(DATABASE, self.damage)
                self._open(now_ms)
                return
            code = sqlite3.SQLITE_FULL if is_full else getattr(error, "sqlite_errorcode", 0) & 0xFF
            advice = _ADVICE.get(code, "see what the system says of its disk")
            name = getattr(error, "sqlite_errorname", type(error).__name__)
            raise DataDirInvalid(
                f"can't open {self._file}: {error} ({name}); nothing is changed: {advice} and start again"
            ) from error
        except DataDirInvalid:
            self._let_go()
            raise
        self._reserve.keep()

    def _take_up(self, now_ms: int) -> None:
        node, boot = b"", 0
        if self._away.exists() and not self._file.exists():  # killed in `close_unchanged`
            self._away.rename(self._file)
        (self.folder / GONE).unlink(missing_ok=True)  # killed in `remove`
        if not self._file.exists():
            self._connect()
        else:
            try:
                node, boot = self._read()
            except WireError as error:  # of a row whose checksum is right
                if not self.damage:
                    raise DataDirInvalid(
                        f"{self._file} has rows in a form that this program does not know: start the zhero that wrote "
                        "it and let its queues run empty, or give this node another data directory (data_dir); nothing "
                        "is changed"
                    ) from error
                self.damage.append(f"{self._file.name}: {error}")
            except (sqlite3.Error, ValueError) as error:
                if isinstance(error, sqlite3.Error) and not is_damage(error):
                    raise
                self.damage.append(f"{self._file.name}: {error}")
        if node and not self.damage and not node.startswith(self._prefix):
            raise DataDirInvalid(
                f"{self.folder} holds the journal of a node with another key: stop that one so that others take its "
                "jobs over, and give this one another data directory"
            )
        if self.damage:
            self._set_aside(now_ms)
            self._connect()
            node = b""
        self.node = new_id(self._prefix) if not node else NodeId(node)
        self.boot = max(now_ms, boot + 1)
        rows = [(key, body, checksum(0, key.encode(), body)) for key, body in self._identity().items()]
        # All at once: whoever is killed meanwhile, or has no room, leaves none or a whole one.
        self._db.executescript("BEGIN;" if node else f"BEGIN; {SCHEMA} PRAGMA user_version = {VERSION};")
        self._execute("INSERT OR REPLACE INTO meta VALUES (*)", rows)
        self._db.execute("COMMIT")
        self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")  # who this is, is synced at any level
        sync_directory(self.folder)  # or after a power cut there may be no such files; not every SQLite sees to it

    def _let_go(self) -> None:
        """Close the files as they are, if they are open."""
        close_unchanged(getattr(self, "_db", None), self._file)

    def _identity(self) -> dict[str, bytes]:
        unsynced = b"" if self._sync == "FULL" else system_start()
        return {"node": self.node, "boot": str(self.boot).encode(), "cluster": self._cluster, "unsynced": unsynced}

    def _connect(self) -> None:
        make_private(self._file)  # the others take their mode from it
        self._db = sqlite3.connect(self._file, isolation_level=None, check_same_thread=False, cached_statements=32)
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")  # before the WAL is looked at
        self._db.execute("PRAGMA journal_mode = WAL")
        self._db.execute("PRAGMA wal_autocheckpoint = 0")
        self._db.execute(f"PRAGMA synchronous = {self._sync}")
        self._db.execute(f"PRAGMA fullfsync = {self._sync == 'FULL'}")  # macOS syncs to the disk's cache otherwise
        self._db.execute("PRAGMA checkpoint_fullfsync = ON")  # or a power cut there could damage the database
        self._values_max = self._db.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)

    def _read(self) -> tuple[bytes, int]:
        """Who this node was, and its boot; nobody: there is nothing yet, or `damage`."""
        wal = self._file.with_name(DATABASE + "-wal")
        if not self._file.stat().st_size and wal.exists() and wal.stat().st_size:
            self.damage.append(f"{self._file.name} is empty, and {wal.name} is not")
            return b"", 0
        self._connect()
        (version,) = self._db.execute("PRAGMA user_version").fetchone()
        if version == 0 and not self._db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
            self.damage += wal_damage(wal)
            return b"", 0
        if version > VERSION:
            raise DataDirInvalid(
                f"{self._file} is of version {version}, and this program knows versions up to {VERSION}: start the "
                "newer zhero that wrote it, or give this node another data directory (data_dir)"
            )
        tables = self._tables
        for (text,) in tables.rows(self._db, "PRAGMA quick_check(10)"):
            if text != "ok":
                self.damage.append(f"{self._file.name}: {text}")
        meta = tables.read_meta(self._db)
        self.damage += wal_damage(wal, is_torn=meta.get("unsynced", b"") not in (b"", system_start()))
        name = meta.get("cluster", self._cluster).decode(errors="replace")
        if name != self._cluster.decode() and not self._was_named(name):
            raise DataDirInvalid(
                f"{self.folder} holds the journal of cluster {name!r}, and this "
                f"node is of {self._cluster.decode()!r}: give it another data directory"
            )
        if version != VERSION and version not in MIGRATIONS:
            self.damage.append(f"{self._file.name}: there is no version {version}")
        self.found = tables.read(self._db, meta, version)
        if "node" not in meta or "boot" not in meta or "cluster" not in meta:
            self.damage.append("who this node was is not known")
            return b"", 0
        if version != VERSION and not self.damage:
            self._migrate(version)
        return meta["node"], int(meta["boot"])

    def _migrate(self, version: int) -> None:
        """Bring it from that version to this one, with all that was found: wholly, or it stays as it is."""
        steps = "".join(MIGRATIONS[it] for it in range(version, VERSION))
        self._reserve.free()
        try:
            self._db.executescript(f"BEGIN IMMEDIATE; {steps} PRAGMA user_version = {VERSION};")
            if version <= LAST_WITH_ROWS:
                for found in self.found.shelves:
                    sql, rows = portions_op(found.shelf, found.portion, portions_of(found.chunk))
                    self._execute(sql, rows)
                    self._execute(*self._tables.shelf_op(found.shelf))
                    found.portion += len(rows)
                    found.portions_bytes = sum(len(body) for _, _, body, _ in rows)
            self._db.execute("COMMIT")
        except sqlite3.Error as error:
            if not self._reserve.is_needed(error):
                raise
            raise DataDirInvalid(
                f"{self._file} is of version {version}, and there is no room on its disk to bring it to version "
                f"{VERSION}: nothing is changed; make some room and start again"
            ) from error

    def _set_aside(self, now_ms: int) -> None:
        """Keep the damaged files for people, and go on as another node with what could be read."""
        self._let_go()
        aside = self._aside(now_ms)
        aside.mkdir(mode=0o700)
        for name in _FILES:
            with contextlib.suppress(FileNotFoundError):
                (self.folder / name).rename(aside / name)
        self.damage.append(f"the files are kept in {aside}")
        salvaged: list[Shelf] = []
        for found in self.found.shelves:
            found.chunk = consistent(found.chunk)
            found.is_copy, found.is_damaged, found.number = True, True, 0
            if found.chunk.jobs or found.chunk.plans or found.entries:
                salvaged.append(found)
        self.found.shelves = salvaged
        self._tables = Tables(DATABASE, self.damage)

    def _aside(self, now_ms: int) -> Path:
        return self.folder / f"damaged-{now_ms}"

    def _put_back(self, aside: Path) -> None:
        """There was no room for a new journal in place of the damaged one, if that was set aside."""
        if aside.exists():
            for name in _FILES:  # all of them first: the WAL of one must never be found beside the other
                (self.folder / name).unlink(missing_ok=True)
            for file in aside.iterdir():
                file.rename(self.folder / file.name)
            aside.rmdir()

    # --- writing --------------------------------------------------------------------------------------------------

    def begin(
        self,
        written: Callable[[int], None],
        failed: Callable[[DiskFault, str], None],
        has_room: Callable[[], None],
        *,
        is_optional: bool = False,
    ) -> None:
        """From now on what is appended is written, by a thread that calls these.

        Args:
            is_optional: the node works on when this has failed: then nobody may find what it holds.
        """
        self._is_optional = is_optional
        self._written, self._failed, self._has_room = written, failed, has_room
        self._thread = threading.Thread(target=self._run, name="zhero-journal", daemon=True)
        self._thread.start()

    def append(self, persist: Persist) -> None:
        """Write this too, soon."""
        self._queue.put(persist)

    def close(self) -> None:
        """Write all that was appended, as far as that can be done, and end. Blocks meanwhile."""
        self._closing.set()
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
        with contextlib.suppress(sqlite3.Error):
            self._db.close()

    def _run(self) -> None:
        while True:
            try:
                first = self._queue.get(timeout=LOOK_S if self._full else None)
            except Empty:  # nothing to write, and whether there is room again is still to be found out
                if not self._settle():
                    return
                continue
            batch = [] if first is None else [first]
            last = first is None
            while not (last or self._queue.empty()) and len(batch) < GROUP_COUNT:
                more = self._queue.get()
                last = more is None
                if more is not None:
                    batch.append(more)
            if batch and not self._write(batch):
                return
            if last:
                return

    def _write(self, batch: list[Persist]) -> bool:
        """One transaction. Returns: whether it is worth going on."""
        try:
            ops = list(together(op for persist in batch for step in persist.steps for op in self._tables.ops(step)))
            while True:
                try:
                    self._commit(ops)
                except sqlite3.Error as error:
                    with contextlib.suppress(sqlite3.Error):
                        self._db.execute("ROLLBACK")
                    if not self._reserve.is_needed(error):
                        raise
                    if not self._wait_for_room():
                        return False
                else:
                    break
        except Exception as error:  # whatever it was, nobody knows what is on the disk now
            return self._fail(error)
        self._written(batch[-1].ticket)
        self._pages += pages_of(ops)
        return self._settle()

    def _fail(self, error: Exception) -> bool:
        name = getattr(error, "sqlite_errorname", type(error).__name__)
        if self._is_optional:
            self._let_go()
            with contextlib.suppress(OSError):
                remove(self.folder)
        self._failed(DiskFault.FAILED, f"{self._file}: {error} ({name})")
        return False

    def _settle(self) -> bool:
        """Empty the WAL if it is long; if the disk was full, say it if there is room again, for the reserve too.

        Returns: whether it is worth going on.
        """
        try:
            is_short = self._pages < WAL_PAGES or self._checkpoint()
        except sqlite3.Error as error:
            return self._fail(error)
        if self._full and is_short and self._reserve.keep():
            self._full = False
            self._has_room()
        return True

    def _checkpoint(self) -> bool:
        """Bring the WAL into the database. Returns: whether there was room; else the next commit tries it again."""
        while True:
            try:
                self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")
            except sqlite3.Error as error:
                if not self._reserve.is_needed(error):
                    raise
                if not self._make_room():
                    return False
            else:
                self._pages = 0
                return True

    def _commit(self, ops: list[Op]) -> None:
        if len(ops) == 1 and len(ops[0][1]) <= self._rows_max(ops[0][1]):  # SQLite makes a transaction of it by itself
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
            part = rows[first : first + rows_max]
            one = f"({', '.join('?' * len(part[0]))})"
            self._db.execute(f"{head}{', '.join([one] * len(part))}{tail}", [value for row in part for value in row])

    def _rows_max(self, rows: list[tuple[Any, ...]]) -> int:
        """So many of these go into one statement: SQLite before 3.32 takes 999 values in all."""
        return min(ROWS_COUNT, self._values_max // len(rows[0])) if rows else ROWS_COUNT

    def _make_room(self) -> bool:
        """The disk is full: say it, and free what was kept for that. Returns: whether there was any."""
        had = self._reserve.free()
        if not self._full:
            self._full = True
            self._failed(DiskFault.FULL, str(self._file))
        return had

    def _wait_for_room(self) -> bool:
        """The disk is full, and what runs is to be recorded. Returns: whether to try again."""
        if not self._make_room():
            if self._closing.is_set():
                return False
            time.sleep(AGAIN_S)
        return True
