"""Reading the journals of stopped nodes, without changing or creating any file in their directories."""

from __future__ import annotations

import contextlib
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Generator, Iterable
from pathlib import Path

from zhero._core.journal.intake import salvage_records
from zhero._model.codec.encodings import WireError
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import JournalContents, consistent_subset
from zhero._system.errors import DataDirInvalid, DataDirLocked
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.locks import try_lock

from .data_dir import DATABASE_FILE, LOCK_FILE, RENAMED_DATABASE_FILE, WAL_FILE
from .database import QUARANTINE_PREFIX
from .payload_files import PayloadFiles
from .tables import Tables, is_damage, is_unsupported


@dataclass(slots=True)
class StoredJournal:
    """The journal of one node.

    Attributes:
        cluster: The name of the cluster; empty if it is unreadable.
        damage: Descriptions of the damage. If there is any, `contents` has only what could still be read.
    """

    folder: Path
    node: NodeId
    cluster: str
    contents: JournalContents
    damage: list[str]


def find_journals(roots: Iterable[Path]) -> list[Path]:
    """Return the directories in or below `roots` that have a journal.

    Raises:
        DataDirInvalid: One of `roots` has no journal, or a directory cannot be read.
    """

    def refuse(error: OSError) -> None:
        if Path(error.filename).name != "lost+found":  # Only root may read this directory of a volume.
            raise DataDirInvalid(f"can't read {error.filename}: {error.strerror}")

    folders: dict[Path, None] = {}
    for root in roots:
        found: list[Path] = []
        for folder, children, files in os.walk(root, onerror=refuse):
            children[:] = sorted(name for name in children if not name.startswith(QUARANTINE_PREFIX))
            if DATABASE_FILE in files or RENAMED_DATABASE_FILE in files:
                found.append(Path(folder).resolve())
        if not found:
            raise DataDirInvalid(f"there is no journal ({DATABASE_FILE}) in or below {root}")
        folders.update(dict.fromkeys(found))
    return list(folders)


def read_journal(folder: Path) -> StoredJournal:
    """Read the journal in `folder`.

    Raises:
        DataDirLocked: A node is using the journal.
        DataDirInvalid: The journal cannot be read, or has a newer format.
    """
    # SQLite writes to a database even to read it, if a crash has left a write-ahead log. So read a private copy.
    try:
        with tempfile.TemporaryDirectory(prefix="zhero-journal-") as scratch:
            copy = Path(scratch, DATABASE_FILE)
            with _locked(folder):
                is_renamed = not (folder / DATABASE_FILE).exists()
                shutil.copyfile(folder / (RENAMED_DATABASE_FILE if is_renamed else DATABASE_FILE), copy)
                if (folder / WAL_FILE).exists():
                    shutil.copyfile(folder / WAL_FILE, copy.with_name(WAL_FILE))
                journal = _read_copy(folder, copy)
    except (sqlite3.Error, OSError, WireError) as error:
        raise DataDirInvalid(f"can't read the journal in {folder}: {error}") from error
    if journal.damage:
        salvage_records(journal.contents)
        for segment in journal.contents.segments:
            segment.contents, segment.is_damaged = consistent_subset(segment.contents), True
    return journal


@contextlib.contextmanager
def _locked(folder: Path) -> Generator[None]:
    if not (folder / LOCK_FILE).exists():
        yield
        return
    with (folder / LOCK_FILE).open("rb") as lock:
        if not try_lock(lock.fileno(), is_shared=True):
            raise DataDirLocked(f"a node is using the journal in {folder}: stop it, or leave out --data-dir")
        yield


def _read_copy(folder: Path, file: Path) -> StoredJournal:
    journal = StoredJournal(folder, NodeId(b""), "", JournalContents(), [])
    tables = Tables(journal.damage, PayloadFiles(folder))
    journal.contents.intakes = tables.read_intakes(folder)
    if not tables.check_file(file):
        return journal
    with contextlib.closing(sqlite3.connect(file, isolation_level=None)) as db:
        try:
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
            version, meta = tables.check(db, file)
            if version is None:
                return journal
            if is_unsupported(version):
                raise DataDirInvalid(
                    f"the journal in {folder} has format version {version}: read it with the zhero that wrote it"
                )
            journal.node, journal.cluster = NodeId(meta.get("node", b"")), meta.get("cluster", b"").decode()
            journal.contents = tables.read(db, meta, version, journal.contents.intakes)
        except (sqlite3.Error, WireError, ValueError) as error:
            if isinstance(error, sqlite3.Error) and not is_damage(error):
                raise
            journal.damage.append(str(error))
    return journal
