"""The scheduler: it makes delayed jobs ready when they are due, and creates the runs of periodic tasks.

A periodic task has one schedule per cluster, in the delayed shard. One `ScheduleAdvanced` entry both advances the
schedule and enqueues the job of an *occurrence*. The job's id is a hash of the task name and the occurrence number, so
two owners that create the same occurrence create the same job. Numbers start at the creation time divided by the
period, and only grow.

- The first occurrence is due one period after the schedule is created, or immediately with `run_on_start`.
- An overdue schedule runs once, however many periods have passed. Nothing ever runs early.
- With scope "all", the period counts from the dispatch of an occurrence, not from its end.
- A changed period applies immediately, counted from the end of the last occurrence.
- A schedule is inactive while no member defines its task as periodic.

`cron_scheduler.py` handles tasks with a cron expression.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from ...errors import Bug
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.entries import Due, Entry, ScheduleAdvanced, ScheduleSet, ScheduleStopped
from ..schema.facts import TaskScheduled, TaskUnscheduled
from ..schema.records import FinishedJob, ScheduleState
from ..schema.requests import ScheduleInfo
from ..schema.values import (
    CRON_FREQUENCY_MS,
    NO_JOB,
    NO_PARAMS,
    JobId,
    JobInfo,
    JobState,
    Status,
    TaskSpec,
    deadline_after,
    earliest,
    occurrence_id,
    scheduled_at_ms,
    time_until,
)
from .calendar import Following, never
from .timetable import Timetable

DUE_MAX_COUNT = 1_000
"""Maximum number of jobs per shard that become ready in one loop iteration. The next iteration follows immediately."""
_BAD_ENDS = (Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED, Status.LOST)


class Schedule:
    """The component that promotes due jobs and, on the owner, advances the schedules of periodic tasks.

    Args:
        last_occurrences: The highest occurrence number that this node has seen for each task. A new schedule continues
            from there.
        paused: The tasks for which no occurrences are created.

    Attributes:
        skipped: The job ids of upcoming occurrences that will not run. The engine consumes this list.
    """

    def __init__(
        self,
        shards: Shards,
        specs: Mapping[str, TaskSpec],
        outbox: Outbox,
        seen: Mapping[str, int],
        following: Following = never,
        paused: Container[str] = (),
    ) -> None:
        self._paused = paused
        self._shards = shards
        self._specs = specs
        self._outbox = outbox
        self._seen = seen
        self.skipped: list[JobId] = []
        self._timetable = Timetable(
            lambda: self._plans, self._append, lambda: self._log.shard, outbox, seen, self.skipped, following
        )

    @property
    def _plans(self) -> dict[str, ScheduleState]:
        """The schedules by task, or an empty dict if this node is not the active owner."""
        log = self._shards.delayed
        return {} if log is None or log.frozen else log.shard.plans

    @property
    def _log(self) -> ShardLog:
        log = self._shards.delayed
        assert log is not None
        return log

    def _append(self, entry: Entry) -> None:
        assert not self._log.frozen
        self._log.append(entry)

    # --- periodic tasks -------------------------------------------------------------------------------------------

    def on_tasks(self, before: Mapping[str, TaskSpec], now_ms: int) -> None:
        """Create or update the schedule of every periodic task after the task definitions have changed.

        Args:
            old_specs: The previous definitions, by task name.
        """
        plans = self._plans
        for spec in self._specs.values():
            plan = plans.get(spec.name)
            old = before.get(spec.name)
            if not spec.is_periodic or (plan is not None and plan.stopped):
                continue  # `start` updates a stopped schedule
            if spec.cron:
                self._timetable.follow(spec, now_ms, tells=old is None or old.cron != spec.cron)
            elif plan is None or plan.is_cron:
                due_at_ms = now_ms if spec.run_on_start else deadline_after(now_ms, spec.frequency_ms)
                seen = self._seen.get(spec.name, 0)
                self._plan(spec, max(now_ms // spec.frequency_ms, 0 if scheduled_at_ms(seen) else seen), due_at_ms)
                self._tell(spec.name, now_ms)
            elif plan.frequency_ms != spec.frequency_ms or plan.fixed_rate != spec.fixed_rate:
                # While an occurrence runs, `due_at_ms` is still its own due time, and advances when it finishes.
                later_ms = spec.frequency_ms - plan.frequency_ms if plan.is_waiting else 0
                self._plan(spec, plan.number, plan.due_at_ms + later_ms)
                if plan.is_waiting:
                    self._tell(spec.name, now_ms)
            elif plan.is_waiting and (old is None or not old.is_periodic):
                self._tell(spec.name, now_ms)
        for old in before.values():
            plan = plans.get(old.name)
            if plan is not None and old.is_periodic and not self._is_periodic(old.name) and not plan.stopped:
                gone = old.name not in self._specs
                why = "no member defines the task any more" if gone else "the task is no longer periodic"
                self._outbox.emit(TaskUnscheduled(old.name, why))

    def _is_periodic(self, task: str) -> bool:
        spec = self._specs.get(task)
        return spec is not None and spec.is_periodic

    def start(self, spec: TaskSpec, delay_ms: int, now_ms: int) -> JobId | None:
        """Restart a stopped schedule. The next occurrence is due after `delay_ms`, or after one period if that is 0.

        If an earlier occurrence is still running, the next one is due no sooner than one period after it finishes.

        Returns:
            The job id of the next occurrence, or None if the schedule is already active.
        """
        plan = self._plans.get(spec.name)
        if plan is not None and not plan.stopped:
            return None
        if spec.cron:
            return self._timetable.start(spec, delay_ms, now_ms)
        if plan is not None and plan.is_cron:
            plan = None
        number = now_ms // spec.frequency_ms
        if plan is not None:  # keep the number of an occurrence that is still running
            number = plan.number if plan.running != NO_JOB else max(number, plan.number)
        self._plan(spec, number, deadline_after(now_ms, delay_ms or spec.frequency_ms))
        self._tell(spec.name, now_ms)
        return occurrence_id(spec.name, number + 1)

    def stop(self, task: str, why: str) -> bool:
        """Stop the schedule of `task`, and return whether it was active. A running occurrence is not affected."""
        plan = self._plans.get(task)
        if plan is None or plan.stopped:
            return False
        self.skipped.append(occurrence_id(task, self._next_number(plan) or plan.number))
        self._append(ScheduleStopped(task))
        self._outbox.emit(TaskUnscheduled(task, why))
        return True

    def skip(self, job: JobId, now_ms: int) -> bool:
        """Skip the next occurrence of a schedule if its id is `job`, and return whether it was."""
        plan = self._plan_of(job)
        if plan is None:
            return False
        spec = self._specs[plan.task]
        self.skipped.append(job)
        if spec.cron:
            self._timetable.plan_after(spec, self._next_number(plan), now_ms)
        else:
            self._plan(spec, plan.number + 1, max(plan.due_at_ms, now_ms) + plan.frequency_ms)
        self._tell(plan.task, now_ms)
        return True

    def _plan(self, spec: TaskSpec, number: int, due_at_ms: int) -> None:
        self._append(ScheduleSet(spec.name, spec.frequency_ms, spec.fixed_rate, number, due_at_ms))

    def _tell(self, task: str, now_ms: int) -> None:
        plan = self._plans[task]
        self._outbox.emit(TaskScheduled(task, time_until(now_ms, plan.due_at_ms)))

    def on_ended(self, ending: FinishedJob, now_ms: int) -> None:
        """Update a schedule after an occurrence has finished. Stop it if the task must not continue after errors."""
        task, status = ending.record.header.task, ending.outcome.status
        spec = self._specs.get(task)
        if not ending.number or spec is None:
            return
        if status in _BAD_ENDS and not spec.reenqueue_on_error:
            self.stop(task, f"a scheduled run ended with status {status.value} and reenqueue_on_error is off")
        if spec.cron:
            self._timetable.on_ended(spec, ending.number, now_ms)

    def on_time_of_day(self, ahead_ms: int, now_ms: int) -> None:
        """Recompute the cron schedules after the wall clock was set. It is now `wall_offset_ms` ahead of the engine."""
        self._timetable.ahead_ms = ahead_ms
        for plan in list(self._plans.values()):
            spec = self._specs.get(plan.task)
            if spec is not None and spec.cron and plan.is_waiting:
                self._timetable.follow(spec, now_ms)

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int, *, rounds: bool) -> None:
        """Make up to `DUE_MAX_COUNT` due jobs ready in each shard. If `run_schedules`, also create due occurrences."""
        for log in self._shards:
            due = [] if log.frozen else log.shard.due(now_ms, DUE_MAX_COUNT)
            if due:
                log.append(Due(due))
        if rounds:
            for plan in self._waiting_plans():
                if plan.due_at_ms <= now_ms:
                    self._advance(plan, now_ms)

    def _advance(self, plan: ScheduleState, now_ms: int) -> None:
        spec = self._specs[plan.task]
        if spec.cron:
            self._timetable.advance(spec, now_ms)
            return
        number = plan.number + 1
        due_at_ms = 0
        if spec.scope == "all":
            period = plan.frequency_ms
            if plan.fixed_rate:
                due_at_ms = plan.due_at_ms + ((now_ms - plan.due_at_ms) // period + 1) * period
            else:
                due_at_ms = deadline_after(now_ms, period)
        self._append(ScheduleAdvanced(spec.header(), occurrence_id(spec.name, number), number, now_ms, due_at_ms))

    def deadline_ms(self, *, rounds: bool) -> int | None:
        due_at_ms = earliest(*[log.shard.next_due_ms() for log in self._shards if not log.frozen])
        if not rounds:
            return due_at_ms
        return earliest(due_at_ms, *[plan.due_at_ms for plan in self._waiting_plans()])

    def _waiting_plans(self) -> list[ScheduleState]:
        plans = [plan for plan in self._plans.values() if plan.is_waiting and plan.task not in self._paused]
        return [plan for plan in plans if self._next_number(plan)]

    def on_resumed(self, now_ms: int) -> None:
        """Skip the occurrences that became due during a pause, after some tasks may have been resumed."""
        for plan in self._waiting_plans():
            task, spec = plan.task, self._specs[plan.task]
            if plan.due_at_ms > now_ms:
                continue
            if spec.cron:
                self._timetable.leave_out_due(spec, now_ms)
            else:
                self._plan(spec, plan.number, deadline_after(now_ms, spec.frequency_ms))
            self._tell(task, now_ms)

    def _next_number(self, plan: ScheduleState) -> int:
        """Return the number of the next occurrence, or 0 if the task is not periodic or has no known next time."""
        spec = self._specs.get(plan.task)
        if spec is None or not spec.is_periodic:
            return 0
        return self._timetable.next_instant(spec, plan) if spec.cron else plan.number + 1

    def _plan_of(self, job: JobId) -> ScheduleState | None:
        """Return the schedule whose next occurrence would have the id `job`, or None."""
        for plan in self._waiting_plans():
            if occurrence_id(plan.task, self._next_number(plan)) == job:
                return plan
        return None

    # --- inspection ---------------------------------------------------------------------------------------------------

    def infos(self, now_ms: int) -> list[ScheduleInfo]:
        plans, waiting = self._plans.values(), self._waiting_plans()
        return [
            ScheduleInfo(
                plan.task,
                plan.frequency_ms,
                plan.number,
                time_until(now_ms, plan.due_at_ms) if plan in waiting else None,
                plan.stopped,
                plan.cron,
                self._next_number(plan) if plan.is_waiting and plan.is_cron else 0,
            )
            for plan in plans
        ]

    def next_rounds(self) -> list[JobInfo]:
        """Describe the next occurrence of each waiting schedule as a delayed job, for listings."""
        return [self._next_round(plan) for plan in self._waiting_plans()]

    def next_round(self, job: JobId) -> JobInfo | None:
        plan = self._plan_of(job)
        return None if plan is None else self._next_round(plan)

    def _next_round(self, plan: ScheduleState) -> JobInfo:
        spec = self._specs[plan.task]
        number = self._next_number(plan)
        return JobInfo(
            job=occurrence_id(plan.task, number),
            task=plan.task,
            scope=spec.scope,
            state=JobState.DELAYED,
            priority=spec.priority,
            params=NO_PARAMS,
            attempt=0,
            tries=0,
            enqueued_at_ms=plan.due_at_ms - plan.frequency_ms,
            run_at_ms=plan.due_at_ms,
            started_at_ms=0,
            primary=self._log.shard.home,
            node=None,
            parent=NO_JOB,
            number=number,
            outcome=None,
        )

    def check(self) -> None:
        """Check that the schedules match the task definitions.

        Raises:
            Bug: A periodic task has no schedule, or its schedule has a different period.
        """
        plans = self._plans
        for spec in self._specs.values():
            if not spec.is_periodic:
                continue
            plan = plans.get(spec.name)
            if plan is None:
                raise Bug(f"periodic task {spec.name} has no schedule")
            meant = (CRON_FREQUENCY_MS, False) if spec.cron else (spec.frequency_ms, spec.fixed_rate)
            if not plan.stopped and (plan.frequency_ms, plan.fixed_rate) != meant:
                raise Bug(f"{plan} does not match {spec}")
