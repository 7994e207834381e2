"""Perform the effect `Scrub`: remove erased data from the files of a node (see `_core/journal/scrub.py`).

The journal's rows no longer have that data. It can still be in the intake, in payload files, in unused parts of the
database, in journals that were moved aside, in the inbox and in the history.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from zhero._core.engine.engine import Engine
from zhero._model.rules.erasures import Erasures
from zhero._system.concurrency.blocking import in_thread

from ..storage.inbox.erasure import erase_from_inbox
from ..storage.inbox.files import COPIED_FOLDER, FOLDER, Inbox
from .preloader import Feed

if TYPE_CHECKING:
    from ..storage.journal.journal import Journal

INTAKE_POLL_S = 0.05
INTAKE_TIMEOUT_S = 30.0
"""How long a scrub waits for the journal to store the jobs that share a file of the intake with erased ones."""


class Scrubber:
    """The component that cleans the files, one scrub at a time. Use it only on the node's event loop.

    Args:
        data_dir: The directory that has the inbox, if any.

    Attributes:
        erase_history: See `History.erase`.
    """

    def __init__(
        self, engine: Engine, journal: Journal | None, data_dir: Path | None, feed: Feed, warn: Callable[[str], None]
    ) -> None:
        self._engine = engine
        self._journal = journal
        self._inboxes = [] if data_dir is None else [Inbox(data_dir, name) for name in (FOLDER, COPIED_FOLDER)]
        self._feed = feed
        self._warn = warn
        self._task: asyncio.Task[None] | None = None
        self.erase_history: Callable[[Erasures, Callable[[bool], None]], None] = lambda _, on_done: on_done(True)

    @property
    def is_busy(self) -> bool:
        return self._task is not None

    def start(self) -> None:
        scrub = self._scrub(self._engine.disk.erasures_to_scrub)
        self._task = asyncio.get_running_loop().create_task(scrub, name="zhero-scrub")

    async def close(self) -> None:
        """Abandon a scrub that is in progress. It stays due for the next start."""
        if (task := self._task) is not None and task.get_loop() is asyncio.get_running_loop():
            task.cancel()
            await asyncio.wait([task])

    async def _scrub(self, erasures: Erasures) -> None:
        history = Future[bool]()
        history.set_running_or_notify_cancel()  # It must take its result even after `close`.
        self.erase_history(erasures, history.set_result)
        problems: list[str] = []
        for inbox in self._inboxes:
            try:
                problems += await in_thread("zhero-scrub", partial(erase_from_inbox, inbox, erasures))
            except OSError as error:
                problems.append(str(error))
        try:
            if self._journal is not None:
                await self._clean_journal(self._journal)
        except Exception as error:  # SQLite has its own errors, and its copy of the database may not fit into memory.
            problems.append(str(error) or type(error).__name__)
        if not await asyncio.wrap_future(history):
            problems.append("the history cannot be changed")
        if problems:
            self._warn(f"! erased data is still on disk error={problems[0]}: the node tries again later")
        self._task = None
        self._feed(self._engine.disk.handle_scrubbed, not problems)

    async def _clean_journal(self, journal: Journal) -> None:
        from ..storage.journal.set_aside import remove_outdated_journals  # imported late, because it needs SQLite

        await self._replace_intake(journal)  # first, because its records keep payload files
        await asyncio.wrap_future(journal.between_writes(journal.purge))
        for kept in await in_thread("zhero-scrub", partial(remove_outdated_journals, journal.folder, journal.node)):
            self._warn(
                f"! erased data may remain in an old journal path={kept}: it may have the only copy of other jobs, so "
                "delete it yourself once you no longer need it"
            )

    async def _replace_intake(self, journal: Journal) -> None:
        """Continue in new files, and remove the present ones as soon as the journal has stored all of their jobs."""
        intake, deadline_s = journal.intake, asyncio.get_running_loop().time() + INTAKE_TIMEOUT_S
        paths = [*journal.witnessed.seal(), *await asyncio.wrap_future(journal.between_writes(intake.seal))]

        def remove_sealed() -> bool:
            intake.remove_stored(includes_current=True)
            return not (intake.has_sealed or any(map(os.path.lexists, paths)))

        while True:
            self._feed(self._engine.disk.review_witness)
            journal.witnessed.remove_stored(self._engine.witness.stored_serial)
            if await asyncio.wrap_future(journal.between_writes(remove_sealed)):
                return
            if asyncio.get_running_loop().time() >= deadline_s:
                raise TimeoutError(f"the files in {journal.folder}/intake are still needed, or cannot be removed")
            await asyncio.sleep(INTAKE_POLL_S)
