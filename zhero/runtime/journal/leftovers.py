"""Inspect and remove orphaned journals, which no running node uses.

The caller must have locked the directory (`DataDir`) without opening its journal. Inspection leaves the files
unchanged. A normal close would checkpoint the WAL into the database and so hide any damage in the WAL.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Collection
from pathlib import Path

from ...core.lazy_dataclass import dataclass
from ...core.limits import Limits
from ...core.recovery import rebuild_shard
from ...core.schema.values import NodeId
from .data_dir import AWAY, DATABASE, sync_directory
from .tables import VERSION, Tables

LOOK_MAX_BYTES = 32 * 1024 * 1024
"""Size above which a journal is assumed to contain jobs and is not read."""
GONE = f"{DATABASE}.gone"
"""The temporary name of the database while it is being removed."""


@dataclass(frozen=True, slots=True)
class Leftover:
    """A summary of the contents of an orphaned journal.

    Attributes:
        jobs: The number of jobs, including dead letters, in the shards that its node was the primary of. None if the
            journal is too large or unreadable, in which case it probably has some.
        replica_sources: The nodes whose jobs the journal has replicas of.
        has_retained_state: Whether it has results, job ids or schedules that callers may still ask for.
    """

    jobs: int | None
    copies: frozenset[NodeId] = frozenset()
    is_remembered: bool = False

    def is_needed(self, alive: Collection[NodeId]) -> bool:
        """Return whether the journal may have jobs of its own, or replicas of a node that is not in `alive`."""
        return self.jobs != 0 or not self.copies <= set(alive)


def leftover(folder: Path) -> Leftover:
    """Summarize the journal in a directory that this process has locked."""
    file = folder / DATABASE
    try:
        if (folder / AWAY).exists() and not file.exists():  # an earlier inspection was killed
            (folder / AWAY).rename(file)
        size = sum(it.stat().st_size for it in (file, file.with_name(f"{DATABASE}-wal")) if it.exists())
        if size > LOOK_MAX_BYTES:
            return Leftover(None)
        db = sqlite3.connect(file, isolation_level=None)
    except (sqlite3.Error, OSError):
        return Leftover(None)
    damage: list[str] = []
    tables = Tables(DATABASE, damage)
    try:
        db.execute("PRAGMA locking_mode = EXCLUSIVE")  # so that the WAL index needs no file
        (version,) = db.execute("PRAGMA user_version").fetchone()
        if not version and not db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
            return Leftover(0)
        if version > VERSION:
            return Leftover(None)
        found = tables.read(db, tables.read_meta(db), version)
        jobs, copies, is_remembered = 0, set[NodeId](), False
        for shelf in found.segments:
            shard = rebuild_shard(shelf, Limits())
            count = len(shard) + len(shard.dead)
            if not shelf.is_replica:
                jobs += count
                is_remembered = is_remembered or bool(shard.schedules or len(shard.results))
            elif count:
                copies.add(shelf.shard_id.primary.node)
        return Leftover(None if damage else jobs, frozenset(copies), is_remembered)
    except Exception:  # the file may contain anything
        return Leftover(None)
    finally:
        close_unchanged(db, file)


def close_unchanged(db: sqlite3.Connection | None, file: Path) -> None:
    """Close a database without modifying its files.

    On close, SQLite checkpoints and deletes the WAL, unless the database file has been moved. So the file is renamed
    during the close.
    """
    away = file.with_name(AWAY)
    with contextlib.suppress(OSError):
        file.rename(away)
    if db is not None:
        with contextlib.suppress(sqlite3.Error):
            db.close()
    with contextlib.suppress(OSError):
        away.rename(file)


def remove(folder: Path) -> None:
    """Remove the journal from a directory that this process has locked. The directory stays for the next node.

    A crash during removal leaves either the whole journal or nothing that a node would read.

    Raises:
        OSError: The files cannot be removed.
    """
    gone = folder / GONE
    (folder / DATABASE).rename(gone)
    sync_directory(folder)
    for name in (f"{DATABASE}-wal", f"{DATABASE}-shm", GONE):
        (folder / name).unlink(missing_ok=True)
