"""The transactional outbox for SQLAlchemy: its table, and writing to it in a session."""

from __future__ import annotations

import os
import re
import weakref
from collections.abc import Hashable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast, overload

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.exc import DBAPIError, UnboundExecutionError
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.pool import SingletonThreadPool, StaticPool

from zhero._api.steps.messages import Message
from zhero._api.tasks.deferred_calls import prepare_call, reserve_id
from zhero._api.tasks.flow import Flow
from zhero._api.tasks.task import HasApiParamsRun, HasRun, Task
from zhero._runtime.channel import channel_of
from zhero._system.errors import ConfigError, ParamsInvalid

from ..outbox.committed import Written
from ..outbox.location import LocationCheck, Writer
from ..outbox.messages import prepare_message, send_without_table
from ..outbox.outbox import TableOutbox, bypasses_outbox
from ..outbox.table import DIALECTS, TABLE, Row, Table, Values, is_missing_table, require_packet_room
from .after_commit import AnySession, add_to_transaction, sync_session_of
from .databases import EngineDatabase, fetch
from .deferred import defer, needs_await
from .event_loops import call_in_thread

if TYPE_CHECKING:  # Importing these requires greenlet.
    from sqlalchemy.ext.asyncio import AsyncEngine


_WRITTEN = "zhero.outbox"
"""The key in `Session.info` of the rows that the open transaction has added."""
_RECORD_MAX_BYTES = 2**32 - 1
"""With this length, MySQL creates a LONGBLOB."""


class Outbox:
    """A table that stores jobs in your transactions, so that a job exists exactly if its transaction commits.

    Example:
        ```python
        outbox = zhero.sqlalchemy.Outbox(engine, metadata)

        with Session(engine) as session, session.begin():
            session.add(order)
            outbox.enqueue(session, send_receipt, order.id)
        ```

    Args:
        engine: A sync or async engine for PostgreSQL, MySQL, MariaDB or SQLite.
        metadata: The `MetaData` in which the table is defined, so that Alembic and `create_all` find it.
        name: Needed if a cluster has several outboxes, or if several clusters share a database. The table is
            `zhero_outbox` for the default name, and otherwise `zhero_outbox_<name>`.

    Attributes:
        task: The periodic task that enqueues the jobs of processes that have died. Every node of the process runs it.
        table: The table.

    Raises:
        ConfigError: An argument is invalid.
    """

    def __init__(self, engine: sa.Engine | AsyncEngine, metadata: sa.MetaData, *, name: str = "default") -> None:
        self._engine = _check_arguments(getattr(engine, "sync_engine", engine), metadata, name)
        self.table = _define_table(metadata, TABLE if name == "default" else f"{TABLE}_{name}")
        quote, schema = self._engine.dialect.identifier_preparer.quote, self._schema_in(self._engine)
        self._database = EngineDatabase(self._engine)
        table = Table(self._database, ".".join(quote(part) for part in (schema, self.table.name) if part))
        self._outbox = TableOutbox(table, name, is_relayed=not self._shares_connection)
        self._location_check = LocationCheck(
            table, "use a session on the outbox's engine, or give each database its own Outbox with a `name`"
        )
        self._insert_row: sa.Insert = self.table.insert()
        if table.id_sql is not None:
            self._insert_row = self._insert_row.returning(sa.literal_column(table.id_sql, sa.BigInteger))
        self.task: Task = self._outbox.task

    @overload
    def enqueue(self, session: AnySession, task: Flow, /) -> str: ...
    @overload
    def enqueue[**P](self, session: AnySession, task: HasRun[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    @overload
    def enqueue(self, session: AnySession, task: HasApiParamsRun[Any], /, *args: Any, **kwargs: Any) -> str: ...
    def enqueue(self, session: AnySession, task: object, /, *args: Any, **kwargs: Any) -> str:
        """Add a job to the session's transaction. Do not await this method, even with an `AsyncSession`.

        With an `AsyncSession`, the row is inserted just before the session's next statement or commit. That statement
        or commit then raises the errors that only the database reveals, such as the `ConfigError` for a missing table.
        If the session is bound to a connection, first call `await session.connection()`.

        Args:
            session: A sync, async or scoped session on the outbox's database.
            task: A task, with any job options, or a `Flow`.
            *args: Positional arguments for the task. They are checked and encoded during this call.
            **kwargs: Keyword arguments for the task.

        Returns:
            The id of the job. You can look the job up as soon as the cluster has accepted it, shortly after the commit.

        Raises:
            TaskInvalid: `task` is neither a task nor a workflow.
            ParamsInvalid: `session` is not a session, or the arguments do not match the task, cannot be encoded or are
                too large.
            ConfigError: The table does not exist, or the session uses another table or cannot store the job.
        """
        sync = _sync_session("outbox.enqueue", session)
        hub, prepared = prepare_call("outbox.enqueue", task, args, kwargs)
        prepared = prepared.deferred(hub)
        job_id = reserve_id(hub, prepared)
        if bypasses_outbox(hub):
            add_to_transaction(sync, prepared)
            return job_id
        written = self._outbox.write(hub, prepared, partial(self._add, sync, self._find_bind(sync)))
        sync.info.setdefault(_WRITTEN, {}).setdefault(self._outbox, []).append(written)
        return job_id

    def send[T](
        self,
        session: AnySession,
        message: Message[T],
        job_id: str,
        value: T,
        *,
        key: str | int = "",
    ) -> None:
        """Add a message to the session's transaction, so that the job gets it exactly if the transaction commits.

        Like `enqueue`, this method is never awaited. If the job has finished by the time that the row is relayed, the
        message is dropped with a warning.

        Example:
            ```python
            with Session(engine) as session, session.begin():
                order.is_paid = True
                outbox.send(session, payment, order.job_id, amount)
            ```

        Args:
            session: A sync, async or scoped session on the outbox's database.
            message: A plain or queued `Message`.
            job_id: The id of the job. This transaction or an earlier one may have added the job to the outbox.
            value: The value, which is checked and encoded during this call.
            key: The key, as in `Message.send`. A queued message needs none to be added only once.

        Raises:
            TaskInvalid: `message` is not a `Message`.
            ParamsInvalid: `session` is not a session, or the value does not fit the message's type or is too large.
            ConfigError: The table does not exist, or the session uses another table.
        """
        sync = _sync_session("outbox.send", session)
        hub, sending = prepare_message("outbox.send", message, job_id, value, key)
        if bypasses_outbox(hub):
            add_to_transaction(sync, partial(send_without_table, channel_of(hub), sending))
            return
        written = self._outbox.write_message(hub, sending, partial(self._add, sync, self._find_bind(sync)))
        sync.info.setdefault(_WRITTEN, {}).setdefault(self._outbox, []).append(written)

    def close(self) -> None:
        """End the outbox's threads and close its own connections, for example before you drop its database.

        A program need not call this before it exits. Nodes stop relaying the outbox until it is used again.
        """
        self._outbox.close()
        self._database.close()

    @property
    def _shares_connection(self) -> bool:
        """Whether a statement of the outbox would run inside a transaction of the application."""
        return isinstance(self._engine.pool, StaticPool | SingletonThreadPool)

    def _find_bind(self, session: Session) -> sa.Engine | sa.Connection:
        """Return where the session writes its rows. Raise `ConfigError` unless the relay will find them there."""
        if self._shares_connection:
            raise ConfigError(
                f"the outbox needs connections of its own, which {type(self._engine.pool).__name__} does not provide: "
                "use a database on disk with the default pool, or in a test one of zhero's fixtures"
            )
        try:
            bind = session.get_bind(clause=self.table.insert())
        except UnboundExecutionError:  # The session binds only the application's own tables.
            bind = self._engine
        self._require_same_names(bind)
        return bind

    def _require_same_names(self, bind: sa.Engine | sa.Connection) -> None:
        if (own := self._location_in(self._engine)) != (other := self._location_in(bind)):
            raise ConfigError(
                f"the outbox reads {own}, but this session would write to {other}: use a session on the outbox's "
                "engine, or give each database its own Outbox with a `name`"
            )

    def _location_in(self, bind: sa.Engine | sa.Connection) -> str:
        # The host is left out, because a migration often connects directly where the application uses a proxy.
        # `LocationCheck` asks the servers instead.
        database = bind.engine.url.database or ""
        database = os.path.realpath(database) if bind.dialect.name == "sqlite" else database
        return f"the table {'.'.join(filter(None, (self._schema_in(bind), self.table.name)))} of {database!r}"

    def _schema_in(self, bind: sa.Engine | sa.Connection) -> str | None:
        schemas: dict[str | None, str | None] = dict(bind.get_execution_options().get("schema_translate_map") or {})
        return schemas.get(self.table.schema, self.table.schema)

    def _add(self, session: Session, bind: sa.Engine | sa.Connection, row: Row) -> None:
        if needs_await(bind):
            defer(session, bind, partial(self._insert, row))
        else:
            self._insert(row, session.connection({"bind": bind}))

    def _insert(self, row: Row, connection: sa.Connection) -> None:
        self._require_same_names(connection)  # The connection can have other options than the session's engine.
        require_packet_room(row, connection.dialect.name, partial(fetch, connection))
        try:
            result = connection.execute(self._insert_row, row._asdict())
        except DBAPIError as error:
            self._raise_if_missing(error)
            error.hide_parameters = True  # The record may have sensitive arguments.
            raise
        table_id = result.scalar() if result.returns_rows else None
        writer = Writer(partial(fetch, connection), table_id, self._identify_if_foreign(connection.engine))
        if reason := self._location_check.refusal(row.id, writer, partial(self._query_relay, connection)):
            raise ConfigError(reason)

    def _identify_if_foreign(self, engine: sa.Engine) -> Hashable:
        """Return a key for an engine that may reach another server than the outbox's engine, and otherwise None."""
        if engine.pool is self._engine.pool or engine.dialect.name == "sqlite":
            return None
        own, other = self._engine.url, engine.url
        # Behind one address, a MySQL cluster has several servers that accept writes to the same data.
        if engine.dialect.name != "postgresql" and own.host and (own.host, own.port) == (other.host, other.port):
            return None
        return weakref.ref(engine.pool)

    def _query_relay(self, writer: sa.Connection, sql: str, values: Values) -> Sequence[Sequence[Any]]:
        query = partial(self._database.query_for_writer, sql, values)
        return call_in_thread(writer, query) if writer.dialect.is_async else query()

    def _raise_if_missing(self, error: DBAPIError) -> None:
        if is_missing_table(error.orig or error):
            raise ConfigError(
                f"the outbox's table {self.table.name} does not exist: create it with an Alembic migration "
                "(`alembic revision --autogenerate`) or with `metadata.create_all(engine)`. If your transactions set "
                "the search path, give the table a schema, as in `Outbox(engine, MetaData(schema=...))`"
            ) from None


@event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: SessionTransaction) -> None:
    # How the transaction has ended does not matter, because only the rows that exist are relayed.
    if transaction.parent is None and _WRITTEN in session.info:
        for outbox, rows in cast("dict[TableOutbox, list[Written]]", session.info.pop(_WRITTEN)).items():
            outbox.relay_soon(rows)


def _sync_session(caller: str, session: Any) -> Session:
    sync: object = sync_session_of(session) if hasattr(session, "get_bind") else session
    if not isinstance(sync, Session):
        hint = "for a connection, pass Session(bind=connection)"
        raise ParamsInvalid(f"{caller} needs a session first, not {type(session).__name__}: {hint}")
    return sync


def _check_arguments(engine: object, metadata: object, name: object) -> sa.Engine:
    if not isinstance(engine, sa.Engine):
        raise ConfigError(f"Outbox needs an Engine or an AsyncEngine, not {type(engine).__name__}")
    if engine.dialect.name not in DIALECTS:
        raise ConfigError(f"Outbox supports {', '.join(DIALECTS)}, but not {engine.dialect.name}")
    if not isinstance(metadata, sa.MetaData):
        raise ConfigError(f"Outbox needs a MetaData, such as Base.metadata, not {type(metadata).__name__}")
    if not isinstance(name, str) or not re.fullmatch(r"[a-z0-9_]{1,40}", name):
        raise ConfigError(f"Outbox(name={name!r}): use up to 40 lowercase letters, digits and underscores")
    return engine


def _define_table(metadata: sa.MetaData, name: str) -> sa.Table:
    # An application factory creates an outbox for each application, but may share one `MetaData`.
    if (table := metadata.tables.get(f"{metadata.schema}.{name}" if metadata.schema else name)) is not None:
        return table
    return sa.Table(
        name,
        metadata,
        sa.Column("id", sa.String(32), primary_key=True),
        sa.Column("task", sa.Text, nullable=False),
        sa.Column("job", sa.Text, nullable=False),
        sa.Column("record", sa.LargeBinary(_RECORD_MAX_BYTES), nullable=False),
        sa.Column("called_at_ns", sa.BigInteger, nullable=False),
        sa.Column("due_at_ms", sa.BigInteger, nullable=False),
        sa.Column("error", sa.Text),
        sa.Column("is_in_doubt", sa.Boolean(name="is_in_doubt"), nullable=False),
        sa.Index(f"{name}_due", "due_at_ms", "id"),
    )
