"""The user's standard directories, and directories that are held open."""

import contextlib
import os
import sys
from collections.abc import Callable
from pathlib import Path

from .files import private_opener, sync_open_directory


def user_label() -> str:
    """Return a text that distinguishes this user's files in a common directory."""
    if sys.platform == "win32":
        return os.getlogin()
    return str(os.geteuid())


def standard_directories() -> tuple[str | None, str | None]:
    """Return the usual session directory (`XDG_RUNTIME_DIR`) and temporary directory. They need not exist."""
    if sys.platform == "win32":
        profile = os.environ.get("LOCALAPPDATA")
        return None, os.path.join(profile, "Temp") if profile else None
    return f"/run/user/{os.geteuid()}", "/tmp"


class OpenDirectory:
    """A directory whose files are found even after it was moved or replaced. It stays open while it is referenced.

    Windows cannot open a directory, so the path is used there. It cannot move a directory that has an open file either.

    Raises:
        OSError: The directory cannot be opened.
    """

    _descriptor: int | None = None

    def __init__(self, folder: Path) -> None:
        self._prefix = ""
        if sys.platform == "win32":
            self._prefix = f"{folder}{os.sep}"
        else:
            self._descriptor = os.open(folder, os.O_RDONLY)

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        if self._descriptor is not None:
            with contextlib.suppress(OSError):  # A forked child may have closed it.
                close(self._descriptor)

    def open(self, name: str, flags: int) -> int:
        """Open a file like `private_opener`."""
        if self._descriptor is None:
            return private_opener(self._prefix + name, flags)
        return os.open(name, flags, 0o600, dir_fd=self._descriptor)

    def stat(self, name: str) -> os.stat_result:
        return os.stat(self._prefix + name, dir_fd=self._descriptor)

    def make_directory(self, name: str) -> None:
        os.mkdir(self._prefix + name, 0o700, dir_fd=self._descriptor)

    def rename(self, name: str, target: str) -> None:
        descriptor = self._descriptor
        os.rename(self._prefix + name, self._prefix + target, src_dir_fd=descriptor, dst_dir_fd=descriptor)

    def sync(self) -> None:
        """Sync the entries like `sync_directory`."""
        if self._descriptor is not None:
            sync_open_directory(self._descriptor)

    def remove(self, name: str) -> None:
        os.unlink(self._prefix + name, dir_fd=self._descriptor)
