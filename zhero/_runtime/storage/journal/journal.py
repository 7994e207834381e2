"""The journal: a SQLite database that stores everything that a node needs after a restart.

The engine requests writes with `Persist` effects. The event loop commits a small write itself if the disk is fast
(`Journal.write`). Otherwise one thread commits all queued writes in a single transaction, and then reports them as
complete. `tables.py` describes the format. There are three durability levels:

- "process": a write is complete once the operating system has received it. The write survives a process crash, but a
  power failure can lose it.
- "auto": the same, but the thread syncs the complete writes when the engine asks for it, and at the latest after
  `SYNC_DELAY_S`. It reports each sync too.
- "power": a write is complete once it is synced to disk.

The thread measures the disk now and then, and reports it as full while there is still room (see `space.py`). If a write
finds no space all the same, the journal frees reserved space (see `reserve.py`) and retries the write. A write that may
have hit a quota that has since been freed is retried once. A write that finds no free file descriptor
waits for one.

After any other error, the contents of the journal are unknown, and the thread discards all writes. Once the disk takes
a test write again, the engine sends its whole state, which replaces the old contents in one transaction.
"""

import contextlib
import errno
import math
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from enum import Enum
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import NamedTuple

from zhero._model.schema.effects import Persist
from zhero._model.schema.journal import AppendToSegment, DiskFault, DiskUsage
from zhero._system.os.files import sync_directory

from .data_dir import INTAKE_DIR, PAYLOADS_DIR
from .database import JournalDatabase, meta_op
from .intake_writer import IntakeWriter
from .location import JournalFiles, JournalLocation
from .shared_files import SharedFiles
from .space import DiskSpace
from .tables import Op, merge_ops
from .wal import UNKNOWN_BOOT
from .witness_files import WitnessFiles

FULL_DISK_RETRY_S = 0.25
"""Time between attempts to write to a full disk."""
EXHAUSTED_TRY_COUNT = 3
"""The number of failed attempts after which neither the reserve nor a checkpoint has made room for a write."""
FREE_SPACE_CHECK_S = 1.0
"""Time between measurements of a full disk."""
REPAIR_MIN_S, REPAIR_MAX_S = 0.5, 30.0
"""Time between test writes to a failed disk. It doubles after each failed repair, which costs as much as a snapshot."""
MEASURE_INTERVAL_S = 5.0
"""Time between measurements of a disk that has room, unless the journal writes much."""
SYNC_DELAY_S = 0.5
"""How long a write stays unsynced at level "auto" if nothing waits for it."""
GROUP_COMMIT_MAX_COUNT = 1_000
"""Maximum number of the engine's write requests (`Persist` effects) that are committed in one transaction."""
WAL_CHECKPOINT_PAGES = 1_000
"""Approximate size of the WAL, in pages, at which it is checkpointed into the database."""
PAGE_BYTES = 4_096
SMALL_WRITE_PAGES = 32
SMALL_SPOOLED_BYTES = 1024 * 1024
"""The largest write, to the database and to spool files, that the event loop performs itself."""

SLOW_WRITE_S = 0.01
"""The duration from which a small write counts as slow. It normally takes a hundredth of that."""
SLOW_APPEND_S = 0.05
"""The same for a write to the intake from an event loop. It includes the wait for the GIL in a busy process."""
PAUSE_FACTOR = 100
"""How long the loop leaves all writes to the thread after a slow write, as a multiple of that write's duration.

A disk that is slow now and then therefore blocks the loop for at most 1 % of the time.
"""
PAUSE_MAX_S = 3_600.0


class _Statements(NamedTuple):
    """A write that the event loop has encoded but leaves to the thread, with the error of its own attempt, if any."""

    ticket: int
    ops: list[Op]
    error: Exception | None = None


class _Signal(Enum):
    """An item of the thread's queue that is not a write."""

    REVIEW_SYNC = "the time of the next sync has changed"
    CALL = "a function waits for the thread"
    CLOSE = "no more writes follow"


def estimate_pages(ops: list[Op]) -> int:
    """Estimate the pages that the statements write: one for each, plus those that the binary values fill."""
    size_bytes = sum(len(value) for _, rows in ops for row in rows for value in row if isinstance(value, bytes))
    return len(ops) + size_bytes // PAGE_BYTES


def _last_rewrite(batch: list[Persist | _Statements]) -> int | None:
    """Return the index of the last write that replaces the whole journal, and so makes the earlier ones needless."""
    found = None
    for index, write in enumerate(batch):
        if type(write) is Persist and write.is_rewrite:
            found = index
    return found


class Journal(JournalDatabase):
    """A node's journal: an open database, and the thread that writes to it. See `JournalDatabase` for the arguments."""

    def __init__(
        self,
        folder: Path,
        cluster: str,
        level: str,
        now_ms: int,
        prefix: bytes = b"",
        was_named: Callable[[str], bool] = lambda name: False,
    ) -> None:
        super().__init__(folder, cluster, level, now_ms, prefix, was_named)
        self._queue: SimpleQueue[Persist | _Statements | _Signal] = SimpleQueue()
        self._calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
        # The loop counts the queued writes and the thread counts the finished ones, so neither needs a lock.
        self._queued_count = self._finished_count = 0
        self._rewrite_ticket = self._rewritten_ticket = 0  # likewise
        self.syncs_on_request = level == "auto"
        self._written_ticket = self._synced_ticket = self._wanted_ticket = 0
        self._sync_at_s = math.inf
        self.speed, self.intake_speed = WriteSpeed(), WriteSpeed(slow_s=SLOW_APPEND_S)
        self.fetch_speed = WriteSpeed(slow_s=SLOW_APPEND_S)
        self._thread: threading.Thread | None = None
        self._is_disk_full = False
        self._space = DiskSpace(folder)
        self._measure_at_s = 0.0
        self._idle_lock = threading.Lock()  # for using the database while no write is queued
        self._wal_pages = 0  # estimated
        self._closing = threading.Event()
        self.has_failed = self._awaits_repair = False
        self._repair_pause_s = REPAIR_MIN_S
        self.intake = IntakeWriter(folder, self.shared, syncs=self.syncs_on_request)
        self.witnessed = WitnessFiles(folder)
        self.files = JournalFiles(folder)
        if self._first_write:
            self.append(_Statements(0, self._first_write))

    def start(
        self,
        on_written: Callable[[int], None],
        on_fault: Callable[[DiskFault, str], None],
        on_space_available: Callable[[], None],
        on_measured: Callable[[DiskUsage], None] = lambda usage: None,
        *,
        location: JournalLocation | None = None,
        on_synced: Callable[[int], None] = lambda ticket: None,
        on_rewritten: Callable[[], None] = lambda: None,
        on_disk_working: Callable[[], None] = lambda: None,
    ) -> None:
        """Start the thread that writes to the journal. That thread also calls the callbacks.

        Args:
            on_written: Called after each commit with the sequence number (ticket) of the last write that was committed.
            on_fault: Called when the disk becomes full or a write fails.
            on_space_available: Called when a full disk has free space again.
            on_measured: Called after each measurement of the disk.
            location: Provides the directory for a write that replaces the journal (see `location.py`).
            on_synced: At level "auto", called after each sync with the ticket of the last write that it covers.
            on_rewritten: Called after the commit of a write that replaces the journal.
            on_disk_working: Called when a failed disk works again. The caller must then queue such a write.
        """
        self._location, self._on_rewritten, self._on_disk_working = location, on_rewritten, on_disk_working
        self._on_measured, self._on_synced = on_measured, on_synced
        self._on_written, self._on_fault, self._on_space_available = on_written, on_fault, on_space_available
        self._thread = threading.Thread(target=self._run, name="zhero-journal", daemon=True)
        self._thread.start()

    def append(self, persist: Persist | _Statements) -> None:
        """Queue operations for the writer thread."""
        self._queued_count += 1
        if type(persist) is Persist and persist.is_rewrite:
            self._rewrite_ticket = persist.ticket
        self._queue.put(persist)

    def request_sync(self, ticket: int) -> None:
        """Have the thread sync the writes up to `ticket`, which must be complete or queued."""
        self._wanted_ticket = ticket
        self._queue.put(_Signal.REVIEW_SYNC)

    @property
    def shared(self) -> SharedFiles:
        return self._tables.files.shared

    @property
    def syncs_writes(self) -> bool:
        return self._sync == "FULL"

    @property
    def is_rewriting(self) -> bool:
        """Whether a write that replaces the journal is queued or in progress."""
        return self._rewrite_ticket > self._rewritten_ticket

    def write(self, persist: Persist) -> bool:
        """Commit operations in the calling thread if that is quick, and otherwise queue them like `append`.

        Waking the thread and being woken by it costs several times as much as a small write.

        Returns:
            True if the write is complete. `on_written` is then not called for it.
        """
        is_quick = self._is_write_quick() and all(type(step) is AppendToSegment for step in persist.ops)
        if not (is_quick and self._idle_lock.acquire(blocking=False)):
            self.append(persist)
            return False
        ops: list[Op] = []
        try:
            ops = self._statements([persist])
            pages = estimate_pages(ops)
            if not self._is_small(pages) or self._store.has_work:
                self.append(_Statements(persist.ticket, ops))
                return False
            started_at_s = self.speed.now_s()
            self._space.write_budget_bytes -= pages * PAGE_BYTES + self._store.added_bytes
            self._store.write_pending()
            self._commit(ops)
            self._record_written(persist.ticket)
        except Exception as error:
            self.append(_Statements(persist.ticket, ops, error))
            return False
        finally:
            self._idle_lock.release()
        self.speed.record(started_at_s)
        self._wal_pages += pages
        return True

    def _record_written(self, ticket: int) -> None:
        self._written_ticket = ticket
        if self.syncs_on_request and self._sync_at_s == math.inf:
            self._sync_at_s = time.monotonic() + SYNC_DELAY_S
            self._queue.put(_Signal.REVIEW_SYNC)

    @property
    def is_idle(self) -> bool:
        """Whether the thread has stored all queued writes."""
        return self._queued_count == self._finished_count and not self.has_failed

    def _is_small(self, pages: int) -> bool:
        return pages <= SMALL_WRITE_PAGES and self._store.unwritten_bytes <= SMALL_SPOOLED_BYTES

    def _is_write_quick(self) -> bool:
        """Return whether the thread is idle, and the next commit needs no sync and finds a working, fast disk."""
        return (
            self.is_idle
            and self._sync == "NORMAL"
            and 0 < self._wal_pages < WAL_CHECKPOINT_PAGES  # SQLite also syncs the first commit after a checkpoint
            and not self._is_disk_full
            and self._space.write_budget_bytes > 0
            and self.speed.is_fast
        )

    def reopen_witnessed(self) -> bool:
        """Replace `witnessed` if a rewrite has given the journal a new directory, and return whether it has."""
        if self.witnessed.folder == self.folder and self.witnessed.is_in_place:
            return False
        self.witnessed.close(is_journal_complete=False)
        self.witnessed = WitnessFiles(self.folder)
        return True

    def preload(self, value: bytes) -> None:
        """Write a large payload before an operation needs it. This method blocks, and any thread may call it."""
        self._store.preload(self.payloads.id_of(value), value)

    def between_writes[T](self, function: Callable[[], T]) -> Future[T]:
        """Have the thread call a function while nothing else uses the database or the files."""
        future = Future[T]()

        def call() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    if self.has_failed or not self.files.are_in_place():
                        raise OSError(f"{self._file} has failed or was moved")
                    future.set_result(function())
                except Exception as error:
                    future.set_exception(error)

        self._calls.put(call)
        self._queue.put(_Signal.CALL)
        return future

    def purge(self) -> None:
        """Remove the bytes of all deleted rows from the files, and sync that. Pass this method to `between_writes`.

        Raises:
            OSError: The disk is too full, or a file cannot be removed.
            sqlite3.Error: The disk has failed.
            MemoryError: The copy of the database does not fit into memory.
        """
        self._store.collect_unpinned()
        try:
            self._checkpoint(truncates=True)
            self._store.continue_removal(finishes=True)
            self._measure()
            # `secure_delete` misses the free pages, and the copies that remain when rows move between pages.
            is_copied = self._space.can_vacuum and self._try_write(lambda: self._db.execute("VACUUM"))
            is_copied &= self._checkpoint(truncates=True)
            self._with_descriptors(self.files.sync_log)
        except (sqlite3.Error, OSError) as error:  # The system reports lost data only once.
            if not self._expects_rewrite():
                self._fail(error)
            raise
        if not is_copied:
            raise OSError(errno.ENOSPC, "no space for a copy of the journal", str(self._file))
        for file in self._store.remove_unreferenced():
            file.unlink(missing_ok=True)  # This raises the error of a removal that has failed.
        for name in (PAYLOADS_DIR, INTAKE_DIR):
            sync_directory(self.folder / name)

    def close(self) -> None:
        """Write everything that is queued, if possible, and close the database. Block until that is done."""
        self._closing.set()
        if self._thread is not None:
            self._queue.put(_Signal.CLOSE)
            self._thread.join()
        self.intake.close(is_journal_complete=self.is_idle)
        self.witnessed.close(is_journal_complete=self.is_idle)
        # Without a boot id, the next node would otherwise have to assume a power failure.
        if (self._store.has_unsynced or self._unsynced_boot == UNKNOWN_BOOT) and self.is_idle:
            with contextlib.suppress(sqlite3.Error, OSError):  # From now on, a missing file is damage.
                self._store.sync()
                self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")
                self._execute(*meta_op({"unsynced": b""}))
                self._store.collect_unpinned()
                self._store.remove_garbage()
        if self.is_idle:
            self._store.continue_removal(finishes=True)
        with contextlib.suppress(sqlite3.Error):
            self._db.close()
        self.files.close()

    def _run(self) -> None:
        while True:
            has_work = self._store.has_removable and not self.has_failed
            wait_s = 0.0 if has_work else min(self._measure_at_s, self._sync_at_s) - time.monotonic()
            try:
                items = [self._queue.get(timeout=max(0.0, wait_s))]
            except Empty:
                self._sync_if_due()
                with self._idle_lock:
                    if self.has_failed:
                        self._test_disk()
                    elif self.is_idle:
                        self._maintain()
                continue
            while not self._queue.empty() and len(items) < GROUP_COMMIT_MAX_COUNT:
                items.append(self._queue.get())
            batch = [item for item in items if not isinstance(item, _Signal)]
            if batch and not self._write(batch):
                return
            self._finished_count += len(batch)
            if _Signal.CLOSE in items:
                self._wanted_ticket = self._written_ticket if self.syncs_on_request else 0
                return self._sync_if_due()
            self._sync_if_due()
            while not self._calls.empty():
                with self._idle_lock:
                    self._calls.get()()

    def _statements(self, batch: Sequence[Persist | _Statements]) -> list[Op]:
        ops: list[Op] = []
        for write in batch:
            ops += (
                [op for step in write.ops for op in self._tables.ops(step)] if isinstance(write, Persist) else write.ops
            )
        return list(merge_ops(ops))

    def _write(self, batch: list[Persist | _Statements]) -> bool:
        """Write a batch in one transaction. Return False if the disk stays full until the journal is closed."""
        rewrite_index = _last_rewrite(batch)
        if self.has_failed and not (self._awaits_repair and rewrite_index is not None):
            return True
        batch, deletions = batch[rewrite_index:], None
        try:
            if rewrite_index is not None:
                deletions = self._begin_rewrite()
                self._rewritten_ticket = batch[0].ticket
            ops = [*(deletions or ()), *self._statements(batch)]
            pages = estimate_pages(ops)
            self._space.write_budget_bytes -= pages * PAGE_BYTES + self._store.added_bytes
            loop_errors = [batch[0].error] if isinstance(batch[0], _Statements) and batch[0].error else []
            commit = partial(self._commit_batch, ops, pages, loop_errors)
            try_count = 1
            while not self._try_write(partial(self._with_descriptors, commit)):
                if try_count == EXHAUSTED_TRY_COUNT:
                    self._on_fault(DiskFault.EXHAUSTED, str(self._file))
                try_count += 1
                if self._rewrite_ticket > batch[-1].ticket:  # That write includes this one.
                    return True
                if not self._wait_for_space():
                    return False
            if deletions:
                self._remove_replaced_files()
        except Exception as error:
            if rewrite_index is not None or not self._expects_rewrite():
                self._fail(error)
            else:  # Other writes to the deleted files succeed, and are no safer.
                self._record_written(batch[-1].ticket)
                self._on_written(batch[-1].ticket)
            return True
        if rewrite_index is not None:
            self.has_failed, self._repair_pause_s, self._measure_at_s = False, REPAIR_MIN_S, 0.0
            self._on_rewritten()
        self._record_written(batch[-1].ticket)
        self._on_written(batch[-1].ticket)
        self._wal_pages += pages if batch[0].ticket else WAL_CHECKPOINT_PAGES  # Ticket 0 has the node's identity.
        self._sync_if_due()
        if not self.has_failed:
            self._maintain()
        return True

    def _sync_if_due(self) -> None:
        """Sync all complete writes. Meanwhile the loop queues its writes, so that the next sync covers them all."""
        if self._wanted_ticket <= self._synced_ticket and time.monotonic() < self._sync_at_s:
            return
        with self._idle_lock:
            ticket, self._sync_at_s = self._written_ticket, math.inf
            if ticket <= self._synced_ticket or self.has_failed:
                return
            try:
                self._with_descriptors(self._sync_files)
            except OSError as error:
                if not self._expects_rewrite():
                    self._fail(error)
                    return
            self._synced_ticket = ticket
        self._on_synced(ticket)

    def _sync_files(self) -> None:
        self._store.sync()
        self.files.sync_log()

    def _commit_batch(self, ops: list[Op], pages: int, loop_errors: list[Exception]) -> None:
        """Make one try to commit `ops`. If the event loop has already tried and failed, that counts as the first."""
        if loop_errors:
            raise loop_errors.pop()
        is_small = self._wal_pages and len(ops) == 1 and self._is_small(pages)
        started_at_s = self.speed.now_s()
        self._store.write_pending()
        self._commit(ops)
        if is_small:  # A disk that stays slow thus keeps the loop from trying again.
            self.speed.record(started_at_s)

    def _with_descriptors(self, write: Callable[[], None]) -> None:
        """Repeat a write for as long as the process has no free file descriptor, which says nothing about the disk."""
        while True:
            try:
                return write()
            except OSError as error:
                if error.errno not in (errno.EMFILE, errno.ENFILE) or self._closing.is_set():
                    raise
            time.sleep(FULL_DISK_RETRY_S)

    def _expects_rewrite(self) -> bool:
        """Return whether the files are gone, so that an error is no fault of the disk (see `watch.py`)."""
        return not (self._location is None or self.files.are_in_place() or self._location.has_moved_with_project())

    def _begin_rewrite(self) -> list[Op] | None:
        """Return the statements that delete the old contents, or continue in a new database and return None.

        A usable database stays in place, so that it has either the old or the new contents after a crash.
        """
        deletions = self._prepare_replacement() if self.files.are_in_place() else None
        if deletions is None:
            self._replace_database()
        return deletions

    def _remove_replaced_files(self) -> None:
        if self._try_checkpoint(truncates=True):  # Otherwise the old rows can return, and the next start cleans up.
            self._store.remove_unreferenced()
        self.intake.use_folder(self.folder, self.shared)

    def _replace_database(self) -> None:
        assert self._location is not None
        # First, because SQLite would otherwise delete the WAL by its path, which may now be that of another node.
        self.files.retire()
        self.files.close()
        with contextlib.suppress(sqlite3.Error):
            self._db.close()
        self._create_again(self._location.renew())
        self.intake.use_folder(self.folder, self.shared)
        self.files, self._wal_pages = JournalFiles(self.folder), 0
        self._space = DiskSpace(self.folder)

    def _fail(self, error: Exception) -> None:
        """Discard all writes from now on, until the disk works again and the engine has sent its whole state."""
        if self.has_failed:
            self._repair_pause_s = min(2 * self._repair_pause_s, REPAIR_MAX_S)
        self.has_failed, self._awaits_repair = True, False
        self._measure_at_s = time.monotonic() + self._repair_pause_s
        name = getattr(error, "sqlite_errorname", type(error).__name__)
        self._on_fault(DiskFault.FAILED, f"{self._file}: {error} ({name})")

    def _test_disk(self) -> None:
        self._measure_at_s = time.monotonic() + self._repair_pause_s
        may_repair = self._location is not None and not self._awaits_repair
        if may_repair and (self._expects_rewrite() or self._reserve.is_disk_working()):
            self._awaits_repair = True
            self._on_disk_working()

    def _maintain(self) -> None:
        """Checkpoint the write-ahead log and measure the disk, if that is due."""
        store, has_written_much = self._store, self._space.write_budget_bytes <= 0
        must_measure = has_written_much or time.monotonic() >= self._measure_at_s
        self.intake.remove_stored(includes_current=must_measure)
        self.payloads.sweep()
        self._store.continue_removal(finishes=self._is_disk_full)
        try:
            # Only a checkpoint makes sure that the rows which referred to an unused payload file stay deleted.
            has_garbage = store.has_garbage() or (must_measure and store.garbage_bytes > 0)
            if self._wal_pages >= WAL_CHECKPOINT_PAGES or has_garbage or has_written_much:
                self._checkpoint()
            if must_measure:
                self._check_space()
        except sqlite3.Error as error:
            self._measure_at_s = time.monotonic() + FREE_SPACE_CHECK_S
            if not self._expects_rewrite():
                self._fail(error)

    def _check_space(self) -> None:
        """Give unused space back, measure the disk, and report whether it is full."""
        space = self._space
        self._measure()
        if self._store.has_removable and not space.has_room(is_full=self._is_disk_full):
            self._store.continue_removal(finishes=True)
            self._measure()
        should_vacuum = space.should_vacuum(is_full=not space.has_room(is_full=self._is_disk_full))
        if should_vacuum:
            with contextlib.suppress(MemoryError):
                self._try_write(lambda: self._db.execute("VACUUM"))
        if should_vacuum or space.has_large_wal:
            self._checkpoint(truncates=True)
            self._measure()
        if not space.has_room(is_full=self._is_disk_full):
            self._report_full()
        # A measurement does not show a quota, so a full disk must also take the checkpoint and the reserve file.
        elif self._is_disk_full and self._wal_pages < WAL_CHECKPOINT_PAGES and self._reserve.allocate():
            self._is_disk_full = False
            self._on_space_available()
        self._measure_at_s = time.monotonic() + (FREE_SPACE_CHECK_S if self._is_disk_full else MEASURE_INTERVAL_S)
        self._on_measured(space.usage)

    def _measure(self) -> None:
        self._space.measure(self._db, self._store.size_bytes())

    def _checkpoint(self, *, truncates: bool = False) -> bool:
        """Copy the write-ahead log into the database. After False, the disk is full and the next commit tries again."""
        is_copied = self._try_checkpoint(truncates=truncates)
        self._store.remove_garbage()  # The log has been synced in any case.
        if not is_copied:
            self._store.continue_removal(finishes=True)
            self._release_reserve()
            is_copied = self._try_checkpoint(truncates=truncates)
        self._wal_pages = 0 if is_copied else WAL_CHECKPOINT_PAGES
        return is_copied

    def _report_full(self) -> None:
        if not self._is_disk_full:
            self._is_disk_full = True
            self._measure_at_s = min(self._measure_at_s, time.monotonic() + FREE_SPACE_CHECK_S)
            self._on_fault(DiskFault.FULL, str(self._file))

    def _release_reserve(self) -> bool:
        """Delete the reserve file, and report the full disk. Return whether the file existed."""
        had_reserve = self._reserve.release()
        self._report_full()
        return had_reserve

    def _wait_for_space(self) -> bool:
        """Free the reserve, or sleep briefly if it is gone. Return False if the write must not be retried."""
        self._store.continue_removal(finishes=True)
        if not self._release_reserve():
            if self._closing.is_set():
                return False
            # After a checkpoint, the write can reuse the space of the log. No garbage may be removed here, because the
            # write that makes it garbage is not committed.
            self._try_checkpoint(truncates=self._store.unwritten_bytes > 0)
            time.sleep(FULL_DISK_RETRY_S)
        return True


class WriteSpeed:
    """A record of the writes that have taken at least `slow_s`."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic, slow_s: float = SLOW_WRITE_S) -> None:
        self._slow_s = slow_s
        self.now_s = now_s
        self._slow_until_s = 0.0

    @property
    def is_fast(self) -> bool:
        """Whether no write has been slow recently."""
        return self.now_s() >= self._slow_until_s

    def record(self, started_at_s: float) -> None:
        """Record a small write that has just completed."""
        now_s = self.now_s()
        if now_s - started_at_s >= self._slow_s:
            pause_s = min(PAUSE_FACTOR * (now_s - started_at_s), PAUSE_MAX_S)
            self._slow_until_s = max(self._slow_until_s, now_s + pause_s)
