"""Close the database connections of the calling thread when that is due. Django has one per thread and database."""

import re
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from zhero._system.diagnostics.logger import LOG

_ORM_STATEMENT = re.compile(
    r"(SELECT .*? FROM \(?(SELECT .*? FROM )?|INSERT (OR )?(IGNORE )?INTO |UPDATE |DELETE FROM )[\"`]"
    r"|(RELEASE |ROLLBACK TO )?SAVEPOINT |BEGIN",
    re.DOTALL,
)
"""The start of a statement as the ORM writes it. Any other statement may have changed the session."""
_SESSION_FUNCTION = re.compile(r"set_config|_lock\w*\s*\(", re.IGNORECASE)


def uses_django() -> bool:
    """Return whether this process has loaded Django's ORM and its settings."""
    if "django.db" not in sys.modules or not hasattr(sys.modules["django.db"], "close_old_connections"):
        return False
    return bool(sys.modules["django.conf"].settings.configured) and "asgiref.sync" in sys.modules


def before_job() -> dict[str, Any]:
    """Close the unusable and obsolete connections, as Django does before a request. Pass the result to `after_job`."""
    db = sys.modules["django.db"]
    try:
        db.reset_queries()
        db.close_old_connections()
        return {item.alias: item.tenant for item in db.connections.all(initialized_only=True) if _has_tenant(item)}
    except Exception as error:
        _log_failure(error)
        return {}


def _has_tenant(connection: object) -> bool:
    """Return whether the backend is that of django-tenants, whose object keeps its tenant even after it is closed."""
    return hasattr(type(connection), "set_schema_to_public")


def after_job(tenants: dict[str, Any]) -> None:
    """Undo the job's choice of a tenant, and close the unusable and obsolete connections, or return them to a pool."""
    db = sys.modules["django.db"]
    try:
        for item in db.connections.all(initialized_only=True):
            if _has_tenant(item) and item.alias not in tenants:
                item.set_schema_to_public()
            elif _has_tenant(item) and item.tenant is not tenants[item.alias]:
                item.set_tenant(tenants[item.alias])
            if item.in_atomic_block:  # The job has left it open, so Django would never reconnect this object.
                del db.connections[item.alias]
                item.close()
        db.close_old_connections()
    except Exception as error:  # A job that has done its work must not run again because of this.
        _log_failure(error)


def before_thread_exit() -> None:
    """Close the persistent connections, which would otherwise stay open until a garbage collection."""
    try:
        if uses_django():
            sys.modules["django.db"].connections.close_all()
    except Exception as error:
        _log_failure(error)


def _log_failure(error: Exception) -> None:
    LOG.warning("! cannot close a database connection error=%r", error)


class Sessions:
    """The database sessions of a thread that belongs to one job at a time. Call the methods only in that thread.

    Many more jobs can wait than a database has connections. A waiting job therefore closes each connection that a new
    one can replace. The job keeps a connection that may have state, such as a search path, a lock or a transaction.
    """

    def __init__(self) -> None:
        self._watches: dict[Any, _Watch] = {}
        self._tenants: dict[str, Any] = {}

    def begin_job(self) -> None:
        self._tenants = before_job()
        connections = sys.modules["django.db"].connections
        watches: dict[Any, _Watch] = {}
        with suppress(Exception):  # If the settings are invalid, Django raises the error again at the job's query.
            for alias in connections:
                with suppress(Exception):  # A database that the job does not use may have no driver.
                    watches[connections[alias]] = _Watch()
        for item, watch in watches.items():
            item.execute_wrappers.insert(0, watch)  # not last, because `execute_wrapper` removes the last one
        self._watches = watches

    @property
    def has_state(self) -> bool:
        """Whether the job must keep a connection while it waits. Any thread may read this."""
        return any(_has_state(item, watch) for item, watch in self._watches.items())

    def close_replaceable(self) -> None:
        try:
            for item, watch in self._watches.items():
                if not _has_state(item, watch):
                    item.close()
        except Exception as error:
            _log_failure(error)

    def end_job(self) -> None:
        watches, self._watches = self._watches, {}
        for item, watch in watches.items():
            with suppress(ValueError):
                item.execute_wrappers.remove(watch)
        after_job(self._tenants)


class _Watch:
    """An execute wrapper that records what a job leaves on one connection."""

    def __init__(self) -> None:
        self.has_other_statements = False
        self.cursors: WeakSet[Any] = WeakSet()  # A cursor outlives its call if the job iterates, as in `aiterator()`.

    def __call__(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        if not (isinstance(sql, str) and _ORM_STATEMENT.match(sql) and not _SESSION_FUNCTION.search(sql)):
            self.has_other_statements = True
        self.cursors.add(context["cursor"])
        return execute(sql, params, many, context)


def _has_state(connection: Any, watch: _Watch) -> bool:
    if connection.connection is None:
        return False
    return watch.has_other_statements or bool(watch.cursors) or connection.in_atomic_block or not connection.autocommit
