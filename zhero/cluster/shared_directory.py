"""Registration files beside the journals, for processes that share a data directory but no runtime directory.

    <data directory>/<node id>.<scope>.node      mode 0600

A systemd service with `PrivateTmp=true` is such a process. Unlike a runtime directory, a data directory outlives a
reboot, gets copied, and can be mounted in several containers. A file therefore counts only while its node holds a lock
on it, and only for processes in the same *scope*, in which the node's endpoint is valid.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
from hashlib import blake2b
from pathlib import Path

from ..core.schema.ids import NodeId
from .directory import Directory, NodeEntry, entry_files
from .files import private_opener, try_lock

SUFFIX = ".node"


class SharedDirectory(Directory):
    """The registration files of one cluster's nodes in a data directory. This class never creates that directory."""

    def __init__(self, data_dir: Path, cluster: str) -> None:
        super().__init__(data_dir, cluster)
        self.path = data_dir
        self._cluster = cluster
        self._held: int | None = None  # the descriptor that locks this node's file

    def _write(self, file: Path, text: str) -> None:
        for other in entry_files(self.path, SUFFIX):
            with contextlib.suppress(OSError):
                if not _is_locked(other):  # Its node was killed, or the file was copied with the directory.
                    other.unlink()
        temporary = file.with_name(f"{file.name}.new")
        temporary.unlink(missing_ok=True)
        descriptor = private_opener(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            if os.fstat(descriptor).st_mode & 0o077:  # The text has a secret, and some file systems ignore modes.
                raise PermissionError(0, "the file system cannot keep the file private")
            with open(descriptor, "w", encoding="utf-8", closefd=False) as stream:
                stream.write(text)
            try_lock(descriptor)
            os.replace(temporary, file)
        except OSError:
            os.close(descriptor)
            temporary.unlink(missing_ok=True)
            raise
        self.unlock()
        self._held = descriptor

    def has(self, entry: NodeEntry) -> bool:
        # A file that was restored from a copy is not the one that this node has locked.
        try:
            return self._held is not None and os.path.samestat(os.fstat(self._held), self._file(entry.node).lstat())
        except OSError:
            return False

    def unlock(self) -> None:
        """Release the lock on this node's file, after which other processes ignore the file."""
        if self._held is not None:
            os.close(self._held)
            self._held = None

    def _file(self, node: NodeId) -> Path:
        return self.path / f"{node.hex()}{self._suffix()}"

    def _files(self) -> list[Path]:
        files: list[Path] = []
        for file in entry_files(self.path, self._suffix()):
            with contextlib.suppress(OSError):
                if _is_locked(file):
                    files.append(file)
        return files

    def _suffix(self) -> str:
        try:
            network = os.readlink("/proc/self/ns/net")
        except OSError:
            network = ""
        scope = repr((self._cluster, socket.gethostname(), network)).encode()
        return f".{blake2b(scope, digest_size=4).hexdigest()}{SUFFIX}"


def _is_locked(file: Path) -> bool:
    """Return whether a running node has locked the file.

    Raises:
        OSError: The file is gone, or is not a private file of this user. Others may be able to write to its directory.
    """
    descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        file_stat = os.fstat(descriptor)
        if not stat.S_ISREG(file_stat.st_mode) or file_stat.st_uid != os.geteuid() or file_stat.st_mode & 0o022:
            raise PermissionError(file)
        return not try_lock(descriptor, is_shared=True)
    finally:
        os.close(descriptor)
