"""The rules for the journal's inbox: which calls may wait there, where a node will find them, and how many fit."""

import asyncio
import errno
import math
import os
import time
from pathlib import Path

from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Enqueue, Refusal, Refused
from zhero._model.schema.stored_as_jobs import stores_records
from zhero._model.schema.values import TaskSpec
from zhero._runtime.settings.settings import Settings
from zhero._runtime.storage.inbox.files import Inbox, InboxEntry
from zhero._runtime.storage.moves import settle_data_dir
from zhero._system.errors import DataDirInvalid

INBOX_MAX_COUNT = 100_000
"""The maximum number of calls in the inbox, unless `max_jobs` is lower."""
RECOUNT_INTERVAL_S = 1.0
"""How long a writer counts only its own files. Listing the inbox for each call would take quadratic time."""
PICKUP_POLL_S = 0.05
"""The interval at which a writer checks whether a node has taken a job from the inbox."""


class InboxWriter:
    """Writes enqueue calls to the inbox of the data directory that `settings` specify."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        data_dir = settings.possible_data_dir()
        self._inbox = None if data_dir is None else Inbox(data_dir)
        self._count = self._size_bytes = 0
        self._recount_at_s = -math.inf
        self._batches: dict[InboxEntry, set[JobId]] = {}  # The name of a file has only the id of its first job.

    @property
    def folder(self) -> Path | None:
        return None if self._inbox is None else self._inbox.folder

    def refusal(self) -> str:
        """Return the reason why no job may be written, or "" if the next node will find it."""
        origins = self._settings.origins
        if self._settings.join:
            return f"`join` is set ({origins['join']}), so the next node may start on another host"
        if self._inbox is None:
            name = "durability" if self._settings.durability == "memory" else "data_dir"
            return f"`{name}` ({origins[name]}) turns the journal off"
        if not os.path.exists(self._inbox.data_dir):  # The project may have been moved.
            settle_data_dir(self._settings.with_possible_data_dir())
        return self._inbox.refusal()

    def why_node_is_needed(self, call: Enqueue, spec: TaskSpec | None) -> str:
        """Return the reason why the reply to a call depends on the cluster's state, or "" if it does not.

        Args:
            spec: The options of the call's task, or None if this process has only its name.
        """
        if stores_records(call.task) and not call.steps:  # A message, a claim, a child link or a permit request.
            return "only a node can store a message or grant a permit"
        if call.keyed:
            return "only a node can tell whether its custom id is taken"
        if call.unique or (spec is not None and spec.unique):
            return "only a node can tell whether it is a duplicate under `unique`"
        if call.is_extra:
            return ""
        if spec is not None and spec.is_periodic:
            return "only a node can tell whether its periodic task has a queued run"
        if spec is None and self._inbox is not None and self._inbox.is_deduplicated(call.task):
            return "its task is unique or periodic, and only a node can tell whether it is a duplicate"
        return ""

    def write(self, call: Enqueue, called_at_ns: int) -> InboxEntry | Refused:
        """Store a call, or return a refusal if it does not fit. `refusal` must have returned "".

        Raises:
            DataDirInvalid: The file cannot be written.
        """
        inbox = self._inbox
        assert inbox is not None
        if time.monotonic() >= self._recount_at_s:
            entries = inbox.entries()
            self._count, self._size_bytes = len(entries), sum(entry.size_bytes for entry in entries)
            self._batches = {entry: self._batches[entry] for entry in self._batches.keys() & entries}
            self._recount_at_s = time.monotonic() + RECOUNT_INTERVAL_S
        max_count, max_bytes = min(INBOX_MAX_COUNT, self._settings.max_jobs), self._settings.max_bytes
        if self._count >= max_count or self._size_bytes + sum(len(params) for _, params in call.jobs) > max_bytes:
            limit = f"{max_count} jobs or {max_bytes} bytes"
            return Refused(Refusal.QUEUE_FULL, f"no node takes the job, and at most {limit} can wait in {inbox.folder}")
        try:
            entry = inbox.write(call, called_at_ns)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                return Refused(Refusal.DISK_FULL, f"no node takes the job, and the disk of {inbox.folder} is full")
            raise DataDirInvalid(
                f"no node takes the job, and it cannot be written to {inbox.folder}: {error.strerror or error}; "
                "nothing was enqueued"
            ) from error
        self._count, self._size_bytes = self._count + 1, self._size_bytes + entry.size_bytes
        if len(call.jobs) > 1:
            self._batches[entry] = {job for job, _ in call.jobs}
        return entry

    def entries_of(self, job: JobId) -> list[InboxEntry]:
        """Return the waiting calls that enqueue this job."""
        entries = [] if self._inbox is None else self._inbox.entries()
        return [entry for entry in entries if entry.job == job or job in self._batches.get(entry, ())]

    async def wait_for_pickup(self, entries: list[InboxEntry], timeout_s: float | None) -> bool:
        """Wait until a node has taken these calls from the inbox. Return False after the timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while self._inbox is not None and any(entry in self._inbox for entry in entries):
                    await asyncio.sleep(PICKUP_POLL_S)
        except TimeoutError:
            return False
        return True
