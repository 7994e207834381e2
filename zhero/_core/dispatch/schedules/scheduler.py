"""The scheduler, which makes delayed jobs ready when they are due, and creates the runs of periodic tasks.

A periodic task has one schedule per cluster, stored in the delayed shard. One `ScheduleAdvanced` log entry both
advances the schedule and enqueues the job for the next run.

Each run has a number. The numbers start at the schedule's creation time divided by the period, and only increase. A
run's job id is a hash of the task name and the run's number. If two owners create the same run, they therefore create
the same job.

- The first run is due one period after the schedule is created, or immediately with `run_on_start`.
- An overdue schedule runs once, however many periods have passed. No run starts early.
- For a broadcast task, which runs on every node, the period counts from the dispatch of a run, not from its end.
- A changed period applies immediately, counted from the end of the last run.
- A schedule is inactive while no member defines its task as periodic. If no member has the task at all, the schedule
  is not listed, and takes back a run that has not started.

`cron_scheduler.py` handles tasks with a cron expression, and `dynamic_scheduler.py` handles dynamic schedules.
"""

from collections.abc import Container, Iterator, Mapping
from dataclasses import replace

from zhero._model.rules.codec import Codec
from zhero._model.schema.entries import Due, Entry, ScheduleAdvanced, ScheduleSet, ScheduleStopped
from zhero._model.schema.events import TaskScheduled, TaskUnscheduled
from zhero._model.schema.idempotency import salted
from zhero._model.schema.ids import NO_JOB, JobId, occurrence_id
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import FinishedJob, ScheduleState
from zhero._model.schema.requests import ScheduleInfo
from zhero._model.schema.schedules import CRON_FREQUENCY_MS, scheduled_at_ms
from zhero._model.schema.timestamps import deadline_after, earliest, time_until
from zhero._model.schema.values import JobInfo, JobState, Status, TaskSpec
from zhero._system.errors import Bug

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role
from ...shard.lineage import log_id_of
from ..occurrences import drop_silently, give_up_retries, is_failing_for_long, is_unstarted
from .cron_scheduler import CronScheduler
from .dynamic_scheduler import SCHEDULES_PER_ITERATION, DynamicScheduler
from .renamed_schedules import adopt_furthest, as_entry, share_change

DUE_MAX_COUNT = 1_000
"""Maximum number of jobs per shard that become ready in one loop iteration. The next iteration follows immediately."""
_FAILURE_STATUSES = (Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED, Status.LOST)


class Scheduler:
    """Makes delayed jobs ready when they are due. On the owner, it also enqueues the runs of periodic tasks.

    Args:
        last_occurrences: For each periodic task, the highest run number that this node has seen. A new schedule
            continues from that number.

    Attributes:
        skipped: The job ids of scheduled runs that were skipped. The engine reads and clears this list.
        dynamic: The scheduler of dynamic schedules.
        pauses_changed_at_ms: When the pause rules last changed while this node was the owner.
    """

    def __init__(
        self,
        members: MemberList,
        shards: LocalShards,
        effects: EffectBuffer,
        last_occurrences: Mapping[str, int],
        codec: Codec,
    ) -> None:
        self._paused = members.pauses.tasks
        self._wall_ms = members.time.wall_ms
        self._shards = shards
        self._specs = members.specs
        self._renames = members.renames
        self._effects = effects
        self._last_occurrences = last_occurrences
        self.skipped: list[JobId] = []
        self.pauses_changed_at_ms = 0
        self._cron = CronScheduler(
            lambda: self._schedules,
            self._append,
            lambda: self._log.shard,
            effects,
            last_occurrences,
            self.skipped,
            members.time,
            codec.calendar,
        )
        self.dynamic = DynamicScheduler(self._specs, self._paused, effects, codec, self._wall_ms, members.overrides)

    def set_cluster_name(self, name: str) -> None:
        self._cron.cluster_name = name

    @property
    def _owned_log(self) -> ShardLog | None:
        """The log of the delayed shard, or None unless this node is acting as the owner."""
        log = self._shards.delayed
        return log if log is not None and log.role is Role.SERVING else None

    @property
    def _schedules(self) -> dict[str, ScheduleState]:
        """The schedules of the periodic tasks, by task name. Empty unless this node is acting as the owner."""
        log = self._owned_log
        return {} if log is None else log.shard.schedules

    @property
    def _log(self) -> ShardLog:
        log = self._shards.delayed
        assert log is not None
        return log

    def _append(self, entry: Entry) -> None:
        assert self._log.role is Role.SERVING
        self._log.append(entry)
        if isinstance(entry, ScheduleSet | ScheduleStopped | ScheduleAdvanced):
            task = entry.header.task if isinstance(entry, ScheduleAdvanced) else entry.task
            share_change(self._log, task, self._renames.other_names(task))

    # --- periodic tasks -------------------------------------------------------------------------------------------

    def handle_tasks_changed(self, old_specs: Mapping[str, TaskSpec], now_ms: int) -> None:
        """Create or update the schedule of every periodic task after the task definitions have changed.

        Args:
            old_specs: The previous definitions, by task name.
        """
        self._log.shard.schedule_table.has_imports = False
        self._log.shard.dynamic_schedules.recheck_blocked()
        for spec in self._specs.values():
            if spec.is_periodic:
                self._follow_spec(spec, old_specs.get(spec.name), now_ms)
        for old in old_specs.values():
            if old.is_periodic and not self._is_periodic(old.name):
                self._emit_unscheduled(old.name)

    def _follow_spec(self, spec: TaskSpec, old: TaskSpec | None, now_ms: int) -> None:
        """Make the schedule of a periodic task match its definition. `old` is the previous definition."""
        if earlier := self._renames.other_names(spec.name):
            adopt_furthest(self._log, spec.name, earlier)
        schedule = self._schedules.get(spec.name)
        if schedule is not None and schedule.stopped:
            return  # `start` updates a stopped schedule
        if spec.cron:
            self._cron.refresh(spec, now_ms, always_emit=old is None or old.cron != spec.cron)
        elif schedule is None or schedule.is_cron:
            self._begin_interval(spec, now_ms, is_new=schedule is None)
        elif schedule.frequency_ms != spec.frequency_ms or schedule.fixed_rate != spec.fixed_rate:
            self._change_interval(spec, schedule, now_ms)
        elif schedule.is_waiting and (old is None or not old.is_periodic):
            self._emit_scheduled(spec.name, now_ms)

    def _begin_interval(self, spec: TaskSpec, now_ms: int, *, is_new: bool) -> None:
        """Schedule a task that has had no interval, either because it is new or because it has followed cron times."""
        due_at_ms = now_ms if spec.run_on_start else deadline_after(now_ms, spec.frequency_ms)
        last_number = self._last_occurrences.get(spec.name, 0)
        number = max(now_ms // spec.frequency_ms, 0 if scheduled_at_ms(last_number) else last_number)
        self._put_schedule(spec, number, due_at_ms, is_new=is_new)
        self._emit_scheduled(spec.name, now_ms)

    def _change_interval(self, spec: TaskSpec, schedule: ScheduleState, now_ms: int) -> None:
        # While an occurrence runs, `due_at_ms` is still its own due time, and advances when it finishes.
        shift_ms = spec.frequency_ms - schedule.frequency_ms if schedule.is_waiting else 0
        due_at_ms = schedule.due_at_ms + shift_ms
        # A skipped run, or a merge during a run, may have postponed the schedule by the longer period.
        if spec.frequency_ms < schedule.frequency_ms:
            due_at_ms = min(due_at_ms, deadline_after(now_ms, spec.frequency_ms))
        self._put_schedule(spec, schedule.number, due_at_ms)
        if schedule.is_waiting:
            self._emit_scheduled(spec.name, now_ms)

    def _emit_unscheduled(self, task: str) -> None:
        """Report that the schedule of a task that is no longer periodic ends, unless it was already stopped."""
        schedule = self._schedules.get(self._renames.current_name(task))
        if schedule is not None and not schedule.stopped:
            reason = "the task is no longer periodic" if task in self._specs else "no member defines the task any more"
            self._effects.emit(TaskUnscheduled(task, reason))

    def process_pending(self, now_ms: int) -> None:
        """Apply the current task definitions to the schedules that this node has received from another owner."""
        log = self._owned_log
        if log is None:
            return
        if log.shard.schedule_table.has_imports:
            self.handle_tasks_changed(self._specs, now_ms)
        self.dynamic.check_rows(log, now_ms)

    def withdraw_orphaned_runs(self) -> None:
        """Remove the unstarted runs of tasks that no member has. Their schedules stay due, in case the task returns."""
        for schedule in [it for it in self._schedules.values() if it.running and self._spec_of(it.task) is None]:
            job, shard = schedule.running, self._log.shard
            # A cron run gets the same id again, which the shard refuses while it remembers importing that id.
            if not is_unstarted(shard, job) or (schedule.is_cron and job in shard.results.imported):
                continue
            drop_silently(self._log, [job])
            if schedule.is_cron and not schedule.stopped:
                self._append(replace(as_entry(schedule), number=schedule.number - 1))

    def _is_periodic(self, task: str) -> bool:
        spec = self._spec_of(task)
        return spec is not None and spec.is_periodic

    def _spec_of(self, task: str) -> TaskSpec | None:
        """Return the definition of a task by its current name or an earlier one."""
        return self._specs.get(self._renames.current_name(task))

    def start(self, spec: TaskSpec, delay_ms: int, now_ms: int) -> JobId | None:
        """Restart the stopped schedule of a periodic task.

        The next run is due after `delay_ms`, or after one period if `delay_ms` is 0. If an earlier run is still in
        progress, the next run is due at least one period after the earlier run finishes.

        Returns:
            The job id of the next run, or None if the schedule is already active.
        """
        schedule = self._schedules.get(spec.name)
        if schedule is not None and not schedule.stopped:
            return None
        if spec.cron:
            return self._cron.start(spec, delay_ms, now_ms)
        if schedule is not None and schedule.is_cron:
            schedule = None
        number = now_ms // spec.frequency_ms
        if schedule is not None:  # keep the number of an occurrence that is still running
            number = schedule.number if schedule.running != NO_JOB else max(number, schedule.number)
        due_at_ms = deadline_after(now_ms, delay_ms or spec.frequency_ms)
        entry = ScheduleSet(spec.name, spec.frequency_ms, spec.fixed_rate, number, due_at_ms)
        self._append(replace(entry, switched_at_ms=self._wall_ms(now_ms)))
        self._emit_scheduled(spec.name, now_ms)
        return occurrence_id(spec.name, number + 1)

    def stop(self, task: str, reason: str, now_ms: int) -> bool:
        """Stop scheduling the periodic task `task`. Return False if its schedule is missing or already stopped.

        A run that is in progress continues.
        """
        schedule = self._schedules.get(task)
        if schedule is None or schedule.stopped:
            return False
        self.skipped.append(occurrence_id(task, self._next_number(schedule) or schedule.number))
        self._append(ScheduleStopped(task, switched_at_ms=self._wall_ms(now_ms)))
        self._effects.emit(TaskUnscheduled(task, reason))
        return True

    def skip(self, job: JobId, now_ms: int) -> bool:
        """Skip the upcoming run of a periodic task, given the run's job id.

        Return False if `job` is not the next run of any periodic task.
        """
        schedule = self._schedule_of(job)
        if schedule is None:
            return False
        spec = self._specs[schedule.task]
        self.skipped.append(job)
        if spec.cron:
            self._cron.schedule_after(spec, self._next_number(schedule), now_ms)
        else:
            self._put_schedule(spec, schedule.number + 1, max(schedule.due_at_ms, now_ms) + schedule.frequency_ms)
        self._emit_scheduled(schedule.task, now_ms)
        return True

    def _put_schedule(self, spec: TaskSpec, number: int, due_at_ms: int, *, is_new: bool = False) -> None:
        self._append(ScheduleSet(spec.name, spec.frequency_ms, spec.fixed_rate, number, due_at_ms, is_new=is_new))

    def _emit_scheduled(self, task: str, now_ms: int) -> None:
        schedule = self._schedules[task]
        self._effects.emit(TaskScheduled(task, time_until(now_ms, schedule.due_at_ms)))

    def handle_job_finished(self, finished_job: FinishedJob, now_ms: int) -> None:
        """Update the schedule of a periodic task after one of its runs has finished.

        The schedule is stopped if the run failed and the task has `reenqueue_on_error=False`.
        """
        task, status = finished_job.record.header.task, finished_job.outcome.status
        if not finished_job.number or (spec := self._spec_of(task)) is None:
            return
        if spec.frequency_ms and task in self._schedules:  # The end of the run has set the next due time.
            share_change(self._log, task, self._renames.other_names(task))
        if status in _FAILURE_STATUSES and not spec.reenqueue_on_error:
            self.stop(
                spec.name, f"a scheduled run ended with status {status.value} and reenqueue_on_error is off", now_ms
            )
        if spec.cron:
            self._cron.handle_occurrence_finished(spec, finished_job.number, status, now_ms)

    def handle_clock_change(self, now_ms: int) -> None:
        """Recompute the cron schedules after the system's wall clock has changed."""
        if self._shards.delayed is not None:
            self._shards.delayed.shard.dynamic_schedules.recheck_all()
        for schedule in list(self._schedules.values()):
            spec = self._specs.get(schedule.task)
            if spec is not None and spec.cron and schedule.is_waiting:
                self._cron.refresh(spec, now_ms)

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int, *, run_schedules: bool) -> None:
        """Mark delayed jobs that are due as ready, at most `DUE_MAX_COUNT` per shard.

        If `run_schedules` is true, also enqueue the runs of periodic tasks that are due.
        """
        for due_at_ms, spec, job in self._failing_runs() if run_schedules else ():
            if due_at_ms <= now_ms:
                give_up_retries(self._log, job, now_ms)
                if spec.scope == "any" and self._schedules[spec.name].is_waiting:
                    self._cron.advance(spec, now_ms)
        for log in self._shards:
            due = [] if log.role is not Role.SERVING else self._take_due(log, now_ms, run_schedules=run_schedules)
            if due:
                log.append(Due(due))
        if run_schedules:
            for schedule in self._waiting_schedules():
                if schedule.due_at_ms <= now_ms:
                    self._advance(schedule, now_ms)

    def _failing_runs(self) -> list[tuple[int, TaskSpec, JobId]]:
        """Return the jobs of cron tasks that keep failing, each with the due time of the task's next run."""
        log = self._owned_log
        if log is None:
            return []
        shard, failing = log.shard, list[tuple[int, TaskSpec, JobId]]()
        for run, (task, number) in shard.occurrences.items():
            spec, schedule = self._spec_of(task), shard.schedules[task]
            if spec is None or not (spec.cron and scheduled_at_ms(number) and scheduled_at_ms(schedule.number)):
                continue
            # With `reenqueue_on_error=False`, no later run may start until this run has succeeded.
            if not spec.reenqueue_on_error or schedule.stopped or task in self._paused:
                continue
            for job in shard.broadcasts[run].pending if run in shard.broadcasts else (run,):
                if is_failing_for_long(shard, job) and (due_at_ms := self._cron.next_due_at_ms(spec, schedule)):
                    failing.append((due_at_ms, spec, job))
        return failing

    def _take_due(self, log: ShardLog, now_ms: int, *, run_schedules: bool) -> list[JobId]:
        """Advance the dynamic schedules that are due, and return the delayed jobs that are due."""
        shard, due, names = log.shard, dict[JobId, None](), dict[str, None]()
        while len(due) < DUE_MAX_COUNT and len(names) < SCHEDULES_PER_ITERATION:
            jobs = shard.queue.take_due(now_ms, min(SCHEDULES_PER_ITERATION, DUE_MAX_COUNT - len(due)))
            if not jobs:
                break
            due.update(dict.fromkeys(jobs))
            names.update(dict.fromkeys(filter(None, map(shard.dynamic_schedules.name_of, jobs))))
        for name in names:
            self.dynamic.handle_due(log, name, now_ms, may_run=run_schedules)
        return [job for job in due if shard.jobs.state(job) is JobState.DELAYED] if names else list(due)

    def _advance(self, schedule: ScheduleState, now_ms: int) -> None:
        spec = self._specs[schedule.task]
        if spec.cron:
            self._cron.advance(spec, now_ms)
            return
        number, shard = schedule.number + 1, self._log.shard
        while (job := occurrence_id(spec.name, number)) in shard or shard.is_gone(job):
            number += 1  # A worker or an outdated replica has brought runs that this schedule has not counted.
        if number > schedule.number + 1:
            self._put_schedule(spec, number - 1, deadline_after(now_ms, schedule.frequency_ms))
            return
        due_at_ms = 0
        if spec.scope == "all":
            period = schedule.frequency_ms
            if schedule.fixed_rate:
                due_at_ms = schedule.due_at_ms + ((now_ms - schedule.due_at_ms) // period + 1) * period
            else:
                due_at_ms = deadline_after(now_ms, period)
        # The numbers begin again in a cluster that has lost its schedules.
        header = salted(spec.header(), log_id_of(self._log.id), self._wall_ms(now_ms))
        self._append(ScheduleAdvanced(header, job, number, now_ms, due_at_ms))

    def deadline_ms(self, *, run_schedules: bool) -> int | None:
        if (owned := self._owned_log) is not None and owned.shard.dynamic_schedules.unchecked:
            return 0
        due_at_ms = earliest(
            *[log.shard.queue.due.first_due_at_ms() for log in self._shards if log.role is Role.SERVING]
        )
        if not run_schedules:
            return due_at_ms
        if owned is not None and owned.shard.occurrences:
            due_at_ms = earliest(due_at_ms, *[at_ms for at_ms, _, _ in self._failing_runs()])
        return earliest(due_at_ms, *[schedule.due_at_ms for schedule in self._waiting_schedules()])

    def _waiting_schedules(self) -> list[ScheduleState]:
        schedules = [
            schedule
            for schedule in self._schedules.values()
            if schedule.is_waiting and schedule.task not in self._paused and not self._runs_under_other_name(schedule)
        ]
        return [schedule for schedule in schedules if self._next_number(schedule)]

    def _runs_under_other_name(self, schedule: ScheduleState) -> bool:
        names = self._renames.other_names(schedule.task)
        return bool(names) and any(self._schedules[name].running for name in names if name in self._schedules)

    def handle_resumed(self, resumed: Container[str], now_ms: int) -> None:
        """Skip the runs of the `resumed` tasks that became due while these tasks were paused.

        Call this whenever the pause rules have changed.
        """
        self.pauses_changed_at_ms = now_ms
        self._log.shard.dynamic_schedules.recheck_blocked()
        for schedule in self._waiting_schedules():
            task, spec = schedule.task, self._specs[schedule.task]
            if task not in resumed or schedule.due_at_ms > now_ms:
                continue
            if spec.cron:
                self._cron.skip_due(spec, now_ms)
            else:
                self._put_schedule(spec, schedule.number, deadline_after(now_ms, spec.frequency_ms))
            self._emit_scheduled(task, now_ms)

    def _next_number(self, schedule: ScheduleState) -> int:
        """Return the number that identifies the next run of a periodic task.

        Return 0 if the task is no longer periodic, or if the time of its next run cannot be computed.
        """
        spec = self._specs.get(schedule.task)
        if spec is None or not spec.is_periodic:
            return 0
        return self._cron.next_time(spec, schedule) if spec.cron else schedule.number + 1

    def _schedule_of(self, job: JobId) -> ScheduleState | None:
        """Return the schedule of the periodic task whose next run will have the job id `job`, or None."""
        for schedule in self._waiting_schedules():
            if occurrence_id(schedule.task, self._next_number(schedule)) == job:
                return schedule
        return None

    # --- inspection ---------------------------------------------------------------------------------------------------

    def schedule_infos(self, now_ms: int) -> list[ScheduleInfo]:
        schedules, waiting = self._schedules.values(), self._waiting_schedules()
        return [
            ScheduleInfo(
                schedule.task,
                schedule.frequency_ms,
                schedule.number,
                time_until(now_ms, schedule.due_at_ms) if schedule in waiting else None,
                schedule.stopped,
                schedule.cron,
                self._next_number(schedule) if schedule.is_waiting and schedule.is_cron else 0,
            )
            for schedule in schedules
            if schedule.task in self._specs and schedule.task not in self._renames.current_names
        ]

    def unfinished_runs(self, now_ms: int) -> Iterator[tuple[str, JobId, bool]]:
        """Yield the runs for which active schedules are waiting.

        Each item has the name of a dynamic schedule or "", the job, and whether the next run would have been due.
        """
        if (log := self._owned_log) is None:
            return
        for schedule in self._schedules.values():
            spec, info = self._spec_of(schedule.task), log.shard.info(schedule.running)
            if spec is not None and spec.is_periodic and info is not None and not schedule.stopped:
                next_at_ms = (
                    self._cron.next_due_at_ms(spec, schedule) if spec.cron else info.enqueued_at_ms + spec.frequency_ms
                )
                yield "", schedule.running, next_at_ms is not None and next_at_ms <= now_ms
        for name, job in log.shard.dynamic_schedules.skipping.items():
            yield name, job, True

    def next_occurrences(self) -> list[JobInfo]:
        """Return a `JobInfo` for the next run of each periodic task, so that job listings show it as a delayed job.

        Tasks that are paused, stopped or currently running are left out.
        """
        return [self._describe_next(schedule) for schedule in self._waiting_schedules()]

    def next_occurrence(self, job: JobId) -> JobInfo | None:
        schedule = self._schedule_of(job)
        return None if schedule is None else self._describe_next(schedule)

    def _describe_next(self, schedule: ScheduleState) -> JobInfo:
        spec = self._specs[schedule.task]
        number = self._next_number(schedule)
        return JobInfo(
            job=occurrence_id(schedule.task, number),
            task=schedule.task,
            scope=spec.scope,
            state=JobState.DELAYED,
            priority=spec.priority,
            params=NO_PARAMS,
            attempt=0,
            tries=0,
            enqueued_at_ms=schedule.due_at_ms - schedule.frequency_ms,
            run_at_ms=schedule.due_at_ms,
            started_at_ms=0,
            primary=self._log.shard.primary,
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
        schedules = self._schedules
        for spec in self._specs.values():
            if not spec.is_periodic:
                continue
            schedule = schedules.get(spec.name)
            if schedule is None:
                raise Bug(f"periodic task {spec.name} has no schedule")
            expected = (CRON_FREQUENCY_MS, False) if spec.cron else (spec.frequency_ms, spec.fixed_rate)
            if not schedule.stopped and (schedule.frequency_ms, schedule.fixed_rate) != expected:
                raise Bug(f"the period of schedule {schedule} differs from the period in the task definition {spec}")
