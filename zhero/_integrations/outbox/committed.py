"""A background thread that relays the rows of this process as soon as their transaction has ended.

The thread only saves time. Whatever it fails to do, the outbox's periodic task does a few seconds later.
"""

import itertools
import os
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import Any, cast

from zhero._api.tasks.template import HubBase
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NotReached, NotRunning

from .rows import next_row_id, relay_rows
from .statement_thread import CLOSE_TIMEOUT_S, IDLE_S
from .table import RowKey, Table

PENDING_MAX_COUNT = 10_000
"""How many rows can wait for the thread. Further rows are left to the periodic task."""

Written = tuple[HubBase, RowKey]
"""A row, and the node or producer through which its call was made."""


class CommittedRows:
    """The thread of one outbox in one process. `probe` raises an error unless the hub reaches a node."""

    def __init__(self, table: Table, probe: Callable[[HubBase], None]) -> None:
        self._table = table
        self._probe = probe
        self._has_probed = False
        self._first_id = ""  # Rows with lower ids are left to the periodic task.
        self._pending: list[Written] = []
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._last_error = ""
        with suppress(RuntimeError):  # The program is already exiting.
            # This hook runs while the nodes still accept jobs and threads can still be started, unlike `atexit`.
            cast("Any", threading)._register_atexit(partial(_close_in_process, self, os.getpid()))

    def add(self, rows: Iterable[Written]) -> None:
        """Relay these rows soon, if they exist. This method neither blocks nor raises."""
        with self._changed:
            self._pending += itertools.islice(rows, PENDING_MAX_COUNT - len(self._pending))
            self._changed.notify()
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="zhero-outbox", daemon=True)
                with suppress(RuntimeError):  # The interpreter is exiting, or has too many threads.
                    thread.start()
                    self._thread = thread

    def close(self) -> None:
        """Let the thread end as soon as it has no work, and wait for that for a limited time."""
        with self._changed:
            self._is_closed, thread = True, self._thread
            self._changed.notify()
        if thread is not None:
            thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        while rows := self._take():
            for hub, group in itertools.groupby(rows, itemgetter(0)):
                if keys := [key for _, key in group if key.id >= self._first_id]:
                    self._relay(hub, keys)
        self._table.release(is_idle=True)

    def _take(self) -> list[Written]:
        with self._changed:
            self._changed.wait_for(lambda: self._pending or self._is_closed, IDLE_S)
            rows, self._pending = self._pending, []
            self._thread = self._thread if rows else None
            return rows

    def _relay(self, hub: HubBase, keys: list[RowKey]) -> None:
        error_text, has_relayed = "", False
        try:
            if not self._has_probed:  # If a node appeared in the middle of a batch, it would get the last rows first.
                self._probe(hub)
            has_relayed = relay_rows(self._table, hub, keys)
        except (NotReached, NotRunning) as error:  # This is normal in a migration, and during a shutdown.
            LOG.debug("· jobs wait in the outbox for a node error=%s", error)
        except Exception as error:  # Database drivers share no base class for their errors.
            if (error_text := describe(error)) != self._last_error:
                LOG.warning("! jobs stay in the outbox for now error=%s", error_text)
        self._last_error, self._has_probed = error_text, has_relayed
        if not has_relayed:  # The remaining rows of a transaction must not overtake these.
            self._first_id = next_row_id()
        self._table.release(is_idle=bool(error_text))


def _close_in_process(committed: CommittedRows, pid: int) -> None:
    if pid == os.getpid():  # A forked child inherits the hook, perhaps with the lock held.
        committed.close()


def describe(error: BaseException) -> str:
    """Return the first line of an error. The other lines of a database's error repeat the statement."""
    return f"{type(error).__name__}: {next(iter(str(error).splitlines()), '')}"
