"""Registration files beside the journals, for processes that share a data directory but no runtime directory.

    <data directory>/<node id>.<scope>.node      mode 0600

A systemd service with `PrivateTmp=true` is such a process. Unlike a runtime directory, a data directory outlives a
reboot, gets copied, and can be mounted in several containers. A file therefore counts only while its node holds a lock
on it, and only for processes in the same *scope*, in which the node's endpoint is valid.
"""

import contextlib
import os
import socket
import stat
from hashlib import blake2b
from pathlib import Path

from zhero._model.schema.ids import NodeId
from zhero._system.os.files import OTHERS_ACCESS, OTHERS_WRITE, is_open_to, open_untrusted, private_opener, user_id
from zhero._system.os.identity import namespace
from zhero._system.os.locks import open_lock_file, try_lock

from .directory import Directory, NodeEntry, entry_files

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
        descriptor = None
        try:
            with open(temporary, "x", encoding="utf-8", opener=private_opener) as stream:
                # The text has a secret, and some file systems ignore modes.
                if is_open_to(os.fstat(stream.fileno()), OTHERS_ACCESS):
                    raise PermissionError(0, "the file system cannot keep the file private")
                stream.write(text)
            descriptor = open_lock_file(temporary)
            try_lock(descriptor)
            os.replace(temporary, file)
        except OSError:
            if descriptor is not None:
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
        # If the namespace is unknown, only the host name distinguishes containers.
        scope = repr((self._cluster, socket.gethostname(), namespace("net") or "")).encode()
        return f".{blake2b(scope, digest_size=4).hexdigest()}{SUFFIX}"


def _is_locked(file: Path) -> bool:
    """Return whether a running node has locked the file.

    Raises:
        OSError: The file is gone, or is not a private file of this user. Others may be able to write to its directory.
    """
    descriptor = open_untrusted(file)
    try:
        file_stat = os.fstat(descriptor)
        if not stat.S_ISREG(file_stat.st_mode) or file_stat.st_uid != user_id() or is_open_to(file_stat, OTHERS_WRITE):
            raise PermissionError(file)
        return not try_lock(descriptor, is_shared=True)
    finally:
        os.close(descriptor)
