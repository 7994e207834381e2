"""The folder in which the nodes of a project keep their journals, if no setting names one."""

from __future__ import annotations

import os
from pathlib import Path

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
