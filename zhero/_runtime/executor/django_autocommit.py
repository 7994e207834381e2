"""Imitate autocommit for a job that runs inside the transaction of a Django test.

In production, a database error undoes one statement or one `atomic` block, and later queries work. Inside a
transaction, the error would also break the job's later queries, its retries and the test.
"""

import itertools
import threading
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from typing import Any, cast

PREFIX = "zhero_"
"""The start of the names of this module's savepoints."""

_numbers = itertools.count()


@contextmanager
def like_autocommit(connection: Any) -> Generator[None]:
    """Keep the calling thread's database errors from breaking the connection's open transaction."""
    if connection.needs_rollback:  # The test has broken its transaction itself.
        yield
        return
    thread_id, depth = threading.get_ident(), len(connection.savepoint_ids)

    def guard(execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        savepoints: list[str | None] = connection.savepoint_ids  # one entry for each nested `atomic` block
        if threading.get_ident() != thread_id or any(savepoints[depth : depth + 1]):
            return execute(sql, *arguments)
        connection.needs_rollback = False  # Django sets this after a failed `save`.
        if len(savepoints) > depth:
            # In production, this block without a savepoint is a transaction, as in `bulk_create`.
            savepoints[depth:] = [_create_savepoint(connection) for _ in savepoints[depth:]]
            return execute(sql, *arguments)
        # Only PostgreSQL aborts a transaction at an error. Releasing a savepoint would also release later ones.
        if connection.vendor != "postgresql" or str(sql).startswith(("SAVEPOINT", "RELEASE", "ROLLBACK")):
            return execute(sql, *arguments)
        name = _create_savepoint(connection)
        try:
            return execute(sql, *arguments)
        except BaseException:
            _execute_unlogged(connection, connection.ops.savepoint_rollback_sql(name))
            raise
        finally:
            release_savepoint(connection, name)

    connection.execute_wrappers.append(guard)
    try:
        yield
    finally:
        connection.execute_wrappers.remove(guard)
        if len(connection.savepoint_ids) == depth:
            connection.needs_rollback = False


def release_savepoint(connection: Any, name: str) -> None:
    """Release a savepoint. This replaces the connection's `savepoint_commit`, which `atomic` calls."""
    if name.startswith(PREFIX):
        _execute_unlogged(connection, connection.ops.savepoint_commit_sql(name))
    else:
        cast("Any", type(connection)).savepoint_commit(connection, name)


def _create_savepoint(connection: Any) -> str:
    name = f"{PREFIX}{next(_numbers)}"
    _execute_unlogged(connection, connection.ops.savepoint_create_sql(name))
    return name


def _execute_unlogged(connection: Any, sql: str) -> None:
    """Execute a statement that `assertNumQueries` does not count."""
    with connection.wrap_database_errors, closing(connection.create_cursor()) as cursor:
        cursor.execute(sql)
