"""The callers' side of the intake (see `core/api/intake.py`): append records to a file, in the caller's own thread.

A caller reserves the place of its record under a lock, and writes outside it. It also writes the earlier records whose
callers have not finished, so an accepted record never follows a gap, and no caller waits for another.

Large arguments go to files of their own (see `shared_files.py`) before the record is reserved, because another caller
may write the record at once.

The write releases the GIL. That costs a switch interval in a busy process, but a slow disk blocks only the caller.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from ...cluster.files import make_private_directory
from ...codec.large_values import SHARED_BYTES
from ...core.api.intake import RESTORED_SERIAL
from ...core.limits import MIB
from ...system.directories import OpenDirectory
from ...system.files import choose_path_check, write_at
from .data_dir import DATABASE_FILE, INTAKE_DIR, WAL_FILE
from .intake_files import MARKER_BYTES, BodyEncoder, file_name, intake_paths, record_prefix

if TYPE_CHECKING:
    from ...core.api.intake import Admitted, Grant, Intake
    from .shared_files import SharedFiles

FILE_BYTES = MIB
"""The size from which the next record goes to a new file, so that the full one can be removed."""
FILE_PAYLOADS_BYTES = 8 * MIB
"""The same for the total size of the payload files to which the records refer."""


LOCK_WAIT_S = 0.1
"""How long a thread waits for the lock. Its holder may have been interrupted by a signal handler that waits too."""


class _Descriptor:
    """A file descriptor that stays open for as long as any thread refers to it."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        with contextlib.suppress(OSError):  # A forked child may have closed it.
            close(self.number)


class _File:
    """A file of the intake. The first caller that writes to it creates it.

    Attributes:
        unwritten: The records that no caller has written yet. They begin at the offset `written_bytes`.
        last_serial: The serial number of the newest record.
        payload_ids: The shared payloads that stay pinned until the file is removed.
    """

    def __init__(self, path: Path, grant: Grant | None = None, marker: bytes = b"", last_serial: int = 0) -> None:
        self.path, self.encoded_path = path, bytes(path)
        self.grant, self.marker, self.last_serial = grant, marker, last_serial
        self.descriptor: _Descriptor | None = None
        self.unwritten: list[bytes] = []
        self.payload_ids: list[bytes] = []
        self.size_bytes = self.written_bytes = self.payloads_bytes = 0

    def mark_written(self, end_bytes: int) -> None:
        while self.written_bytes < end_bytes:
            # No call lies between these two statements, so a signal handler cannot separate them.
            self.written_bytes += len(self.unwritten[0])
            del self.unwritten[0]

    @property
    def is_full(self) -> bool:
        return self.size_bytes >= FILE_BYTES or self.payloads_bytes >= FILE_PAYLOADS_BYTES


class IntakeWriter:
    """The intake files of an open journal. Any thread may call its methods."""

    def __init__(self, folder: Path, shared: SharedFiles | None = None) -> None:
        self._lock = threading.RLock()  # A signal handler or a finalizer may enqueue a job too.
        self._is_locked = False
        self._final_serial = 0  # Once the journal is closed, the serial number up to which it has the records.
        self._rng = Random()
        self._intake: Intake | None = None
        self._encoder, self._exists = BodyEncoder(), choose_path_check()
        self.use_folder(folder, shared)

    def use_folder(self, folder: Path, shared: SharedFiles | None = None) -> None:
        """Continue in the directory of a journal that has just been opened or created."""
        directory, earlier = None, []
        with contextlib.suppress(OSError):  # The disk may be full. Every call then waits for its replica.
            make_private_directory(folder / INTAKE_DIR)
            earlier = [_File(path, last_serial=RESTORED_SERIAL) for path in intake_paths(folder)]
            # A path could later lead to the journal of another node.
            directory = OpenDirectory(folder / INTAKE_DIR)
        if earlier and shared is not None:
            earlier[0].payload_ids = shared.pinned_ids
        # No grant exists now. A caller that is still writing fails, because its file has no path.
        self._shared = shared
        self._folder, self._directory, self._closed = folder / INTAKE_DIR, directory, earlier
        self._current: _File | None = None
        self._database_paths = bytes(folder / DATABASE_FILE), bytes(folder / WAL_FILE)

    def _locked[*Ts, T](self, function: Callable[[*Ts], T], *arguments: *Ts) -> T | None:
        """Call a function under the lock. Return None if an interrupted call holds the lock."""
        try:
            if not self._lock.acquire(timeout=LOCK_WAIT_S) or self._is_locked:
                return None
            try:
                self._is_locked = True
                return function(*arguments)
            finally:
                self._is_locked = False
        finally:
            try:  # A signal handler could raise inside `suppress`, and the lock would stay held.
                self._lock.release()
            except RuntimeError:
                pass

    def connect(self, intake: Intake) -> None:
        """Start writing for the engine's intake. Call this before the engine issues a grant."""
        self._intake = intake

    def append(self, admitted: Admitted) -> bool:
        """Store the jobs of a call, and return whether they are accepted. If not, pass the call to the engine."""
        intake, shared = self._intake, self._shared
        if intake is None:
            return False
        if admitted.size <= SHARED_BYTES or shared is None:
            return self._append(intake, admitted, [*map(self._encoder.encode, admitted.puts)], shared, [])
        if not intake.has_room(admitted):  # Refused calls must not fill the disk.
            return False
        payload_ids: list[bytes] = []

        def share(value: bytes) -> bytes | None:
            if (payload_id := shared.create(value)) is not None:
                payload_ids.append(payload_id)
            return payload_id

        try:
            bodies = [self._encoder.encode(put, share) for put in admitted.puts]
            return self._append(intake, admitted, bodies, shared, payload_ids)
        finally:
            shared.unpin(payload_ids)

    def _append(
        self,
        intake: Intake,
        admitted: Admitted,
        bodies: list[tuple[bytes, int]],
        shared: SharedFiles | None,
        payload_ids: list[bytes],
    ) -> bool:
        """Append the records. If they get a place in a file, move the items of `payload_ids` to that file."""
        directory = self._directory
        # If the journal has been replaced, the payload files are in the old one.
        if directory is None or shared is not self._shared:
            return False
        reserved = self._locked(self._add, intake, admitted, bodies, payload_ids)
        if reserved is None:
            return False
        try:
            is_written = self._write(directory, *reserved)
        except OSError:
            is_written = False
        if is_written:
            return True
        intake.withdraw()
        # A node that has stopped meanwhile could not answer a repeated call.
        return admitted.serial <= self._final_serial

    def _add(
        self, intake: Intake, admitted: Admitted, bodies: list[tuple[bytes, int]], payload_ids: list[bytes]
    ) -> tuple[_File, list[bytes], int] | None:
        """Pass the jobs to the engine, and return the file, the records to write, and their offset."""
        try:
            if not intake.add(admitted):
                return None
            file = self._reserve(admitted, bodies)
            if payload_ids:
                file.payload_ids += payload_ids
                file.payloads_bytes += admitted.size
                payload_ids.clear()
        except BaseException:  # A signal handler has raised, and the file may lack a position.
            intake.withdraw()
            raise
        return file, file.unwritten[:], file.written_bytes

    def _reserve(self, admitted: Admitted, bodies: list[tuple[bytes, int]]) -> _File:
        file = self._current
        if file is None or file.grant is not admitted.grant or file.is_full:
            # The callers of the last records may not have written them yet. A reader skips the second copy.
            unwritten = file.unwritten if file is not None and file.grant is admitted.grant else []
            self._closed += [] if file is None else [file]
            marker = self._rng.randbytes(MARKER_BYTES)
            path = self._folder / file_name(admitted.grant.shard_id, marker)
            file = self._current = _File(path, admitted.grant, marker)
            file.unwritten = [marker + record[MARKER_BYTES:] for record in unwritten]
            file.size_bytes = sum(map(len, unwritten))
        for position, (body, checksum) in enumerate(bodies, admitted.position - len(bodies) + 1):
            record = record_prefix(file.marker, body, checksum, position) + body
            file.unwritten.append(record)
            file.size_bytes += len(record)
        file.last_serial = admitted.serial
        return file

    def _write(self, directory: OpenDirectory, file: _File, records: list[bytes], offset: int) -> bool:
        data = b"".join(records)
        if (descriptor := file.descriptor) is None:
            descriptor = file.descriptor = _Descriptor(directory.open(file.path.name, os.O_WRONLY | os.O_CREAT))
        if write_at(descriptor.number, data, offset) < len(data):
            return False
        # A write to a deleted journal succeeds, but no recovery would find it.
        if not (self._exists(file.encoded_path) and all(map(self._exists, self._database_paths))):
            return False
        self._locked(file.mark_written, offset + len(data))  # Otherwise the next caller writes the records again.
        return True

    def close(self, *, is_journal_complete: bool) -> None:
        """Remove the files that are no longer needed, and release the descriptors. This method blocks."""
        if is_journal_complete and self._intake is not None:
            self._final_serial = self._intake.taken_serial
        self.remove_stored(includes_current=True)
        self._directory, self._current, self._closed = None, None, []

    def _take_stored(self, serial: int, includes_current: bool) -> list[_File]:
        current = self._current
        if includes_current and current is not None and current.last_serial <= serial:
            self._closed, self._current = [*self._closed, current], None
        stored = [file for file in self._closed if file.last_serial <= serial]
        self._closed = [file for file in self._closed if file.last_serial > serial]
        return stored

    def remove_stored(self, *, includes_current: bool) -> None:
        """Remove the files whose jobs the journal has stored. This method blocks."""
        if self._intake is None or not (self._closed or (includes_current and self._current)):
            return
        directory = self._directory
        stored = self._locked(self._take_stored, self._intake.stored_serial, includes_current) or []
        if directory is not None:
            for file in stored:
                with contextlib.suppress(OSError):  # The next node removes it.
                    directory.remove(file.path.name)
        if self._shared is not None:
            self._shared.unpin([payload_id for file in stored for payload_id in file.payload_ids])
