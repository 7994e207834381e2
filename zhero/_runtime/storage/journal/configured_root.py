"""A data directory that the user has given as a path. Unlike the default one, not every node of the host uses it."""

import contextlib
import os
import time
from pathlib import Path

from zhero._model.schema.ids import NodeId
from zhero._system.errors import DataDirInvalid, DataDirLocked
from zhero._system.os.files import sync_directory

from ...discovery.files import write_atomically
from ...discovery.shared_directory import SharedDirectory
from .data_dir import (
    ANCHOR_FILE,
    DATABASE_FILE,
    INTAKE_DIR,
    LOCATION_FILE,
    PAYLOADS_DIR,
    RENAMED_DATABASE_FILE,
    SHM_FILE,
    WAL_FILE,
    DataDir,
    count_slots,
    has_journal,
    is_in_use,
    refuse_world_writable,
    rename_to_slot,
)
from .incomplete import MARKER_FILE
from .reserve import RESERVE_FILE

CLUSTER_FILE = "cluster"
PEERS_FILE = "other-directories"
"""An empty file that marks a directory whose nodes have had a peer with another data directory."""
MOVING_DIR = "moving"
"""The directory in which the files of a single journal are collected, so that they become a slot in one step."""
LOCK_TIMEOUT_S = 2.0
LOCK_POLL_S = 0.02
_JOURNAL_FILES = (PAYLOADS_DIR, INTAKE_DIR, MARKER_FILE, RESERVE_FILE, WAL_FILE, SHM_FILE)


def prepare_root(root: Path, cluster: str) -> None:
    """Check that the nodes of a cluster may use `root`, and move a journal that is directly in it to a slot.

    This function blocks.

    Raises:
        DataDirLocked: The nodes of another cluster, or a node of zhero 0.5.0, are using the directory.
        DataDirInvalid: The directory cannot be used.
    """
    try:
        if root.is_dir():
            refuse_world_writable(root)
            _refuse_other_cluster(root, cluster)
            _move_single_journal(root)
    except OSError as error:
        raise DataDirInvalid(f"can't use {root} for the journal: {error.strerror or error}") from error


def record_cluster(root: Path, cluster: str) -> None:
    with contextlib.suppress(OSError):  # The disk may be full.
        if _recorded_cluster(root) != cluster:
            write_atomically(root / CLUSTER_FILE, cluster)


def record_peer(root: Path, cluster: str, node: NodeId) -> None:
    """Mark `root` if this member, which has a journal, is not registered there."""
    with contextlib.suppress(OSError):  # The disk may be full.
        marker = root / PEERS_FILE
        if not marker.exists() and all(entry.node != node for entry in SharedDirectory(root, cluster).entries()):
            marker.touch(0o600)


def has_all_peers(root: Path) -> bool:
    """Return whether `root` has the journals of all peers, so that a node whose journal is not there cannot return."""
    # A single journal may be from zhero 0.5.0, which has left no mark.
    return count_slots(root) > 1 and not os.path.exists(root / PEERS_FILE)


def _recorded_cluster(root: Path) -> str:
    file = root / CLUSTER_FILE
    return file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""


def _refuse_other_cluster(root: Path, cluster: str) -> None:
    # The name in a journal cannot be read while its node runs. The two clusters would share an inbox and a history.
    if (name := _recorded_cluster(root)) not in ("", cluster) and is_in_use(root):
        raise DataDirLocked(
            f"{root} is in use by the cluster {name!r}, but this node belongs to {cluster!r}: give each cluster its "
            "own `data_dir`"
        )


def _move_single_journal(root: Path) -> None:
    """Move the journal that zhero 0.5.0 or earlier has kept in `root` itself. The next node finishes after a crash."""
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while has_journal(root) or (root / MOVING_DIR).is_dir():
        try:
            with contextlib.closing(DataDir(root)):
                _move_files(root)
        except DataDirLocked:  # Another worker may be moving it.
            if time.monotonic() >= deadline:
                raise
            time.sleep(LOCK_POLL_S)


def _move_files(root: Path) -> None:
    moving = root / MOVING_DIR
    if has_journal(root):
        moving.mkdir(0o700, exist_ok=True)
        for name in (*_JOURNAL_FILES, RENAMED_DATABASE_FILE, DATABASE_FILE):
            with contextlib.suppress(FileNotFoundError):
                (root / name).rename(moving / name)
        sync_directory(moving)
    if moving.is_dir():
        rename_to_slot(moving, root)
    for name in (LOCATION_FILE, ANCHOR_FILE):
        (root / name).unlink(missing_ok=True)
