"""The search for bytes that must no longer be on disk."""

import contextlib
from pathlib import Path


def files_with(marker: str, *folders: Path) -> list[Path]:
    """Return the files under `folders` that contain `marker`. Running nodes may change them meanwhile."""
    found: list[Path] = []
    for file in [file for folder in folders for file in folder.rglob("*") if file.is_file()]:
        with contextlib.suppress(FileNotFoundError):
            if marker.encode() in file.read_bytes():
                found.append(file)
    return found
