"""The runtime directory, in which each node registers itself so that the user's other local processes can find it.

    <runtime directory>/<cluster>/<node id>.json      mode 0600, in directories of mode 0700

Discovery through files needs no port, daemon or privilege, and the operating system cleans up the directory. File
permissions control who may join. The directory must be private, because another user could otherwise register false
endpoints. The registered endpoints are valid only in one network namespace, so each container needs its own directory.

A killed node leaves its file behind, so a file does not prove that the node is running. A process that reads a file
probes the endpoint, and removes the file only if the connection is refused. Files are replaced atomically. Unreadable,
oversized and invalid files are skipped, so that they cannot keep a node from starting.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
from dataclasses import asdict, field
from pathlib import Path
from typing import cast

from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import CLUSTER_PATTERN, ENTRIES_MAX_COUNT, ENTRY_MAX_BYTES
from zhero._system.errors import RuntimeDirInvalid
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.directories import standard_directories, user_label
from zhero._system.os.files import OTHERS_ACCESS, has_other_owner, is_open_to, remove

from .files import make_private_directory, privacy_command, warn_about_other_spelling, write_atomically

PORT_MAX = 65_535
SUFFIX = ".json"
ANY_HOST = {"0.0.0.0": "127.0.0.1", "*": "127.0.0.1", "::": "::1"}
"""Maps each wildcard address, such as 0.0.0.0, to the loopback address that a local client connects to."""
RUNTIME_DIR_HINT = "set ZHERO_RUNTIME_DIR to a directory that only you can access"


@dataclass(frozen=True, slots=True)
class NodeEntry:
    """The contents of a node's registration file in the runtime directory. The field names are the JSON keys.

    Attributes:
        boot: The node's boot time, which increases with each start.
        endpoint: The endpoint that the node has bound, such as "tcp://127.0.0.1:40123".
        version: The node's zhero version.
        started_at_ms: The wall clock time of the registration. New nodes contact the earliest nodes first.
        key: The public identifier of the secret that the node listens with (see `secrets.py`), or "" without
            encryption.
        door: An additional endpoint on which the node listens for other hosts, or "".
        secret: The generated secret that the node listens with, or "" if its secret is configured. Processes with
            different runtime directories have generated different secrets, and must agree on one.
        seeds_id: A hash of the node's `join` setting, or "" if it has none.
    """

    node: NodeId
    boot: int
    name: str
    endpoint: str
    pid: int
    version: str
    started_at_ms: int
    key: str = ""
    door: str = ""
    secret: str = field(default="", repr=False)
    seeds_id: str = ""


def runtime_dirs(override: str | Path | None = None) -> tuple[Path, ...]:
    """Return the directories in which this user's nodes on this host register themselves. Create no directory.

    Args:
        override: A directory to use instead of the default directories. If None, `ZHERO_RUNTIME_DIR` is used if it is
            set.
    """
    chosen = override or os.environ.get("ZHERO_RUNTIME_DIR")
    if chosen:
        return (Path(chosen).expanduser().absolute(),)
    # There are several default directories, because a user's processes can have different environments, and because
    # `$XDG_RUNTIME_DIR` is deleted at the last logout. All of the user's processes usually find the last directory.
    # The standard ones are always included, so that a process without `XDG_RUNTIME_DIR` or `TMPDIR` finds the nodes.
    standard_session, standard_temp = standard_directories()
    sessions = os.environ.get("XDG_RUNTIME_DIR"), standard_session
    own = [Path(directory) / "zhero" for directory in sessions if directory and _is_own(directory)]
    temps = [Path(directory) for directory in (_temp_dir(), standard_temp) if directory and os.path.isdir(directory)]
    return tuple(dict.fromkeys([*own, *(folder / f"zhero-{user_label()}" for folder in temps)]))


def ensure_runtime_dir(path: Path) -> Path:
    """Create a runtime directory if needed, check that it is private to this user, and return it.

    Raises:
        RuntimeDirInvalid: The directory cannot be created or written, or is not private.
    """
    try:
        make_private_directory(path.parent, parents=True)
        _make_private(path)
    except OSError as error:
        raise RuntimeDirInvalid(
            f"can't create the runtime directory {path}: {error.strerror}; {RUNTIME_DIR_HINT}"
        ) from error
    return path


def parse_endpoint(endpoint: str) -> tuple[str, int] | None:
    """Split "tcp://host:port" into host (without IPv6 brackets) and port. Return None if it is invalid."""
    match = re.fullmatch(r"tcp://(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]+|\*)):([0-9]{1,5})", endpoint)
    if match is None or int(match[3]) > PORT_MAX:
        return None
    return match[1] or match[2], int(match[3])


def split_endpoint(endpoint: str | None) -> tuple[str, int]:
    """Return an endpoint's host and port, or "" and 0 if the endpoint is missing or invalid."""
    return parse_endpoint(endpoint or "") or ("", 0)


def format_endpoint(host: str, port: int) -> str:
    """Return "tcp://host:port", with brackets around an IPv6 host."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def connectable_endpoint(endpoint: str) -> str:
    """Return the endpoint with a wildcard host, such as 0.0.0.0, replaced by the loopback address."""
    host, port = split_endpoint(endpoint)
    return format_endpoint(ANY_HOST.get(host, host), port)


def list_clusters(root: Path) -> list[str]:
    """Return the sorted names of the clusters that have registered nodes in a runtime directory."""
    try:
        names = sorted(os.listdir(root))
    except OSError:
        return []
    return [name for name in names if re.fullmatch(CLUSTER_PATTERN, name) and entry_files(root / name)]


class Directory:
    """The registration files (entries) of one cluster's nodes in the runtime directory `root`."""

    def __init__(self, root: Path, cluster: str) -> None:
        if not re.fullmatch(CLUSTER_PATTERN, cluster):
            raise ValueError(f"invalid cluster name: {cluster!r}")
        self.path = root / cluster
        warn_about_other_spelling(self.path)
        # File -> version and entry at the last read.
        self._cache: dict[Path, tuple[tuple[int, ...], NodeEntry | None]] = {}

    def announce(self, entry: NodeEntry) -> None:
        """Write or update the file that registers a node in this directory.

        Raises:
            RuntimeDirInvalid: The entry cannot be written.
        """
        file = self._file(entry.node)
        try:
            self._write(file, json.dumps({**asdict(entry), "node": entry.node.hex()}))
        except OSError as error:
            raise RuntimeDirInvalid(f"can't write {file}: {error.strerror}; {RUNTIME_DIR_HINT}") from error

    def has(self, entry: NodeEntry) -> bool:
        """Return whether the node's registration file still exists."""
        # The system may have deleted the file while cleaning up temporary directories.
        return os.path.lexists(self._file(entry.node))

    def entries(self) -> list[NodeEntry]:
        """Return the contents of all registration files, oldest node first. Files of dead nodes are included."""
        # Even an idle node calls this method every few seconds, so only changed files are read again.
        previous, self._cache = self._cache, {}
        for file in self._files():
            version = _file_version(file)
            if version is not None:
                cached_version, entry = previous.get(file, (None, None))
                # A failed read is repeated. On Windows, a file can be unreadable for a moment while it is replaced.
                self._cache[file] = version, entry if entry is not None and cached_version == version else _read(file)
        entries = (entry for _, entry in self._cache.values())
        return sorted(
            (entry for entry in entries if entry is not None), key=lambda entry: (entry.started_at_ms, entry.node)
        )

    def unreadable(self) -> list[Path]:
        """Return the paths of the nodes' registration files that cannot be read or parsed."""
        return [file for file in self._files() if _read(file) is None and file.exists()]

    def remove_stale(self, entry: NodeEntry) -> None:
        """Remove the registration file of a stopped node. Keep the file if the node has restarted in the meantime."""
        file = self._file(entry.node)
        current = _read(file)
        if current is not None and current.boot == entry.boot:
            with contextlib.suppress(OSError):
                remove(file)

    def _file(self, node: NodeId) -> Path:
        return self.path / f"{node.hex()}{SUFFIX}"

    def _files(self) -> list[Path]:
        try:
            # Another user may have created the directory, to offer false endpoints or a secret that they know.
            refuse_shared(self.path.parent)
        except RuntimeDirInvalid, OSError:
            return []
        return entry_files(self.path)

    def _write(self, file: Path, text: str) -> None:
        _make_private(self.path)
        write_atomically(file, text)


def _is_own(folder: str) -> bool:
    """Return whether the current user owns the directory.

    After `sudo` or `su`, an environment variable such as `XDG_RUNTIME_DIR` may still name another user's directory.
    """
    return os.path.isdir(folder) and not has_other_owner(os.stat(folder))


def _temp_dir() -> str:
    import tempfile  # imported late: not needed if the runtime directory is configured

    try:
        return tempfile.gettempdir()
    except FileNotFoundError as error:
        raise RuntimeDirInvalid(
            f"found no usable location for the runtime directory ({error.strerror}); {RUNTIME_DIR_HINT}"
        ) from None


def _make_private(path: Path) -> None:
    """Create the directory if needed, and check that it is private to this user."""
    make_private_directory(path)
    refuse_shared(path)


def refuse_shared(path: Path) -> None:
    """Check that the path is a writable directory that only this user can access.

    Raises:
        RuntimeDirInvalid: The check failed.
        OSError: The path does not exist or cannot be examined.
    """
    path_stat = path.lstat()
    if not stat.S_ISDIR(path_stat.st_mode):
        kind = "a link" if stat.S_ISLNK(path_stat.st_mode) else "a file"
        raise RuntimeDirInvalid(f"the runtime directory {path} is {kind}, not a directory; {RUNTIME_DIR_HINT}")
    if has_other_owner(path_stat):
        raise RuntimeDirInvalid(
            f"the runtime directory {path} belongs to user id {path_stat.st_uid}; {RUNTIME_DIR_HINT}"
        )
    if is_open_to(path_stat, OTHERS_ACCESS):
        mode = stat.S_IMODE(path_stat.st_mode)
        raise RuntimeDirInvalid(
            f"the runtime directory {path} is open to other users (mode {mode:o}): run {privacy_command(path)}"
        )
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        raise RuntimeDirInvalid(f"the runtime directory {path} can't be written; {RUNTIME_DIR_HINT}")


def entry_files(folder: Path, suffix: str = SUFFIX) -> list[Path]:
    """Return the registration files in a directory, or nothing if it cannot be read."""
    try:
        names = sorted(name for name in os.listdir(folder) if name.endswith(suffix))
    except OSError:
        return []
    return [folder / name for name in names[:ENTRIES_MAX_COUNT]]


def _file_version(file: Path) -> tuple[int, ...] | None:
    """Return a value that changes whenever the file is rewritten, or None if the file is gone."""
    try:
        file_stat = os.lstat(file)
    except OSError:
        return None
    return file_stat.st_ino, file_stat.st_size, file_stat.st_mtime_ns, file_stat.st_ctime_ns


def _read(file: Path) -> NodeEntry | None:
    """Return the entry in a file, or None if the file is missing, too large or invalid."""
    try:
        if not file.is_file():
            return None
        with open(file, "rb") as stream:
            data = stream.read(ENTRY_MAX_BYTES + 1)
        parsed: object = json.loads(data) if len(data) <= ENTRY_MAX_BYTES else None
        stem = file.name.partition(".")[0]
        node = NodeId(bytes.fromhex(stem))
    except OSError, ValueError, RecursionError:
        return None
    match parsed:
        case {
            "node": str(text),
            "boot": int(boot),
            "name": str(name),
            "endpoint": str(endpoint),
            "pid": int(pid),
            "version": str(version),
            "started_at_ms": int(started_at_ms),
            "key": str(key),
        } if text == node.hex() == stem and parse_endpoint(endpoint):
            # Entries of earlier versions lack these keys.
            added = [cast("dict[str, object]", parsed).get(added_key) for added_key in ("door", "secret", "seeds_id")]
            door, secret, seeds_id = (value if isinstance(value, str) else "" for value in added)
            return NodeEntry(node, boot, name, endpoint, pid, version, started_at_ms, key, door, secret, seeds_id)
        case _:
            return None
