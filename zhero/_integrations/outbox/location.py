"""Check that a transaction has written its row to the table that the relay reads.

Another engine can reach another server with the same database name, and PostgreSQL's search path can select another
table with the same name. No relay would ever read such a row.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

from .committed import describe
from .table import Table, Values

Query = Callable[[str, Values], Sequence[Sequence[Any]]]
"""Runs a statement and returns its rows, if it has any."""

ACCEPTED_MAX_COUNT = 1_000
"""How many engines and tables a process remembers. With more, it compares them again."""

# A server that was restored from another one has the same system identifier, but not the same start time.
_POSTGRESQL = """
SELECT concat(current_database(), ' on the server that started at ',
              to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24MISS.US"Z"')),
       (SELECT CAST(CAST(relnamespace AS regnamespace) AS text) FROM pg_catalog.pg_class WHERE oid = to_regclass(:name))
"""
_MYSQL = "SELECT CONCAT_WS(' ', DATABASE(), 'on', @@hostname, 'port', @@port, 'in', @@datadir), NULL"
_NAMESAKES = "SELECT 1 FROM pg_catalog.pg_tables WHERE tablename = :name"


class Writer(NamedTuple):
    """The connection that has inserted a row.

    Attributes:
        query: Runs a statement in the transaction of the row.
        table_id: The value of `Table.id_sql` in that transaction, or None if the search path plays no part.
        engine: Identifies the connection's engine, or is None if that reaches the same server as the relay.
    """

    query: Query
    table_id: int | None
    engine: Hashable = None


class LocationCheck:
    """Compares each engine and each table with those of the relay, once in a process.

    Args:
        remedy: The advice for a transaction in another database.
    """

    def __init__(self, table: Table, remedy: str) -> None:
        self._remedy = remedy
        self._table = table
        self._accepted: set[Hashable] = set()

    def refusal(self, row_id: str, writer: Writer, query_relay: Query) -> str | None:
        """If the relay might never read the row, remove it and return the reason with a remedy."""
        key = (writer.engine, writer.table_id)
        if key == (None, None) or key in self._accepted:
            return None
        values = {"name": self._table.name}
        if writer.engine is not None or len(writer.query(_NAMESAKES, values)) > 1:
            sql = _POSTGRESQL if self._table.database.dialect == "postgresql" else _MYSQL
            written = writer.query(sql, values)[0]
            try:
                reason = self._difference(writer, written, query_relay(sql, values)[0])
            except Exception as error:
                reason = (
                    f"the outbox cannot check that it reads the table of this transaction ({describe(error)}): make "
                    "the outbox's own database connection reachable from this process"
                )
            if reason is not None:
                writer.query(f"DELETE FROM {self._table.name} WHERE id = :id", {"id": row_id})
                return reason
        if len(self._accepted) >= ACCEPTED_MAX_COUNT:
            self._accepted.clear()
        self._accepted.add(key)
        return None

    def _difference(self, writer: Writer, written: Sequence[Any], read: Sequence[Any]) -> str | None:
        # While a database moves, the connections of one engine reach both servers.
        if writer.engine is not None and written[0] != read[0]:
            return (
                f"the outbox reads the database {read[0]}, but this session would write to {written[0]}: {self._remedy}"
            )
        # The relay does not see a table that the writer's transaction has created.
        if read[1] not in (None, written[1]):
            return (
                f"the outbox reads the table {self._table.name} in the schema {read[1]}, but the search path of this "
                f"transaction selects the one in {written[1]}: keep only one such table, in a schema that all "
                "transactions share"
            )
        return None
