"""Operations on the application's connections that work for both synchronous and async engines."""

from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from typing import Any

from sqlalchemy import Connection, Engine, Pool, util
from sqlalchemy.exc import MissingGreenlet

from zhero._system.diagnostics.logger import LOG

type Work[T] = Callable[[Connection], T]

IS_OUTBOX: ContextVar[bool] = ContextVar("zhero_is_outbox", default=False)
"""Whether the outbox is the one that connects. A copy of a pool calls the listeners of the original."""


def in_application_pool[T](engine: Engine, work: Work[T]) -> T:
    pool = engine.pool
    try:
        with engine.connect() as connection:
            return work(connection)
    finally:
        if engine.pool is not pool:  # `engine.dispose()` has skipped this connection, because it was in use.
            pool.dispose()


def in_copied_pool[T](engine: Engine, pool: Pool, work: Work[T]) -> T:
    """Use a pool from `engine.pool.recreate()`, which has the class, options and listeners of the engine's pool."""
    with Connection(engine, pool.connect()) as connection:
        return work(connection)


def on_new_connection[T](engine: Engine, work: Work[T]) -> T:
    """Use a connection that takes no place in the application's pool, and close it."""
    pool = engine.pool.recreate()
    try:
        return in_copied_pool(engine, pool, work)
    finally:
        pool.dispose()


# --- autocommit -------------------------------------------------------------------------------------------------------
# Find out whether a connection or an engine commits each statement at once.


def is_autocommit(connection: Connection) -> bool:
    """Return whether the driver is in autocommit mode, however the application has set it."""
    detect = getattr(connection.dialect, "detect_autocommit_setting", None)  # since SQLAlchemy 2.0.43
    if detect is not None and not (connection.closed or connection.invalidated):
        pooled = connection.connection
        with suppress(NotImplementedError):
            # With SQLite, applications switch off the driver's transactions and send BEGIN from a listener.
            return bool(detect(pooled.dbapi_connection)) and not getattr(pooled.driver_connection, "in_transaction", 0)
    return has_autocommit_option(connection)


def has_autocommit_option(bind: Engine | Connection) -> bool:
    """Return whether SQLAlchemy's option `isolation_level` is "AUTOCOMMIT". This needs no connection."""
    level = bind.get_execution_options().get("isolation_level")
    if level is None:
        try:  # No public attribute has the argument of `create_engine`.
            level = vars(bind.dialect)["_on_connect_isolation_level"]
        except KeyError:
            _warn_of_unknown_level()
    return bool(level == "AUTOCOMMIT")


@cache
def _warn_of_unknown_level() -> None:
    LOG.warning(
        "! zhero cannot read the isolation level of an engine in this version of SQLAlchemy, so a session in "
        "autocommit mode drops its jobs unless you commit it; upgrade zhero"
    )


# --- awaiting ---------------------------------------------------------------------------------------------------------
# Await from the synchronous code that SQLAlchemy runs for an async session, such as a listener.

await_: Callable[[Any], Any] = getattr(util, "await_", None) or util.await_only  # renamed in SQLAlchemy 2.1


def can_await() -> bool:
    """Return whether the caller runs in SQLAlchemy's greenlet, which awaits for it."""
    coroutine = _do_nothing()
    try:
        await_(coroutine)
    except MissingGreenlet, ImportError, ValueError:  # The last two mean that greenlet is not installed.
        coroutine.close()
        return False
    return True


async def _do_nothing() -> None:
    """Return without giving control to the event loop."""
