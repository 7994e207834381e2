"""Open a connection of the application's engine, from the engine's pool or from a copy of that pool."""

from collections.abc import Callable
from contextvars import ContextVar

from sqlalchemy import Connection, Engine, Pool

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
