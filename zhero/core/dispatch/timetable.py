"""Scheduling of cron tasks. Each cron time runs at most once, even if the owner changes.

The number of an occurrence is its cron time in milliseconds since the epoch, so every owner derives the same job id for
it. A schedule's `number` is the time up to which all occurrences are done. Its `due_at_ms` is recomputed from that when
the definition, the wall clock or the owner changes.

- If occurrences were missed because no node was running, only the latest one runs, and only within `max_late_ms`.
- Occurrences that become due while the previous one is running are skipped, with an event. With scope "all", only the
  members that are still busy skip it.
- A changed expression applies from now on. Earlier times that match it do not run.

A member without cron support sees such a schedule as inactive, and keeps it unchanged for a later owner.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ..jobs.shard import Shard
from ..schema.effects import Outbox
from ..schema.entries import Entry, ScheduleAdvanced, ScheduleSet
from ..schema.facts import OccurrenceSkipped, TaskScheduled, TaskUnscheduled
from ..schema.records import ScheduleState
from ..schema.values import CRON_FREQUENCY_MS, NO_JOB, JobId, TaskSpec, occurrence_id, scheduled_at_ms, time_until
from .calendar import AHEAD_MAX_MS, Calendar, Following


class Timetable:
    """The component that computes and creates the occurrences of cron tasks while this node is the owner.

    Args:
        schedules: Returns the schedules by task name.
        append: Appends an entry to the log of the delayed shard.
        shard: Returns the delayed shard.
        last_occurrences: The highest occurrence number that this node has seen for each task.
        skipped: The list that receives the job ids of upcoming occurrences that will not run.
    """

    def __init__(
        self,
        plans: Callable[[], Mapping[str, ScheduleState]],
        append: Callable[[Entry], None],
        shard: Callable[[], Shard],
        outbox: Outbox,
        seen: Mapping[str, int],
        skipped: list[JobId],
        following: Following,
    ) -> None:
        self._plans = plans
        self._append = append
        self._shard = shard
        self._outbox = outbox
        self._seen = seen
        self._skipped = skipped
        self._calendar = Calendar(following)

    @property
    def ahead_ms(self) -> int:
        """Wall clock minus engine clock, in milliseconds."""
        return self._calendar.ahead_ms

    @ahead_ms.setter
    def ahead_ms(self, ahead_ms: int) -> None:
        self._calendar.ahead_ms = ahead_ms

    def next_instant(self, spec: TaskSpec, plan: ScheduleState) -> int:
        """Return the cron time of the next occurrence, or 0 if there is none or this node cannot compute it."""
        return self._calendar.after(spec, plan.number) or 0

    # --- schedules ----------------------------------------------------------------------------------------------------

    def follow(self, spec: TaskSpec, now_ms: int, *, tells: bool = False) -> None:
        """Recompute the schedule of a task after its definition, the wall clock or the owner may have changed.

        Args:
            always_emit: Whether to emit `TaskScheduled` even if the cron expression has not changed.
        """
        plan = self._plans().get(spec.name)
        is_new = plan is None or not plan.is_cron or plan.cron not in ("", spec.cron)
        if plan is not None and plan.running != NO_JOB:
            if is_new:  # keep the number of the running occurrence; the next one is computed when it finishes
                self._append(ScheduleSet(spec.name, CRON_FREQUENCY_MS, False, plan.number, plan.due_at_ms, spec.cron))
            return
        self.plan_after(spec, self._done(spec, self._calendar.now(now_ms) if is_new else 0, now_ms), now_ms)
        if tells or is_new:
            self._tell(spec, now_ms)

    def _done(self, spec: TaskSpec, least: int, now_ms: int) -> int:
        """Return the wall-clock time up to which all occurrences of a task have run or are skipped.

        The result is at least `minimum_ms`, unless the wall clock was set back by more than `CLOCK_ROLLBACK_MAX_MS`.
        """
        now, plan = self._calendar.now(now_ms), self._plans().get(spec.name)
        known = self._seen.get(spec.name, 0) if plan is None else plan.number
        if not scheduled_at_ms(known):  # there was no occurrence, or the task had a fixed period before
            return least or now
        return now if known > now + AHEAD_MAX_MS else max(least, known)

    def plan_after(self, spec: TaskSpec, done: int, now_ms: int) -> None:
        """Schedule the next occurrence for the first cron time after `done_until_ms`."""
        plan, instant = self._plans().get(spec.name), self._calendar.after(spec, done)
        due_at_ms = now_ms if instant is None else self._calendar.due_at_ms(spec, instant)
        if plan is None or plan.stopped or (plan.number, plan.due_at_ms, plan.cron) != (done, due_at_ms, spec.cron):
            is_new = plan is None or (plan.is_new and plan.number == done)
            self._append(ScheduleSet(spec.name, CRON_FREQUENCY_MS, False, done, due_at_ms, spec.cron, is_new))

    def _tell(self, spec: TaskSpec, now_ms: int) -> None:
        plan = self._plans()[spec.name]
        instant = self._calendar.after(spec, plan.number)
        if instant is None:
            why = self._calendar.lacks.get(spec.name, "the cron expression matches no future time")
            self._outbox.emit(TaskUnscheduled(spec.name, why))
        else:
            self._outbox.emit(TaskScheduled(spec.name, time_until(now_ms, plan.due_at_ms), spec.cron, instant))

    def start(self, spec: TaskSpec, delay_ms: int, now_ms: int) -> JobId:
        """Restart a stopped schedule at the first cron time after `delay_ms`, and return that occurrence's job id."""
        plan = self._plans().get(spec.name)
        done = self._done(spec, self._calendar.now(now_ms) + delay_ms, now_ms)
        self.plan_after(spec, done if plan is None or plan.running == NO_JOB else plan.number, now_ms)
        self._tell(spec, now_ms)
        return occurrence_id(spec.name, self._calendar.after(spec, done) or done)

    # --- occurrences --------------------------------------------------------------------------------------------------

    def advance(self, spec: TaskSpec, now_ms: int) -> None:
        """Create the latest due occurrence of a task, or skip it if it is too late or already exists."""
        calendar, plan, shard = self._calendar, self._plans()[spec.name], self._shard()
        latest = calendar.latest(spec, plan.number, now_ms)
        if latest is None:  # the wall clock was set back
            self.plan_after(spec, plan.number, now_ms)
            return
        job = occurrence_id(spec.name, latest)
        late_ms = calendar.now(now_ms) - calendar.due(spec, latest)
        if spec.max_late_ms and late_ms > spec.max_late_ms:
            self._leave_out(spec, plan, latest, f"the run is {late_ms} ms late and max_late is {spec.max_late_ms} ms")
            self.plan_after(spec, latest, now_ms)
        elif job in shard or shard.is_over(job):  # already created while a clock was ahead
            self.plan_after(spec, latest, now_ms)
        else:
            first = self.next_instant(spec, plan)
            if first != latest:
                self._skipped.append(occurrence_id(spec.name, first))
            following = calendar.after(spec, latest) if spec.scope == "all" else None
            due_at_ms = 0 if following is None else calendar.due_at_ms(spec, following)
            self._append(ScheduleAdvanced(spec.header(), job, latest, now_ms, due_at_ms))

    def on_ended(self, spec: TaskSpec, number: int, now_ms: int) -> None:
        """Skip the cron times that passed while occurrence `number` was running, and schedule the next one."""
        plan = self._plans().get(spec.name)
        if plan is None or not plan.is_waiting or plan.number != number or spec.scope == "all":
            return
        self.leave_out_due(spec, now_ms, "the previous run was still running")

    def leave_out_due(self, spec: TaskSpec, now_ms: int, why: str = "the task was paused") -> None:
        """Skip all occurrences that are due now, and schedule the next one."""
        done = self._done(spec, 0, now_ms)
        latest = self._calendar.latest(spec, done, now_ms)
        if latest is not None:
            self._leave_out(spec, self._plans()[spec.name], latest, why)
        self.plan_after(spec, latest or done, now_ms)

    def _leave_out(self, spec: TaskSpec, plan: ScheduleState, latest: int, why: str) -> None:
        """Report that the occurrences up to and including the cron time `latest` will not run."""
        self._skipped.extend({occurrence_id(spec.name, it) for it in (self.next_instant(spec, plan), latest)})
        self._outbox.emit(OccurrenceSkipped(spec.name, latest, why))
