"""The jobs that a shard accepts before it has a replica of them: their bound, and the records of their witness."""

from collections import deque

from zhero._model.schema.entries import Put
from zhero._model.schema.limits import MIB
from zhero._model.schema.payloads import params_bytes

UNREPLICATED_MAX_COUNT = 10_000
"""The maximum number of locally accepted jobs that a shard has not replicated yet. Further jobs wait for a replica."""
UNREPLICATED_MAX_BYTES = 16 * MIB
"""The maximum total size of the arguments of those jobs."""


class UnreplicatedJobs:
    """Counts the locally accepted jobs of one shard until their log entries are committed."""

    __slots__ = ("_bytes", "_calls", "_count")

    def __init__(self) -> None:
        self._calls: deque[tuple[int, int, int]] = deque()  # the log index, the number of jobs, and their size
        self._count = self._bytes = 0

    def room(self, commit_index: int) -> tuple[int, int]:
        """Return how many more jobs and bytes fit, now that the log is committed up to this index."""
        while self._calls and self._calls[0][0] <= commit_index:
            _, committed_count, committed_bytes = self._calls.popleft()
            self._count -= committed_count
            self._bytes -= committed_bytes
        return UNREPLICATED_MAX_COUNT - self._count, UNREPLICATED_MAX_BYTES - self._bytes

    def add(self, index: int, count: int, size: int) -> None:
        self._calls.append((index, count, size))
        self._count += count
        self._bytes += size


# --- witnessed --------------------------------------------------------------------------------------------------------
# The records of a primary's intake that its witness keeps beside the replica (see `calls/witness.py`).


def size_bytes(record: Put) -> int:
    """Return the size with which a record counts towards the bounds of a witness."""
    return params_bytes(record.jobs) + record.header.carried_bytes


class WitnessedRecords:
    """The consecutive records whose log entries have not reached the replica yet.

    Attributes:
        stored_position: The position up to which this node's journal and intake files have every record.
    """

    __slots__ = ("_bytes", "_count", "_records", "stored_position")

    def __init__(self) -> None:
        self._records: deque[tuple[Put, int, int]] = deque()  # each record, its serial number and its size
        self._count = self._bytes = self.stored_position = 0

    def __len__(self) -> int:
        return len(self._records)

    @property
    def records(self) -> list[Put]:
        return [record for record, _, _ in self._records]

    @property
    def first_serial(self) -> int:
        """The serial number of the oldest record, which must exist."""
        return self._records[0][1]

    @property
    def is_full(self) -> bool:
        """Whether the records have reached the bounds of a primary's grant."""
        return self._count >= UNREPLICATED_MAX_COUNT or self._bytes >= UNREPLICATED_MAX_BYTES

    def add(self, record: Put, serial: int) -> None:
        """Keep a record, unless it is kept already."""
        if not self._records or self._records[-1][0].position < record.position:
            self._records.append((record, serial, size := size_bytes(record)))
            self._count += len(record.jobs)
            self._bytes += size

    def discard_up_to(self, position: int) -> None:
        while self._records and self._records[0][0].position <= position:
            record, _, size = self._records.popleft()
            self._count -= len(record.jobs)
            self._bytes -= size
