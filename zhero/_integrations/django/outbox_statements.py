"""Run the statements of an outbox on a Django connection, which is opened, checked and closed as for a request."""

import re
import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

from ..outbox.statement_thread import StatementThread
from ..outbox.table import Values, limit_lock_waits_sql
from .contract import connections, transaction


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
