"""The *places* of a cluster on one host: file locks that limit how many of the host's processes are members.

    <runtime directory>/<cluster>/place-<number>.lock

The operating system frees the place of a process that is killed.
"""

from __future__ import annotations

import os

from ..errors import RuntimeDirInvalid
from .directory import RUNTIME_DIR_HINT
from .discovery import LocalDiscovery
from .files import private_opener, try_lock, unlock_and_close


class Places:
    """The first `count` places of a host, of which this object holds at most one."""

    def __init__(self, discovery: LocalDiscovery, count: int) -> None:
        self._discovery = discovery
        self._count = count
        self._descriptor: int | None = None

    def take(self) -> bool:
        """Take a free place, and return whether there was one.

        Raises:
            RuntimeDirInvalid: The files cannot be created or locked.
        """
        assert self._descriptor is None
        if not self._count:
            return False
        # Found anew each time, because the system may have cleaned up the directory.
        folder = self._discovery.common_folder()
        for number in range(self._count):
            try:
                self._descriptor = private_opener(folder / f"place-{number}.lock", os.O_RDWR | os.O_CREAT)
                if try_lock(self._descriptor):
                    return True
            except OSError as error:
                self.close()
                raise RuntimeDirInvalid(
                    f"can't lock a file in {folder}: {error.strerror}; {RUNTIME_DIR_HINT}"
                ) from error
            self.close()
        return False

    def release(self) -> None:
        """Free the place, if this object holds one."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            unlock_and_close(descriptor)

    def close(self) -> None:
        """Close the file without unlocking it. In a forked child, the parent keeps its place."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)
