"""What a scrub does with the journals that were moved aside, to `replaced-...` or `damaged-...`.

Single jobs cannot be removed from such a journal. It is deleted only if it is known to have no job's only copy.
"""

import contextlib
import shutil
import sqlite3
from pathlib import Path

from zhero._model.schema.ids import NodeId
from zhero._system.os.files import sync_directory

from .data_dir import DATABASE_FILE, INTAKE_DIR, PAYLOADS_DIR
from .database import QUARANTINE_PREFIX
from .location import REPLACED_PREFIX
from .orphans import close_unchanged


def remove_outdated_journals(folder: Path, node: NodeId) -> list[Path]:
    """Delete the earlier journals of `node`, whose synced journal is in `folder`. Return the others that remain.

    Raises:
        OSError: A journal cannot be deleted.
    """
    for replaced in folder.glob(f"{REPLACED_PREFIX}*"):
        if _node_of(replaced / DATABASE_FILE) == node:
            for name in (PAYLOADS_DIR, INTAKE_DIR, ""):  # The database goes last, because it identifies the journal.
                with contextlib.suppress(FileNotFoundError):
                    shutil.rmtree(replaced / name)
            sync_directory(folder)
    return sorted([*folder.glob(f"{REPLACED_PREFIX}*"), *folder.glob(f"{QUARANTINE_PREFIX}*")])


def _node_of(file: Path) -> object:
    if not file.exists():
        return None
    try:
        db = sqlite3.connect(file, isolation_level=None)
        try:
            db.execute("PRAGMA locking_mode = EXCLUSIVE")  # so that the WAL index needs no file
            return next((body for (body,) in db.execute("SELECT body FROM meta WHERE key = 'node'")), None)
        finally:
            close_unchanged(db)
    except sqlite3.Error:
        return None
