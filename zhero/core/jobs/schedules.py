"""The replicated state of periodic tasks: the schedule of each task, and the jobs that the schedules have created.

An *occurrence* is one scheduled run. When a schedule is due, a `ScheduleAdvanced` entry creates the job of the next
occurrence. The next due time is then set as follows:

- With scope "any", the schedule waits until the job finishes. The next occurrence is due one period later (fixed
  delay), or at the next multiple of the period (fixed rate).
- With scope "all", the `ScheduleAdvanced` entry contains the next due time.
- For a cron schedule, the elected leader computes the next time and appends `ScheduleSet`. Replicas never evaluate cron
  expressions.

The table holds one schedule for each periodic task that has ever existed.
"""

from __future__ import annotations

from dataclasses import replace

from ...errors import Bug
from ..schema.entries import ScheduleAdvanced, ScheduleSet, ScheduleStopped
from ..schema.ids import NO_JOB, JobId
from ..schema.records import ScheduleState
from ..schema.schedules import scheduled_at_ms
from ..schema.timestamps import deadline_after
from ..schema.versions import Version


class ScheduleTable:
    """The schedules of a shard's periodic tasks, and the unfinished jobs that these schedules have created."""

    def __init__(self) -> None:
        self.by_task: dict[str, ScheduleState] = {}
        self.occurrences: dict[JobId, tuple[str, int]] = {}  # live job -> (task, occurrence number)
        self.has_imports = False  # schedules were imported since the owner last compared them with the task definitions

    def put(self, entry: ScheduleSet, version: Version) -> None:
        """Create, change or restart a schedule. An occurrence that is running is not affected.

        Only values that differ get the new version. An owner that merely restarts, or that creates a schedule because
        it does not know the existing one yet, therefore overrides nothing in a later merge.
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
            is_redefined = (old.frequency_ms, old.fixed_rate, old.cron) != (new.frequency_ms, new.fixed_rate, new.cron)
            new.running = old.running
            new.definition_version = version if is_redefined else old.definition_version
            new.stopped_version = version if old.stopped else old.stopped_version
            new.numbering_version = version if old.is_cron != new.is_cron else old.numbering_version
        self.by_task[entry.task] = new

    def stop(self, entry: ScheduleStopped, version: Version) -> None:
        """Mark a schedule as stopped. It stays in the table so that its occurrence numbers are never reused."""
        schedule = self.by_task[entry.task]
        schedule.stopped, schedule.stopped_version = True, version

    def advance(self, entry: ScheduleAdvanced) -> None:
        """Record that a schedule has created the job for its next run."""
        schedule = self.by_task.get(entry.header.task)
        if schedule is None or not schedule.is_waiting or entry.number <= schedule.number:
            raise Bug(f"{entry} is not valid for schedule {schedule}")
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
        """Import schedules from another shard, together with the unfinished jobs that these schedules have created."""
        for schedule in schedules:
            self.by_task[schedule.task] = replace(schedule)
            self.has_imports = True
        for job, task, number in occurrences:
            self.occurrences[job] = (task, number)
            schedule = self.by_task[task]
            if schedule.is_cron or not scheduled_at_ms(number):  # an interval schedule must not count on from a time
                schedule.number = max(schedule.number, number)

    def remove_job(self, job: JobId) -> None:
        """If a schedule created `job`, stop tracking the job, because the job is moving to another primary."""
        task, _ = self.occurrences.pop(job, ("", 0))
        if task and self.by_task[task].running == job:
            self.by_task[task].running = NO_JOB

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
                raise Bug(f"a job exists for run {number} of task {task}, but the schedule is at an earlier run")

    def _is_future(self, schedule: ScheduleState, number: int) -> bool:
        """Return whether run number `number` comes after the last run that `schedule` has created.

        For a run of a cron task, always return False, because a wrong clock can create such a run too early.
        """
        return number > schedule.number and not scheduled_at_ms(number)
