"""Computation of the times at which cron tasks are due.

The core knows nothing about months or time zones. The runtime supplies a function that evaluates cron expressions
(`NextCronTime`). It also supplies the offset between the wall clock and the engine clock, which can change suddenly.

Only the owner evaluates cron expressions. Replicas and journals store the computed times.
"""

from hashlib import blake2b

from zhero._model.rules.codec import NextCronTime
from zhero._model.schema.schedules import TIMESTAMP_NUMBER_MIN
from zhero._model.schema.values import TaskSpec
from zhero._system.errors import TaskInvalid

from ...effects.time import Time
from ...shard.schedule_rules import latest_cron_time

CLOCK_ROLLBACK_MAX_MS = 3 * 3600 * 1000
"""The largest backward jump of the wall clock that cron schedules tolerate.

After a smaller jump, a schedule waits until the clock has caught up, so no run is repeated. After a larger jump, the
schedule continues from the new time, and runs can be repeated. Debian's cron(8) uses the same limit.
"""
CLOCK_MARGIN_MS = 5
"""A small delay that is added to each cron time, so that no cron job starts early.

The engine's estimate of the wall clock may be ahead of the real wall clock by this much.
"""
_LOOKBACK_MIN_MS = 60_000


class Calendar:
    """Computes the times at which cron tasks are due, and caches the last result for each task.

    Attributes:
        errors: For each task whose expression this process cannot evaluate, the reason.
    """

    def __init__(self, time: Time, next_cron_time: NextCronTime) -> None:
        self._time = time
        self._next_cron_time = next_cron_time
        self._cache: dict[str, tuple[tuple[str, int], int | None]] = {}  # task -> (last query, its result)
        self.errors: dict[str, str] = {}

    def next_time(self, spec: TaskSpec, time_ms: int) -> int | None:
        """Return the first time after `time_ms` that matches the task's cron expression.

        Return None if there is no such time, or if the expression cannot be evaluated (see `errors`).
        """
        # Callers pass the time of the previous run, not the current time. When daylight saving time ends and an hour
        # repeats, "the next 01:30" could otherwise be 45 minutes in the past. `CLOCK_ROLLBACK_MAX_MS` defines the one
        # exception.
        query = (spec.cron, time_ms)
        cached = self._cache.get(spec.name)
        if cached is None or cached[0] != query:
            self.errors.pop(spec.name, None)
            try:
                found = self._next_cron_time(*query)
            except TaskInvalid as error:
                found = None
                self.errors[spec.name] = str(error)
            cached = self._cache[spec.name] = (query, found)
        return cached[1]

    def due_wall_ms(self, spec: TaskSpec, time_ms: int) -> int:
        """Return the wall-clock time at which a cron run is due: its scheduled time `time_ms` plus the jitter."""
        return time_ms + _jitter_ms(spec.jitter_ms, spec.name, time_ms)

    def due_at_ms(self, spec: TaskSpec, time_ms: int) -> int:
        """Return the time on the engine clock at which a cron run is due.

        `time_ms` is the run's scheduled time on the wall clock. The result includes the task's jitter.
        """
        return max(1, self.due_wall_ms(spec, time_ms) - self._time.wall_offset_ms + CLOCK_MARGIN_MS)

    def latest_due(self, spec: TaskSpec, done_until_ms: int, now_ms: int) -> int | None:
        """Return the time of a cron task's most recent run that is already due.

        Only runs after `done_until_ms` count. Return None if there is no such run.
        """
        wall_now_ms = self._time.wall_ms(now_ms)
        first = self.next_time(spec, done_until_ms)
        if first is None or self.due_wall_ms(spec, first) > wall_now_ms:
            return None
        # Times up to this bound are due, whatever their jitter.
        return latest_cron_time(spec.cron, first, wall_now_ms - spec.jitter_ms, self._next_cron_time)

    def latest_before(self, spec: TaskSpec, time_ms: int) -> int | None:
        """Return the most recent time up to `time_ms` that matches the task's cron expression, or None."""
        # The expression can only be evaluated forwards, so look back further and further.
        lookback_ms, since_ms = _LOOKBACK_MIN_MS, time_ms
        while since_ms > TIMESTAMP_NUMBER_MIN:
            since_ms, lookback_ms = max(time_ms - lookback_ms, TIMESTAMP_NUMBER_MIN), 2 * lookback_ms
            if (first := self.next_time(spec, since_ms)) is None:
                return None
            if first <= time_ms:
                return latest_cron_time(spec.cron, first, time_ms, self._next_cron_time)
        return None


def _jitter_ms(max_ms: int, task: str, time_ms: int) -> int:
    """Return a pseudo-random delay of up to `max_ms`. Every node computes the same delay for the same task and time."""
    if not max_ms:
        return 0
    hashed = blake2b(f"{task} {time_ms}".encode("utf-8", "backslashreplace"), digest_size=8)
    return int.from_bytes(hashed.digest()) % (max_ms + 1)
