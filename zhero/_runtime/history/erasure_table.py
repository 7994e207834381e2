"""The erasures that a store has received, and the rows that they remove.

They are stored with the rows, so that every process that shares the file drops a row that arrives later.
"""

from collections.abc import Iterator
from itertools import batched
from typing import TYPE_CHECKING

from zhero._model.rules.erasures import KEY_BYTES, Erasure, Erasures, call_time_ms, key_of_job
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import CarriedHeaders

from .records import POSITION_SHIFT, Details, Row, unpack_details
from .tag_index import positions_matching, tags_of_row

if TYPE_CHECKING:
    from sqlite3 import Connection

SCHEMA = ("CREATE TABLE erasures (number INTEGER PRIMARY KEY, key BLOB, at_ms INTEGER, is_complete INTEGER)",)
_READ_COUNT = 100


def is_erased(erasures: Erasures, job: JobId, labels: CarriedHeaders, enqueued_at_ms: int, started_at_ms: int) -> bool:
    """Return whether an entry belongs to an erased job. Both times are on the wall clock."""
    # The first time comes from the job's primary, whose clock can be ahead of this host's.
    return erasures.removes(job, labels, min(call_time_ms(labels, enqueued_at_ms), started_at_ms))


def is_row_erased(erasures: Erasures, row: Row) -> bool:
    if int.from_bytes(row.job) not in erasures.by_job and not (erasures.by_tags and tags_of_row(row)):
        return False
    return _is_erased(erasures, row.position, row.job, row.details)


def _is_erased(erasures: Erasures, position: int, job: bytes, data: bytes) -> bool:
    details: Details = unpack_details(data)
    enqueued_at_ms = details.enqueued_at_ms + details.wall_offset_ms
    started_at_ms = ((position >> POSITION_SHIFT) - details.duration_us) // 1000
    return is_erased(erasures, JobId(int.from_bytes(job)), details.labels, enqueued_at_ms, started_at_ms)


def newer_than(known: Erasures, erasures: Erasures) -> list[tuple[bytes, Erasure]]:
    """Return each erasure that `known` lacks, after its key."""
    by_tags = [(key, it) for key, it in erasures.by_tags.items() if _is_newer(it, known.by_tags.get(key))]
    by_job = [(key_of_job(job), it) for job, it in erasures.by_job.items() if _is_newer(it, known.by_job.get(job))]
    return by_tags + by_job


def _is_newer(erasure: Erasure, known: Erasure | None) -> bool:
    # The nodes that share a file have slightly different moments, and each of them would cause a rewrite.
    return known is None or erasure.version > known.version


def erasure_row(key: bytes, erasure: Erasure) -> tuple[None, bytes, int, int]:
    """Return a new row of the table. The column `key` ends with the version, and `at_ms` is the moment."""
    return None, key + erasure.version.to_bytes(8), erasure.moment_ms, 0


def _parse_row(key: bytes, at_ms: int) -> tuple[bytes, Erasure]:
    return key[:KEY_BYTES], Erasure(int.from_bytes(key[KEY_BYTES:]) or at_ms, at_ms)


class ErasureTable:
    """The table `erasures`. Rows are only appended, and are *complete* once the file has no trace of their jobs."""

    def __init__(self, db: Connection) -> None:
        self._db = db
        self._known = Erasures()
        self._known_number = 0

    def read(self) -> Erasures:
        """Return all erasures, including those that other processes have stored."""
        number, added = self._select("number > ?", self._known_number)
        if added:
            self._known, self._known_number = self._known.adding(added), number
        return self._known

    def read_incomplete(self) -> tuple[int, Erasures]:
        """Return the erasures that are not complete, after the number of the last of them."""
        number, found = self._select("is_complete = ?", 0)
        return number, Erasures().adding(found)

    def _select(self, condition: str, value: int) -> tuple[int, list[tuple[bytes, Erasure]]]:
        # Each row of a result releases the GIL, so SQLite joins them into one text.
        query = f"SELECT max(number), group_concat(hex(key) || ':' || at_ms) FROM erasures WHERE {condition}"
        ((number, text),) = self._db.execute(query, [value]).fetchall()
        pairs: list[list[str]] = [item.split(":") for item in text.split(",")] if text else []
        return number or 0, [_parse_row(bytes.fromhex(key), int(at_ms)) for key, at_ms in pairs]

    def mark_complete(self, last_number: int) -> None:
        self._db.execute("UPDATE erasures SET is_complete = 1 WHERE NOT is_complete AND number <= ?", [last_number])

    def erased_positions(self, erasures: Erasures) -> Iterator[list[int]]:
        """Yield the positions of the rows that these erasures remove, in parts that the caller may delete."""
        for jobs in batched(erasures.by_job, _READ_COUNT, strict=False):
            yield self._erased_among(erasures, "job", [job.to_bytes(16) for job in jobs])
        for positions in batched(positions_matching(self._db, erasures), _READ_COUNT, strict=False):
            yield self._erased_among(erasures, "position", [*positions])

    def _erased_among(self, erasures: Erasures, column: str, values: list[object]) -> list[int]:
        query = f"SELECT position, job, details FROM jobs WHERE {column} IN ({','.join('?' * len(values))})"
        return [found[0] for found in self._db.execute(query, values) if _is_erased(erasures, *found)]
