"""Run a statement in an async session without awaiting it, with the effect that it would have had at the call.

The statement runs just before the next statement, savepoint or commit on the session's connection, so the database sees
the same order. If the session's transaction has no connection yet, the statement runs as soon as it gets one.
"""

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, SessionTransaction

from zhero._api.tasks.uncommitted import note_pending_job
from zhero._system.errors import ConfigError

from .after_commit import connections_of, innermost
from .connections import can_await, has_autocommit_option, is_autocommit

Statement = Callable[[Connection], None]

_by_connection: WeakKeyDictionary[Connection, list[Statement]] = WeakKeyDictionary()
_by_transaction: WeakKeyDictionary[SessionTransaction, list[tuple[Engine | Connection, Statement]]]
_by_transaction = WeakKeyDictionary()


def needs_await(bind: Engine | Connection) -> bool:
    """Return whether the caller cannot execute a statement now."""
    # A listener and a function in `run_sync` run in SQLAlchemy's greenlet.
    return bind.dialect.is_async and not can_await()


def defer(session: Session, bind: Engine | Connection, statement: Statement) -> None:
    """Add a statement to the session's transaction.

    Raises:
        ConfigError: The statement might never run, although the transaction's other statements take effect.
    """
    if not (session.in_transaction() or session.autobegin):
        raise ConfigError("the AsyncSession has no transaction, and autobegin is off: call session.begin() first")
    transaction = innermost(session) or session.begin()
    connection = next((item for item in connections_of(transaction) if _is_bound(item, bind)), None)
    if has_autocommit_option(connection or bind):
        raise ConfigError("an AsyncSession in autocommit mode has no transaction for the job: enqueue it directly")
    if connection is not None:
        _defer_on(connection, statement)
    elif isinstance(bind, Connection) and bind.in_transaction():
        raise ConfigError(
            "the AsyncSession has not joined the transaction of its connection yet: call `await session.connection()` "
            "before outbox.enqueue"
        )
    else:
        _by_transaction.setdefault(transaction, []).append((bind, statement))
    note_pending_job(session)


def _is_bound(connection: Connection, bind: Engine | Connection) -> bool:
    return connection is bind or connection.engine is bind


def _defer_on(connection: Connection, statement: Statement) -> None:
    if connection not in _by_connection:
        _by_connection[connection] = []
        event.listen(connection, "before_cursor_execute", _run)
        for name in ("commit", "prepare_twophase"):
            event.listen(connection, name, _run_before_commit)
        # A savepoint is a statement, so all statements that are still deferred were added inside it.
        for name in ("rollback", "rollback_savepoint", "rollback_twophase"):
            event.listen(connection, name, _drop)
    _by_connection[connection].append(statement)


def _run(connection: Connection, *_: Any) -> None:
    statements, _by_connection[connection] = _by_connection[connection], []
    for index, statement in enumerate(statements):
        try:
            statement(connection)
        except BaseException:
            # If the application catches this error, it must not be able to commit without the remaining statements.
            _by_connection[connection][:0] = statements[index:]
            raise


def _run_before_commit(connection: Connection, *_: Any) -> None:
    try:
        _run(connection)
    except BaseException:
        _by_connection[connection].clear()
        if not connection.invalidated:  # SQLAlchemy assumes that a failed commit has ended the transaction.
            connection.connection.rollback()
        raise


def _drop(connection: Connection, *_: Any) -> None:
    try:
        if _by_connection[connection] and is_autocommit(connection):  # The rollback undoes no other statement either.
            _run(connection)
    finally:
        _by_connection[connection].clear()


@event.listens_for(Session, "after_begin")
def _on_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if waiting := _by_transaction.get(transaction):
        _by_transaction[transaction] = [item for item in waiting if not _is_bound(connection, item[0])]
        for bind, statement in waiting:
            if _is_bound(connection, bind):
                _defer_on(connection, statement)


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    transaction = innermost(session)
    while transaction is not None:  # An outer transaction can commit while a savepoint is open.
        for bind, _ in _by_transaction.get(transaction, ()):
            session.connection({"bind": bind})
        transaction = transaction.parent


@event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: SessionTransaction) -> None:
    _by_transaction.pop(transaction, None)
