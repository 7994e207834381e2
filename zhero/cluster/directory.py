"""How the processes of one user on one host find one another: a private directory with one small file per node.

    <runtime directory>/<cluster>/<node id>.json      mode 0600, in directories of mode 0700

Why a directory: it needs no port, no daemon and no permission, it outlives nothing (it lies where the system clears
up), and its mode says who may join. What stands in it is a hint and no truth: a node killed at once leaves its file
behind, so a reader asks the endpoint. A connect that is *refused* shows that nobody listens there any more; anything
else (an answer, silence, no descriptor left) proves nothing, and the entry stays.

The directory is `ZHERO_RUNTIME_DIR`. Without a word there are several (`meeting_places`), and a node shows itself in
each: not all processes of a user have the same variables, and at the last logout `$XDG_RUNTIME_DIR` is removed with all
in it. Each has to be ours alone, or a neighbour could plant endpoints in it. It serves one host and one network
namespace: containers that share a disk each need their own.

Files are replaced whole (written beside, then renamed), so a reader sees the old entry or the new one. What can't be
read, is too large or makes no sense is skipped: it must not keep a node from starting.
"""

from __future__ import annotations

import json
import os
import re
import stat
import sys
from dataclasses import asdict
from pathlib import Path
from typing import cast

from ..core.lazy_dataclass import dataclass
from ..core.limits import CLUSTER_PATTERN, ENTRIES_MAX_COUNT, ENTRY_MAX_BYTES
from ..core.schema.values import NodeId
from ..errors import RuntimeDirInvalid
from .private_files import replace

PORT_MAX = 65_535
SUFFIX = ".json"
ANY_HOST = {"0.0.0.0": "127.0.0.1", "*": "127.0.0.1", "::": "::1"}
"""Where to reach what listens on every address."""
FIXED = () if sys.platform == "win32" else ("/run/user/{}", "/tmp")
"""What `XDG_RUNTIME_DIR` and `TMPDIR` are for most users, also where a process lacks these variables."""
ELSEWHERE = "set ZHERO_RUNTIME_DIR to a directory that is yours alone"


@dataclass(frozen=True, slots=True)
class Entry:
    """A node as it shows itself to its neighbours.

    Attributes:
        boot: which start of the node; grows.
        endpoint: where it listens, as bound ("tcp://127.0.0.1:40123").
        version: of zhero.
        started_at_ms: on its own clock; for people, and for the order of a list.
        key: names the secret with which it listens (`Member`); empty: none.
        door: where it listens besides, for those who come from other hosts; empty: nowhere.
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


def meeting_places(override: str | Path | None = None) -> tuple[Path, ...]:
    """The directories in which nodes of this user on this host meet, or would: nothing is made.

    Args:
        override: the only one; default: `ZHERO_RUNTIME_DIR`, else all that any process of this user may know of. The
            last one is there for all of them, in most cases.
    """
    chosen = override or os.environ.get("ZHERO_RUNTIME_DIR")
    if chosen:
        return (Path(chosen).expanduser().absolute(),)
    if sys.platform == "win32":
        import getpass

        user = getpass.getuser()
    else:
        user = str(os.geteuid())
    sessions = os.environ.get("XDG_RUNTIME_DIR"), *(it.format(user) for it in FIXED[:1])
    own = [Path(it) / "zhero" for it in sessions if it and _is_own(it)]
    return tuple(dict.fromkeys([*own, *(folder / f"zhero-{user}" for folder in _temporary())]))


def runtime_dir(override: str | Path | None = None) -> Path:
    """The first of the `meeting_places`, made if there is none.

    Raises:
        RuntimeDirInvalid: it can't be made or written, or others than this user have a hand in it.
    """
    return make_place(meeting_places(override)[0])


def make_place(path: Path) -> Path:
    """See to it that this directory is there, and this user's alone.

    Raises:
        RuntimeDirInvalid: it can't be made or written, or others than this user have a hand in it.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        _make_private(path)
    except OSError as error:
        raise RuntimeDirInvalid(f"can't make the runtime directory {path}: {error.strerror}; {ELSEWHERE}") from error
    return path


def address_of(endpoint: str) -> tuple[str, int] | None:
    """Host and port of "tcp://host:port" (an IPv6 host without its brackets), or None if it is no such thing."""
    found = re.fullmatch(r"tcp://(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]+|\*)):([0-9]{1,5})", endpoint)
    if found is None or int(found[3]) > PORT_MAX:
        return None
    return found[1] or found[2], int(found[3])


def endpoint_of(host: str, port: int) -> str:
    """The reverse: "tcp://host:port"."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def nearby(endpoint: str) -> str:
    """Where to connect to what a node on this host has bound."""
    host, port = address_of(endpoint) or ("", 0)
    return endpoint_of(ANY_HOST.get(host, host), port)


def clusters(root: Path) -> list[str]:
    """The clusters that have entries under a runtime directory, sorted."""
    try:
        names = sorted(os.listdir(root))
    except OSError:
        return []
    return [name for name in names if re.fullmatch(CLUSTER_PATTERN, name) and _entry_files(root / name)]


class Directory:
    """The entries of one cluster under a runtime directory.

    Args:
        root: from `runtime_dir`.
        cluster: its name; `Settings` has checked it.
    """

    def __init__(self, root: Path, cluster: str) -> None:
        if not re.fullmatch(CLUSTER_PATTERN, cluster):
            raise ValueError(f"no name of a cluster: {cluster!r}")
        self.path = root / cluster
        self._read: dict[Path, tuple[tuple[int, ...], Entry | None]] = {}  # as it was when last read; bound: the files

    def announce(self, entry: Entry) -> None:
        """Show a node to its neighbours; again: with what has changed.

        Raises:
            RuntimeDirInvalid: the entry can't be written.
        """
        file = self._file(entry.node)
        try:
            _make_private(self.path)
            replace(file, json.dumps({**asdict(entry), "node": entry.node.hex()}))
        except OSError as error:
            raise RuntimeDirInvalid(f"can't write {file}: {error.strerror}; {ELSEWHERE}") from error

    def has(self, entry: Entry) -> bool:
        """Whether that node has an entry: places for temporary files are tidied up now and then."""
        return os.path.lexists(self._file(entry.node))

    def entries(self) -> list[Entry]:
        """Who showed itself here, alive or not: the longest running first.

        Only files that have changed are read: an idle node looks every few seconds, and entries hardly ever change.
        """
        before, self._read = self._read, {}
        for file in _entry_files(self.path):
            stamp = _stamp(file)
            if stamp is not None:
                known = before.get(file)
                self._read[file] = known if known is not None and known[0] == stamp else (stamp, _read(file))
        found = (entry for _, entry in self._read.values())
        return sorted((entry for entry in found if entry is not None), key=lambda it: (it.started_at_ms, it.node))

    def unreadable(self) -> list[Path]:
        """Files that should hold an entry, and do not."""
        return [file for file in _entry_files(self.path) if _read(file) is None and file.exists()]

    def remove_stale(self, entry: Entry) -> None:
        """Remove the entry of a node that is gone; one that a later start of that node wrote stays."""
        file = self._file(entry.node)
        found = _read(file)
        if found is not None and found.boot == entry.boot:
            try:
                file.unlink()
            except OSError:
                pass

    def _file(self, node: NodeId) -> Path:
        return self.path / f"{node.hex()}{SUFFIX}"


def _is_own(folder: str) -> bool:
    """After `sudo` or `su` a variable may name another user's directory, where ours would only be in the way."""
    return os.path.isdir(folder) and (sys.platform == "win32" or os.stat(folder).st_uid == os.geteuid())


def _temporary() -> list[Path]:
    """Where temporary files go: for this process, and for those that have no `TMPDIR`."""
    import tempfile  # here, as a process that is told its directory need not wait for it

    try:
        found = [tempfile.gettempdir()]
    except FileNotFoundError as error:
        raise RuntimeDirInvalid(
            f"there is no place for the runtime directory ({error.strerror}); {ELSEWHERE}"
        ) from None
    return [Path(it) for it in (*found, *FIXED[1:]) if os.path.isdir(it)]


def _make_private(path: Path) -> None:
    """Make the directory if there is none, and see to it that it is this user's alone."""
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        pass
    refuse_shared(path)


def refuse_shared(path: Path) -> None:
    """See to it that it is a directory, of this user alone.

    Raises:
        RuntimeDirInvalid: it is not.
        OSError: it can't be looked at; it is not there.
    """
    found = path.lstat()
    if not stat.S_ISDIR(found.st_mode):
        what = "a link" if stat.S_ISLNK(found.st_mode) else "a file"
        raise RuntimeDirInvalid(f"the runtime directory {path} is {what}, no directory; {ELSEWHERE}")
    if sys.platform != "win32":
        if found.st_uid != os.geteuid():
            raise RuntimeDirInvalid(f"the runtime directory {path} belongs to user id {found.st_uid}; {ELSEWHERE}")
        if found.st_mode & 0o077:
            mode = stat.S_IMODE(found.st_mode)
            raise RuntimeDirInvalid(f"the runtime directory {path} is open to others (mode {mode:o}): chmod 700 {path}")
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        raise RuntimeDirInvalid(f"the runtime directory {path} can't be written; {ELSEWHERE}")


def _entry_files(folder: Path) -> list[Path]:
    try:
        names = sorted(name for name in os.listdir(folder) if name.endswith(SUFFIX))
    except OSError:
        return []
    return [folder / name for name in names[:ENTRIES_MAX_COUNT]]


def _stamp(file: Path) -> tuple[int, ...] | None:
    """Which version of a file this is: one that is written anew is another file. None: it is gone."""
    try:
        found = os.lstat(file)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _read(file: Path) -> Entry | None:
    """The entry in a file, or None: it is gone, too large, or makes no sense."""
    try:
        if not file.is_file():
            return None
        with open(file, "rb") as stream:
            data = stream.read(ENTRY_MAX_BYTES + 1)
        told: object = json.loads(data) if len(data) <= ENTRY_MAX_BYTES else None
        node = NodeId(bytes.fromhex(file.stem))
    except (OSError, ValueError, RecursionError):
        return None
    match told:
        case {
            "node": str(text),
            "boot": int(boot),
            "name": str(name),
            "endpoint": str(endpoint),
            "pid": int(pid),
            "version": str(version),
            "started_at_ms": int(started_at_ms),
            "key": str(key),
        } if text == node.hex() == file.stem and address_of(endpoint):
            door = cast("dict[str, object]", told).get("door")  # nodes of version 0.1.0 tell none
            return Entry(
                *(node, boot, name, endpoint, pid, version, started_at_ms, key), door if isinstance(door, str) else ""
            )
        case _:
            return None
