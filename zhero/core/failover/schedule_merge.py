"""The rules for merging the schedules of one shard into another.

`merge_schedules` combines two states of a task's schedule. It is commutative, associative and idempotent:

- The definition and the stopped flag each come from the side that changed them last. If the versions are equal, the
  longer period wins, and so does a stop. The owner then applies the current task definition, as after a deploy.
- The occurrence number is the higher one, and the period counts from the later of the two last occurrences.
- A cron schedule that has had no occurrence yet does not override the other one.
- A switch between interval and cron restarts the numbering, so the side that switched last decides everything except
  the stopped flag.

The other functions decide which occurrence the merged schedule waits for. An unstarted occurrence of the side that is
behind is dropped.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import replace

from ..dispatch.occurrences import drop_silently, is_unstarted
from ..jobs.shard import Shard
from ..replication.log import ShardLog
from ..schema.ids import NO_JOB, JobId
from ..schema.records import Chunk, ScheduleState
from ..schema.schedules import scheduled_at_ms
from ..schema.values import JobState
from ..schema.versions import Version


def merge_schedules(first: ScheduleState, second: ScheduleState) -> ScheduleState:
    """Return the combined state of two schedules for one task. The result has no running occurrence."""
    numbering = max(_numbering(first), _numbering(second))
    sides = [side for side in (first, second) if _numbering(side) == numbering]
    defined = max(sides, key=lambda side: (side.definition_version, side.frequency_ms, side.fixed_rate, side.cron))
    # A new cron schedule does not know which occurrences were missed, so of two new ones the older wins.
    ahead = max(sides, key=lambda side: (not side.is_new, -side.number if side.is_new else side.number))
    # Due times are comparable only without their periods. Otherwise a stale, longer period would delay the next run.
    period_start_ms = max(side.due_at_ms - side.frequency_ms for side in sides)
    stopped_version, stopped = max((side.stopped_version, side.stopped) for side in (first, second))
    return replace(
        defined,
        number=ahead.number,
        is_new=ahead.is_new,
        due_at_ms=period_start_ms + defined.frequency_ms,
        running=NO_JOB,
        stopped=stopped,
        stopped_version=stopped_version,
    )


def _numbering(schedule: ScheduleState) -> tuple[Version, bool]:
    """Return a key that is equal for schedules whose occurrence numbers are comparable, and higher for a later one."""
    return schedule.numbering_version, schedule.is_cron


def _is_behind(schedule: ScheduleState, other: ScheduleState) -> bool:
    """Return whether `other` has advanced past the last occurrence of `schedule`."""
    return not other.is_new and (_numbering(schedule), schedule.number) < (_numbering(other), other.number)


def prepare_schedule_import(log: ShardLog, chunk: Chunk, new_part: Chunk, live: Container[JobId]) -> None:
    """Set the schedules and occurrences of `new_part`, the part of `chunk` that is about to be imported.

    Args:
        live: The unfinished jobs of `new_part`.
    """
    shard = log.shard
    overtaken = [
        local.running
        for schedule in chunk.schedules
        if (local := shard.schedules.get(schedule.task)) is not None and _is_behind(local, schedule)
    ]
    drop_silently(log, [job for job in overtaken if is_unstarted(shard, job)])
    tasks = shard.schedules.keys() | {schedule.task for schedule in chunk.schedules}
    new_part.occurrences = [
        (job, task, number)
        for job, task, number in chunk.occurrences
        if task in tasks and (job in live or shard.is_live(job)) and job not in shard.occurrences
    ]
    merged = [_merge_with_local(shard, schedule, live) for schedule in chunk.schedules]
    new_part.schedules = [schedule for schedule in merged if schedule != shard.schedules.get(schedule.task)]


def _merge_with_local(shard: Shard, schedule: ScheduleState, live: Container[JobId]) -> ScheduleState:
    """Return the state that a schedule will have in `shard` after the import."""
    running = schedule.running if schedule.running in live or shard.is_live(schedule.running) else NO_JOB
    local = shard.schedules.get(schedule.task)
    if local is None:
        return replace(schedule, running=running)
    if local.running or (_is_behind(schedule, local) and is_unstarted(shard, running)):
        running = local.running
    merged = merge_schedules(local, schedule)
    # After a restart of the numbering, a live occurrence may have a higher number. It must not be used again.
    used = [number for task, number in shard.occurrences.values() if task == local.task and not scheduled_at_ms(number)]
    return replace(merged, number=max([merged.number, *used]), running=running)


def drop_duplicate_occurrences(log: ShardLog, schedules: Sequence[ScheduleState]) -> None:
    """Drop an imported occurrence that has not started if its schedule already has another current occurrence."""
    shard = log.shard
    duplicates = [
        schedule.running
        for schedule in schedules
        if schedule.running and schedule.running != shard.schedules[schedule.task].running
    ]
    drop_silently(log, [job for job in duplicates if shard.state(job) is JobState.READY])
