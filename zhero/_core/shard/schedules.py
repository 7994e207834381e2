"""The replicated state of periodic tasks: the schedule of each task, and the jobs that the schedules have created.

When a schedule is due, the log entry `ScheduleAdvanced` creates a job for one run of the task. The code calls such a
run an *occurrence*. The due time of the next run depends on the kind of task:

- A task with an interval waits until its job has finished. With a fixed delay, the next run is due one interval later.
  With a fixed rate, the next run is due at the next multiple of the interval.
- A broadcast task, which runs on every node, does not wait for its job. `ScheduleAdvanced` contains the next due time.
- For a cron task, the owner computes the next due time and stores it with the log entry `ScheduleSet`.
  Replicas never evaluate cron expressions.

The table holds one schedule for each periodic task that has ever existed.
"""

from collections.abc import Sequence
from dataclasses import replace

from zhero._model.schema.entries import ScheduleAdvanced, ScheduleSet, ScheduleStopped
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.records import JobRecord, ScheduleState
from zhero._model.schema.schedules import scheduled_at_ms
from zhero._model.schema.timestamps import Version, deadline_after
from zhero._system.errors import Bug


def last_switched(schedules: Sequence[ScheduleState]) -> ScheduleState:
    """Return the copy of a schedule that was stopped or restarted last. In a tie, a stopped one wins."""
    # Versions order only the changes that followed each other, and not those on two sides of a partition.
    has_times = all(item.switched_at_ms for item in schedules)
    return max(
        schedules, key=lambda it: (has_times and it.switched_at_ms, it.stopped_version, it.stopped, it.switched_at_ms)
    )


def _switched_at_ms(old: ScheduleState, entry: ScheduleSet | ScheduleStopped) -> int:
    return entry.switched_at_ms and max(entry.switched_at_ms, old.switched_at_ms + 1)


class ScheduleTable:
    """The schedules of a shard's periodic tasks, and the unfinished jobs that these schedules have created."""

    def __init__(self) -> None:
        self.by_task: dict[str, ScheduleState] = {}
        self.occurrences: dict[JobId, tuple[str, int]] = {}  # live job -> (task, occurrence number)
        self.has_imports = False  # schedules were imported since the owner last compared them with the task definitions

    def put(self, entry: ScheduleSet, version: Version) -> None:
        """Create, change or restart the schedule of a periodic task. A job that is already running is not affected.

        `version` is recorded for each setting of the schedule that `entry` changes.
        """
        new = ScheduleState(
            entry.task,
            entry.frequency_ms,
            entry.fixed_rate,
            entry.number,
            entry.due_at_ms,
            cron=entry.cron,
            is_new=entry.is_new,
        )
        old = self.by_task.get(entry.task)
        if old is not None:
            if entry.number < old.number and not (old.is_cron or entry.cron):
                raise Bug(f"the log entry {entry} would move the schedule {old} back to an earlier run")
            # Unchanged values keep their old version. An owner can set a schedule again after a restart, or before it
            # has received the existing schedule. Such an entry must not win over real changes when two shards are
            # merged.
            is_redefined = (old.frequency_ms, old.fixed_rate, old.cron) != (new.frequency_ms, new.fixed_rate, new.cron)
            new.running = old.running
            new.definition_version = version if is_redefined else old.definition_version
            new.stopped_version = version if old.stopped else old.stopped_version
            new.switched_at_ms = _switched_at_ms(old, entry) if old.stopped else old.switched_at_ms
            new.numbering_version = version if old.is_cron != new.is_cron else old.numbering_version
        self.by_task[entry.task] = new

    def stop(self, entry: ScheduleStopped, version: Version) -> None:
        """Mark a schedule as stopped. The schedule stays in the table, so that its run numbers are never reused."""
        schedule = self.by_task[entry.task]
        schedule.stopped, schedule.stopped_version = True, version
        schedule.switched_at_ms = _switched_at_ms(schedule, entry)

    def advance(self, entry: ScheduleAdvanced) -> None:
        """Record that a schedule has created the job for its next run."""
        schedule = self.by_task.get(entry.header.task)
        if schedule is None or not schedule.is_waiting or entry.number <= schedule.number:
            raise Bug(f"the log entry {entry} cannot start a new run of the schedule {schedule}")
        schedule.number, schedule.is_new = entry.number, False
        if entry.due_at_ms:
            schedule.due_at_ms = entry.due_at_ms
        else:
            schedule.running = entry.job
        self.occurrences[entry.job] = (schedule.task, entry.number)

    def handle_job_finished(self, job: JobId, at_ms: int) -> None:
        """Set the next due time of a schedule if it was waiting for `job`, which finished at `at_ms`."""
        if job not in self.occurrences:
            return
        task, _ = self.occurrences.pop(job)
        schedule = self.by_task[task]
        if schedule.running != job:
            return
        schedule.running = NO_JOB
        period = schedule.frequency_ms
        if schedule.fixed_rate:
            schedule.due_at_ms += max(0, (at_ms - schedule.due_at_ms) // period + 1) * period
        else:
            # the schedule may have been changed during the run
            schedule.due_at_ms = max(schedule.due_at_ms, deadline_after(at_ms, period))

    def merge(self, schedules: list[ScheduleState], occurrences: list[tuple[JobId, str, int]]) -> None:
        """Copy schedules from another shard into this table.

        `occurrences` lists the unfinished jobs that these schedules have created, as (job id, task name, run number).
        """
        for schedule in schedules:
            self.by_task[schedule.task] = replace(schedule)
            self.has_imports = True
        for job, task, number in occurrences:
            self.occurrences[job] = (task, number)
            schedule = self.by_task[task]
            if schedule.is_cron or not scheduled_at_ms(number):  # an interval schedule must not count on from a time
                schedule.number = max(schedule.number, number)

    def remove_job(self, job: JobId) -> None:
        """Stop tracking a periodic task's job that is moving to another primary. Other jobs are ignored."""
        task, _ = self.occurrences.pop(job, ("", 0))
        if task and self.by_task[task].running == job:
            self.by_task[task].running = NO_JOB

    def occurrence_of(self, record: JobRecord) -> int:
        """Return which run of a periodic task the job is (its run number), or 0 if no schedule created the job.

        The per-member jobs of a broadcast have the same run number as their parent job.
        """
        return self.occurrences.get(record.parent or record.job, ("", 0))[1]

    def check(self) -> None:
        """Check that the schedules are consistent with the unfinished jobs that they have created.

        Raises:
            Bug: An invariant does not hold.
        """
        for schedule in self.by_task.values():
            task, number = self.occurrences.get(schedule.running, ("", 0))
            if schedule.running != NO_JOB and (task != schedule.task or self._is_future(schedule, number)):
                raise Bug(f"the schedule {schedule} is waiting for a job that has finished or does not exist")
        for task, number in self.occurrences.values():
            if self._is_future(self.by_task[task], number):
                raise Bug(f"a job exists for run {number} of task {task}, but its schedule has not reached that run")

    def _is_future(self, schedule: ScheduleState, number: int) -> bool:
        """Return whether `number` is higher than the number of the last run that `schedule` has created.

        The result is always False for a run of a cron task.
        """
        # The number of a cron run is its scheduled time. A node with a wrong clock can create a run for a future time.
        return number > schedule.number and not scheduled_at_ms(number)
