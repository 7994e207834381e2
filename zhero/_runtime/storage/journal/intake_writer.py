"""The callers' side of the intake (see `_core/calls/intake.py`): append records to a file, in the caller's own thread.

A caller reserves the place of its record under a lock, and writes outside it. It also writes the earlier records whose
callers have not finished, so an accepted record never follows a gap, and no caller waits for another.

Large arguments go to files of their own (see `shared_files.py`) before the record is reserved, because another caller
may write the record at once.

If the writer syncs, a record counts as written only after a sync. Callers then take turns, and each turn covers all
records that are reserved by then. A sync is cheapest if the file does not grow, so the journal's thread keeps a
*spare* file of full size ready. It is normally an earlier file, whose records have another marker.

The write releases the GIL. That costs a switch interval in a busy process, but a slow disk blocks only the caller.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from zhero._core.calls.intake import RESTORED_SERIAL
from zhero._model.codec.large_values import SHARED_BYTES
from zhero._model.schema.limits import MIB
from zhero._system.os.directories import OpenDirectory
from zhero._system.os.files import Descriptor, choose_path_check, sync_data, sync_directory, write_at

from ...discovery.files import make_private_directory
from .data_dir import DATABASE_FILE, INTAKE_DIR, WAL_FILE
from .intake_files import MARKER_BYTES, WITNESSED_SUFFIX, BodyEncoder, file_name, intake_paths, record_prefix

if TYPE_CHECKING:
    from zhero._core.calls.intake import Admitted, Grant, Intake

    from ...intake_queue import IntakeQueue, Queued
    from .shared_files import SharedFiles

FILE_BYTES = MIB
"""The size from which the next record goes to a new file, so that the full one can be removed."""
FILE_PAYLOADS_BYTES = 8 * MIB
"""The same for the total size of the payload files to which the records refer."""
SYNCED_INLINE_BYTES = 256 * 1024
"""The size up to which a synced record contains its arguments. Their copies cost less than syncing a new file."""
SPARE_PREFIX = "spare."
"""The start of the name of a spare file. A reader ignores such a file."""

LOCK_WAIT_S = 0.1
"""How long a thread waits for the lock. Its holder may have been interrupted by a signal handler that waits too."""


class _File:
    """A file of the intake. The first caller that writes to it creates it.

    Attributes:
        unwritten: The records that no caller has written yet. They begin at the offset `written_bytes`.
        last_serial: The serial number of the newest record.
        syncs: Whether a record counts as written only after a sync.
        spare_name: The spare file that the first caller renames to `path`, or "".
        callers: The calls that may still write to the file, which must not be reused meanwhile.
        payload_ids: The shared payloads that stay pinned until the file is removed.
        is_sealed: Whether the file may contain erased jobs, so that it takes no more records and is not reused.
    """

    def __init__(self, path: Path, grant: Grant | None = None, marker: bytes = b"", last_serial: int = 0) -> None:
        self.path, self.encoded_path = path, bytes(path)
        self.grant, self.marker, self.last_serial = grant, marker, last_serial
        self.syncs = False
        self.descriptor: Descriptor | None = None
        self.spare_name = ""
        self.callers: set[Admitted] = set()
        self.is_name_synced = self.has_failed = self.is_sealed = False
        self.unwritten: list[bytes] = []
        self.payload_ids: list[bytes] = []
        self.size_bytes = self.written_bytes = self.payloads_bytes = 0

    def list_unwritten(self) -> tuple[list[bytes], int]:
        return self.unwritten[:], self.written_bytes

    def mark_written(self, end_bytes: int) -> None:
        while self.written_bytes < end_bytes:
            # No call lies between these two statements, so a signal handler cannot separate them.
            self.written_bytes += len(self.unwritten[0])
            del self.unwritten[0]

    @property
    def is_full(self) -> bool:
        return self.size_bytes >= FILE_BYTES or self.payloads_bytes >= FILE_PAYLOADS_BYTES or self.is_sealed


class Reservation(NamedTuple):
    """The place of a call's records. They end at the offset `end_bytes`."""

    queued: Queued
    directory: OpenDirectory
    file: _File
    end_bytes: int
    unwritten: list[bytes]
    offset: int


class IntakeWriter:
    """The intake files of an open journal. Any thread may call its methods.

    Attributes:
        syncs: Whether a record must be synced before its jobs are accepted, unless another host stores it.
    """

    def __init__(self, folder: Path, shared: SharedFiles | None = None, *, syncs: bool = False) -> None:
        self.syncs = syncs
        self._turn = threading.RLock()
        self._lock = threading.RLock()  # A signal handler or a finalizer may enqueue a job too.
        self._is_locked = False
        self._final_serial = 0  # Once the journal is closed, the serial number up to which it has the records.
        self._sealed_serial = 0  # The journal had the records up to this serial number when the files were sealed.
        self._rng = Random()
        self._intake: Intake | None = None
        self._queue: IntakeQueue | None = None
        self._encoder, self._exists = BodyEncoder(), choose_path_check()
        self.use_folder(folder, shared)

    def use_folder(self, folder: Path, shared: SharedFiles | None = None) -> None:
        """Continue in the directory of a journal that has just been opened or created."""
        directory, earlier = None, []
        with contextlib.suppress(OSError):  # The disk may be full. Every call then waits for its replica.
            make_private_directory(folder / INTAKE_DIR)
            if self.syncs:
                sync_directory(folder)
            paths = [path for path in intake_paths(folder) if path.suffix != WITNESSED_SUFFIX]
            earlier = [_File(path, last_serial=RESTORED_SERIAL) for path in paths]
            # A path could later lead to the journal of another node.
            directory = OpenDirectory(folder / INTAKE_DIR)
        if earlier and shared is not None:
            earlier[0].payload_ids = shared.pinned_ids
        # No grant exists now. A caller that is still writing fails, because its file has no path.
        self._shared = shared
        self._folder, self._directory, self._closed = folder / INTAKE_DIR, directory, earlier
        self._current: _File | None = None
        self._spare_name, self._needs_spare = "", False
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

    def connect(self, intake: Intake, queue: IntakeQueue) -> None:
        """Start writing for the engine's intake. Call this before the engine issues a grant."""
        self._intake, self._queue = intake, queue

    def reserve(self, admitted: Admitted) -> Reservation | None:
        """Reserve a place for the records of a call, without waiting for a sync. `complete` must follow.

        After None, pass the call to the engine.
        """
        queue, shared = self._queue, self._shared
        if queue is None:
            return None
        payload_ids: list[bytes] = []
        if admitted.size <= (SYNCED_INLINE_BYTES if self.syncs else SHARED_BYTES) or shared is None:
            bodies = [*map(self._encoder.encode, admitted.puts)]
            return self._locked(self._add, queue, admitted, bodies, shared, payload_ids)
        if not queue.has_room(admitted):  # Refused calls must not fill the disk.
            return None

        def share(value: bytes) -> bytes | None:
            if (payload_id := shared.create(value)) is not None:
                payload_ids.append(payload_id)
            return payload_id

        try:
            bodies = [self._encoder.encode(put, share) for put in admitted.puts]
            return self._locked(self._add, queue, admitted, bodies, shared, payload_ids)
        finally:
            shared.unpin(payload_ids)

    def complete(self, reservation: Reservation) -> bool:
        """Write the reserved records, and return whether they are stored. If not, pass the call to the engine."""
        queued, directory, file, _, unwritten, offset = reservation
        try:
            is_written = self._sync(reservation) if file.syncs else self._write(directory, file, unwritten, offset)
        except OSError:
            is_written = False
        file.callers.discard(queued.call)
        if is_written:
            return True
        self._withdraw()
        # A node that has stopped meanwhile could not answer a repeated call.
        return queued.call.serial <= self._final_serial

    def _withdraw(self) -> None:
        assert self._intake is not None
        self._intake.withdraw()

    def _add(
        self,
        queue: IntakeQueue,
        admitted: Admitted,
        bodies: list[tuple[bytes, int]],
        shared: SharedFiles | None,
        payload_ids: list[bytes],
    ) -> Reservation | None:
        """Pass the jobs to the engine. If their records get a place in a file, move `payload_ids` to that file."""
        directory = self._directory
        # If the journal has been replaced, the payload files are in the old one.
        if directory is None or shared is not self._shared:
            return None
        try:
            if (queued := queue.add(admitted)) is None:
                return None
            file = self._reserve(admitted, bodies)
            if payload_ids:
                file.payload_ids += payload_ids
                file.payloads_bytes += admitted.size
                payload_ids.clear()
        except BaseException:  # A signal handler has raised, and the file may lack a position.
            self._withdraw()
            raise
        file.callers.add(admitted)
        return Reservation(queued, directory, file, file.size_bytes, *file.list_unwritten())

    def _reserve(self, admitted: Admitted, bodies: list[tuple[bytes, int]]) -> _File:
        file = self._current
        has_better_file = self._spare_name and file is not None and file.syncs and not file.spare_name
        if file is None or file.grant is not admitted.grant or file.is_full or has_better_file:
            # The callers of the last records may not have written them yet. A reader skips the second copy.
            unwritten = file.unwritten if file is not None and file.grant is admitted.grant else []
            if file is not None and file.is_sealed:  # Erased jobs must not reach the new file.
                unwritten = unwritten[max(0, len(unwritten) - (file.last_serial - self._sealed_serial)) :]
            self._closed += [] if file is None else [file]
            marker = self._rng.randbytes(MARKER_BYTES)
            path = self._folder / file_name(admitted.grant.shard_id, marker)
            file = self._current = _File(path, admitted.grant, marker)
            file.unwritten = [marker + record[MARKER_BYTES:] for record in unwritten]
            file.size_bytes = sum(map(len, unwritten))
            file.syncs = self.syncs and not admitted.grant.is_on_other_host
            if file.syncs:
                file.spare_name, self._spare_name = self._spare_name, ""
        for position, (body, checksum) in enumerate(bodies, admitted.position - len(bodies) + 1):
            record = record_prefix(file.marker, body, checksum, position) + body
            file.unwritten.append(record)
            file.size_bytes += len(record)
        file.last_serial = admitted.serial
        # A quiet node needs only one file, which is stored and becomes the spare long before it is full.
        self._needs_spare = file.syncs and (not file.spare_name or 2 * file.size_bytes > FILE_BYTES)
        return file

    def _sync(self, reservation: Reservation) -> bool:
        """Wait for the caller's turn, and write its records unless an earlier turn has covered them."""
        file = reservation.file
        try:
            self._turn.acquire(timeout=LOCK_WAIT_S)  # It is safe to write out of turn.
            if file.written_bytes >= reservation.end_bytes:
                return True
            unwritten = self._locked(file.list_unwritten) or (reservation.unwritten, reservation.offset)
            return self._write(reservation.directory, file, *unwritten)
        except OSError:  # The system reports lost data only once, so the sync of the next caller would succeed.
            file.has_failed = True
            raise
        finally:
            try:  # See `_locked`.
                self._turn.release()
            except RuntimeError:
                pass

    def _write(self, directory: OpenDirectory, file: _File, records: list[bytes], offset: int) -> bool:
        data = b"".join(records)
        if (descriptor := file.descriptor) is None:
            if file.spare_name:
                with contextlib.suppress(FileNotFoundError):  # Another caller has renamed it.
                    directory.rename(file.spare_name, file.path.name)
            descriptor = file.descriptor = Descriptor(directory.open(file.path.name, os.O_WRONLY | os.O_CREAT))
        if write_at(descriptor.number, data, offset) < len(data):
            return False
        if file.syncs:
            if self._shared is not None:
                self._shared.sync()
            sync_data(descriptor.number)
            if not file.is_name_synced:
                directory.sync()
                file.is_name_synced = True
        # A write to a deleted journal succeeds, but no recovery would find it.
        if file.has_failed or not (self._exists(file.encoded_path) and all(map(self._exists, self._database_paths))):
            return False
        self._locked(file.mark_written, offset + len(data))  # Otherwise the next caller writes the records again.
        return True

    def close(self, *, is_journal_complete: bool) -> None:
        """Remove the files that are no longer needed, and release the descriptors. This method blocks."""
        if (intake := self._intake) is not None:
            self._final_serial = intake.passed_serial if is_journal_complete else 0
            self._remove(max(intake.stored_serial, self._final_serial), True)
        if self._spare_name and self._directory is not None:
            with contextlib.suppress(OSError):  # The next node removes it.
                self._directory.remove(self._spare_name)
        self._directory, self._current, self._closed = None, None, []

    def seal(self) -> list[Path]:
        """Write no more to the present files, and return them. Call this in the thread that calls `remove_stored`.

        Raises:
            OSError: The files cannot be listed or sealed now.
        """
        listed = [path for path in intake_paths(self._folder.parent) if path.suffix != WITNESSED_SUFFIX]
        if (sealed := self._locked(self._seal, listed)) is None:
            raise TimeoutError("a caller that was interrupted has locked the intake")
        return sealed

    def _seal(self, listed: list[Path]) -> list[Path]:
        files = [*self._closed, *([] if self._current is None else [self._current])]
        self._sealed_serial = 0 if self._intake is None else self._intake.stored_serial
        for file in files:
            if file.is_sealed:  # An earlier scrub has waited in vain, so an exception has ended those calls.
                file.callers.clear()
            file.is_sealed = True
        paths = [file.path for file in files]
        # The spare file has earlier records, and so may a file whose removal has failed.
        self._spare_name, unused = "", [path for path in listed if path not in paths]
        self._closed += map(_File, unused)
        return [*paths, *unused]

    @property
    def has_sealed(self) -> bool:
        """Whether a sealed file is still needed. Its first caller may not have created it yet."""
        current = self._current  # first, because a caller can move it to `_closed`
        return (current is not None and current.is_sealed) or any(file.is_sealed for file in self._closed)

    def _take_stored(self, serial: int, includes_current: bool) -> list[_File]:
        current = self._current
        if includes_current and current is not None and current.last_serial <= serial:
            self._closed, self._current = [*self._closed, current], None
        # A caller would create a sealed file again.
        stored = [file for file in self._closed if file.last_serial <= serial and not (file.is_sealed and file.callers)]
        self._closed = [file for file in self._closed if file not in stored]
        return stored

    def remove_stored(self, *, includes_current: bool) -> None:
        """Remove the files whose jobs the journal has stored, and prepare a spare file. This method blocks."""
        if self._intake is None:
            return
        if self._closed or (includes_current and self._current):
            self._remove(self._intake.stored_serial, includes_current)
        if self._needs_spare and not self._spare_name:
            self._needs_spare = False  # A full disk gets one try for each call.
            self._create_spare()

    def _remove(self, serial: int, includes_current: bool) -> None:
        directory = self._directory
        stored = self._locked(self._take_stored, serial, includes_current) or []
        if directory is not None:
            for file in stored:
                with contextlib.suppress(OSError):  # The next node removes it.
                    self._reuse_or_remove(directory, file)
        if self._shared is not None:
            self._shared.unpin([payload_id for file in stored for payload_id in file.payload_ids])

    def _reuse_or_remove(self, directory: OpenDirectory, file: _File) -> None:
        if file.spare_name and not (self._spare_name or file.callers or file.has_failed or file.is_sealed):
            file.descriptor = None  # Windows cannot rename an open file.
            directory.rename(file.path.name, name := f"{SPARE_PREFIX}{file.marker.hex()}")
            self._spare_name = name
        else:
            directory.remove(file.path.name)

    def _create_spare(self) -> None:
        """Fill a new file with zeros. Space that is only allocated would need a second write in each sync."""
        if (directory := self._directory) is None:
            return
        name = f"{SPARE_PREFIX}{self._rng.randbytes(MARKER_BYTES).hex()}"
        try:
            descriptor = Descriptor(directory.open(name, os.O_WRONLY | os.O_CREAT))
            os.write(descriptor.number, bytes(FILE_BYTES))
            sync_data(descriptor.number)
        except OSError:  # Callers can do without it.
            with contextlib.suppress(OSError):
                directory.remove(name)
        else:
            self._spare_name = name
