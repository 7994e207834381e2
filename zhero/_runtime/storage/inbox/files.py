"""The files of the inbox: one enqueue call each, in the directory `inbox` beside the journals.

A process without a node must not change a journal itself. It lacks the cluster's tasks, and cannot know which journal
has the latest delayed queue. It stores its call in the inbox instead, and a node submits the call later.

A file is written under a temporary name, synced and renamed, so writers need no lock and readers see only whole files.
"""

import contextlib
import os
import time
from collections.abc import Collection
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from zhero._model.schema.ids import JobId, format_job_id
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.values import TaskSpec
from zhero._system.os.files import has_other_owner, private_opener, remove, replace, sync_directory, sync_file

from ...discovery.files import make_private_directory
from ..journal.data_dir import LOCATION_FILE, is_copied_root, last_holders
from .record import HEADER_BYTES, pack_record, unpack_record

FOLDER = "inbox"
COPIED_FOLDER = "inbox-copied"
"""Where the calls of a copied inbox are kept. No node reads this directory."""
JOINED_FILE = "joined"
"""A file that exists if the last node that started in the data directory had the `join` setting."""
DEDUPLICATED_FOLDER = "deduplicated"
"""A directory with an empty file for each task that was unique or periodic when a node last started with it."""
SUFFIX = ".job"
INCOMPLETE_TTL_S = 3600
_TEMPORARY_SUFFIX = ".new"
_HELD_SUFFIX = ".held"
"""The end of the name of an empty file beside an at-most-once job that an unreachable owner may have started."""


class InboxEntry(NamedTuple):
    """The name of an inbox file. Entries sort in the order of their enqueue calls.

    Attributes:
        called_at_ns: The time of the enqueue call, in nanoseconds since the Unix epoch.
        job: The id of the call's first job.
    """

    called_at_ns: int
    job: JobId
    size_bytes: int

    @property
    def name(self) -> str:
        return f"{self.called_at_ns}-{format_job_id(self.job)}-{self.size_bytes}{SUFFIX}"

    @classmethod
    def parse(cls, name: str) -> InboxEntry | None:
        """Return the entry for a file name, or None if the file is incomplete or was not written by zhero."""
        try:
            called_at_ns, job, size_bytes = name.removesuffix(SUFFIX).split("-")
            entry = cls(int(called_at_ns), JobId(int(job, 16)), int(size_bytes))
        except ValueError:
            return None
        return entry if entry.name == name else None

    @classmethod
    def of_file(cls, name: str) -> InboxEntry | None:
        """Like `parse`, but also return the entry that a temporary file is about to become."""
        return cls.parse(name.rsplit(".", 2)[0] if name.endswith(_TEMPORARY_SUFFIX) else name)


def _file_name_of(task: str) -> str:
    return blake2b(task.encode(errors="backslashreplace"), digest_size=16).hexdigest()


class Inbox:
    """The inbox of `data_dir`, which is the directory of a node's journal or the parent of the numbered directories."""

    def __init__(self, data_dir: Path, name: str = FOLDER) -> None:
        self.data_dir = data_dir
        self.folder = data_dir / name

    # --- writers ------------------------------------------------------------------------------------------------------

    def refusal(self) -> str:
        """Return the reason why no node may find a job that this process writes here, or "" if a node will."""
        if not (os.path.exists(self.data_dir / LOCATION_FILE) or self._has_used_slot()):
            return f"no node has used the data directory {self.data_dir} yet"
        if is_copied_root(self.data_dir):
            return f"the data directory {self.data_dir} was copied or restored, and no node has used it since"
        if os.path.exists(self.data_dir / JOINED_FILE):
            return f"the last node that used {self.data_dir} had `join`, so the next node may start on another host"
        if has_other_owner(status := self.data_dir.stat()) and status.st_uid != 0:
            return f"{self.data_dir} belongs to another user, whose nodes could not read the job"
        return ""

    def is_deduplicated(self, task: str) -> bool:
        """Return whether a node has recorded that the jobs of a task can be duplicates of others."""
        return os.path.exists(self.data_dir / DEDUPLICATED_FOLDER / _file_name_of(task))

    def _has_used_slot(self) -> bool:
        return os.path.exists(self.data_dir / "0" / LOCATION_FILE) or bool(last_holders([self.data_dir]))

    def write(self, call: Enqueue, called_at_ns: int) -> InboxEntry:
        """Store an enqueue call so that it survives a power failure.

        Raises:
            OSError: The file cannot be written. The inbox then does not contain the call.
        """
        if make_private_directory(self.folder):
            sync_directory(self.data_dir)
        record = pack_record(call)
        entry = InboxEntry(called_at_ns, call.jobs[0][0], len(record) - HEADER_BYTES)
        self._write_file(entry, record)
        # A node may already have read the file, so an error must no longer be reported as a refusal.
        with contextlib.suppress(OSError):
            sync_directory(self.folder)
        return entry

    def _write_file(self, entry: InboxEntry, record: bytes) -> None:
        temporary = self.folder / f"{entry.name}.{os.getpid()}{_TEMPORARY_SUFFIX}"
        try:
            with open(temporary, "wb", opener=private_opener) as file:
                file.write(record)
                file.flush()
                sync_file(file.fileno())
            replace(temporary, self.folder / entry.name)
        except OSError:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise

    def __contains__(self, entry: InboxEntry) -> bool:
        return os.path.exists(self.folder / entry.name)

    # --- readers ------------------------------------------------------------------------------------------------------

    def record_node(self, *, has_join: bool) -> None:
        """Record whether the node that now uses the data directory has the `join` setting."""
        with contextlib.suppress(OSError):  # the disk may be full
            if has_join:
                os.close(private_opener(self.data_dir / JOINED_FILE, os.O_WRONLY | os.O_CREAT))
            else:
                (self.data_dir / JOINED_FILE).unlink(missing_ok=True)

    def record_tasks(self, specs: Collection[TaskSpec]) -> None:
        """Record which of a node's tasks are deduplicated, for the writers that have only their names."""
        folder = self.data_dir / DEDUPLICATED_FOLDER
        wanted = {_file_name_of(spec.name) for spec in specs if spec.unique or spec.is_periodic}
        with contextlib.suppress(OSError):  # the disk may be full
            if wanted:
                make_private_directory(folder)
            recorded = {*os.listdir(folder)}
            for name in wanted - recorded:
                os.close(private_opener(folder / name, os.O_WRONLY | os.O_CREAT))
            for name in (recorded - wanted) & {_file_name_of(spec.name) for spec in specs}:
                (folder / name).unlink(missing_ok=True)

    def has_entries(self) -> bool:
        """Return whether a call is waiting, without listing the whole directory."""
        try:
            with os.scandir(self.folder) as files:
                return any(InboxEntry.parse(file.name) is not None for file in files)
        except OSError:
            return False

    def entries(self) -> list[InboxEntry]:
        """Return the waiting calls, oldest first."""
        try:
            return sorted(filter(None, map(InboxEntry.parse, os.listdir(self.folder))))
        except OSError:
            return []

    def read(self, entry: InboxEntry) -> Enqueue:
        """Return a stored call. Its delay counts from `entry.called_at_ns`.

        Raises:
            OSError: The file cannot be read.
            WireInvalid: The file is damaged, or has the format of a newer zhero.
        """
        call = unpack_record((self.folder / entry.name).read_bytes())
        call.is_in_doubt = os.path.exists(self.folder / f"{entry.name}{_HELD_SUFFIX}")
        return call

    def replace(self, entry: InboxEntry, call: Enqueue) -> None:
        """Change a stored call atomically. The file keeps its name, and the caller syncs the directory."""
        self._write_file(entry, pack_record(call))

    def hold(self, entry: InboxEntry) -> None:
        """Record that a call may have started its job, so that no owner accepts it as a new one."""
        os.close(private_opener(self.folder / f"{entry.name}{_HELD_SUFFIX}", os.O_WRONLY | os.O_CREAT))
        sync_directory(self.folder)

    def remove_incomplete(self) -> None:
        """Remove the temporary files of writers that were killed long ago."""
        for file in self.folder.glob(f"*{_TEMPORARY_SUFFIX}"):
            with contextlib.suppress(OSError):
                if file.stat().st_mtime < time.time() - INCOMPLETE_TTL_S:
                    file.unlink()

    def remove(self, entries: list[InboxEntry], *, syncs: bool = True) -> None:
        """Remove calls that the cluster has accepted or erased.

        Raises:
            OSError: A file cannot be removed.
        """
        for entry in entries:
            remove(self.folder / entry.name)
            (self.folder / f"{entry.name}{_HELD_SUFFIX}").unlink(missing_ok=True)
        if syncs:
            sync_directory(self.folder)
