"""The history of one node: schedule the writes, serve the requests of other nodes, and hand the history over at a stop.

All SQLite work happens in one thread, which starts when it is first needed.
"""

import asyncio
import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from zhero._core.engine.engine import Engine
from zhero._model.codec.encodings import WireInvalid
from zhero._model.codec.output_polls import POLL_PREFIX
from zhero._model.rules.erasures import Erasures
from zhero._model.rules.search import Selection
from zhero._model.schema.history import HistoryHooks
from zhero._model.schema.limits import MIB
from zhero._model.schema.requests import Answer, Call
from zhero._system.concurrency.blocking import WorkerThread, in_thread
from zhero._system.concurrency.loops import BackgroundTasks

from ..clock import Clock
from ..driver.preloader import Feed
from ..executor.attempt_notes import observe_log_records
from ..executor.context import current_notes
from ..executor.runner import Runner
from ..network.heartbeats import seconds_until_read
from . import counts
from .archive import Archive, ArchiveUnavailable, MinuteCells
from .buffer import Buffer
from .handover import Handover
from .recorder import Recorder
from .records import LimitMatch, LimitQuery, Reply, Request, pack_reply, unpack_request

HISTORY_FILE = "history.sqlite"
WRITE_INTERVAL_S = 1.0
WRITE_MAX_COUNT = 1_500
"""The number of rows that a node writes per interval. It bounds the processor time that the history takes from jobs."""
FLUSH_MAX_S = 1.0
"""How long a node writes its buffers before it answers a query, and before it closes."""
ERASE_MAX_S = 60.0
"""How long an erasure waits for other processes that use the file."""
_ERASE_RETRY_S = 0.05
MEMORY_MAX_BYTES = 32 * MIB
"""The size limit of a node's store in memory."""
_MEMORY_WRITE_SHARE = 0.05
"""How much of the space for notable entries, or of 20,000 counts, is used before they go to the store in memory."""
_EARLY_WRITE_SHARE = 0.1
"""How much of the space for notable entries is used before a large entry starts a write."""


class HistoryConfig(NamedTuple):
    """Where and how long a node keeps its history. Without a `folder`, it keeps jobs in memory for `result_ttl`."""

    folder: Path | None = None
    retention_s: float = 7 * counts.DAY_S
    max_bytes: int = 256 * MIB


class HistoryService:
    """The history of a running node. Use it only on the node's event loop."""

    def __init__(
        self,
        config: HistoryConfig,
        convert_filter: Callable[[Selection], Selection | None],
        match_limit: Callable[[LimitQuery], LimitMatch | None],
        engine: Engine,
        clock: Clock,
        ask: Callable[[Call], Awaitable[Answer]],
        feed: Feed,
        has_journal: bool,
    ) -> None:
        self._convert_filter = convert_filter
        self._match_limit = match_limit
        self._engine = engine
        self._feed = feed
        self._loop = asyncio.get_running_loop()
        name, now_s = engine.status.me.name, clock.time_of_day_s
        new_buffer = partial(Buffer, engine.status.limits.jobs_max_bytes, self._write_early)
        self._memory = self._main = Archive(name, new_buffer(), None, config.retention_s, MEMORY_MAX_BYTES, clock)
        self._archives = [self._memory]
        if config.folder is not None and has_journal:
            file = config.folder / HISTORY_FILE
            self._main = Archive(name, new_buffer(), file, config.retention_s, config.max_bytes, clock)
            self._archives.insert(0, self._main)
        self.recorder = Recorder(engine.history, clock, self._main.buffer, self._memory.buffer)
        self._handover = Handover(engine, ask, self._archives, self._run, self._flush, clock.now_ms)
        self._cells: MinuteCells = defaultdict(Counter)
        self._starts = [(int(now_s() * 1000), name)]
        self._thread: WorkerThread | None = None
        self._tasks = BackgroundTasks("zhero-history")
        self._timer: asyncio.TimerHandle | None = None
        self._is_writing = self._is_leaving = self._is_closed = False
        self._copying: asyncio.Task[None] | None = None
        self._early_handover: asyncio.Task[None] | None = None
        self._final_handover: asyncio.Task[None] | None = None
        self._is_handed_over = False
        self._erasures = Erasures()

    def start(self, runner: Runner) -> None:
        """Connect the history to the engine and the executor, and start writing."""
        self._outputs = runner.outputs
        runner.record_attempt = self.recorder.record_attempt
        observe_log_records(current_notes)
        self._engine.history.set_hooks(
            HistoryHooks(self._serve, self.recorder.record_ending, self._may_leave, self.recorder.record_interruption)
        )
        self._timer = self._loop.call_later(seconds_until_read(WRITE_INTERVAL_S), self._on_timer)

    def sample(self) -> None:
        """Collect the latest counts. Call this after the node's clock has jumped or its tasks have changed."""
        self.recorder.sample(self._cells)

    async def close(self) -> None:
        """Write the remaining entries to the file, and close the stores."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.cancel_and_wait()
        if self._timer is None and self._thread is None:
            return
        self.sample()
        finish = partial(self._write_and_close, self._take_counts())
        if self._thread is not None:
            await in_thread("zhero-history", partial(self._thread.stop, finish))
        elif self._main.file is not None:
            await in_thread("zhero-history", finish)

    def _write_and_close(self, add_counts: Callable[[], None]) -> None:
        if self._main.file is not None:
            add_counts()
            self._main.write(math.inf, 2 * FLUSH_MAX_S)
        for archive in self._archives:
            archive.close()

    async def _run[T](self, function: Callable[[], T]) -> T:
        """Call a function in the history's thread.

        Raises:
            ArchiveUnavailable: The thread cannot be started.
        """
        try:
            self._thread = self._thread or WorkerThread("zhero-history")
        except RuntimeError as error:
            raise ArchiveUnavailable(str(error)) from None
        return await self._thread.run(function)

    # --- writing ------------------------------------------------------------------------------------------------------

    def _take_counts(self) -> Callable[[], None]:
        """Return a function that passes the collected counts to their archive. Call it in the history's thread."""
        cells, starts = self._cells, self._starts
        self._cells, self._starts = defaultdict(Counter), []
        return partial(self._main.add_counts, cells, starts)

    def _on_timer(self) -> None:
        self._timer = self._loop.call_later(seconds_until_read(WRITE_INTERVAL_S), self._on_timer)
        self.sample()
        if self._copying is None or self._copying.done():
            self._copying = self._tasks.start(self._handover.copy_counters())
        for archive in self._archives:
            archive.buffer.allow_routine(WRITE_MAX_COUNT)
        self._start_writing([archive for archive in self._archives if self._is_write_due(archive)])

    def _write_early(self) -> None:
        """Write the buffers that large entries are filling, so that they neither hold memory nor drop entries."""
        if not self._is_closed:
            self._start_writing([item for item in self._archives if item.buffer.notable_share >= _EARLY_WRITE_SHARE])

    def _start_writing(self, due: list[Archive]) -> None:
        if due and not self._is_writing:  # While the disk is slow, the buffers fill up and drop entries.
            self._is_writing = True
            self._tasks.start(self._write(due))

    def _is_write_due(self, archive: Archive) -> bool:
        if archive.file is not None:
            return bool(self._cells or self._starts) or archive.has_unwritten or archive.is_prune_due
        # Routine entries for the store in memory are converted only for a query, which most nodes never get.
        counts_share = len(self._cells) / 20_000 if archive is self._main else 0
        return max(archive.buffer.notable_share, counts_share) >= _MEMORY_WRITE_SHARE

    async def _write(self, archives: list[Archive]) -> None:
        try:
            with contextlib.suppress(ArchiveUnavailable):
                if self._main in archives:
                    await self._run(self._take_counts())
                for archive in archives:
                    is_file = archive.file is not None
                    await self._run(partial(archive.write, WRITE_MAX_COUNT, WRITE_INTERVAL_S, with_routine=is_file))
        finally:
            self._is_writing = False

    async def _flush(self) -> Reply:
        """Write what the node has recorded so far, and describe its stores."""
        self.sample()
        add_counts = self._take_counts()

        def flush() -> Reply:
            add_counts()
            reply = Reply()
            for archive in self._archives:
                archive.write(math.inf, FLUSH_MAX_S / len(self._archives))
                try:
                    reply.stores.append(archive.describe())
                except ArchiveUnavailable as error:
                    reply.error = str(error)
            return reply

        return await self._run(flush)

    # --- erasing ------------------------------------------------------------------------------------------------------

    def erase(self, erasures: Erasures, on_done: Callable[[bool], None]) -> None:
        """Start to remove the entries of erased jobs, and drop those that arrive later.

        Args:
            erasures: All erasures so far. Those that are complete cost little.
            on_done: Called once, on the event loop, with whether the files have no trace of these jobs. After False,
                the caller must try again later.
        """
        if self._is_closed:
            self._loop.call_soon(on_done, False)
            return
        self._erasures = erasures
        erasing = asyncio.Task(self._erase(), name="zhero-history")
        erasing.add_done_callback(lambda task: on_done(not (task.cancelled() or task.exception())))
        self._tasks.add(erasing)

    async def _erase(self) -> None:
        until_s = time.monotonic() + ERASE_MAX_S
        for archive in reversed(self._archives):  # A failure of the file must not spare the store in memory.
            while not await self._run(partial(self._erase_latest, archive)):
                if time.monotonic() >= until_s:
                    raise ArchiveUnavailable("another process keeps the file busy", is_busy=True)
                await asyncio.sleep(_ERASE_RETRY_S)

    def _erase_latest(self, archive: Archive) -> bool:
        """Apply the erasures that are known when the thread is free, so that one rewrite serves all waiting calls."""
        return archive.erase(self._erasures)

    # --- requests -----------------------------------------------------------------------------------------------------

    def _serve(self, ticket: int, data: bytes) -> None:
        if self._is_closed:
            return
        if data.startswith(POLL_PREFIX):  # A poll for output shares its call with the history.
            self._outputs.serve(data, lambda reply: self._feed(self._engine.history.handle_reply, ticket, reply))
        else:
            self._tasks.start(self._reply(ticket, data))

    async def _reply(self, ticket: int, data: bytes) -> None:
        try:
            reply = await self._handle(unpack_request(data))
        except (WireInvalid, ArchiveUnavailable) as error:
            reply = Reply(error=str(error))
        reply.is_leaving = self._is_leaving
        self._feed(self._engine.history.handle_reply, ticket, pack_reply(reply))

    async def _handle(self, request: Request) -> Reply:
        if self._is_leaving and (request.counters is not None or request.batch is not None):
            return Reply(error="the node is stopping")
        if request.counters is not None:
            self._engine.history.counters.add(request.counters)
            return Reply()
        if request.shares is not None:
            self._engine.history.counters.keep(request.shares)
            return Reply()
        if request.selection is not None:
            return Reply(selection=self._convert_filter(request.selection))
        if request.limit is not None:
            return Reply(limit=self._match_limit(request.limit))
        if not request.store:
            return await self._flush()
        archive = next((archive for archive in self._archives if archive.id == request.store), None)
        if archive is None:
            return Reply(error="the node no longer has this store")
        return await self._run(
            partial(archive.use, lambda store: store.serve(request), writes=request.batch is not None)
        )

    # --- stopping -----------------------------------------------------------------------------------------------------

    def begin_leaving(self) -> None:
        """Start the handover while the last jobs still run, because they may use up the time until the deadline."""
        if self._timer is not None and not (self._is_leaving or self._is_closed):
            self._is_leaving = True
            self._early_handover = self._tasks.start(self._handover.run())

    def _may_leave(self) -> bool:
        if self._final_handover is None:
            self._final_handover = self._tasks.start(self._hand_over_the_rest())
        return self._is_handed_over

    async def _hand_over_the_rest(self) -> None:
        try:
            if self._early_handover is not None:
                await self._early_handover
            await self._handover.run()
        finally:
            self._is_handed_over = True
            self._feed(self._engine.history.handle_handed_over)
