"""Local discovery: keep a cluster's node entries and the user's key the same in all runtime directories.

There are several directories, because a user's processes do not all know the same ones (see `directory.runtime_dirs`).
A directory can disappear at logout or when temporary files are cleaned. Running nodes then restore it, starting with
the key so that no other process generates a new one. An unusable directory is skipped as long as another one works.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from ..core.schema.values import NodeId
from ..errors import RuntimeDirInvalid
from .directory import Directory, Entry, clusters, make_place, meeting_places
from .secrets import Secret, keep_key, keys_of, own_secret

LOCK_FILE = ".starting"


class Meeting:
    """The runtime directories of one cluster, used together.

    Args:
        runtime_dir: The only directory to use, or None for the user's default directories.
    """

    def __init__(self, cluster: str, runtime_dir: Path | None) -> None:
        self.cluster = cluster
        self._runtime_dir = runtime_dir
        self._directories: dict[Path, Directory] = {}
        self._shown: Entry | None = None
        self._secret: Secret | None = None

    @property
    def paths(self) -> tuple[Path, ...]:
        """The runtime directories, whether or not they exist."""
        return meeting_places(self._runtime_dir)

    def own_secret(self) -> Secret:
        """Return this user's secret on this host, and store it in every directory that lacks one.

        Processes that did not see each other may have created different keys. All of them are then returned, starting
        with one that an announced node listens with.

        Raises:
            RuntimeDirInvalid: No directory can be used.
        """
        made = self._each(make_place)
        texts = own_secret(*made).texts
        if len(texts) > 1:
            listened = {entry.key for entry in self.entries()}
            texts = tuple(sorted(texts, key=lambda text: keys_of(text, self.cluster).mark not in listened))
        self._secret = Secret(texts)
        return self._secret

    def announce(self, entry: Entry) -> None:
        """Write this node's entry to every directory.

        Raises:
            RuntimeDirInvalid: No directory can be used.
        """
        self._shown = entry
        self._each(lambda path: self._directory(make_place(path)).announce(entry))

    def renew(self) -> None:
        """Recreate the key file and this node's entry wherever they are missing.

        Raises:
            RuntimeDirInvalid: Every directory is unusable or has a different key.
        """

        def renew(path: Path) -> None:
            make_place(path)
            if self._secret is not None:
                keep_key(path, self._secret)
            if self._shown is not None and not self._directory(path).has(self._shown):
                self._directory(path).announce(self._shown)

        self._each(renew)

    def lock(self) -> int:
        """Open the file that nodes lock while they start. The caller must close the returned descriptor.

        Raises:
            RuntimeDirInvalid: No directory can be used.
        """
        made = self._each(make_place)
        try:
            return os.open(made[-1] / LOCK_FILE, os.O_RDWR | os.O_CREAT | getattr(os, "O_CLOEXEC", 0), 0o600)
        except OSError as error:
            raise RuntimeDirInvalid(f"can't write {made[-1] / LOCK_FILE}: {error.strerror}") from error

    def withdraw(self) -> None:
        """Remove this node's entry, if any. Errors are ignored, because other nodes remove stale entries."""
        if self._shown is not None:
            with contextlib.suppress(RuntimeDirInvalid):
                self.remove_stale(self._shown)
            self._shown = None

    def entries(self) -> list[Entry]:
        """Return the latest entry of each node, including dead nodes, oldest first."""
        found: dict[NodeId, Entry] = {}
        for path in self.paths:
            for entry in self._directory(path).entries():
                if entry.node not in found or found[entry.node].boot < entry.boot:
                    found[entry.node] = entry
        return sorted(found.values(), key=lambda it: (it.started_at_ms, it.node))

    def unreadable(self) -> list[Path]:
        """Return the entry files that cannot be read or parsed."""
        return [file for path in self.paths for file in self._directory(path).unreadable()]

    def remove_stale(self, entry: Entry) -> None:
        """Remove the entry of a node that is gone, unless a later start of that node has replaced it."""
        for path in self.paths:
            self._directory(path).remove_stale(entry)

    def others(self) -> list[str]:
        """Return the sorted names of all of this user's clusters that have entries."""
        return sorted({name for path in self.paths for name in clusters(path)})

    def _directory(self, path: Path) -> Directory:
        if path not in self._directories:
            self._directories[path] = Directory(path, self.cluster)
        return self._directories[path]

    def _each(self, act: Callable[[Path], object]) -> list[Path]:
        """Call `action` for each directory, and return the directories for which it succeeded.

        Raises:
            RuntimeDirInvalid: The action failed everywhere. This is the error of the first directory.
        """
        done: list[Path] = []
        errors: list[RuntimeDirInvalid] = []
        for path in self.paths:
            try:
                act(path)
                done.append(path)
            except RuntimeDirInvalid as error:
                errors.append(error)
        if not done:
            raise errors[0]
        return done
