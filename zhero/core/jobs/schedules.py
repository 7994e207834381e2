"""The replicated state of periodic tasks: one schedule per task, and the jobs that are its occurrences.

An *occurrence* is one scheduled run. When a schedule is due, a `ScheduleAdvanced` entry creates the job of the next
occurrence. The next due time is then set as follows:

- With scope "any", the schedule waits until the job finishes. The next occurrence is due one period later (fixed
  delay), or at the next multiple of the period (fixed rate).
- With scope "all", the `ScheduleAdvanced` entry contains the next due time.
- For a cron schedule, the owner computes the next time and appends `ScheduleSet`. Replicas never evaluate cron
  expressions.

The table holds one schedule for each periodic task that has ever existed.
"""

from __future__ import annotations

from dataclasses import replace

from ...errors import Bug
from ..schema.entries import ScheduleAdvanced, ScheduleSet, ScheduleStopped
from ..schema.records import ScheduleState
from ..schema.values import NO_JOB, JobId, deadline_after, scheduled_at_ms


class Schedules:
    """The schedules of a shard and their live occurrences, as its log entries define them."""

    def __init__(self) -> None:
        self.plans: dict[str, ScheduleState] = {}
        self.rounds: dict[JobId, tuple[str, int]] = {}  # live job -> (task, occurrence number)

    def plan(self, entry: ScheduleSet) -> None:
        """Create or replace a schedule. An occurrence that is running is not affected."""
        old = self.plans.get(entry.task)
        if old is not None and entry.number < old.number and not (old.is_cron or entry.cron):
            raise Bug(f"{entry} lowers the occurrence number of {old}")
        running = old.running if old is not None else NO_JOB
        self.plans[entry.task] = ScheduleState(
            entry.task,
            entry.frequency_ms,
            entry.fixed_rate,
            entry.number,
            entry.due_at_ms,
            running,
            cron=entry.cron,
            is_new=entry.is_new,
        )

    def stop(self, entry: ScheduleStopped) -> None:
        """Mark a schedule as stopped. It stays in the table so that its occurrence numbers are never reused."""
        self.plans[entry.task].stopped = True

    def advance(self, entry: ScheduleAdvanced) -> None:
        """Record the start of a new occurrence."""
        plan = self.plans.get(entry.header.task)
        if plan is None or not plan.is_waiting or entry.number <= plan.number:
            raise Bug(f"{entry} is not valid for schedule {plan}")
        plan.number, plan.is_new = entry.number, False
        if entry.due_at_ms:
            plan.due_at_ms = entry.due_at_ms
        else:
            plan.running = entry.job
        self.rounds[entry.job] = (plan.task, entry.number)

    def ended(self, job: JobId, at_ms: int) -> None:
        """Set the next due time of a schedule if it was waiting for `job`, which finished at `at_ms`."""
        if job not in self.rounds:
            return
        task, _ = self.rounds.pop(job)
        plan = self.plans[task]
        if plan.running != job:
            return
        plan.running = NO_JOB
        period = plan.frequency_ms
        if plan.fixed_rate:
            plan.due_at_ms += max(0, (at_ms - plan.due_at_ms) // period + 1) * period
        else:
            # the schedule may have been changed during the run
            plan.due_at_ms = max(plan.due_at_ms, deadline_after(at_ms, period))

    def take_in(self, plans: list[ScheduleState], rounds: list[tuple[JobId, str, int]]) -> None:
        """Add schedules and their live occurrences from another shard."""
        for plan in plans:
            self.plans[plan.task] = replace(plan)
        for job, task, number in rounds:
            self.rounds[job] = (task, number)
            plan = self.plans[task]
            plan.number = max(plan.number, number)

    def give_away(self, job: JobId) -> None:
        """Forget a job that is moving to another primary, in case it is an occurrence."""
        task, _ = self.rounds.pop(job, ("", 0))
        if task and self.plans[task].running == job:
            self.plans[task].running = NO_JOB

    def check(self) -> None:
        """Check that the schedules and the live occurrences agree.

        Raises:
            Bug: An invariant does not hold.
        """
        for plan in self.plans.values():
            task, number = self.rounds.get(plan.running, ("", 0))
            if plan.running != NO_JOB and (task != plan.task or self._is_to_come(plan, number)):
                raise Bug(f"{plan} waits for an occurrence that is not live")
        for task, number in self.rounds.values():
            if self._is_to_come(self.plans[task], number):
                raise Bug(f"occurrence {number} of {task} is live, but its schedule has not reached it")

    def _is_to_come(self, plan: ScheduleState, number: int) -> bool:
        """Return whether `schedule` has not reached occurrence `number` yet.

        Cron occurrences are exempt, because a wrong clock may have created one ahead of its schedule.
        """
        return number > plan.number and not scheduled_at_ms(number)
