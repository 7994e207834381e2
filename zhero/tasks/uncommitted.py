"""Find the writes that an injected SQLAlchemy session or connection has not committed, through public events.

A durable step must not be saved before its writes are committed, because a retry would skip the step and lose them.
A job that waits for the commit counts as a write. This module never imports SQLAlchemy.
"""

from __future__ import annotations

import re
from contextvars import ContextVar
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from ..concurrency.loaded_modules import loaded_module

_READ = re.compile(
    r"(?:\s|\(|/\*.*?\*/|--[^\n]*)*+"
    r"(?:(?:select|show|set|pragma|begin|savepoint|release|rollback)\b|with\b(?!.*\b(?:insert|update|delete|merge)\b))",
    re.IGNORECASE | re.DOTALL,
)
"""The statements that change no rows. Every other statement counts as a write."""

_IS_WATCHING: ContextVar[bool] = ContextVar("zhero_watches_writes", default=False)
_connections: WeakKeyDictionary[Any, WeakSet[Any]] = WeakKeyDictionary()  # by the outermost transaction of a session
_watched: WeakSet[Any] = WeakSet()  # connections
_written: WeakSet[Any] = WeakSet()  # the transactions of connections
_with_jobs: WeakSet[Any] = WeakSet()  # the outermost transactions of sessions and of connections


def watch_sessions() -> None:
    """Record the writes of the sessions that begin a transaction in the current context."""
    if loaded_module("sqlalchemy.orm") is not None:
        _listen_to_sessions()
        _IS_WATCHING.set(True)


def watch_connection(value: object) -> None:
    """Record the writes of a value if it is a connection."""
    if (connection := _sync_object(value, "sqlalchemy.engine", "Connection")) is None or connection in _watched:
        return
    _watched.add(connection)
    loaded_module("sqlalchemy.event").listen(connection, "after_cursor_execute", _on_statement)


def note_pending_job(value: object) -> None:
    """Record that a job waits for the commit of a session or a connection, possibly without any statement so far."""
    if _IS_WATCHING.get() and (transaction := transaction_of(value)) is not None:
        _with_jobs.add(transaction)


def transaction_of(value: object) -> Any:
    """Return the outermost transaction of a session or a connection. Return None if it has none, or is neither."""
    owner = _sync_object(value, "sqlalchemy.engine", "Connection") or _sync_object(value, "sqlalchemy.orm", "Session")
    return None if owner is None else owner.get_transaction()


def needs_rollback(value: object, error: BaseException) -> bool:
    """Return whether a value is a session or a connection that has writes, or that `error` may have left unusable."""
    if (transaction := transaction_of(value)) is None:
        return False
    # PostgreSQL refuses all statements after one has failed, and a session does so after a failed flush.
    is_broken = not transaction.is_active or isinstance(error, loaded_module("sqlalchemy.exc").DBAPIError)
    return is_broken or has_uncommitted_writes(value)


def has_uncommitted_writes(value: object) -> bool:
    """Return whether a value is a session or a connection whose changes a rollback would lose."""
    if transaction_of(value) in _with_jobs:
        return True
    if (connection := _sync_object(value, "sqlalchemy.engine", "Connection")) is not None:
        return connection.get_transaction() in _written
    if (session := _sync_object(value, "sqlalchemy.orm", "Session")) is None:
        return False
    if session.new or session.deleted or any(map(session.is_modified, session.dirty)):
        return True
    transaction = session.get_transaction()
    return transaction is not None and any(map(has_uncommitted_writes, _connections.get(transaction, ())))


def _sync_object(value: Any, module_name: str, class_name: str) -> Any:
    """Return a value if it has a class of SQLAlchemy, the object inside it if it is the async form, or else None."""
    if (module := loaded_module(module_name)) is None:
        return None
    asyncio_module = loaded_module("sqlalchemy.ext.asyncio")
    if asyncio_module is not None and issubclass(type(value), getattr(asyncio_module, f"Async{class_name}")):
        return getattr(value, f"sync_{class_name.lower()}")
    return value if issubclass(type(value), getattr(module, class_name)) else None


@cache
def _listen_to_sessions() -> None:
    # A listener on one session would come too late, because a dependency can begin the transaction before its `yield`.
    loaded_module("sqlalchemy.event").listen(loaded_module("sqlalchemy.orm").Session, "after_begin", _on_begin)


def _on_begin(session: object, transaction: Any, connection: Any) -> None:
    if _IS_WATCHING.get() and transaction.parent is None:
        watch_connection(connection)
        _connections.setdefault(transaction, WeakSet()).add(connection)
        # In a test, the connection has an outer transaction that outlasts the commits of the session.
        if (outer := connection.get_transaction()) is not None:
            _written.discard(outer)


def _on_statement(connection: Any, cursor: object, statement: str, *details: object) -> None:
    if not _READ.match(statement) and (transaction := connection.get_transaction()) is not None:
        _written.add(transaction)
