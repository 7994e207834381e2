"""Append entries to the step record of a running job."""

import concurrent.futures
import threading
from collections.abc import Iterable
from functools import partial

from zhero._model.codec.step_record import EntryPacker, RecordEntry, pack_append
from zhero._model.schema.limits import STEP_RECORD_MAX_BYTES
from zhero._model.schema.values import OLD_STEP_RECORD_PREFIX, STEP_RECORD_PREFIX
from zhero._runtime.executor.context import RunningJob, SaveCallback, pending_save
from zhero._runtime.executor.slots import describe_job
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import RecordFull, ZheroError

Saved = concurrent.futures.Future[str]
"""A future that resolves to "" when entries are replicated, and otherwise to the reason why they are not."""

_CHECKSUM_BYTES = 5
_ADVICE = "return keys in place of large values, or start afresh with `raise zhero.Continue(...)`"


class RecordWriter:
    """Sends one append at a time. The entries that arrive meanwhile share the next one. Any thread may use it."""

    def __init__(self, running: RunningJob, save: SaveCallback) -> None:
        self._running = running
        self._save = save
        self._lock = threading.Lock()
        self._unsent: list[bytes] = []
        self._packer = EntryPacker()
        self._next: Saved | None = None  # the future of `_unsent`
        self._latest: Saved | None = None
        self._is_writing = False
        self._error = ""
        new_prefix = OLD_STEP_RECORD_PREFIX if running.step_settings().has_old_member else STEP_RECORD_PREFIX
        self._prefix = running.run.checkpoint[: len(STEP_RECORD_PREFIX)] or new_prefix
        self._size = len(running.run.checkpoint or self._prefix)  # includes the unsent entries

    @property
    def is_old(self) -> bool:
        """Whether the record has the version of zhero 0.5.0."""
        return self._prefix == OLD_STEP_RECORD_PREFIX

    @property
    def latest(self) -> Saved | None:
        """The future of the last entries that were added, or None if there are none."""
        return self._latest

    @property
    def has_spare_space(self) -> bool:
        """Whether the record can take entries that no run needs."""
        return self._size < STEP_RECORD_MAX_BYTES // 4

    def has_space_for(self, size_bytes: int) -> bool:
        """Return whether half of the record stays free after this many further bytes."""
        return self._size + size_bytes < STEP_RECORD_MAX_BYTES // 2

    def add(self, entries: Iterable[RecordEntry]) -> Saved:
        """Append entries, and create the record if the job has none.

        Raises:
            RecordFull: The entries do not fit, and were not added.
        """
        with self._lock:
            packed = [*map(self._packer.pack, entries)]
            self._grow(sum(map(len, packed)) + _CHECKSUM_BYTES * bool(packed))
            self._unsent += packed
            saved = self._latest = self._next = self._next or pending_save()
            must_write, self._is_writing = not self._is_writing, True
        if must_write:
            self._write()
        return saved

    def _grow(self, count: int) -> None:
        size = self._size + count
        if size > STEP_RECORD_MAX_BYTES:
            self._packer = EntryPacker()  # Later entries must not refer to the refused ones.
            raise RecordFull(f"the job's steps need {size} bytes, and the limit is {STEP_RECORD_MAX_BYTES}: {_ADVICE}")
        if self._size <= STEP_RECORD_MAX_BYTES // 2 < size:
            LOG.warning("! %s has used half of the space for its steps: %s", describe_job(self._running.run), _ADVICE)
        self._size = size

    def _write(self) -> None:
        with self._lock:
            entries, saved, self._unsent, self._next = self._unsent, self._next, [], None
            self._is_writing = saved is not None
        if saved is None:
            return
        if self._error:  # Later entries must not be stored without the earlier ones.
            self._finish(saved, self._error)
            return
        record = self._running.run.checkpoint
        data, offset = pack_append(record or self._prefix, entries)
        try:
            self._save(self._running, data, offset).add_done_callback(partial(self._on_reply, saved))
        except ZheroError as error:
            self._finish(saved, str(error))

    def _on_reply(self, saved: Saved, reply: Saved) -> None:
        error = reply.exception()
        self._finish(saved, reply.result() if error is None else str(error) or type(error).__name__)

    def _finish(self, saved: Saved, error: str) -> None:
        self._error = error
        self._write()
        saved.set_result(error)
