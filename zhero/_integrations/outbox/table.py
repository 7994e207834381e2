"""The rows of an outbox, and the SQL that reads and removes them in PostgreSQL, MySQL, MariaDB and SQLite."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any, NamedTuple, Protocol

from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._runtime.settings.process_kind import is_test
from zhero._runtime.storage.inbox.relay import Failure
from zhero._system.errors import ParamsInvalid

TABLE = "zhero_outbox"
DIALECTS = ("postgresql", "mysql", "mariadb", "sqlite")
_MISSING_TABLE = re.compile(r"no such table|relation \S+ does not exist|Table \S+ doesn't exist")
LOCK_TIMEOUT_MS = 5_000
"""How long PostgreSQL lets a statement of the relay wait for a lock. It is less than `STATEMENT_TIMEOUT_S`."""

Values = Mapping[str, object]

_STATEMENT_BYTES = 8_192
"""An upper bound for the statement that inserts a row, without the row's record."""
_SAFE_PACKET_BYTES = 1 << 20
"""The smallest default of `max_allowed_packet` in any version. Smaller statements need no check."""


class Database(Protocol):
    """Runs statements outside the application's transactions. A statement names its parameters like `:id`.

    A statement that takes longer than `STATEMENT_TIMEOUT_S` raises `TimeoutError`.
    """

    @property
    def dialect(self) -> str:
        """One of `DIALECTS`."""
        ...

    def query(self, sql: str, values: Values) -> Sequence[Sequence[Any]]:
        """Return the rows of a query."""
        ...

    def execute_many(self, sql: str, values: Sequence[Values]) -> None:
        """Run a statement once for each item of `values`, in one transaction."""

    def release(self, *, is_idle: bool) -> None:
        """End a series of statements, like a request. If `is_idle`, keep no connection outside a pool."""


class Row(NamedTuple):
    """The columns of the table. `task` and `job` are for operators, and show which job a message is for.

    Attributes:
        id: Sorts in the order of the calls. It differs from the job's id, because two calls can have one custom id.
        record: The enqueue call; see `_runtime/storage/inbox/record.py`. For a message, see `messages.py`.
        due_at_ms: The wall clock time from which the periodic task relays the row.
        error: Why the last attempt has failed, or None.
        is_in_doubt: See `Failure`.
    """

    id: str
    task: str
    job: str
    record: bytes
    called_at_ns: int
    due_at_ms: int
    error: str | None = None
    is_in_doubt: bool = False


class RowKind(Enum):
    """The SQL conditions of the kinds of rows, most urgent first. Each message needs its own lookups, which is slow."""

    JOB = f"task <> '{MESSAGE_TASK}'"
    NEW_MESSAGE = f"task = '{MESSAGE_TASK}' AND error IS NULL"
    REFUSED_MESSAGE = f"task = '{MESSAGE_TASK}' AND error IS NOT NULL"


class RowKey(NamedTuple):
    """The id and the size of a row, with which rows are read in batches of a limited size."""

    id: str
    size_bytes: int


class Summary(NamedTuple):
    """The state of the whole table. The times and the error are None if no row has one."""

    rows: int
    refused: int
    first_called_at_ns: int | None
    first_due_at_ms: int | None
    error: str | None


def as_ascii(text: str) -> str:
    """Escape a text for a column, whose character set is unknown."""
    return text.encode("unicode_escape").decode()


def is_missing_table(error: BaseException) -> bool:
    return _MISSING_TABLE.search(str(error)) is not None


def limit_lock_waits_sql(dialect: str) -> str | None:
    """Return a statement that limits the waits for locks until the end of the transaction, if the database has one."""
    # Otherwise, during a long migration, each statement that the relay gives up would occupy one more connection.
    return f"SELECT set_config('lock_timeout', '{LOCK_TIMEOUT_MS}', true)" if dialect == "postgresql" else None


class Table:
    """The table whose quoted name is `name`."""

    def __init__(self, database: Database, name: str = TABLE) -> None:
        self.database = database
        self.name = name

    @property
    def insert_sql(self) -> str:
        """The statement that adds a `Row`. It must run in the application's transaction."""
        return f"INSERT INTO {self.name} ({', '.join(Row._fields)}) VALUES (:{', :'.join(Row._fields)})"

    @property
    def id_sql(self) -> str | None:
        """An expression for the id of the table that PostgreSQL's search path selects, or None if it plays no part."""
        is_searched = self.database.dialect == "postgresql" and "." not in self.name
        return f"CAST(to_regclass('{self.name}') AS oid)" if is_searched else None

    def summarize(self) -> Summary:
        sql = f"SELECT COUNT(*), COUNT(error), MIN(called_at_ns), MIN(due_at_ms), MAX(error) FROM {self.name}"
        return Summary(*self.database.query(sql, {})[0])

    def find_due(self, now_ms: int, count: int, kind: RowKind) -> list[RowKey]:
        """Return the rows that are due, except those that a transaction has locked, whose removal would block."""
        where = f"due_at_ms <= :now AND {kind.value}"
        sql = f"SELECT id, LENGTH(record) FROM {self.name} WHERE {where} ORDER BY due_at_ms, id"
        lock = "" if self.database.dialect == "sqlite" else " FOR UPDATE SKIP LOCKED"
        return [RowKey(*values) for values in self.database.query(f"{sql} LIMIT {count}{lock}", {"now": now_ms})]

    def find_ahead(self, job: str, message_id: str, count: int) -> list[RowKey]:
        """Return the rows that must be relayed before a message: the job that it is for, and its earlier messages."""
        sql = f"SELECT id, LENGTH(record) FROM {self.name} WHERE job = :job AND (task <> :task OR id < :id)"
        values = {"job": job, "task": MESSAGE_TASK, "id": message_id}
        return [RowKey(*row) for row in self.database.query(f"{sql} ORDER BY id LIMIT {count}", values)]

    def read(self, ids: Iterable[str]) -> list[Row]:
        """Return those of the rows that are committed, in the order of their calls."""
        values = {f"id{number}": row_id for number, row_id in enumerate(ids)}
        columns = ", ".join(Row._fields)
        if self.database.dialect == "sqlite":  # An edit can turn a record into text that the driver cannot decode.
            columns = columns.replace("record", "CAST(record AS BLOB)")
        sql = f"SELECT {columns} FROM {self.name} WHERE id IN (:{', :'.join(values)}) ORDER BY id"
        return [Row(*row) for row in self.database.query(sql, values)]

    def remove(self, ids: Iterable[str]) -> None:
        self._update_each(f"DELETE FROM {self.name}", {row_id: {} for row_id in ids})

    def postpone(self, failures: Mapping[str, Failure], due_at_ms: Mapping[str, int]) -> None:
        sql = f"UPDATE {self.name} SET due_at_ms = :due_at_ms, error = :error, is_in_doubt = :is_in_doubt"
        values = {
            key: {"due_at_ms": due_at_ms[key], "error": as_ascii(failure.error), "is_in_doubt": failure.is_in_doubt}
            for key, failure in failures.items()
        }
        self._update_each(sql, values)

    def release(self, *, is_idle: bool) -> None:
        """End a series of statements. After an error, pass `is_idle`, because the connection may be broken."""
        with suppress(Exception):
            self.database.release(is_idle=is_idle or is_test())  # A connection would keep a test's database alive.

    def _update_each(self, sql: str, values: Mapping[str, Values]) -> None:
        # With `IN`, InnoDB may scan a small table, and then deadlock with a transaction of the application that has
        # added a row. The sorting keeps two relays from deadlocking each other.
        if values:
            self.database.execute_many(f"{sql} WHERE id = :id", [{**values[key], "id": key} for key in sorted(values)])


def require_packet_room(row: Row, dialect: str, query: Callable[[str, Values], Sequence[Sequence[Any]]]) -> None:
    """Raise `ParamsInvalid` if a row may exceed what MySQL accepts. The server would close the connection."""
    needed_bytes = 2 * len(row.record) + _STATEMENT_BYTES  # A driver sends a byte as up to two characters.
    if dialect not in ("mysql", "mariadb") or needed_bytes <= _SAFE_PACKET_BYTES:
        return
    if needed_bytes > (max_bytes := query("SELECT @@max_allowed_packet", {})[0][0]):
        raise ParamsInvalid(
            f"task {row.task}: the outbox's row needs up to {needed_bytes} bytes, but the database's "
            f"max_allowed_packet is {max_bytes}: raise that setting, or store the data elsewhere and pass its key"
        )
