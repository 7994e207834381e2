"""The rules for merging two copies of a periodic task's schedule, when two shards are merged.

`merge_schedules` combines the two copies. It is commutative, associative and idempotent:

- The period or cron expression comes from the copy in which it changed last. In a tie, the longer period is kept.
- The `stopped` flag comes from the copy in which it changed last by the owners' clocks.
- The higher run number is kept, and the period counts from the more recent run.
- A copy that has never run does not postpone the other. If it is a cron schedule, its run number is ignored too.
- Run numbers restart when a task changes between a fixed period and a cron expression. The copy with the latest such
  change supplies every field except `stopped`.

After the merge, the owner applies the current task definition to the schedule.

The other functions choose which job is the current run of the merged schedule. If one copy is at an earlier run than
the other, that earlier run is removed unless a worker has it.
"""

from collections.abc import Container, Sequence
from dataclasses import replace

from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.records import Chunk, ScheduleState
from zhero._model.schema.schedules import scheduled_at_ms
from zhero._model.schema.timestamps import Version
from zhero._model.schema.values import JobState

from ..dispatch.occurrences import drop_silently, is_unstarted
from ..replication.log import ShardLog
from ..shard.schedules import last_switched
from ..shard.shard import Shard


def merge_schedules(first: ScheduleState, second: ScheduleState) -> ScheduleState:
    """Merge two copies of a periodic task's schedule, and return the result.

    The `running` field of the result is always `NO_JOB`. The caller decides which job is the current run.
    """
    numbering = max(_numbering(first), _numbering(second))
    sides = [side for side in (first, second) if _numbering(side) == numbering]
    defined = max(sides, key=lambda side: (side.definition_version, side.frequency_ms, side.fixed_rate, side.cron))
    # A new schedule does not know which runs were missed, so of two new ones the older wins.
    ahead = max(sides, key=lambda side: (False, -side.number) if _is_new_cron(side) else (True, side.number))
    # Due times are comparable only without their periods. Otherwise a stale, longer period would delay the next run.
    starts_ms = [(side.is_new, side.due_at_ms - side.frequency_ms) for side in sides]
    period_start_ms = max([at_ms for is_new, at_ms in starts_ms if not is_new], default=min(starts_ms)[1])
    switched = last_switched((first, second))
    return replace(
        defined,
        number=ahead.number,
        is_new=all(side.is_new for side in sides),
        due_at_ms=period_start_ms + defined.frequency_ms,
        running=NO_JOB,
        stopped=switched.stopped,
        stopped_version=switched.stopped_version,
        switched_at_ms=switched.switched_at_ms,
    )


def _numbering(schedule: ScheduleState) -> tuple[Version, bool]:
    """Return a sort key that identifies how the schedule numbers its runs.

    Run numbers restart when a task changes between a fixed period and a cron expression. Two schedules have comparable
    run numbers only if their keys are equal. The schedule that changed later has the higher key.
    """
    return schedule.numbering_version, schedule.is_cron


def _is_new_cron(schedule: ScheduleState) -> bool:
    return schedule.is_new and schedule.is_cron


def _is_behind(schedule: ScheduleState, other: ScheduleState) -> bool:
    """Return whether `other` has reached a later run of the periodic task than `schedule` has."""
    return not _is_new_cron(other) and (_numbering(schedule), schedule.number) < (_numbering(other), other.number)


def find_passed_runs(shard: Shard, chunk: Chunk) -> list[JobId]:
    """Return the scheduled runs that only one side has, although the other side's schedule has reached them.

    That side has created the same run itself and finished it, or has gone on to later runs. Call this before the merge.
    """
    theirs, their_runs = {item.task: item for item in chunk.schedules}, {job for job, _, _ in chunk.occurrences}
    runs = [(*run, theirs, shard.schedules) for run in chunk.occurrences if run[0] not in shard.occurrences]
    runs += [(job, *run, shard.schedules, theirs) for job, run in shard.occurrences.items() if job not in their_runs]
    return [
        job
        for job, task, number, own, other in runs
        if task in own and task in other and own[task].is_cron == other[task].is_cron
        if not _is_new_cron(other[task]) and number <= other[task].number
    ]


def prepare_schedule_import(log: ShardLog, chunk: Chunk, new_part: Chunk, live: Container[JobId]) -> None:
    """Fill in the schedules and scheduled runs of periodic tasks in `new_part`, before it is added to a local shard.

    Local runs that are outdated according to `chunk`, and have not started, are removed.

    Args:
        chunk: A chunk of the shard that is being merged into the local shard.
        new_part: The part of `chunk` that the local shard does not have yet.
        live: The unfinished jobs in `new_part`.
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
        if task in tasks and (job in live or shard.jobs.is_live(job)) and job not in shard.occurrences
    ]
    merged = [_merge_with_local(shard, schedule, live) for schedule in chunk.schedules]
    new_part.schedules = [schedule for schedule in merged if schedule != shard.schedules.get(schedule.task)]


def _merge_with_local(shard: Shard, schedule: ScheduleState, live: Container[JobId]) -> ScheduleState:
    """Return the result of merging `schedule`, from another shard, with the same task's schedule in `shard`."""
    running = schedule.running if schedule.running in live or shard.jobs.is_live(schedule.running) else NO_JOB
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
    """Remove the duplicate runs of periodic tasks after another shard was merged into a local shard.

    `schedules` are the other shard's schedules. The current run of each is removed if that run is still queued and the
    merged schedule has a different current run.
    """
    shard = log.shard
    duplicates = [
        schedule.running
        for schedule in schedules
        if schedule.running and schedule.running != shard.schedules[schedule.task].running
    ]
    drop_silently(log, [job for job in duplicates if shard.jobs.state(job) is JobState.READY])
