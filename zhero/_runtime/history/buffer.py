"""The attempts and endings that wait to be written. The event loop adds them, and the history's thread takes them."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import MIB
from zhero._model.schema.records import Interruption, JobRecord
from zhero._model.schema.values import Outcome, Run, RunReport

ROUTINE_MAX_COUNT = 20_000
"""The number of small successful attempts that can wait. A further one displaces the oldest."""
ROUTINE_MAX_BYTES = 1_024
"""The size of arguments, result and log lines up to which a successful attempt counts as small."""
NOTABLE_MAX_COUNT = 20_000
"""The number of other entries that can wait. Successes may fill only half of this space."""
NOTABLE_MAX_BYTES = 64 * MIB
"""The size of those entries at which further ones are dropped. Successes are dropped at half of this size."""
NOTABLE_LOWEST_BYTES = 8 * MIB
"""The lowest value of that limit, which otherwise does not exceed the node's `max_bytes`."""
LARGE_ENTRY_BYTES = 64 * 1024
"""The size from which a few entries can fill the buffer before the next periodic write."""

Attempt = tuple[Run, RunReport, tuple[str, ...], float, float, Sequence[str], Sequence[JobId], bool]
"""A finished run and its report, the names of its sensitive parameters, its end time and duration in seconds, its log
lines, the jobs that it has enqueued, and whether its task is periodic. A plain tuple is the cheapest object to create
for every job."""


class Ending(NamedTuple):
    """The end of a job, as its primary has seen it. `number` is that of its scheduled run.

    With `interruption`, only an attempt has ended.
    """

    record: JobRecord
    outcome: Outcome
    number: int
    sensitive: tuple[str, ...]
    at_us: int
    duration_us: int
    node: str
    interruption: Interruption | None = None
    is_periodic: bool = False


class Buffer:
    """Two bounded queues, so that a flood of successes cannot displace a failure.

    Args:
        jobs_max_bytes: The node's `max_bytes`. A waiting entry keeps the whole arguments of its job in memory.
        on_large_entry: Called after a large entry has been added.

    Attributes:
        routine: Small successful attempts.
        routine_allowance: How many more of them may be added. In a long flood, this spares most jobs the cost of an
            entry that would only be displaced.
        dropped_count: How many entries have been dropped so far.
    """

    def __init__(self, jobs_max_bytes: int, on_large_entry: Callable[[], None]) -> None:
        self._max_bytes = min(NOTABLE_MAX_BYTES, max(jobs_max_bytes, NOTABLE_LOWEST_BYTES))
        self._on_large_entry = on_large_entry
        self.routine: deque[Attempt] = deque(maxlen=ROUTINE_MAX_COUNT)
        self.routine_allowance = ROUTINE_MAX_COUNT
        self.dropped_count = 0
        self._notable: deque[tuple[Attempt | Ending, int]] = deque()
        # Each thread writes only one of these two totals, so they need no lock.
        self._added_bytes = self._taken_bytes = 0

    def __len__(self) -> int:
        return len(self.routine) + len(self._notable)

    @property
    def notable_share(self) -> float:
        """How much of the space for notable entries is in use, from 0 to 1."""
        return max(len(self._notable) / NOTABLE_MAX_COUNT, (self._added_bytes - self._taken_bytes) / self._max_bytes)

    def allow_routine(self, count: int) -> None:
        """Allow `count` more routine entries, up to one full buffer."""
        self.routine_allowance = min(self.routine_allowance + count, ROUTINE_MAX_COUNT)

    def add_notable(self, entry: Attempt | Ending, size_bytes: int, *, is_success: bool) -> None:
        """Add an entry that is written before the routine ones, or drop it if there is no space."""
        if self.notable_share >= (0.5 if is_success else 1):
            self.dropped_count += 1
            return
        self._added_bytes += size_bytes
        self._notable.append((entry, size_bytes))
        if size_bytes >= LARGE_ENTRY_BYTES:
            self._on_large_entry()

    def discard(self, is_unwanted: Callable[[Attempt | Ending], bool]) -> None:
        """Remove some entries. The others are added again one by one, because the event loop may add entries too."""
        for _ in range(len(self._notable)):
            entry, size_bytes = self._notable.popleft()
            if is_unwanted(entry):
                self._taken_bytes += size_bytes
            else:
                self._notable.append((entry, size_bytes))
        for _ in range(len(self.routine)):
            if not is_unwanted(attempt := self.routine.popleft()):
                self.routine.append(attempt)

    def take(self, count: int, *, with_routine: bool = True) -> list[Attempt | Ending]:
        """Remove and return up to `count` entries: the notable ones first, and then the newest routine ones."""
        entries: list[Attempt | Ending] = []
        while self._notable and len(entries) < count:
            entry, size_bytes = self._notable.popleft()
            self._taken_bytes += size_bytes
            entries.append(entry)
        while with_routine and self.routine and len(entries) < count:
            entries.append(self.routine.pop())
        return entries
