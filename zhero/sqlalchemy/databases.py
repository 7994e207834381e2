"""The connections through which an outbox reads and removes its rows, for a sync or an async engine."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, TypeVar

from sqlalchemy import Engine, event, text
from sqlalchemy.util import greenlet_spawn

from ..outbox.table import Values

T = TypeVar("T")

_statement = lru_cache(maxsize=256)(text)


class EngineDatabase:
    """A `Database` that any thread can use. Its methods block."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.dialect = engine.dialect.name
        self._loops: dict[int, _PrivateLoop] = {}  # by process id: a thread does not survive a fork
        self._locks: dict[int, threading.Lock] = {}

    def query(self, sql: str, values: Values, timeout_s: float | None = None) -> Sequence[Sequence[Any]]:
        """Return the rows of a query. `timeout_s` applies only to an async engine."""

        def query(engine: Engine) -> Sequence[Sequence[Any]]:
            with engine.connect() as connection:
                # This saves two of three round trips. Other drivers would send statements, or lose their own setting.
                if self.dialect == "postgresql":
                    connection.execution_options(isolation_level="AUTOCOMMIT")
                return connection.execute(_statement(sql), values).all()

        return self._run(query, timeout_s)

    def execute_many(self, sql: str, values: Sequence[Values]) -> None:
        def execute(engine: Engine) -> None:
            with engine.begin() as connection:
                connection.execute(_statement(sql), values)

        self._run(execute, None)

    def release(self, *, is_idle: bool) -> None:
        """Do nothing, because each statement has returned its connection to the pool."""

    def close(self) -> None:
        if (loop := self._loops.pop(os.getpid(), None)) is not None:
            loop.close()

    def _run(self, function: Callable[[Engine], T], timeout_s: float | None) -> T:
        if not self._engine.dialect.is_async:
            return function(self._engine)
        with self._locks.setdefault(pid := os.getpid(), threading.Lock()):
            loop = self._loops[pid] = self._loops.get(pid) or _PrivateLoop(self._engine)
        return loop.run(function, timeout_s)


class _PrivateLoop:
    """An event loop in a thread, with its own engine. An async connection works only on the loop that has opened it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = _copy_of(engine)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="zhero-outbox-loop", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self.run(Engine.dispose, None)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def run(self, function: Callable[[Engine], T], timeout_s: float | None) -> T:
        return asyncio.run_coroutine_threadsafe(greenlet_spawn(function, self._engine), self._loop).result(timeout_s)


def _copy_of(engine: Engine) -> Engine:
    """Return an async engine that connects like `engine`, but shares no state with it."""
    from sqlalchemy.ext.asyncio import create_async_engine  # Imported late: it requires greenlet.

    pool: Any = engine.pool
    copy = create_async_engine(engine.url, creator=pool._creator).sync_engine
    for name in ("connect", "checkout"):  # The application may set the search path here.
        for listener in getattr(pool.dispatch, name):
            if not getattr(listener, "__module__", "").startswith("sqlalchemy."):  # The copy has its own.
                event.listen(copy, name, listener)
    return copy
