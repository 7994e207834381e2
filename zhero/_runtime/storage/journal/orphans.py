"""Inspect and remove orphaned journals, which no running node uses.

The caller must first lock the journal's directory with `DataDir`. Inspection does not modify any file.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Collection, Iterator
from functools import lru_cache
from pathlib import Path

from zhero._core.engine.recovery import rebuild_shard
from zhero._core.journal.intake import unread_records
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import JournalContents
from zhero._model.schema.limits import Limits
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.files import sync_directory

from .data_dir import (
    DATABASE_FILE,
    PAYLOADS_DIR,
    RENAMED_DATABASE_FILE,
    SHM_FILE,
    WAL_FILE,
    last_writes,
    unlocked_slots,
)
from .file_store import payload_bytes
from .intake_files import remove_intakes
from .payload_files import PayloadFiles
from .tables import Tables, is_unsupported

INSPECT_MAX_BYTES = 32 * 1024 * 1024
"""The most that an inspection decodes of an orphaned journal. A larger journal is assumed to contain jobs."""
REPLICA_MAX_BYTES = 1024 * 1024
"""Size above which an inspection skips a replica, and assumes that it has jobs.

A node that stops gracefully leaves its replicas behind, and decoding one takes more memory than its primary needs.
"""
BLANK_MAX_BYTES = 1024 * 1024
"""Size above which a journal cannot be blank, so that a starting node need not read it twice."""
DELETED_DATABASE_FILE = f"{DATABASE_FILE}.gone"
"""The temporary name of the database while it is being removed."""


@dataclass(frozen=True, slots=True)
class JournalSummary:
    """A summary of the contents of a journal that no running node uses.

    Attributes:
        jobs: The number of jobs, including failed jobs, that the journal's node stored as the primary. None means that
            the journal was too large or too damaged to count them.
        replica_sources: The other nodes of whose jobs the journal has backup copies.
        has_retained_state: Whether the journal has schedules, or any record of the jobs that have finished.
        node: The id of the journal's node, if the journal could be read.
        is_blank: Whether the journal has no state, and its node has never been a member of a cluster.
    """

    jobs: int | None
    replica_sources: frozenset[NodeId] = frozenset()
    has_retained_state: bool = False
    node: NodeId | None = None
    is_blank: bool = False

    def is_needed(self, alive: Collection[NodeId]) -> bool:
        """Return whether the journal may have the only copy of a job. Replicas of the `alive` nodes do not count."""
        return self.jobs != 0 or not self.replica_sources <= set(alive)


def unused_journals(root: Path, alive: Collection[NodeId]) -> Iterator[tuple[Path, int | None]]:
    """Yield each unlocked journal under `root` that may have the only copy of a job, with `JournalSummary.jobs`."""
    for folder in unlocked_slots(root):
        if (journal := _summarize(folder, last_writes(folder))).is_needed(alive):
            yield folder, journal.jobs


# The callers poll. Reading a journal each time would load the process, and keep a starting node from locking it.
@lru_cache(maxsize=256)
def _summarize(folder: Path, version: object) -> JournalSummary:
    return inspect_journal(folder)


def is_blank_journal(folder: Path) -> bool:
    """Return `JournalSummary.is_blank` for a directory that this process has locked."""
    return sum(size for _, size in last_writes(folder)) <= BLANK_MAX_BYTES and inspect_journal(folder).is_blank


def inspect_journal(folder: Path) -> JournalSummary:
    """Summarize the journal in a directory that this process has locked."""
    file, damage = folder / DATABASE_FILE, list[str]()
    tables = Tables(damage, PayloadFiles(folder))
    try:
        if (folder / RENAMED_DATABASE_FILE).exists() and not file.exists():
            (folder / RENAMED_DATABASE_FILE).rename(file)
        files_bytes = payload_bytes(folder)
        if files_bytes > INSPECT_MAX_BYTES or not tables.check_file(file):
            return JournalSummary(None)
        db = sqlite3.connect(file, isolation_level=None)
    except sqlite3.Error, OSError:
        return JournalSummary(None)
    try:
        db.execute("PRAGMA locking_mode = EXCLUSIVE")  # so that the WAL index needs no file
        return _inspect_database(db, file, tables, damage, INSPECT_MAX_BYTES - files_bytes)
    except Exception:  # the file may contain anything
        return JournalSummary(None)
    finally:
        # A normal close would checkpoint the WAL into the database, and so hide any damage in the WAL.
        close_unchanged(db)


def _inspect_database(
    db: sqlite3.Connection, file: Path, tables: Tables, damage: list[str], max_bytes: int
) -> JournalSummary:
    """Summarize an open journal, unless that means reading more than `max_bytes`. `tables` adds to `damage`."""
    version, meta = tables.check(db, file)
    if version is None:
        return JournalSummary(None if damage else 0, is_blank=not damage)
    if is_unsupported(version):
        return JournalSummary(None)
    sizes = tables.segment_bytes(db)
    skipped = {key: shard_id for key, shard_id in tables.replicas(db).items() if sizes[key] > REPLICA_MAX_BYTES}
    if sum(size for key, size in sizes.items() if key not in skipped) > max_bytes:
        return JournalSummary(None)
    contents = tables.read(db, meta, version, tables.read_intakes(file.parent), skipped)
    jobs, replica_sources, has_retained_state = _count_contents(contents)
    replica_sources.update(shard_id.primary.node for shard_id in skipped.values())
    node = NodeId(meta.get("node", b""))
    was_member = "noted" in meta  # This key stores the `ClusterMetadata`.
    is_blank = not any((damage, jobs, replica_sources, has_retained_state, was_member))
    return JournalSummary(None if damage else jobs, frozenset(replica_sources), has_retained_state, node, is_blank)


def _count_contents(contents: JournalContents) -> tuple[int, set[NodeId], bool]:
    """Return the `jobs`, `replica_sources` and `has_retained_state` of a `JournalSummary`."""
    jobs, replica_sources, has_retained_state = 0, set[NodeId](), False
    for segment in contents.segments:
        shard = rebuild_shard(segment, Limits())
        count = len(shard) + len(shard.dead) + sum([len(put.jobs) for put in unread_records(contents, segment)])
        if not segment.is_replica:
            jobs += count
            # The record of merged logs ends the hold on an outdated replica of this shard.
            has_finished = not count and any(shard.lineage.known.values())
            has_retained_state |= bool(shard.schedules or len(shard.results) or has_finished)
        elif count:
            replica_sources.add(segment.shard_id.primary.node)
    return jobs, replica_sources, has_retained_state


def close_unchanged(db: sqlite3.Connection) -> None:
    """Close a SQLite database without modifying the database file or its write-ahead log."""
    with contextlib.suppress(sqlite3.Error):
        db.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
        db.close()


def remove_journal(folder: Path) -> None:
    """Remove the journal from a directory that this process has locked. The directory stays for the next node.

    A crash during removal leaves either the whole journal or nothing that a node would read.

    Raises:
        OSError: The files cannot be removed.
    """
    deleted = folder / DELETED_DATABASE_FILE
    (folder / DATABASE_FILE).rename(deleted)
    sync_directory(folder)
    for name in (WAL_FILE, SHM_FILE, DELETED_DATABASE_FILE):
        (folder / name).unlink(missing_ok=True)
    remove_intakes(folder)
    with contextlib.suppress(OSError):  # the next node removes what is left
        for file in (folder / PAYLOADS_DIR).iterdir():
            file.unlink()
        (folder / PAYLOADS_DIR).rmdir()
