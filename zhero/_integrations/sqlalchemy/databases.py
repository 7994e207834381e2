"""Run the statements of an outbox through the application's engine, without changing its connections."""

import math
import time
from collections.abc import Sequence
from contextlib import closing
from functools import lru_cache, partial
from typing import Any

from sqlalchemy import Connection, Engine, exc, text

from ..outbox.statement_thread import StatementThread
from ..outbox.table import Values, limit_lock_waits_sql
from .connections import Work, in_application_pool, on_new_connection
from .event_loops import EventLoops

AVOID_POOL_S = 60.0
"""How long the outbox opens new connections after a timeout. The pool may be exhausted, or have more silent ones."""

_statement = lru_cache(maxsize=256)(text)


class EngineDatabase:
    """A `Database` that any thread can use. Its methods block for a limited time.

    Each statement has a transaction, unless the engine is in autocommit mode. Behind PgBouncer, only a transaction
    prepares and executes a statement on the same server connection.
    """

    def __init__(self, engine: Engine) -> None:
        self.dialect = engine.dialect.name
        self._engine = engine
        self._loops = EventLoops(engine) if engine.dialect.is_async else None
        self._thread = self._new_thread()
        self._avoid_pool_until_s = -math.inf

    def query(self, sql: str, values: Values) -> Sequence[Sequence[Any]]:
        return self._run(partial(fetch, sql=sql, values=values))

    def query_for_writer(self, sql: str, values: Values) -> Sequence[Sequence[Any]]:
        """Run a query for a caller that may hold the pool's last connection, for which the relay may be waiting."""
        with closing(self._new_thread()) as thread:
            return thread.run(partial(self._connect, partial(fetch, sql=sql, values=values), may_use_pool=False))

    def execute_many(self, sql: str, values: Sequence[Values]) -> None:
        def execute(connection: Connection) -> None:
            connection.execute(_statement(sql), values)
            connection.commit()

        self._run(execute)

    def release(self, *, is_idle: bool) -> None:
        """Do nothing, because each statement has returned its connection to the pool."""

    def close(self) -> None:
        self._thread.close()

    def _new_thread(self) -> StatementThread:
        return StatementThread(self._loops.close_own_loop if self._loops else lambda: None)

    def _run[T](self, work: Work[T]) -> T:
        def limited(connection: Connection) -> T:
            if (sql := limit_lock_waits_sql(self.dialect)) is not None:
                fetch(connection, sql, {})
            return work(connection)

        may_use_pool = time.monotonic() >= self._avoid_pool_until_s
        try:
            return self._thread.run(partial(self._connect, limited, may_use_pool=may_use_pool))
        except TimeoutError, exc.TimeoutError:
            self._avoid_pool_until_s = time.monotonic() + AVOID_POOL_S
            raise

    def _connect[T](self, work: Work[T], *, may_use_pool: bool) -> T:
        if self._loops is not None:
            return self._loops.run(work, may_use_pool=may_use_pool)
        return (in_application_pool if may_use_pool else on_new_connection)(self._engine, work)


def fetch(connection: Connection, sql: str, values: Values) -> Sequence[Sequence[Any]]:
    """Run a statement and return its rows, if it has any."""
    result = connection.execute(_statement(sql), values)
    return result.all() if result.returns_rows else []
