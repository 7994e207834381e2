"""Checks the scheduled runs of periodic tasks across a cluster (guarantee P4).

An *occurrence* is one scheduled run of a periodic task. Occurrences have sequence numbers.

If a task runs on one member at a fixed interval, its sequence numbers must increase without gaps. An occurrence must
start only after the previous occurrence has ended and the interval has passed. These rules may be broken in three
cases:

- An operator stopped, started, cancelled or changed the task.
- A fault occurred.
- Two nodes had not yet found each other, so that both acted as the owner.

A cron task has one occurrence for each time that matches its cron expression, and that time is the sequence number. Its
occurrences must not start early or overlap. A time that passes while the previous occurrence is running is skipped. If
several times pass while no node can run the task, the task runs only for the latest time. A healthy cluster skips no
other times, and a failover may skip times only for a limited period. A failover begins with a node's death, or with the
return of a journal whose copy of a shard must be merged.

After all faults have ended, every schedule must start an occurrence within one interval plus one run time and a margin.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from zhero._core.replication.roles import Role
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Imported, ScheduleSet
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.requests import CancelJob, Enqueue, PauseJobs, StartTask, StopTask
from zhero._model.schema.timestamps import Version
from zhero._model.schema.values import Run, TaskSpec

from ..coverage import count_exemption
from ..environment.calendar import SKEW_MAX_MS, next_cron_time, period_ms
from ..processes.node import SimNode
from ..scenario import Scenario
from ..tasks import SimTask
from ..trace import InvariantViolation, TraceStep
from .definitions import DefinitionHistory
from .fault_history import FaultHistory
from .job_history import JobHistories, JobHistory

_FAULT_WINDOW_US = 12_000_000
_SLACK_US = 5_000_000
"""How late a periodic job is allowed to start in a healthy cluster that has no other work."""
_ROUNDING_US = 2_000
_REPORT_MAX_MS = 1_500
"""The maximum time from the end of a periodic job until the job's primary receives the report."""
_START_DELAY_MAX_US = 1_500_000
"""The maximum delay between the due time of a periodic job and its start, in a healthy cluster."""
_WATCHED_PERIOD_MAX_MS = 10_000
"""The longest period for which the checker waits to see the next run."""
_FAILOVER_MAX_MS = 12_000
"""How long periodic tasks are allowed to pause after the owner, which holds their schedules, has died."""
_DUE_ERROR_MAX_US = 500_000
"""How much the due time of a schedule can shift when another node takes over the schedule.

The new node converts the due time to its own clock, and the network delay of heartbeats makes that conversion inexact.
"""


@dataclass(slots=True)
class _OccurrenceSeries:
    """What the checker remembers about the latest scheduled run of one periodic task.

    Attributes:
        number: The sequence number of the latest scheduled run.
        history: The history of that run's job.
        started_us: The time at which that job first started.
        last_run_us: The last time that any job of the task started.
        touched_us: The last time that an operator changed the schedule.
        merged_number: If an owner has merged a second schedule of the task into its own, the resulting sequence number.
    """

    number: int = 0
    history: JobHistory | None = None
    started_us: int = 0
    last_run_us: int = 0
    touched_us: int = -1
    merged_number: int = 0


class OccurrenceChecker:
    """A checker that verifies the numbering and timing of periodic tasks (P4)."""

    def __init__(
        self,
        sim_tasks: Iterable[SimTask],
        backups: int,
        definitions: DefinitionHistory,
        histories: JobHistories,
        fault_history: FaultHistory,
        scenario: Scenario,
        coverage: Counter[str],
    ) -> None:
        self._backups = backups  # the number of replicas of a schedule
        self._due_times: dict[str, tuple[int, int]] = {}  # task -> occurrence number and due time at the last blackout
        self._blackout_at_us = 0
        self._last_return_us = -(1 << 60)  # when a node last started with shards in its journal
        self._merging_until_us: dict[int, int] = {}  # the time of such a return -> when an owner's gate was last closed
        self._outdated_owners: set[SimNode] = set()
        self._defined: dict[str, dict[str, TaskSpec]] = {}  # address -> its task definitions
        self._sim_tasks = {sim_task.spec.name: sim_task for sim_task in sim_tasks if sim_task.spec.is_periodic}
        self._definitions = definitions
        self._histories = histories
        self._fault_history = fault_history
        self._drift_ppm = scenario.drift_ppm
        self._coverage = coverage
        self._series = {task: _OccurrenceSeries() for task in self._sim_tasks}
        # address -> its delayed shard, and the sequence number of each schedule, by task and version of the numbering
        self._numbers: dict[str, tuple[Shard, dict[tuple[str, Version], int]]] = {}

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record when an operator changes a schedule, and when two schedules of the same task are merged.

        Raises:
            InvariantViolation: The sequence number of a schedule with a fixed interval has decreased.
        """
        self._record_merges(node, step)
        self._check_numbers(node, step)
        self._record_skips(node, step)
        self._record_return(node, step)
        if step.method == "define":
            self._touch(self._changed_tasks(step), step.at_us)
        for _, call in step.calls:
            if isinstance(call, (StopTask, StartTask, Enqueue)) and call.task in self._series:
                self._touch([call.task], step.at_us)
            elif isinstance(call, PauseJobs) and call.task in self._series:
                self._touch([call.task], step.at_us + 1000 * call.for_ms)
            elif isinstance(call, CancelJob):
                history = self._histories.jobs.get(call.job)
                if history is None:
                    self._touch(self._series, step.at_us)  # the id may belong to a future occurrence
                elif history.number:
                    self._touch([history.task], step.at_us)

    def _check_numbers(self, node: SimNode, step: TraceStep) -> None:
        """Check that no sequence number of the node's schedules has decreased, even after a fault."""
        delayed = node.engine.status.shards.delayed
        if delayed is None or not (step.entries or step.method == "recovered"):
            return
        numbers = {
            (task, schedule.numbering_version): schedule.number
            for task, schedule in delayed.shard.schedules.items()
            if not schedule.is_cron
        }
        shard, previous = self._numbers.get(step.node, (delayed.shard, numbers))
        self._numbers[step.node] = (delayed.shard, numbers)
        for key, number in numbers.items() if shard is delayed.shard else ():
            if number < previous.get(key, 0):
                raise InvariantViolation(
                    f"P4: the schedule on {node.address} went back from run {previous[key]} to run {number}", key[0]
                )

    def _record_merges(self, node: SimNode, step: TraceStep) -> None:
        """Record when a node merges a second schedule of a periodic task into the schedule that it already has."""
        delayed = node.engine.status.shards.delayed
        if delayed is None or not step.entries:
            return
        shard, numbers = self._numbers.get(step.node, (None, dict[tuple[str, Version], int]()))
        tasks = {task for task, _ in numbers if shard is delayed.shard}
        for _, entry in step.entries:
            # The merged schedule continues from the higher of the two sequence numbers.
            for schedule in entry.chunk.schedules if isinstance(entry, Imported) else ():
                if schedule.task in self._series and schedule.task in tasks:
                    self._series[schedule.task].merged_number = schedule.number
                tasks.add(schedule.task)

    def _record_return(self, node: SimNode, step: TraceStep) -> None:
        """Record for how long the return of a journal closes an owner's gate, up to the limit of a failover."""
        if step.method == "recovered" and step.argument.segments:
            self._last_return_us = step.at_us
        delayed = node.engine.status.shards.delayed
        if delayed is not None and delayed.is_gated and step.at_us < self._last_return_us + 1000 * _FAILOVER_MAX_MS:
            self._merging_until_us[self._last_return_us] = step.at_us

    def _record_skips(self, node: SimNode, step: TraceStep) -> None:
        """Record the number from which an outdated owner continues a schedule, to skip those of its successor."""
        delayed = node.engine.status.shards.delayed
        for _, entry in step.entries if node in self._outdated_owners else ():
            if isinstance(entry, ScheduleSet) and entry.task in self._series:
                self._series[entry.task].merged_number = entry.number
        if delayed is not None and delayed.is_outdated:
            self._outdated_owners.add(node)
        else:
            self._outdated_owners.discard(node)

    def _changed_tasks(self, step: TraceStep) -> Iterable[str]:
        """Return the names of the periodic tasks that may have changed when a node received new task definitions."""
        before, now = self._defined.get(step.node, {}), {spec.name: spec for spec in step.argument}
        self._defined[step.node] = now
        if not self._fault_history.disk_history.all_have_journals or not before:
            return self._series
        # If a node restarts from its journal with the same definitions as before, no task has changed.
        return [task for task in self._series if before.get(task) != now.get(task)]

    def _touch(self, tasks: Iterable[str], at_us: int) -> None:
        for task in tasks:
            self._series[task].touched_us = max(self._series[task].touched_us, at_us)

    def on_run_start(self, history: JobHistory, run: Run, node: SimNode, at_us: int) -> None:
        """Check that a starting job of a periodic task has the right start time and sequence number.

        Raises:
            InvariantViolation: The job starts early, overlaps the task's previous job, or repeats or skips a sequence
                number, and no fault explains this.
        """
        series = self._series.get(history.task)
        if series is None or not history.number or history.parent != NO_JOB:
            return
        # This job may be older than the latest one: a schedule that loses its last number in a power cut resumes from
        # an earlier number.
        series.last_run_us = at_us
        if len(history.runs) > 1:
            # the schedule resumed from an earlier number and has reached this one again
            if history.number > series.number:
                series.number, series.history, series.started_us = history.number, history, at_us
            return
        self._coverage["occurrence"] += 1
        if self._spec(history.task).cron:
            reason = self._find_cron_objection(series, history, node, at_us)
        else:
            reason = self._find_objection(series, history, at_us)
        if reason and series.touched_us < series.started_us - _SLACK_US:
            exemption = self._find_exemption(series, f"P4: {reason} on {node.address}", run)
            count_exemption(self._coverage, "P4: a scheduled run was irregular", exemption)
        series.number, series.history, series.started_us = history.number, history, at_us

    def _find_exemption(self, series: _OccurrenceSeries, message: str, run: Run) -> str:
        """Name the fault that explains an irregular occurrence, or raise an `InvariantViolation` with `message`."""
        fault_history, since_us = self._fault_history, series.started_us - _FAULT_WINDOW_US
        if exemption := fault_history.find_partitioned_owners(series.started_us - _SLACK_US):
            return exemption
        if self._may_be_forgotten():
            return "a schedule without backups may have been lost"
        exemption = fault_history.find_any_fault(since_us)
        # A death can be detected long after it happened, and only then does the interrupted run continue.
        is_interrupted = run.attempt > 1 and run.number < series.number
        if not exemption and is_interrupted and fault_history.last_death_us() >= since_us:
            exemption = "an interrupted run was taken over"
        if not exemption:
            raise InvariantViolation(f"{message}, without any fault", run.job, run.header.task)
        if self._backups and fault_history.only_clean_blackouts(since_us):
            raise InvariantViolation(f"{message}, with all journals intact", run.job, run.header.task)
        return exemption

    def _may_be_forgotten(self) -> bool:
        """Return whether schedules may have been lost, because they have no backups and a node has exited abruptly."""
        # If a schedule is lost, the next owner of the delayed shard derives new sequence numbers from its own clock.
        # Meanwhile, slow workers can still start jobs that have the old numbers.
        return not self._backups and any(
            process.has_exited and (process.was_killed or process.observed.missed_deadline)
            for process in self._fault_history.processes
        )

    def on_blackout(self, nodes: list[SimNode], at_us: int) -> None:
        """Record the due time of each schedule just before all nodes of a healthy cluster are killed at once."""
        self._due_times, self._blackout_at_us = {}, at_us
        for node in nodes:
            delayed = node.engine.status.shards.delayed
            if delayed is not None and node.disk is not None:
                for task, schedule in delayed.shard.schedules.items():
                    if task in self._series and schedule.is_waiting:
                        self._due_times[task] = (schedule.number, node.clock.true_us(schedule.due_at_ms))

    def check_due_times(self, node: SimNode) -> None:
        """Check that killing and restarting all nodes has not postponed the next run of any periodic task.

        Raises:
            InvariantViolation: The next run of a periodic task is due later than before the restart.
        """
        if not self._due_times or node.started_at_us < self._blackout_at_us:
            return
        delayed = node.engine.status.shards.delayed
        if delayed is None or delayed.role is not Role.SERVING:
            return
        due_times, self._due_times = self._due_times, {}
        if not self._fault_history.only_clean_blackouts(self._blackout_at_us - _FAULT_WINDOW_US):
            return
        for task, (number, due_us) in due_times.items():
            schedule = delayed.shard.schedules.get(task)
            if (
                schedule is None
                or schedule.number != number
                or self._series[task].touched_us >= self._blackout_at_us - _ROUNDING_US
            ):
                continue
            self._coverage["due time kept over a blackout"] += 1
            max_us = due_us + _DUE_ERROR_MAX_US + 2 * self._drift_ppm * node.clock.elapsed_us() // 1_000_000
            if schedule.is_waiting and node.clock.true_us(schedule.due_at_ms) > max_us:
                raise InvariantViolation(
                    f"P4: periodic job {number + 1} was due at {due_us} us, but a restart postponed it", task
                )

    def _find_objection(self, series: _OccurrenceSeries, history: JobHistory, at_us: int) -> str:
        number, last = history.number, series.history
        if last is None:
            return ""
        if number <= series.number:
            return f"periodic job {number} started out of order, after job {series.number}"
        # A merged schedule brings its current job, which may not have started yet.
        if number not in (series.number + 1, series.merged_number, series.merged_number + 1):
            return f"periodic jobs were skipped between job {series.number} and job {number}"
        # A run after a revival does not count as an occurrence.
        run_record = [candidate for candidate in last.runs if candidate.run.number][-1]
        if not run_record.ended_us:
            return f"periodic job {number} started while the previous job {series.number} was still running"
        spec = self._spec(history.task)
        versions = self._definitions.versions_since(history.task, series.started_us - _FAULT_WINDOW_US)
        period_us = (
            min(version.frequency_ms for version in versions) * 1_000_000_000 // (1_000_000 + self._drift_ppm)
            - _ROUNDING_US
        )
        if not spec.fixed_rate and at_us - run_record.ended_us < period_us:
            return (
                f"periodic job {number} started too early, only {(at_us - run_record.ended_us) // 1000} ms after "
                f"job {series.number} ended"
            )
        return ""

    def _find_cron_objection(self, series: _OccurrenceSeries, history: JobHistory, node: SimNode, at_us: int) -> str:
        self._coverage["cron occurrence"] += 1
        cron_time_ms, last, spec = history.number, series.history, self._spec(history.task)
        wall_ms = node.wall_clock_ms()
        if cron_time_ms > wall_ms + 2 * SKEW_MAX_MS:
            raise InvariantViolation(
                f"P4: the cron job due at {cron_time_ms} started {cron_time_ms - wall_ms} ms early", history.task
            )
        if last is None:
            return ""
        if cron_time_ms <= series.number:
            return f"the cron job due at {cron_time_ms} started out of order, after the job due at {series.number}"
        ended_us = last.runs[-1].ended_us
        if not ended_us:
            return f"the cron job due at {cron_time_ms} started while the job due at {series.number} was running"
        # Find the first cron time after the owner must have learned that the previous occurrence had ended.
        from_ms = wall_ms - (at_us - ended_us) // 1000 + _REPORT_MAX_MS
        skipped_ms = next_cron_time(spec.cron, series.number)
        while skipped_ms < min(cron_time_ms, from_ms):
            skipped_ms = next_cron_time(spec.cron, skipped_ms)
        due_us = at_us - (wall_ms - skipped_ms - spec.jitter_ms) * 1000
        if skipped_ms == cron_time_ms or spec.max_late_ms or not self._cluster_was_available(due_us):
            return ""
        self._coverage["cron time skipped"] += 1
        if any(from_us <= due_us <= until_us for from_us, until_us in self._merging_until_us.items()):
            count_exemption(self._coverage, "P4: a cron time was skipped", "a returning journal was being merged")
            return ""
        # Only the latest missed cron time runs, so a skip is valid if no node could start an occurrence since.
        died_ms = wall_ms - (at_us - self._fault_history.last_death_us()) // 1000
        only_deaths = self._fault_history.only_repaired_deaths(node, series.started_us - _FAULT_WINDOW_US)
        is_touched = series.touched_us >= series.started_us - _SLACK_US
        if only_deaths and not is_touched and skipped_ms > died_ms + _FAILOVER_MAX_MS:
            raise InvariantViolation(
                f"P4: the cron job due at {skipped_ms} was skipped although the failover was over", history.task
            )
        return f"the cron job due at {skipped_ms} was skipped after the job due at {series.number}"

    def _cluster_was_available(self, due_us: int) -> bool:
        """Return whether the cluster could start a job due at `due_us`: a node was up, and no live node was stalled.

        A node that is stopping does not count, because it starts no scheduled runs while it waits for a successor.
        """
        processes = self._fault_history.processes
        return all(process.loop.ran_between(due_us, due_us) for process in processes if not process.has_exited) and any(
            process.started_at_us + _SLACK_US <= due_us
            and (not process.has_exited or due_us + _START_DELAY_MAX_US < process.exited_at_us)
            and (not process.observed.is_leaving or due_us < process.observed.leaving_since_us)
            for process in processes
        )

    def _spec(self, task: str) -> TaskSpec:
        return self._sim_tasks[task].spec

    # --- liveness -----------------------------------------------------------------------------------------------------

    def max_wait_us(self, live_nodes: list[SimNode]) -> int:
        """Return the time within which every periodic task must start at least one job, if the cluster is idle."""
        durations_ms = [
            _max_interval_ms(spec) + (sim_task.retries + 1) * (sim_task.run_ms[1] + sim_task.backoff_ms[1])
            for task, sim_task in self._sim_tasks.items()
            if (spec := _newest_spec(live_nodes, task) or sim_task.spec).frequency_ms <= _WATCHED_PERIOD_MAX_MS
        ]
        return 1000 * max(durations_ms, default=0) + _SLACK_US

    def find_outdated_period(self, live_nodes: list[SimNode]) -> InvariantViolation | None:
        """Return an error if a schedule does not follow the newest definition of its task (P9), or else None."""
        for node in live_nodes:
            delayed = node.engine.status.shards.delayed
            for task, schedule in delayed.shard.schedules.items() if delayed is not None else ():
                spec = _newest_spec(live_nodes, task)
                if spec is None or not spec.frequency_ms or not schedule.is_waiting:
                    continue
                due_in_ms = schedule.due_at_ms - node.clock.now_ms()
                # A caller can postpone the next run, and a merge converts the due time with an outdated clock offset.
                error_ms = _SLACK_US // 1000 + 2 * self._drift_ppm * node.clock.elapsed_us() // 1_000_000_000
                if schedule.frequency_ms != spec.frequency_ms or due_in_ms > 2 * spec.frequency_ms + error_ms:
                    return InvariantViolation(
                        f"P9: the period is {spec.frequency_ms} ms, but the schedule on {node.address} has a period of "
                        f"{schedule.frequency_ms} ms and is due in {due_in_ms} ms",
                        task,
                    )
        return None

    def check_all_continue(self, live_nodes: list[SimNode], since_us: int) -> None:
        """Check that exactly one node has the schedules, and that each schedule has started a job since `since_us`.

        Raises:
            InvariantViolation: A schedule is lost, is duplicated, or has stopped by itself.
        """
        owners = [node for node in live_nodes if any(True for log in node.engine.status.shards if log.shard.schedules)]
        if len(owners) > 1:
            raise InvariantViolation(f"P6: several nodes own schedules: {', '.join(node.address for node in owners)}")
        schedules = {
            task: schedule
            for node in owners
            for log in node.engine.status.shards
            for task, schedule in log.shard.schedules.items()
        }
        for task, series in self._series.items():
            able_nodes = [node for node in live_nodes if task in node.observed.specs]
            spec = _newest_spec(live_nodes, task)
            if spec is None:
                continue
            if task not in schedules:
                raise InvariantViolation("P4: the schedule of a periodic task is lost", task)
            can_run = any(node.observed.capacity for node in able_nodes) and spec.scope == "any"
            if (
                can_run
                and spec.frequency_ms <= _WATCHED_PERIOD_MAX_MS
                and not schedules[task].stopped
                and series.last_run_us < since_us
            ):
                raise InvariantViolation("P4: a periodic task has stopped running in a healthy cluster", task)


def _newest_spec(live_nodes: list[SimNode], task: str) -> TaskSpec | None:
    """Return the definition of a task with the highest version among the live nodes, or None if none has the task."""
    specs = [node.observed.specs[task] for node in live_nodes if task in node.observed.specs]
    return max(specs, key=lambda spec: spec.version, default=None)


def _max_interval_ms(spec: TaskSpec) -> int:
    """Return the maximum time between two jobs of a periodic task, assuming that each job finishes instantly."""
    return 2 * period_ms(spec) + spec.jitter_ms if spec.cron else spec.frequency_ms
