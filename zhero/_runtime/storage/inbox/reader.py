"""Relay the calls in the inbox to the cluster, and remove each file once its jobs are accepted."""

import asyncio
import os
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from zhero._model.codec.encodings import WireError
from zhero._model.rules.erasures import Erasures
from zhero._model.rules.tags import is_tagged
from zhero._system.concurrency.blocking import in_thread
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NotRunning
from zhero._system.os.files import ALL_USERS_WRITE, is_open_to
from zhero._system.os.locks import open_directory_lock, try_lock

from ...discovery.files import privacy_command
from .files import Inbox, InboxEntry
from .relay import RETRY_INTERVAL_S, Holds, Relay, Settlement, Specs, StoredCall, Submit, find_replaced, is_batch_full

FIRST_SCAN_INTERVAL_S = 0.25
SCAN_INTERVAL_S = 4.0
"""The time between two scans. It starts at `FIRST_SCAN_INTERVAL_S` and doubles until it reaches this value.

The first scans find the jobs of a process that looked for a node just before this node started.
"""
START_WAIT_S = 10.0
"""How long a starting node waits for the calls in the inbox. Web servers kill a worker that takes too long to boot."""
LOCK_POLL_S = 0.05


class InboxReader:
    """A background task that moves the jobs in the inbox into the cluster.

    Args:
        submit: Passes a call to this process's node.
        is_stopping: Returns whether the node has begun to shut down.
        expect_jobs: Receives True when the inbox has jobs that the cluster is about to accept, and later False.
        specs: Returns the options of each task.
        erasures: Returns the erasures that the node knows. Their jobs are discarded.
        may_lack_erasures: Returns whether the node has yet to learn what was erased in its absence.
    """

    def __init__(
        self,
        inbox: Inbox,
        submit: Submit,
        is_stopping: Callable[[], bool],
        expect_jobs: Callable[[bool], None],
        specs: Callable[[], Specs] = dict,
        erasures: Callable[[], Erasures] = Erasures,
        may_lack_erasures: Callable[[], bool] = lambda: False,
    ) -> None:
        self._inbox = inbox
        self._submit = submit
        self._is_stopping = is_stopping
        self._lock: int | None = None
        self._expect_jobs = expect_jobs
        self._specs = specs
        self._erasures = erasures
        self._may_lack_erasures = may_lack_erasures
        self._retry_at: dict[InboxEntry, float] = {}
        self._last_problems: set[str] = set()
        self._has_scanned = asyncio.Event()
        self._caught_up = asyncio.Event()
        self._is_refused = False  # whether the cluster has refused the last batch, for example because it is full
        self._task: asyncio.Task[None] | None = None

    async def start(self, release_jobs: Callable[[], None] | None = None) -> None:
        """Start reading. Return once the waiting calls are accepted, so that they precede those of this process.

        Args:
            release_jobs: Lets the node start jobs. It is called once, after the first scan.
        """
        self._inbox.record_tasks(self._specs().values())
        self._task = asyncio.get_running_loop().create_task(self._run(), name="zhero-inbox")
        if release_jobs is None and not self._inbox.has_entries():
            return
        try:
            async with asyncio.timeout(START_WAIT_S):
                try:
                    await self._has_scanned.wait()
                finally:  # Refused calls are not awaited, because a full queue has room only after jobs have run.
                    if release_jobs is not None:
                        release_jobs()
                await self._caught_up.wait()
        except TimeoutError:
            LOG.warning(
                "! inbox is not empty yet path=%s: the node starts now, so new jobs can overtake the remaining ones",
                self._inbox.folder,
            )

    async def close(self) -> None:
        """Stop reading. The calls that have not been removed stay for the next node."""
        task = self._task
        if task is not None and task.get_loop() is asyncio.get_running_loop():
            task.cancel()
            await asyncio.wait([task])
        self.unlock()

    def unlock(self) -> None:
        """Close the lock on the inbox. A forked child must call this too, or it would keep other nodes out."""
        lock, self._lock = self._lock, None
        if lock is not None:
            os.close(lock)

    async def _run(self) -> None:
        interval_s = FIRST_SCAN_INTERVAL_S
        while not self._is_stopping():
            problems: set[str] = set()
            try:
                await self._scan(problems)
            except NotRunning:
                return
            except OSError as error:
                self._expect_jobs(False)
                problems.add(str(error))
            finally:
                self.unlock()
                self._has_scanned.set()
                if not self._is_refused:
                    self._caught_up.set()
            for problem in sorted(problems - self._last_problems):
                LOG.warning("! jobs stay in the inbox for now path=%s error=%s", self._inbox.folder, problem)
            self._last_problems = problems or (self._last_problems if self._retry_at else set())
            await asyncio.sleep(interval_s)
            interval_s = min(2 * interval_s, SCAN_INTERVAL_S)
        self._has_scanned.set()
        self._caught_up.set()

    async def _scan(self, problems: set[str]) -> None:
        """Submit the waiting calls. Add to `problems` the reasons why calls stay in the inbox."""
        has_entries = self._inbox.has_entries()
        self._expect_jobs(has_entries)
        self._is_refused &= has_entries
        # Nodes that start together can each be the owner for a moment, so only one of them may read.
        if not has_entries or not await self._acquire_lock():
            return
        entries = await in_thread("zhero-inbox", self._inbox.entries)
        now = time.monotonic()
        self._retry_at = {entry: self._retry_at[entry] for entry in self._retry_at.keys() & entries}
        waiting = deque(entry for entry in entries if self._retry_at.get(entry, now) <= now)
        holds = await in_thread("zhero-inbox", partial(find_replaced, self._readable(reversed(waiting)), self._specs()))
        accepted_count, merged = 0, Counter[str]()
        while waiting and not self._is_stopping():
            batch = await in_thread("zhero-inbox", partial(self._read_batch, waiting, problems))
            settlement = await self._relay(batch, holds, problems)
            accepted_count += len(settlement.finished)
            merged += settlement.merged
            self._is_refused = not settlement.may_continue
            if self._is_refused:
                self._postpone(*waiting)  # so that later jobs do not overtake the refused ones
                break
        self._expect_jobs(False)
        for task, count in sorted(merged.items()):  # Their callers were given new ids, and `existed` was false.
            LOG.warning("! jobs from the inbox merged into their duplicates task=%s count=%d", task, count)
        if accepted_count:
            await in_thread("zhero-inbox", self._inbox.remove_incomplete)
            LOG.info("· jobs taken from the inbox path=%s calls=%d", self._inbox.folder, accepted_count)

    async def _relay(
        self, batch: list[tuple[InboxEntry, StoredCall]], holds: Holds, problems: set[str]
    ) -> Settlement[InboxEntry]:
        if any(call.keyed or is_tagged(call) for _, (call, _) in batch):
            while self._may_lack_erasures():
                if self._is_stopping():
                    return Settlement(may_continue=False)
                await asyncio.sleep(LOCK_POLL_S)
        erasures = self._erasures()
        calls = {entry: erasures.rest_of(call, at_ns // 1_000_000) for entry, (call, at_ns) in batch}
        kept = [(entry, StoredCall(call, entry.called_at_ns)) for entry, call in calls.items() if call is not None]
        relay = Relay(kept, self._submit, holds)
        for future in relay.futures:
            await asyncio.wrap_future(future)
        settlement = relay.settle()
        self._postpone(*settlement.refused)
        for entry, failure in settlement.refused.items():
            if failure.is_in_doubt:
                await in_thread("zhero-inbox", partial(self._inbox.hold, entry))
        if not self._is_stopping():
            problems.update(failure.error for failure in settlement.refused.values())
        erased = [entry for entry, call in calls.items() if call is None]
        await in_thread("zhero-inbox", partial(self._inbox.remove, [*settlement.finished, *erased]))
        return settlement

    async def _acquire_lock(self) -> bool:
        """Try to lock the inbox. During its start, a node waits until another node has finished reading."""
        while not self._try_lock():
            self.unlock()
            if self._caught_up.is_set() or self._is_stopping():
                return False
            await asyncio.sleep(LOCK_POLL_S)
        return True

    def _try_lock(self) -> bool:
        self._lock = open_directory_lock(self._inbox.folder)
        for folder in (self._inbox.data_dir, self._inbox.folder):
            if is_open_to(folder.stat(), ALL_USERS_WRITE):
                command = privacy_command(folder)
                raise PermissionError(f"any user could add jobs to {folder}; to fix this, run: {command}")
        return try_lock(self._lock)

    def _read(self, entry: InboxEntry) -> StoredCall:
        return StoredCall(self._inbox.read(entry), entry.called_at_ns)

    def _readable(self, entries: Iterable[InboxEntry]) -> Iterator[StoredCall]:
        for entry in entries:
            with suppress(OSError, WireError):  # `_read_batch` reports this when it reaches the file.
                call, called_at_ns = self._read(entry)
                if (kept := self._erasures().rest_of(call, called_at_ns // 1_000_000)) is not None:
                    yield StoredCall(kept, called_at_ns)

    def _read_batch(self, waiting: deque[InboxEntry], problems: set[str]) -> list[tuple[InboxEntry, StoredCall]]:
        """Take the oldest entries from `waiting`, and read their calls. This method runs in a thread."""
        batch: list[tuple[InboxEntry, StoredCall]] = []
        size_bytes = 0
        while waiting and not is_batch_full(len(batch), size_bytes):
            entry = waiting.popleft()
            try:
                batch.append((entry, self._read(entry)))
                size_bytes += entry.size_bytes
            except FileNotFoundError:  # It has just been erased.
                pass
            except (OSError, WireError) as error:
                problems.add(f"cannot read {entry.name}: {error}")
                self._postpone(entry)
        return batch

    def _postpone(self, *entries: InboxEntry) -> None:
        self._retry_at.update(dict.fromkeys(entries, time.monotonic() + RETRY_INTERVAL_S))
