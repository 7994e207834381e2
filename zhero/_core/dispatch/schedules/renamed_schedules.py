"""The schedule of a renamed periodic task, which is stored once for each name that has ever been scheduled.

Only the current name starts runs. The owner keeps all these schedules equal, so that the task neither repeats nor skips
a run when the rename is deployed, or when it is undone because the last member with the new code has gone.
"""

from collections.abc import Sequence
from dataclasses import replace

from zhero._model.schema.entries import ScheduleSet, ScheduleStopped
from zhero._model.schema.records import ScheduleState

from ...replication.log import ShardLog
from ...shard.schedules import last_switched


def adopt_furthest(log: ShardLog, current: str, earlier: Sequence[str]) -> None:
    """Give all names of a task the schedule that is furthest ahead, stopped if that was the latest decision."""
    stored = [log.shard.schedules[name] for name in (current, *earlier) if name in log.shard.schedules]
    if stored:
        source = max(stored, key=_progress)
        switched = replace(last_switched(stored))
        for name in dict.fromkeys([current, *[schedule.task for schedule in stored]]):
            _copy(log, source, name, switched)


def share_change(log: ShardLog, changed: str, others: Sequence[str]) -> None:
    """Copy the schedule that has just changed to the other names of its task."""
    schedules = log.shard.schedules
    for name in others:
        if name in schedules:
            _copy(log, schedules[changed], name, schedules[changed])


def _progress(schedule: ScheduleState) -> tuple[bool, int]:
    # A new schedule does not know which runs were missed, so of two new ones the older wins.
    return not schedule.is_new, -schedule.number if schedule.is_new else schedule.number


def _pending_period_ms(schedule: ScheduleState) -> int:
    """Return what `due_at_ms` lacks while a run is in progress: an interval is added only when the run finishes."""
    return schedule.frequency_ms if schedule.running and not schedule.is_cron else 0


def _copy(log: ShardLog, source: ScheduleState, name: str, switched: ScheduleState) -> None:
    """Set the schedule `name` to `source`, and stop it if `switched` is stopped."""
    target, is_stopped = log.shard.schedules.get(name), switched.stopped
    number, due_at_ms = source.number, source.due_at_ms + _pending_period_ms(source)
    if target is not None and not source.is_cron:
        number = number if target.is_cron else max(number, target.number)
        due_at_ms -= source.frequency_ms if target.running else 0
    entry = replace(as_entry(source), task=name, number=number, due_at_ms=due_at_ms)
    if target is None or entry != as_entry(target) or (target.stopped and not is_stopped):
        log.append(replace(entry, switched_at_ms=switched.switched_at_ms))
    if is_stopped and not log.shard.schedules[name].stopped:
        log.append(ScheduleStopped(name, switched_at_ms=switched.switched_at_ms))


def as_entry(state: ScheduleState) -> ScheduleSet:
    """Return the log entry that sets a schedule to `state`."""
    return ScheduleSet(
        state.task, state.frequency_ms, state.fixed_rate, state.number, state.due_at_ms, state.cron, state.is_new
    )
