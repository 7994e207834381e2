"""The files in which a witness stores the records of other primaries (see `_core/calls/witness.py`).

They have the format and the directory of the journal's own intake (see `intake_files.py`). They are never synced,
because each record is on a second host, or else its caller has synced it. Only the event loop writes them.
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from random import Random

from zhero._core.calls.witness import RESTORED_SERIAL
from zhero._model.schema.entries import Put
from zhero._model.schema.limits import MIB
from zhero._model.schema.members import ShardId
from zhero._system.os.directories import OpenDirectory
from zhero._system.os.files import choose_path_check, write_at

from .data_dir import DATABASE_FILE, INTAKE_DIR
from .intake_files import MARKER_BYTES, WITNESSED_SUFFIX, BodyEncoder, file_name, intake_paths, record_prefix

FILE_BYTES = MIB
"""The size from which a shard's next record goes to a new file, so that the full one can be removed."""


class _File:
    """A file that is open for writing.

    Attributes:
        is_idle: Whether nothing has been written since the last call of `remove_stored`.
    """

    def __init__(self, path: Path, marker: bytes, descriptor: int) -> None:
        self.name, self.encoded_path = path.name, bytes(path)
        self.marker, self.descriptor = marker, descriptor
        self.size_bytes = self.last_serial = 0
        self.is_idle = False


class WitnessFiles:
    """The witnessed records of the journal in `folder`, in one series of files for each shard.

    Attributes:
        final_serial: Once the node has stopped, the serial number up to which its journal writes have the records.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.final_serial = 0
        self._database_path = bytes(folder / DATABASE_FILE)
        self._encoder, self._exists, self._rng = BodyEncoder(), choose_path_check(), Random()
        self._open: dict[ShardId, _File] = {}
        self._closed: dict[str, int] = {}  # the serial number of the last write, by name
        self._directory: OpenDirectory | None = None
        with contextlib.suppress(OSError):  # The primaries then wait for their log entries.
            earlier = [path.name for path in intake_paths(folder) if path.suffix == WITNESSED_SUFFIX]
            self._closed = dict.fromkeys(earlier, RESTORED_SERIAL)
            # A path could later lead to the journal of another node.
            self._directory = OpenDirectory(folder / INTAKE_DIR)

    def __len__(self) -> int:
        return len(self._open) + len(self._closed)

    @property
    def is_in_place(self) -> bool:
        """Whether the directory is open, and still has its path."""
        try:
            path = self.folder / INTAKE_DIR
            return self._directory is not None and os.path.samestat(self._directory.stat("."), path.stat())
        except OSError:
            return False

    def append(self, shard_id: ShardId, records: Iterable[Put], serial: int) -> bool:
        """Write records, and return whether a recovery would find them."""
        try:
            if (file := self._open.get(shard_id) or self._create(shard_id)) is None:
                return False
            data, file.last_serial, file.is_idle = b"", serial, False
            for record in records:
                body, checksum = self._encoder.encode(record)
                data += record_prefix(file.marker, body, checksum, record.position) + body
            is_complete = write_at(file.descriptor, data, file.size_bytes) == len(data)
        except OSError:
            return False
        file.size_bytes += len(data)
        # A write to a deleted journal succeeds too.
        is_stored = is_complete and self._exists(file.encoded_path) and self._exists(self._database_path)
        if file.size_bytes >= FILE_BYTES or not is_stored:
            self._close_file(shard_id)
        return is_stored

    def _create(self, shard_id: ShardId) -> _File | None:
        if self._directory is None:
            return None
        marker = self._rng.randbytes(MARKER_BYTES)
        path = self.folder / INTAKE_DIR / f"{file_name(shard_id, marker)}{WITNESSED_SUFFIX}"
        file = self._open[shard_id] = _File(path, marker, self._directory.open(path.name, os.O_WRONLY | os.O_CREAT))
        return file

    def _close_file(self, shard_id: ShardId) -> None:
        file = self._open.pop(shard_id)
        self._closed[file.name] = file.last_serial
        with contextlib.suppress(OSError):
            os.close(file.descriptor)

    def remove_stored(self, serial: int) -> None:
        """Remove the files that have no write after the one with this serial number, except those that are in use."""
        for shard_id, file in [*self._open.items()]:
            if file.is_idle:
                self._close_file(shard_id)
            file.is_idle = True
        for name in [name for name, last_serial in self._closed.items() if last_serial <= serial]:
            del self._closed[name]
            with contextlib.suppress(OSError):  # The next node removes it.
                if self._directory is not None:
                    self._directory.remove(name)

    def seal(self) -> list[Path]:
        """Write no more to the present files, and return them. `remove_stored` removes each when its time has come."""
        for shard_id in [*self._open]:
            self._close_file(shard_id)
        paths = [path for path in intake_paths(self.folder) if path.suffix == WITNESSED_SUFFIX]
        self._closed = dict.fromkeys([path.name for path in paths], 0) | self._closed  # A removal may have failed.
        return paths

    def close(self, *, is_journal_complete: bool) -> None:
        """Close all files, and remove those that the journal's last write has made unnecessary."""
        for shard_id in [*self._open]:
            self._close_file(shard_id)
        self.remove_stored(self.final_serial if is_journal_complete else 0)
        self._directory = None
