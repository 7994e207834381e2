"""The outbox in one of Django's databases."""

import re
import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import cache, partial
from typing import Any

from zhero._api.steps.sending import Sending
from zhero._api.tasks.enqueue import Prepared
from zhero._api.tasks.template import HubBase
from zhero._runtime.executor.django_connections import connections_in_atomic, is_manual
from zhero._runtime.settings.process_kind import is_test_runner

from ..outbox.committed import Written
from ..outbox.location import LocationCheck, Writer
from ..outbox.outbox import TableOutbox
from ..outbox.statement_thread import StatementThread
from ..outbox.table import (
    DIALECTS,
    TABLE,
    Row,
    Table,
    Values,
    is_missing_table,
    limit_lock_waits_sql,
    require_packet_room,
)
from .contract import DatabaseError, ImproperlyConfigured, connections, transaction

APP = "zhero.django.outbox"
_OWN_ALIAS = "do not replace a connection's `settings_dict`; give each database its own alias in DATABASES"


class DjangoOutbox:
    """Writes jobs in the calling thread's transaction."""

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._table = Table(DjangoDatabase(alias))
        # A test runner blocks the database between tests, and drops it while a node is still running.
        self._outbox = TableOutbox(self._table, alias, is_relayed=not is_test_runner())
        self._location_check = LocationCheck(self._table, _OWN_ALIAS)
        self.task = self._outbox.task

    @property
    def is_in_atomic(self) -> bool:
        return connections[self.alias] in connections_in_atomic()

    @property
    def is_in_transaction(self) -> bool:
        return self.is_in_atomic or is_manual(connections[self.alias])

    def write(self, hub: HubBase, prepared: Prepared, announce: Callable[[], None] = lambda: None) -> None:
        """Add a job to the open transaction. After the commit, call `announce` and relay the job.

        Raises:
            ImproperlyConfigured: The table does not exist, the search path selects another one, or the database is not
                supported.
        """
        self._relay_on_commit(self._outbox.write(hub, prepared, self._insert), announce)

    def write_message(self, hub: HubBase, sending: Sending) -> None:
        """Add a message to the open transaction, like `write`."""
        self._relay_on_commit(self._outbox.write_message(hub, sending, self._insert), lambda: None)

    def _relay_on_commit(self, written: Written, announce: Callable[[], None]) -> None:
        # With manual transactions, Django has no hook, and the periodic task relays the row.
        if connections[self.alias].in_atomic_block:
            transaction.on_commit(announce, using=self.alias, robust=True)
            transaction.on_commit(lambda: self._outbox.relay_soon([written]), using=self.alias)

    def _insert(self, row: Row) -> None:
        table, query = self._table, partial(fetch, connections[self.alias])
        if (dialect := table.database.dialect) not in DIALECTS:
            raise ImproperlyConfigured(f"the outbox supports {', '.join(DIALECTS)}, but not {dialect}")
        address = _own_address(self.alias)
        if address is not None and dialect == "sqlite":
            raise ImproperlyConfigured(f"the outbox does not read the database {address[0]}: {_OWN_ALIAS}")
        require_packet_room(row, dialect, query)
        sql = table.insert_sql if table.id_sql is None else f"{table.insert_sql} RETURNING {table.id_sql}"
        try:
            with transaction.mark_for_rollback_on_error(self.alias):
                returned = query(sql, row._asdict())
                writer = Writer(query, returned[0][0] if returned else None, address)
                reason = self._location_check.refusal(row.id, writer, table.database.query)
        except DatabaseError as error:
            if is_missing_table(error):
                option = "" if self.alias == "default" else f" --database {self.alias}"
                remedy = f'add "{APP}" to INSTALLED_APPS, and run `manage.py migrate{option}`'
                raise ImproperlyConfigured(f"the outbox's table {TABLE} does not exist: {remedy}") from error
            raise
        if reason is not None:
            raise ImproperlyConfigured(reason)


def _own_address(alias: str) -> tuple[str, ...] | None:
    """Return where this thread's connection leads, or None if the connections of other threads lead there too."""
    own, shared = (
        tuple(str(settings.get(name)) for name in ("NAME", "HOST", "PORT"))
        for settings in (connections[alias].settings_dict, connections.settings[alias])
    )
    return None if own == shared else own


@cache
def outbox_of(alias: str) -> DjangoOutbox:
    """Return the outbox of a database. Django creates a backend for each thread, and all of them share it."""
    return DjangoOutbox(alias)


# --- outbox statements ------------------------------------------------------------------------------------------------
# Run the statements of an outbox on a Django connection, which is opened, checked and closed as for a request.


class DjangoDatabase:
    """A `Database` that any thread can use. The connection is that of the statement thread."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._thread = StatementThread(partial(self._release, is_idle=True))
        self._is_checked = threading.local()

    @property
    def dialect(self) -> str:
        return str(connections[self._alias].vendor)

    def query(self, sql: str, values: Values) -> Sequence[Sequence[Any]]:
        return self._thread.run(partial(self._run, partial(fetch, sql=sql, values=values), is_write=False))

    def execute_many(self, sql: str, values: Sequence[Values]) -> None:
        def execute(connection: Any) -> None:
            with connection.cursor() as cursor:
                cursor.executemany(_for_django(sql), values)

        self._thread.run(partial(self._run, execute, is_write=True))

    def release(self, *, is_idle: bool) -> None:
        if self._thread.is_running:
            self._thread.run(partial(self._release, is_idle=is_idle))

    def _run[T](self, work: Callable[[Any], T], *, is_write: bool) -> T:
        connection, limit_sql = connections[self._alias], limit_lock_waits_sql(self.dialect)
        try:
            if not getattr(self._is_checked, "value", False):
                connection.close_if_unusable_or_obsolete()  # This applies CONN_MAX_AGE and CONN_HEALTH_CHECKS.
                self._is_checked.value = True
            # With SQLite, a transaction around a query could take the write lock.
            with transaction.atomic(self._alias) if is_write or limit_sql else nullcontext():
                if limit_sql is not None:
                    fetch(connection, limit_sql, {})
                result = work(connection)
            if not connection.settings_dict["AUTOCOMMIT"]:
                connection.commit()
        except Exception:
            with suppress(Exception):
                self._release(is_idle=True)
            raise
        if connection.settings_dict["OPTIONS"].get("pool"):  # A request may need it while the relay waits for a node.
            connection.close()
        return result

    def _release(self, *, is_idle: bool) -> None:
        connection, self._is_checked.value = connections[self._alias], False
        connection.queries_log.clear()
        if is_idle:
            connection.close()
        else:
            connection.close_if_unusable_or_obsolete()


def fetch(connection: Any, sql: str, values: Values) -> Sequence[Sequence[Any]]:
    """Run a statement and return its rows, if it has any."""
    with connection.cursor() as cursor:
        cursor.execute(_for_django(sql), values)
        return [] if cursor.description is None else list(cursor.fetchall())


def _for_django(sql: str) -> str:
    return re.sub(r":(\w+)", r"%(\1)s", sql)
