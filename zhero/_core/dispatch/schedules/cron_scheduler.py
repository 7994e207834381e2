"""Scheduling of cron tasks. Each scheduled run happens at most once, even if the cluster elects a new owner.

The *number* of a run is its scheduled time in milliseconds since the epoch. The job id is computed from the task name
and this number, so it is the same on every node. A schedule's `number` is the time up to which all runs are done. The
schedule's `due_at_ms` is recomputed when the task definition, the wall clock or the owner changes.

- If runs were missed because no node was running, only the latest missed run is made up. It is skipped too if it is
  more than `max_late_ms` late. The worker checks that limit again when the run starts.
- A run that becomes due while the previous run is in progress is skipped, and an event is emitted. For a broadcast
  task, which runs on every node, only the nodes that are still busy skip the run.
- A run that keeps failing becomes a failed job when the next run is due (see `RETRY_PRECEDENCE_MS`).
- With `run_on_start`, a new schedule treats the most recent matching time as a missed run. That run has its usual job
  id, so the task still runs only once for each matching time.
- When the cron expression changes, only future times that match the new expression are scheduled.

An owner without cron support starts no cron runs. It keeps the schedules unchanged for a later owner.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from hashlib import blake2b

from zhero._model.rules.codec import NextCronTime
from zhero._model.schema.entries import Entry, ScheduleAdvanced, ScheduleSet
from zhero._model.schema.events import OccurrenceSkipped, TaskScheduled, TaskUnscheduled
from zhero._model.schema.idempotency import salted
from zhero._model.schema.ids import NO_JOB, JobId, occurrence_id
from zhero._model.schema.records import ScheduleState
from zhero._model.schema.schedules import (
    CRON_FREQUENCY_MS,
    SCHEDULED_RUN_HEADER,
    TIMESTAMP_NUMBER_MIN,
    ScheduledRun,
    scheduled_at_ms,
)
from zhero._model.schema.timestamps import time_until
from zhero._model.schema.values import Header, Status, TaskSpec
from zhero._system.errors import TaskInvalid

from ...effects.buffer import EffectBuffer
from ...effects.time import Time
from ...shard.schedule_rules import latest_cron_time
from ...shard.shard import Shard


@dataclass(eq=False, repr=False)
class CronScheduler:
    """Creates the scheduled runs of cron tasks while this node is the owner.

    Args:
        schedules: Returns the schedules by task name.
        append: Appends an entry to the log of the delayed shard.
        shard: Returns the delayed shard.
        last_occurrences: For each task, the number of the latest scheduled run that this node has seen.
        skipped: The list that receives the job ids of scheduled runs that are skipped.
    """

    _schedules: Callable[[], Mapping[str, ScheduleState]]
    _append: Callable[[Entry], None]
    _shard: Callable[[], Shard]
    _effects: EffectBuffer
    _last_occurrences: Mapping[str, int]
    _skipped: list[JobId]
    _time: Time
    _next_cron_time: NextCronTime

    def __post_init__(self) -> None:
        self.cluster_name = ""
        self._calendar = Calendar(self._time, self._next_cron_time)

    def next_time(self, spec: TaskSpec, schedule: ScheduleState) -> int:
        """Return the time of the cron task's next run, or 0 if there is no next run or this node cannot compute it."""
        return self._calendar.next_time(spec, schedule.number) or 0

    # --- schedules ----------------------------------------------------------------------------------------------------

    def refresh(self, spec: TaskSpec, now_ms: int, *, always_emit: bool = False) -> None:
        """Recompute the schedule of a cron task.

        Call this when the task's definition, the wall clock or the owner may have changed.

        Args:
            always_emit: Whether to emit `TaskScheduled` even if the cron expression has not changed.
        """
        schedule = self._schedules().get(spec.name)
        is_new = schedule is None or not schedule.is_cron or schedule.cron not in ("", spec.cron)
        if schedule is not None and schedule.running != NO_JOB:
            if is_new:  # keep the number of the running occurrence; the next one is computed when it finishes
                self._append(
                    ScheduleSet(spec.name, CRON_FREQUENCY_MS, False, schedule.number, schedule.due_at_ms, spec.cron)
                )
            return
        minimum_ms = self._time.wall_ms(now_ms) if is_new else 0
        if spec.run_on_start and (schedule is None or not schedule.is_cron):
            latest_ms = self._calendar.latest_before(spec, minimum_ms)
            minimum_ms = minimum_ms if latest_ms is None else latest_ms - 1
        self.schedule_after(spec, self._done_until_ms(spec, minimum_ms, now_ms), now_ms)
        if always_emit or is_new:
            self._emit_scheduled(spec, now_ms)

    def _done_until_ms(self, spec: TaskSpec, minimum_ms: int, now_ms: int) -> int:
        """Return a wall-clock time such that all earlier runs of the cron task have happened or were skipped.

        The result is at least `minimum_ms`, unless the wall clock was set back by more than `CLOCK_ROLLBACK_MAX_MS`.
        """
        wall_now_ms, schedule = self._time.wall_ms(now_ms), self._schedules().get(spec.name)
        known = self._last_occurrences.get(spec.name, 0) if schedule is None else schedule.number
        if not scheduled_at_ms(known):  # there was no occurrence, or the task had a fixed period before
            return minimum_ms or wall_now_ms
        return wall_now_ms if known > wall_now_ms + CLOCK_ROLLBACK_MAX_MS else max(minimum_ms, known)

    def schedule_after(self, spec: TaskSpec, done_until_ms: int, now_ms: int) -> None:
        """Schedule the task's next run for the first time after `done_until_ms` that matches the cron expression."""
        schedule, time_ms = self._schedules().get(spec.name), self._calendar.next_time(spec, done_until_ms)
        due_at_ms = now_ms if time_ms is None else self._calendar.due_at_ms(spec, time_ms)
        if (
            schedule is None
            or schedule.stopped
            or (schedule.number, schedule.due_at_ms, schedule.cron) != (done_until_ms, due_at_ms, spec.cron)
        ):
            is_new = schedule is None or (schedule.is_new and schedule.number == done_until_ms)
            entry = ScheduleSet(spec.name, CRON_FREQUENCY_MS, False, done_until_ms, due_at_ms, spec.cron, is_new)
            entry.switched_at_ms = self._time.wall_ms(now_ms) if schedule is not None and schedule.stopped else 0
            self._append(entry)

    def _emit_scheduled(self, spec: TaskSpec, now_ms: int) -> None:
        schedule = self._schedules()[spec.name]
        time_ms = self._calendar.next_time(spec, schedule.number)
        if time_ms is None:
            reason = self._calendar.errors.get(spec.name, "the cron expression matches no future time")
            self._effects.emit(TaskUnscheduled(spec.name, reason))
        else:
            self._effects.emit(TaskScheduled(spec.name, time_until(now_ms, schedule.due_at_ms), spec.cron, time_ms))

    def start(self, spec: TaskSpec, delay_ms: int, now_ms: int) -> JobId:
        """Restart the stopped schedule of a cron task, and return the job id of its next run.

        The next run is at the first matching time that is more than `delay_ms` from now.
        """
        schedule = self._schedules().get(spec.name)
        done_until_ms = self._done_until_ms(spec, self._time.wall_ms(now_ms) + delay_ms, now_ms)
        self.schedule_after(
            spec, done_until_ms if schedule is None or schedule.running == NO_JOB else schedule.number, now_ms
        )
        self._emit_scheduled(spec, now_ms)
        return occurrence_id(spec.name, self._calendar.next_time(spec, done_until_ms) or done_until_ms)

    # --- occurrences --------------------------------------------------------------------------------------------------

    def advance(self, spec: TaskSpec, now_ms: int) -> None:
        """Enqueue the most recent due run of a cron task. Skip the run if it is too late or its job already exists."""
        calendar, schedule, shard = self._calendar, self._schedules()[spec.name], self._shard()
        latest = calendar.latest_due(spec, schedule.number, now_ms)
        if latest is None:  # the wall clock was set back
            self.schedule_after(spec, schedule.number, now_ms)
            return
        job = occurrence_id(spec.name, latest)
        late_ms = self._time.wall_ms(now_ms) - calendar.due_wall_ms(spec, latest)
        if spec.max_late_ms and late_ms > spec.max_late_ms:
            self._skip(spec, schedule, latest, f"the run is {late_ms} ms late and max_late is {spec.max_late_ms} ms")
            self.schedule_after(spec, latest, now_ms)
        elif job in shard or shard.is_gone(job):  # already created while a clock was ahead
            self.schedule_after(spec, latest, now_ms)
        else:
            first = self.next_time(spec, schedule)
            if first != latest:
                self._skipped.append(occurrence_id(spec.name, first))
            next_time_ms = calendar.next_time(spec, latest) if spec.scope == "all" else None
            due_at_ms = 0 if next_time_ms is None else calendar.due_at_ms(spec, next_time_ms)
            self._append(ScheduleAdvanced(self._header(spec, latest, late_ms), job, latest, now_ms, due_at_ms))

    def _header(self, spec: TaskSpec, time_ms: int, late_ms: int) -> Header:
        """Return the header of the job for the run at `time_ms`, which has been due for `late_ms`."""
        start_by_ms = spec.max_late_ms and self._calendar.due_wall_ms(spec, time_ms) + spec.max_late_ms
        times = ScheduledRun(time_ms, start_by_ms, spec.cron.rpartition(" ")[2])
        due_after_ms = -late_ms if spec.expires_ms else 0
        header = replace(spec.header(), carried=((SCHEDULED_RUN_HEADER, times.text),), due_after_ms=due_after_ms)
        return salted(header, self.cluster_name)  # Both sides of a partition give the run one key.

    def next_due_at_ms(self, spec: TaskSpec, schedule: ScheduleState) -> int | None:
        """Return when the run after the current one is due on the engine clock, or None if there is no such run."""
        time_ms = self.next_time(spec, schedule)
        return self._calendar.due_at_ms(spec, time_ms) if time_ms else None

    def handle_occurrence_finished(self, spec: TaskSpec, number: int, status: Status, now_ms: int) -> None:
        """Schedule a cron task's next run after its run `number` has finished.

        Runs that became due while that run was in progress are skipped.
        """
        schedule = self._schedules().get(spec.name)
        if schedule is None or not schedule.is_waiting or schedule.number != number or spec.scope == "all":
            return
        if status is Status.SKIPPED:  # the run was too late to start, so it has not been in the way of a later run
            self.schedule_after(spec, number, now_ms)
        else:
            self.skip_due(spec, now_ms, "the previous run was still running")

    def skip_due(self, spec: TaskSpec, now_ms: int, reason: str = "the task was paused") -> None:
        """Skip all runs of the cron task that are already due, and schedule the task's next run."""
        done_until_ms = self._done_until_ms(spec, 0, now_ms)
        latest = self._calendar.latest_due(spec, done_until_ms, now_ms)
        if latest is not None:
            self._skip(spec, self._schedules()[spec.name], latest, reason)
        self.schedule_after(spec, latest or done_until_ms, now_ms)

    def _skip(self, spec: TaskSpec, schedule: ScheduleState, latest: int, reason: str) -> None:
        """Report that the cron task's runs up to and including the time `latest` are skipped."""
        self._skipped.extend(
            {occurrence_id(spec.name, time_ms) for time_ms in (self.next_time(spec, schedule), latest)}
        )
        self._effects.emit(OccurrenceSkipped(spec.name, latest, reason))


# --- calendar ---------------------------------------------------------------------------------------------------------
# Computation of the times at which cron tasks are due.
#
# The core knows nothing about months or time zones. The runtime supplies a function that evaluates cron expressions
# (`NextCronTime`). It also supplies the offset between the wall clock and the engine clock, which can change suddenly.
#
# Only the owner evaluates cron expressions. Replicas and journals store the computed times.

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
