"""The public view of a transactional outbox."""

from __future__ import annotations

from zhero._system.lazy_dataclass import dataclass

TASK_PREFIX = "zhero.outbox."
"""The name of an outbox's periodic task is this prefix followed by the name of the outbox."""
RELAY_WAIT_S = 8.0
"""How long a caller waits for an outbox. That is twice the time after which it relays the rows of a dead writer."""
STUCK_AFTER_MS = 60_000
"""The age at which a row counts as stuck, and at which a check of the table is outdated."""


@dataclass(frozen=True, slots=True)
class OutboxView:
    """The state of an outbox when its periodic task last checked the table, normally within the last two seconds.

    Attributes:
        name: The name of the outbox. In Django, this is the alias of its database.
        rows: The number of rows that the cluster has not accepted yet, or None if it is unknown.
        refused: How many of these rows the cluster has refused or could not read.
        oldest_ms: The age of the oldest row, or 0 if there is none.
        error: Why the table could not be checked, or else the error of one refused row, or else "".
    """

    name: str
    rows: int | None = None
    refused: int = 0
    oldest_ms: int = 0
    error: str = ""
