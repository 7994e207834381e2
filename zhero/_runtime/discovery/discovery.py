"""Discovery of nodes on this host, through registration files (entries) in several runtime directories.

A user's processes can have different default directories (see `directory.runtime_dirs`). This module therefore writes
the registration files and the user's secret key to all of the directories. An unusable directory is skipped as long as
another directory works. Processes that have no runtime directory in common meet in their data directory (see
`shared_directory.py`).

The system can delete a directory at logout or when it cleans up temporary files. Running nodes then recreate the
directory. They restore the key first, because a process that finds no key would generate a different key.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from zhero._model.schema.ids import NodeId
from zhero._system.errors import RuntimeDirInvalid
from zhero._system.os.files import user_id
from zhero._system.os.locks import open_directory_lock, open_lock_file

from .directory import Directory, NodeEntry, ensure_runtime_dir, list_clusters, runtime_dirs
from .secrets import PREFIX, SECRETS_MAX_COUNT, Secret, decode_key, keys_of, own_secret, refresh_key_file
from .shared_directory import SharedDirectory

LOCK_FILE = ".starting"


class LocalDiscovery:
    """Finds the nodes of one cluster on this host. Each node registers itself in the runtime directories.

    Args:
        runtime_dir: The only runtime directory to use, or None for the user's default directories.
        data_dir: The directory with the cluster's journals, in which nodes also register if it exists.
    """

    def __init__(self, cluster: str, runtime_dir: Path | None, data_dir: Path | None = None) -> None:
        self.cluster = cluster
        self._runtime_dir = runtime_dir
        self._directories: dict[Path, Directory] = {}
        # An entry has a secret, so it goes to the data directory only if its privacy can be checked.
        self._shared = None if data_dir is None or user_id() is None else SharedDirectory(data_dir, cluster)
        self._announced: NodeEntry | None = None
        self._secret: Secret | None = None

    @property
    def paths(self) -> tuple[Path, ...]:
        """The runtime directories, whether or not they exist."""
        return runtime_dirs(self._runtime_dir)

    def own_secret(self) -> Secret:
        """Return the secrets of this user's nodes on this host, starting with the one that a node must listen with.

        These are the secrets in the runtime directories, and those of the registered nodes. A secret that a registered
        node uses comes first. A runtime directory that lacks a secret gets one.

        Raises:
            RuntimeDirInvalid: No directory can be used.
        """
        own = own_secret(*self._for_each_directory(ensure_runtime_dir)).texts
        entries = self.entries()
        marks_in_use = {entry.key for entry in entries}

        def by_use(texts: Iterable[str]) -> tuple[str, ...]:
            return tuple(sorted(texts, key=lambda text: keys_of(text, self.cluster).mark not in marks_in_use))

        self._secret = Secret(by_use(own))
        offered = dict.fromkeys(entry.secret for entry in entries if entry.secret not in own)
        others = [text for text in offered if decode_key(text, PREFIX) is not None][:SECRETS_MAX_COUNT]
        texts = by_use([*own, *others])
        if others:  # A joining node tries each secret, and the other nodes would log the unused ones as wrong.
            texts = tuple(text for text in texts if keys_of(text, self.cluster).mark in marks_in_use) or own
        return Secret(texts)

    def announce(self, entry: NodeEntry) -> None:
        """Register this node by writing its entry file to every runtime directory, and to the data directory.

        Raises:
            RuntimeDirInvalid: No directory can be used.
        """
        self._announced = entry
        self._announce_in_data_dir(entry)
        self._for_each_directory(lambda path: self._directory(ensure_runtime_dir(path)).announce(entry))

    def restore(self) -> None:
        """Recreate the secret key file and this node's registration file in each runtime directory that has lost them.

        Raises:
            RuntimeDirInvalid: Every directory is unusable, or contains a key that differs from this node's key.
        """

        def restore_in(path: Path) -> None:
            ensure_runtime_dir(path)
            if self._secret is not None:
                refresh_key_file(path, self._secret)
            if self._announced is not None and not self._directory(path).has(self._announced):
                self._directory(path).announce(self._announced)

        if self._announced is not None and self._shared is not None and not self._shared.has(self._announced):
            self._announce_in_data_dir(self._announced)
        self._for_each_directory(restore_in)

    def _announce_in_data_dir(self, entry: NodeEntry) -> None:
        if self._shared is not None:
            # The directory may be missing or full. The journal reports that, and `restore` tries again.
            with contextlib.suppress(RuntimeDirInvalid):
                self._shared.announce(entry)

    def open_lock_files(self) -> Iterator[int]:
        """Open the files that nodes lock while they start. The caller must close the yielded descriptors."""
        # A file that cannot be opened is skipped, because the node can start without the lock.
        for path in reversed(self.paths):
            try:
                descriptor = open_lock_file(ensure_runtime_dir(path) / LOCK_FILE)
            except RuntimeDirInvalid, OSError:
                continue
            yield descriptor
            break
        if self._shared is not None:
            try:
                descriptor = open_directory_lock(self._shared.path)
            except OSError:
                return
            yield descriptor

    def common_folder(self) -> Path:
        """Create and return the cluster's folder in the runtime directory that most of the user's processes find.

        Raises:
            RuntimeDirInvalid: No directory can be used.
        """
        roots = self._for_each_directory(ensure_runtime_dir)
        return ensure_runtime_dir(self._directory(roots[-1]).path)

    def withdraw(self) -> None:
        """Remove this node's registration files from the runtime directories, ignoring any errors."""
        if self._announced is not None:
            # A failure is harmless, because other nodes also remove the files of stopped nodes.
            with contextlib.suppress(RuntimeDirInvalid):
                self.remove_stale(self._announced)
            self._announced = None
        if self._shared is not None:
            self._shared.unlock()

    def entries(self) -> list[NodeEntry]:
        """Return the latest registration of each node on this host, oldest node first. Dead nodes are included."""
        latest: dict[NodeId, NodeEntry] = {}
        for directory in self._all_directories():
            for entry in directory.entries():
                if entry.node not in latest or latest[entry.node].boot < entry.boot:
                    latest[entry.node] = entry
        return sorted(latest.values(), key=lambda entry: (entry.started_at_ms, entry.node))

    def unreadable(self) -> list[Path]:
        return [file for path in self.paths for file in self._directory(path).unreadable()]

    def remove_stale(self, entry: NodeEntry) -> None:
        """Remove the registration files of a stopped node, unless the node has restarted and rewritten them."""
        for directory in self._all_directories():
            directory.remove_stale(entry)

    def list_clusters(self) -> list[str]:
        """Return the sorted names of all clusters in which this user has registered nodes on this host."""
        return sorted({name for path in self.paths for name in list_clusters(path)})

    def _all_directories(self) -> list[Directory]:
        return [*map(self._directory, self.paths), *([self._shared] if self._shared else [])]

    def _directory(self, path: Path) -> Directory:
        if path not in self._directories:
            self._directories[path] = Directory(path, self.cluster)
        return self._directories[path]

    def _for_each_directory(self, action: Callable[[Path], object]) -> list[Path]:
        """Call the function `action` with each runtime directory, and return the directories where it succeeded.

        Raises:
            RuntimeDirInvalid: The function failed for every directory. The error from the first directory is raised.
        """
        succeeded: list[Path] = []
        errors: list[RuntimeDirInvalid] = []
        for path in self.paths:
            try:
                action(path)
                succeeded.append(path)
            except RuntimeDirInvalid as error:
                errors.append(error)
        if not succeeded:
            raise errors[0]
        return succeeded
