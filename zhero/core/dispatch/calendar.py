"""Computation of the times at which cron tasks are due.

The core knows nothing about months or time zones. The runtime gives it a function that evaluates cron expressions
(`NextCronTime`), and the offset between the wall clock and the engine clock. The offset can jump. Only the owner
evaluates expressions: replicas and journals store the results.

The next time is always computed from the previous cron time, not from the current time. When daylight saving time ends
and an hour repeats, "the next 01:30" could otherwise be 45 minutes in the past. `CLOCK_ROLLBACK_MAX_MS` defines the one
exception.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from ...errors import TaskInvalid
from ..schema.values import TaskSpec

Following = Callable[[str, int], int | None]
"""A function that returns the first time after a given time that matches a cron expression, or None.

The expression includes its time zone, and times are milliseconds since the epoch. The function raises `TaskInvalid`,
naming what is missing, if this process cannot evaluate the expression.
"""

AHEAD_MAX_MS = 3 * 3600 * 1000
"""Largest backward step of the wall clock after which no occurrence is repeated.

After a larger step, the old time is assumed to have been wrong, and schedules continue from the new time. Debian's
cron(8) uses the same limit.
"""
EARLY_MS = 5
"""Delay added to each cron time, because the wall clock may be this far behind the offset that the engine knows."""


class Calendar:
    """The cron times of tasks, with a cache of the last result for each task.

    Attributes:
        errors: For each task whose expression this process cannot evaluate, the reason.
        wall_offset_ms: Wall clock minus engine clock, in milliseconds.
    """

    def __init__(self, following: Following) -> None:
        self._following = following
        self._last: dict[str, tuple[tuple[str, int], int | None]] = {}  # task -> (last query, its result)
        self.lacks: dict[str, str] = {}
        self.ahead_ms = 0

    def now(self, now_ms: int) -> int:
        """Convert a time on the engine clock to the wall clock."""
        return now_ms + self.ahead_ms

    def after(self, spec: TaskSpec, instant: int) -> int | None:
        """Return the first cron time of a task after `time_ms`.

        Return None if there is no such time, or if the expression cannot be evaluated (see `errors`).
        """
        asked = (spec.cron, instant)
        last = self._last.get(spec.name)
        if last is None or last[0] != asked:
            self.lacks.pop(spec.name, None)
            try:
                found = self._following(*asked)
            except TaskInvalid as error:
                found = None
                self.lacks[spec.name] = str(error)
            last = self._last[spec.name] = (asked, found)
        return last[1]

    def due(self, spec: TaskSpec, instant: int) -> int:
        """Return the wall-clock time at which the occurrence for `time_ms` is due, including its jitter."""
        return instant + _part_of(spec.jitter_ms, spec.name, instant)

    def due_at_ms(self, spec: TaskSpec, instant: int) -> int:
        """Return the engine-clock time at which the occurrence for `time_ms` is due, including its jitter."""
        return max(1, self.due(spec, instant) - self.ahead_ms + EARLY_MS)

    def latest(self, spec: TaskSpec, done: int, now_ms: int) -> int | None:
        """Return the latest cron time after `done_until_ms` whose occurrence is due now, or None.

        A binary search keeps the cost at about 40 evaluations, however long ago `done_until_ms` was.
        """
        now = self.now(now_ms)
        first = self.after(spec, done)
        if first is None or self.due(spec, first) > now:
            return None
        latest, beyond = first, now - spec.jitter_ms  # times up to this bound are due, whatever their jitter
        while latest < beyond:
            middle = (latest + beyond) // 2
            found = self._following(spec.cron, middle)
            if found is None or found > now - spec.jitter_ms:
                beyond = middle
            else:
                latest = found
        return latest


def _part_of(span_ms: int, task: str, instant: int) -> int:
    """Return a pseudo-random delay of up to `max_ms`. Every node computes the same delay for an occurrence."""
    if not span_ms:
        return 0
    hashed = blake2b(f"{task} {instant}".encode("utf-8", "backslashreplace"), digest_size=8)
    return int.from_bytes(hashed.digest()) % (span_ms + 1)


def never(cron: str, instant: int) -> int | None:
    """Return None for every expression. This is the default for an engine without cron support."""
    return None
