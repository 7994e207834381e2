"""The bound on the jobs that a shard has accepted without a replica (see `calls/intake.py`)."""

from collections import deque

from zhero._model.schema.limits import MIB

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
