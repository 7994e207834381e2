"""The outbox in one of Django's databases."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from ...outbox.outbox import TableOutbox
from ...outbox.table import DIALECTS, TABLE, Row, Table, Values, is_missing_table
from ...tasks.enqueue import Prepared
from ...tasks.template import HubBase
from ..contract import DatabaseError, ImproperlyConfigured, connections, transaction

APP = "zhero.django.outbox"


class DjangoOutbox:
    """Writes jobs in the calling thread's transaction. For the relay, it is the `Database`."""

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._outbox = TableOutbox(Table(self), alias)
        self.task = self._outbox.task

    @property
    def dialect(self) -> str:
        return str(connections[self.alias].vendor)

    @property
    def is_in_transaction(self) -> bool:
        connection = connections[self.alias]
        is_manual = not (connection.autocommit if connection.connection else connection.settings_dict["AUTOCOMMIT"])
        return bool(connection.in_atomic_block or is_manual)

    def write(self, hub: HubBase, prepared: Prepared, announce: Callable[[], None] = lambda: None) -> None:
        """Add a job to the open transaction. After the commit, call `announce` and relay the job.

        Raises:
            ImproperlyConfigured: The table does not exist, or the database is not supported.
        """
        written = self._outbox.write(hub, prepared, self._insert)
        # With manual transactions, Django has no hook, and the periodic task relays the row.
        if connections[self.alias].in_atomic_block:
            transaction.on_commit(announce, using=self.alias, robust=True)
            transaction.on_commit(lambda: self._outbox.relay_soon([written]), using=self.alias)

    def _insert(self, row: Row) -> None:
        connection = connections[self.alias]
        if self.dialect not in DIALECTS:
            raise ImproperlyConfigured(f"the outbox supports {', '.join(DIALECTS)}, but not {self.dialect}")
        try:
            with transaction.mark_for_rollback_on_error(self.alias), connection.cursor() as cursor:
                cursor.execute(_for_django(self._outbox.table.insert_sql), row._asdict())
        except DatabaseError as error:
            if is_missing_table(error):
                option = "" if self.alias == "default" else f" --database {self.alias}"
                remedy = f'add "{APP}" to INSTALLED_APPS, and run `manage.py migrate{option}`'
                raise ImproperlyConfigured(f"the outbox's table {TABLE} does not exist: {remedy}") from error
            raise

    def query(self, sql: str, values: Values) -> Sequence[Sequence[Any]]:
        with self._own_connection().cursor() as cursor:
            cursor.execute(_for_django(sql), values)
            return list(cursor.fetchall())

    def execute_many(self, sql: str, values: Sequence[Values]) -> None:
        with self._own_connection().cursor() as cursor, transaction.atomic(self.alias):
            cursor.executemany(_for_django(sql), values)

    def release(self, *, is_idle: bool) -> None:
        connection = connections[self.alias]
        connection.queries_log.clear()
        if is_idle or connection.settings_dict["OPTIONS"].get("pool"):
            connection.close()

    def _own_connection(self) -> Any:
        connection = connections[self.alias]
        if not connection.get_autocommit():  # Django closes such a connection before the thread's next job.
            connection.set_autocommit(True)
        return connection


def _for_django(sql: str) -> str:
    return re.sub(r":(\w+)", r"%(\1)s", sql)


@cache
def outbox_of(alias: str) -> DjangoOutbox:
    """Return the outbox of a database. Django creates a backend for each thread, and all of them share it."""
    return DjangoOutbox(alias)
