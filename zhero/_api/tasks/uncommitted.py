"""Find what the SQLAlchemy sessions and connections of a job have not committed, through public events.

A durable step must not be saved before its writes are committed, because a retry would skip the step and lose them.
Likewise, a suspension may close only what has no writes and no locks.
A job that waits for the commit counts as a write. This module never imports SQLAlchemy.
"""

import asyncio
import re
from collections.abc import Callable
from contextlib import closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cache, partial
from threading import Lock
from typing import Any, Protocol
from weakref import WeakKeyDictionary, WeakSet, ref

from zhero._model.schema.ids import JobId
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.executor.step_scope import SCOPE, StepScope
from zhero._system.concurrency.blocking import in_thread, running_loop
from zhero._system.concurrency.loaded_modules import loaded_module

# --- statements -------------------------------------------------------------------------------------------------------
# Classify SQL text, for what the database cannot report about a transaction.


class Effect(IntEnum):
    """What a statement may leave in its transaction. A transaction has the highest effect of its statements."""

    NONE = 0
    STATE = 1  # a setting, a lock, a savepoint, or whatever a function does
    UNKNOWN = 2
    WRITE = 3


_WRITE = re.compile(r"\s*(?:insert|update|delete|merge|notify)\b", re.IGNORECASE)
_QUOTED_OR_COMMENT = re.compile(r"""('[^']*'|"[^"]*"|`[^`]*`)|/\*.*?\*/|--[^\n]*""", re.DOTALL)
_QUERY = re.compile(r"[\s(]*(?:select|with|values|table|explain|show|describe)\b|\s*(?:begin\s*)?$")
_CONTROL = re.compile(r"\s*(?:set|reset|lock|pragma|begin|savepoint|release|rollback)\b")
_LOCK = re.compile(r"\bfor\s+(?:no\s+key\s+|key\s+)?(?:update|share)\b|\block\s+in\b|\b(?:upd|hold|x|tab)lock")
_CHANGE = re.compile(r"\b(?:insert|update|delete|merge|into)\b")
_CALL = re.compile(r"\b(\w+)\s*\(")
_HARMLESS_CALL = re.compile(
    "select|from|join|lateral|on|using|where|and|or|not|in|exists|any|all|as|by|having|union|intersect|except|values|"
    "when|then|else|between|like|distinct|over|filter|limit|offset|cast|varchar|numeric|decimal|"
    "count|sum|min|max|avg|coalesce|nullif|lower|upper|length|abs|round|now|extract|row_number|current_setting"
)
"""The keywords, types and functions without side effects that can precede a parenthesis."""


def effect_of(sql: str) -> Effect:
    """Return the highest effect of the statements in a text."""
    if _WRITE.match(sql):
        return Effect.WRITE
    code = _QUOTED_OR_COMMENT.sub(lambda match: " quoted " if match[1] else " ", sql).lower()
    effect = max(map(_effect_of_statement, code.split(";")))
    # The end of a string with an escape or with dollar quotes depends on the database.
    return max(effect, Effect.STATE) if "\\'" in sql or re.search(r"\$\w*\$", code) else effect


def _effect_of_statement(code: str) -> Effect:
    if _WRITE.match(code):
        return Effect.WRITE
    if not _QUERY.match(code):
        return Effect.STATE if _CONTROL.match(code) else Effect.UNKNOWN
    code, locks_count = _LOCK.subn(" ", code)
    if _CHANGE.search(code):
        return Effect.UNKNOWN
    is_plain = not locks_count and all(map(_HARMLESS_CALL.fullmatch, _CALL.findall(code)))
    return Effect.NONE if is_plain else Effect.STATE


# --- uncommitted ------------------------------------------------------------------------------------------------------


class Branch(Protocol):
    """A part of a job that can run beside others: a try of a step, or an asyncio task."""

    def done(self) -> bool: ...


CURRENT_TRY: ContextVar[Branch | None] = ContextVar("zhero_current_try", default=None)


class _Watch:
    """The sessions that a job with dependencies has used."""

    def __init__(self, scope: StepScope) -> None:
        self.scope = scope
        self._lock = Lock()
        self._only_users: WeakKeyDictionary[Any, Branch | None] = WeakKeyDictionary()

    def note_use(self, session: object) -> None:
        user, main = CURRENT_TRY.get(), self.scope.main
        if user is None and isinstance(main, asyncio.Task) and running_loop() is not None:
            user = None if (task := asyncio.current_task()) is main else task
        with self._lock:
            if self._only_users.setdefault(session, user) is not user:
                self._only_users[session] = None

    def only_user_of(self, session: object) -> Branch | None:
        return self._only_users.get(session)

    def sessions(self) -> list[Any]:
        """Return the sessions, except those that belong to another branch which is still running."""
        task = None if running_loop() is None else asyncio.current_task()
        with self._lock:
            return [item for item, user in self._only_users.items() if user is None or user is task or user.done()]


@dataclass
class _History:
    """What is known about the current transaction of a connection."""

    effect: Effect = Effect.NONE
    is_complete: bool = True  # False if the transaction began before the connection was watched.
    is_joined: bool = False  # In a test, the connection has an outer transaction that outlasts a session's commits.
    has_savepoint: bool = False  # Whether the session began with a savepoint.
    sqlite_changes_count: int | None = None
    session: ref[Any] | None = None
    loop: asyncio.AbstractEventLoop | None = field(default_factory=running_loop)


_WATCH: ContextVar[_Watch] = ContextVar("zhero_watched_sessions")
_connections: WeakKeyDictionary[Any, WeakSet[Any]] = WeakKeyDictionary()  # by the outermost transaction of a session
_histories: WeakKeyDictionary[Any, _History] = WeakKeyDictionary()  # by connection
_joining: WeakSet[Any] = WeakSet()  # the transactions of sessions that join the transaction of a connection
_with_jobs: WeakSet[Any] = WeakSet()  # the outermost transactions of sessions and of connections
_with_state: WeakSet[Any] = WeakSet()  # the connections that may have a lock or a setting that outlasts a transaction
_openers: WeakKeyDictionary[Any, tuple[JobId, int]] = WeakKeyDictionary()  # the job and attempt, by connection


def watch_statements() -> None:
    """From now on, record the statements of all jobs, if the application has imported SQLAlchemy."""
    if loaded_module("sqlalchemy") is not None:
        _listen_to_engines()
    if loaded_module("sqlalchemy.orm") is not None:
        _listen_to_sessions()


def watch_sessions() -> None:
    """Record the sessions that begin a transaction in the current job, and their statements."""
    watch_statements()
    if loaded_module("sqlalchemy") is not None and (scope := SCOPE.get(None)) is not None:
        _WATCH.set(_Watch(scope))


def watched_sessions() -> list[Any]:
    """Return the sessions of the current job that the calling code may have used."""
    return [] if (watch := _current_watch()) is None else watch.sessions()


def watch_dependency(value: object) -> None:
    """Record the value of a dependency if it is a session or a connection. All branches of the job share it."""
    watch_connection(value)
    if (session := _sync_object(value, "sqlalchemy.orm", "Session")) is not None:
        _on_use(session)


def is_private(resource: object, branch: Branch) -> bool:
    """Return whether a resource is a session that no other part of the job has used."""
    return (watch := _current_watch()) is not None and watch.only_user_of(resource) is branch


def watch_connection(value: object) -> None:
    """Record the statements of a value if it is a connection."""
    if (connection := _sync_object(value, "sqlalchemy.engine", "Connection")) is None or connection in _histories:
        return
    _histories[connection] = _History(is_complete=not connection.in_transaction())
    loaded_module("sqlalchemy.event").listen(connection, "begin", _start_history)
    loaded_module("sqlalchemy.event").listen(connection, "before_cursor_execute", _on_statement)


def note_pending_job(value: object) -> None:
    """Record that a job waits for the commit of a session or a connection, possibly without any statement so far."""
    if _is_in_job() and (transaction := transaction_of(value)) is not None:
        _with_jobs.add(transaction)


def resource_of(value: object) -> Any:
    """Return the plain session or connection that a value is or wraps. Return None for any other value."""
    return _sync_object(value, "sqlalchemy.engine", "Connection") or _sync_object(value, "sqlalchemy.orm", "Session")


def transaction_of(value: object) -> Any:
    """Return the outermost transaction of a session or a connection. Return None if it has none, or is neither."""
    return None if (resource := resource_of(value)) is None else resource.get_transaction()


def is_async(resource: Any) -> bool:
    """Return whether a plain session or connection is the inside of an async one."""
    if (module := loaded_module("sqlalchemy.ext.asyncio")) is None:
        return False
    return bool(resource.dialect.is_async) if _is_connection(resource) else module.async_session(resource) is not None


async def call_database[T](function: Callable[[], T], *, has_async_driver: bool) -> T:
    """Call a function that uses a plain session or connection, without blocking an event loop."""
    if has_async_driver:
        result: T = await loaded_module("sqlalchemy.ext.asyncio").AsyncSession().run_sync(partial(_call, function))
        return result
    return function() if running_loop() is None else await in_thread("zhero-dependency", function)


def has_only_read(resource: Any) -> bool:
    """Return whether all statements of the transaction are known, and cannot have left a setting or a lock."""
    if not _is_connection(resource) and resource.get_transaction() not in _connections:
        return False
    if _is_connection(resource) and any(history.is_joined for _, history in _histories_of(resource)):
        return False  # The history starts where the session has joined.
    return all(
        _is_autocommit(connection) or (history.is_complete and history.effect is Effect.NONE)
        for connection, history in _histories_of(resource)
    )


def is_safe_to_close(resource: Any) -> bool:
    """Return whether the statements of a session or a connection show that closing it loses no write and no lock."""
    is_connection = _is_connection(resource)
    if is_connection and (resource not in _histories or resource in _with_state):
        return False
    if (transaction := resource.get_transaction()) is None:
        return True
    if _has_unsent_writes(resource) or not (is_connection or transaction in _connections):
        return False
    return all(
        history.is_complete and history.effect is Effect.NONE and not (history.is_joined or _guards_reads(connection))
        for connection, history in _histories_of(resource)
    )


def _guards_reads(connection: Any) -> bool:
    """Return whether the isolation level makes a later write fail or wait if what was read has changed."""
    level = connection.get_execution_options().get("isolation_level") or connection.default_isolation_level
    levels = {"sqlite": (), "mysql": ("SERIALIZABLE",), "mariadb": ("SERIALIZABLE",)}
    guarding = levels.get(connection.dialect.name, ("SERIALIZABLE", "REPEATABLE READ", "SNAPSHOT"))
    return str(level).upper().replace("_", " ") in guarding


def open_connections() -> list[Any]:
    """Return the connections that the current job has taken from a pool, and has not given back."""
    watch_statements()  # The task may have imported SQLAlchemy only now.
    run = RUNNING.get().run
    return [item for item, opener in _openers.copy().items() if opener == (run.job, run.attempt) and not item.closed]


def rolls_back_outer_transaction(resource: Any) -> bool:
    """Return whether a resource is a session that has joined the transaction of a connection without a savepoint."""
    histories = [_histories[connection] for connection in _connections.get(resource.get_transaction(), ())]
    return any(history.is_joined and not history.has_savepoint for history in histories)


async def has_uncommitted_writes(resource: Any) -> bool:
    """Return whether a session or a connection has changes that a rollback would lose.

    Raises:
        Exception: The transaction is unusable, for example because one of its statements has failed in PostgreSQL.
    """
    if resource.get_transaction() is None:
        return False
    if _has_unsent_writes(resource):
        return True
    for connection, history in _histories_of(resource):
        if await _has_written(connection, history, is_shared=history.is_joined and connection is not resource):
            return True
    return False


def _has_unsent_writes(resource: Any) -> bool:
    """Return whether jobs wait for the commit of a transaction, or a session has changes that are not flushed."""
    parts = [resource, *[connection for connection, _ in _histories_of(resource)]]
    if any(part.get_transaction() in _with_jobs for part in parts):
        return True
    return not _is_connection(resource) and bool(
        resource.new or resource.deleted or any(map(resource.is_modified, resource.dirty))
    )


async def _has_written(connection: Any, history: _History, *, is_shared: bool) -> bool:
    """Ask the database if possible. With `is_shared`, its answer would include the work of earlier sessions."""
    driver, dialect = connection.connection.driver_connection, connection.dialect
    if dialect.name == "sqlite":
        # The module `sqlite3` can be configured to begin a transaction for reads too.
        has_changed = history.effect >= Effect.UNKNOWN or driver.total_changes != history.sqlite_changes_count
        return bool(driver.in_transaction and has_changed)
    effect = Effect.NONE if _is_autocommit(connection) else history.effect
    if dialect.name != "postgresql" or is_shared or (dialect.is_async and history.loop is not running_loop()):
        return effect >= Effect.UNKNOWN
    # PostgreSQL assigns no transaction id for `NOTIFY` or for a write to a foreign table.
    return effect is Effect.WRITE or await call_database(
        partial(_has_transaction_id, connection), has_async_driver=dialect.is_async
    )


def _has_transaction_id(connection: Any) -> bool:
    with closing(connection.connection.cursor()) as cursor:  # The listeners of the connection do not see this cursor.
        cursor.execute("select 1 where txid_current_if_assigned() is not null")
        return cursor.fetchone() is not None


def _is_autocommit(connection: Any) -> bool:
    if connection.invalidated:
        return False
    if connection.dialect.name == "sqlite":
        return bool(connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT")
    driver = connection.connection.dbapi_connection
    with suppress(AttributeError, NotImplementedError):  # Older versions and some dialects lack this method.
        return bool(connection.dialect.detect_autocommit_setting(driver))
    return getattr(driver, "autocommit", None) is True


def _histories_of(resource: Any) -> list[tuple[Any, _History]]:
    watch_connection(resource)
    connections = [resource] if _is_connection(resource) else [*_connections.get(resource.get_transaction(), ())]
    return [(connection, _histories[connection]) for connection in connections if connection.in_transaction()]


def _call[T](function: Callable[[], T], session: object) -> T:
    return function()


def _is_connection(value: object) -> bool:
    return issubclass(type(value), loaded_module("sqlalchemy.engine").Connection)


def _sync_object(value: Any, module_name: str, class_name: str) -> Any:
    """Return a value if it has a class of SQLAlchemy, the object inside it if it is the async form, or else None."""
    if (module := loaded_module(module_name)) is None:
        return None
    asyncio_module = loaded_module("sqlalchemy.ext.asyncio")
    if asyncio_module is not None and issubclass(type(value), getattr(asyncio_module, f"Async{class_name}")):
        return getattr(value, f"sync_{class_name.lower()}")
    return value if issubclass(type(value), getattr(module, class_name)) else None


# --- listeners --------------------------------------------------------------------------------------------------------


def _is_in_job() -> bool:
    return SCOPE.get(None) is not None


def _current_watch() -> _Watch | None:
    watch = _WATCH.get(None)
    return watch if watch is not None and watch.scope is SCOPE.get(None) else None


@cache
def _listen_to_engines() -> None:
    loaded_module("sqlalchemy.event").listen(loaded_module("sqlalchemy.engine").Engine, "engine_connect", _on_connect)


def _on_connect(connection: Any, *details: object) -> None:
    if (running := RUNNING.get(None)) is not None:
        _openers[connection] = running.run.job, running.run.attempt
        watch_connection(connection)


@cache
def _listen_to_sessions() -> None:
    # A listener on one session would come too late, because a dependency can begin the transaction before its `yield`.
    listen = partial(loaded_module("sqlalchemy.event").listen, loaded_module("sqlalchemy.orm").Session)
    listen("after_transaction_create", _on_transaction)
    listen("after_begin", _on_begin)
    listen("after_attach", _on_use)


def _on_use(session: object, *details: object) -> None:
    if (watch := _current_watch()) is not None:
        watch.note_use(session)


def _on_transaction(session: Any, transaction: Any) -> None:
    _on_use(session)
    if transaction.parent is None and _is_in_job():
        _connections[transaction] = WeakSet()
        binds = [session.bind, *getattr(session, "binds", {}).values()]
        if any(_is_connection(bind) and bind.in_transaction() for bind in binds):
            _joining.add(transaction)


def _on_begin(session: object, transaction: Any, connection: Any) -> None:
    if (connections := _connections.get(transaction)) is not None:
        watch_connection(connection)
        _start_history(connection)
        history = _histories[connection]
        history.session, history.is_joined = ref(session), transaction in _joining
        history.has_savepoint = connection.in_nested_transaction()
        connections.add(connection)


def _start_history(connection: Any) -> None:
    history = _histories[connection] = _History()
    if connection.dialect.name == "sqlite":
        history.sqlite_changes_count = connection.connection.driver_connection.total_changes


def _on_statement(connection: Any, cursor: object, statement: str, *details: object) -> None:
    history, effect = _histories[connection], effect_of(statement)
    history.effect = max(history.effect, effect)
    if effect in (Effect.STATE, Effect.UNKNOWN):
        _with_state.add(connection)
    if history.session is not None and (session := history.session()) is not None:
        _on_use(session)
