"""The outbox of one database: writing to it, and the periodic task that relays the rows that are left behind."""

# pyright: reportPrivateUsage=false

import os
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any, cast

from zhero._api.node.node import update_outbox_tasks
from zhero._api.queries.outboxed_jobs import local_outboxes
from zhero._api.steps.sending import Sending
from zhero._api.tasks.decorator import task
from zhero._api.tasks.enqueue import Prepared, submit_to
from zhero._api.tasks.running_nodes import outbox_tasks, test_nodes
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import HubBase
from zhero._model.schema.limits import PRIORITY_MAX
from zhero._model.schema.requests import Enqueue, GetStatus
from zhero._model.views.outboxes import STUCK_AFTER_MS, TASK_PREFIX
from zhero._runtime.executor.context import current, is_dry_run
from zhero._runtime.storage.inbox.relay import BATCH_COUNT
from zhero._system.diagnostics.logger import LOG

from .committed import CommittedRows, Written, describe
from .rows import ANSWER_TIMEOUT_S, new_message_row, new_row, relay_rows
from .table import Row, RowKey, RowKind, Table, as_ascii

SWEEP_INTERVAL = timedelta(seconds=2)
SWEEP_MAX_S = 10.0
"""How long one run of the periodic task works on a backlog before it reports the state of the table."""


def bypasses_outbox(hub: HubBase) -> bool:
    """Return whether the job belongs to a test node. A test often never commits, and its clock is not the table's."""
    return bool(test_nodes) or hub._is_test_node or is_dry_run()


class TableOutbox:
    """The part of an outbox that is the same for every framework.

    Attributes:
        task: The periodic task, which one node of the cluster runs at a time.
        is_relayed: Whether the nodes of this process run that task even if they do not list it.
    """

    def __init__(self, table: Table, name: str, *, is_relayed: bool) -> None:
        self.table = table
        self.is_relayed = is_relayed
        self._committed: dict[int, CommittedRows] = {}  # by process id: a thread does not survive a fork
        self._last_error = ""

        def sweep() -> dict[str, Any]:
            """Enqueue the jobs that have been left behind in the outbox."""
            # An application factory can create several outboxes with one name, and a node has only one such task.
            unlisted = getattr(current().node, "_relayed_tasks", ())
            others = [outbox for outbox in [*local_outboxes] if isinstance(outbox, TableOutbox) and outbox is not self]
            namesakes = [outbox for outbox in others if outbox.task in unlisted and outbox.task_name == self.task_name]
            views = [outbox._sweep() for outbox in (self, *namesakes)]
            return max(views, key=lambda view: (bool(view["error"]), view.get("oldest_ms", 0)))

        self.task: Task = task(
            name=TASK_PREFIX + name,
            frequency=SWEEP_INTERVAL,
            run_on_start=True,
            priority=PRIORITY_MAX,
            executor="thread",
            announce=False,
            history=False,
            result_ttl=timedelta(milliseconds=STUCK_AFTER_MS),  # `_api/queries/outboxes.py` reads the result.
        )(sweep)
        self._open()

    def _open(self) -> None:
        if self not in local_outboxes:
            local_outboxes.add(self)
            if self.is_relayed:
                outbox_tasks[self.task] = None
                update_outbox_tasks()

    @property
    def task_name(self) -> str:
        return self.task.name

    def has_job(self, job_id: str) -> bool:
        """Implements `LocalOutbox`."""
        try:
            return bool(self.table.find_ahead(as_ascii(job_id), "", 1))
        finally:
            self.table.release(is_idle=False)

    def write_message(self, hub: HubBase, sending: Sending, insert: Callable[[Row], None]) -> Written:
        """Have `insert` add the row of a message to the application's transaction."""
        self._open()
        insert(row := new_message_row(sending))
        return hub, RowKey(row.id, len(row.record))

    def write(self, hub: HubBase, prepared: Prepared, insert: Callable[[Row], None]) -> Written:
        """Run the middleware, and have `insert` add the job's row to the application's transaction."""

        def store(call: Enqueue) -> RowKey:
            insert(row := new_row(call))
            return RowKey(row.id, len(row.record))

        self._open()
        return hub, submit_to(store, hub, prepared)

    def relay_soon(self, rows: Iterable[Written]) -> None:
        """Relay the rows of a transaction that has ended, if they exist. This method neither blocks nor raises."""
        pid = os.getpid()
        committed = self._committed.get(pid) or self._committed.setdefault(pid, CommittedRows(self.table, self._probe))
        committed.add(rows)

    def close(self) -> None:
        local_outboxes.discard(self)  # Its database may be dropped next.
        outbox_tasks.pop(self.task, None)
        update_outbox_tasks()
        if (committed := self._committed.pop(os.getpid(), None)) is not None:
            committed.close()

    def _probe(self, hub: HubBase) -> None:
        """Raise an error unless the hub reaches a node. That node reports a problem while no member has the task."""
        hub._channel.ask_soon(GetStatus(self.task.name)).result(ANSWER_TIMEOUT_S)

    def _sweep(self) -> dict[str, Any]:
        """Relay the rows that are due, and return the fields of an `OutboxView`. An idle table costs one query."""
        try:
            # A table that is too large to be counted in time must still be relayed.
            summary = None if self._last_error else self.table.summarize()
            if summary is None or (summary.first_due_at_ms is not None and summary.first_due_at_ms <= _now_ms()):
                self._relay_due_rows(cast("HubBase", current().node))
                summary = self.table.summarize()
            self._last_error = ""
        except Exception as error:  # Otherwise an outage of the database would leave a failed job every two seconds.
            if (text := describe(error)) != self._last_error:
                LOG.warning("! cannot relay the outbox task=%s error=%s", self.task.name, text)
            self._last_error = text
            return {"error": text}
        finally:
            self.table.release(is_idle=bool(self._last_error))
        first_ns = summary.first_called_at_ns
        age_ms = 0 if first_ns is None else max(0, _now_ms() - first_ns // 1_000_000)
        return {"rows": summary.rows, "refused": summary.refused, "oldest_ms": age_ms, "error": summary.error or ""}

    def _relay_due_rows(self, node: HubBase) -> None:
        # Rows that become due meanwhile wait for the next run, so that a refused row is tried only once.
        now_ms, until_s = _now_ms(), time.monotonic() + SWEEP_MAX_S
        for kind in RowKind:  # Each kind gets at least one batch, so that no backlog holds up the others.
            while (keys := self.table.find_due(now_ms, BATCH_COUNT, kind)) and relay_rows(self.table, node, keys):
                if getattr(node, "state", "") != "running":
                    return
                if time.monotonic() > until_s:
                    break


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
