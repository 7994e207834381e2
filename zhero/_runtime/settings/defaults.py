"""The defaults that depend on the host: the folder for journals, and the sizes that suit its memory and its disk."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from zhero._model.schema.limits import MIB, Limits
from zhero._system.os.cgroups import memory_limit_bytes
from zhero._system.os.disks import disk_space

from ..discovery.files import can_create_files_in, warn_about_other_spelling
from ..discovery.project import Project
from .fields import JOURNAL_ROOT


def cluster_root(project: Project, cluster: str) -> Path:
    """Return the directory that holds the numbered journals of a cluster."""
    folder = _journal_root(project) / cluster
    warn_about_other_spelling(folder)
    return folder


def _journal_root(project: Project) -> Path:
    """Return the folder in which the nodes of a project keep their journals.

    The first choice is a folder in the project that is kept when a new release is deployed. If that folder is not
    writable, the systemd or XDG state directory is used. The last choice is the folder of the current release.
    """
    for folder in (project.deployment.root / JOURNAL_ROOT, *state_roots()):
        if can_create_files_in(folder):
            return folder
    return project.folder / JOURNAL_ROOT


def state_roots() -> list[Path]:
    """Return the folders for the journals of projects that are not writable, in order of preference."""
    state_dirs = [
        Path(path)
        for name in ("STATE_DIRECTORY", "XDG_STATE_HOME")
        for path in os.environ.get(name, "").split(":")
        if path
    ]
    user_dir = Path(os.path.expanduser("~"))
    if os.path.isdir(user_dir):
        state_dirs.append(user_dir / ".local" / "state")
    return [path / "zhero" for path in state_dirs if path.is_absolute()]


# --- size defaults ----------------------------------------------------------------------------------------------------
# The defaults that depend on the memory limit of a container or a service, and on the size of the volume.

LOWEST_DEFAULT_BYTES = 32 * MIB
"""The lowest default of `max_bytes`. It leaves room for a job of the default `max_payload`."""
HISTORY_BYTES = 256 * MIB
"""The default of `history_bytes` on a volume of 1 GiB or more."""


def default_history_bytes(data_dir: Path) -> int:
    """Return the default of `history_bytes`, which leaves three quarters of a small volume to the journal."""
    for folder in (data_dir, *data_dir.parents):
        with contextlib.suppress(OSError):  # The directory may not exist yet.
            volume = disk_space(folder)
            return HISTORY_BYTES if volume is None else max(MIB, min(HISTORY_BYTES, volume.total_bytes // 4))
    return HISTORY_BYTES


def default_max_bytes(backups: int) -> int:
    """Return the default of `max_bytes`. With it, the jobs and replicas of two nodes fill half of the memory limit."""
    default_bytes, limit_bytes = Limits().jobs_max_bytes, memory_limit_bytes()
    if limit_bytes is None:
        return default_bytes
    return max(LOWEST_DEFAULT_BYTES, min(default_bytes, limit_bytes // (4 * (1 + backups))))
