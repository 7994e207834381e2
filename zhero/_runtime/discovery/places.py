"""The *places* of a cluster on one host: file locks that limit how many of the host's processes are members.

    <runtime directory>/<cluster>/place-<number>.lock

The operating system frees the place of a process that is killed.

A host has one *spare* place for deploys. A server may stop an old worker only after the new one has started, while the
new one needs a member that has its tasks. The holder of the spare place gets the next regular one.
"""

import os

from zhero._system.errors import RuntimeDirInvalid
from zhero._system.os.locks import open_lock_file, try_lock, unlock_and_close

from .directory import RUNTIME_DIR_HINT
from .discovery import LocalDiscovery

_SPARE = "spare"


class Places:
    """The first `count` places of a host and its spare place. This object holds at most one of them.

    If `count` is None, a place is always free, and no file is locked.

    Its methods raise `RuntimeDirInvalid` if the files cannot be created or locked.

    Attributes:
        has_spare: Whether this object holds the spare place.
    """

    def __init__(self, discovery: LocalDiscovery, count: int | None) -> None:
        self.has_spare = False
        self._discovery = discovery
        self._count = count
        self._descriptor: int | None = None

    def take(self, *, may_use_spare: bool = False) -> bool:
        """Take a free place, and return whether there was one."""
        assert self._descriptor is None
        if not self._count:
            return self._count is None
        # A shared lock, so that processes that look at the same time do not take each other for the holder.
        if (spare := self._lock(_SPARE, is_shared=True)) is None:
            return False
        unlock_and_close(spare)
        self._descriptor = self._lock_regular()
        if self._descriptor is None and may_use_spare:
            self._descriptor = self._lock(_SPARE)
            self.has_spare = self._descriptor is not None
        return self._descriptor is not None

    def leave_spare(self) -> None:
        """Exchange the spare place for a regular one, if one is free."""
        if self.has_spare and (descriptor := self._lock_regular()) is not None:
            self.release()
            self._descriptor = descriptor

    def release(self) -> None:
        """Free the place, if this object holds one."""
        descriptor, self._descriptor, self.has_spare = self._descriptor, None, False
        if descriptor is not None:
            unlock_and_close(descriptor)

    def close_in_child(self) -> None:
        """Close the file without unlocking it, so that the parent of a forked child keeps its place."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def _lock_regular(self) -> int | None:
        descriptors = (self._lock(str(number)) for number in range(self._count or 0))
        return next((descriptor for descriptor in descriptors if descriptor is not None), None)

    def _lock(self, name: str, *, is_shared: bool = False) -> int | None:
        """Return the descriptor of a place's locked file, or None if another process holds the place."""
        # Found anew each time, because the system may have cleaned up the directory.
        file = self._discovery.common_folder() / f"place-{name}.lock"
        is_locked = False
        try:
            descriptor = open_lock_file(file)
            try:
                is_locked = try_lock(descriptor, is_shared=is_shared)
            finally:
                if not is_locked:
                    os.close(descriptor)
        except OSError as error:
            raise RuntimeDirInvalid(f"can't lock {file}: {error.strerror}; {RUNTIME_DIR_HINT}") from error
        return descriptor if is_locked else None
