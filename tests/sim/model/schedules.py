"""The model of the periodic tasks on a single node (guarantee P4).

An *occurrence* is one scheduled run of a periodic task. The model computes when each task's next occurrence may start,
from the task definitions, the calls and the finished occurrences. After each simulation step it compares its schedules
with the engine's schedules, and verifies these rules:

- The sequence numbers of a task's occurrences increase.
- No schedule is lost.
- An occurrence of a fixed-delay task starts at least one period after the previous occurrence has ended.
- After a process has stalled for many periods, the task runs only once to catch up.
- A stopped task does not run.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from zhero._core.engine.engine import Engine
from zhero._model.schema.effects import Caller
from zhero._model.schema.entries import ScheduleAdvanced
from zhero._model.schema.ids import NO_JOB, JobId, occurrence_id
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    Call,
    Enqueue,
    JobResult,
    Refusal,
    Refused,
    StartTask,
    StopTask,
)
from zhero._model.schema.values import Outcome, Status, TaskSpec

from ..trace import InvariantViolation, TraceStep, format_value
from .jobs import JobModel
from .state import ModelJob

_FAILURE_STATUSES = (Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED, Status.LOST)


@dataclass(slots=True)
class ModelSchedule:
    """The schedule that the model expects for one periodic task. Timestamps are on the engine's clock.

    Attributes:
        number: The sequence number of the task's latest job.
        due_ms: The earliest time at which the next job may be created. For a fixed-rate task, the value is not updated
            until the current job has finished.
        running: The task's unfinished job, which must finish before the next job is created.
    """

    task: str
    frequency_ms: int
    fixed_rate: bool
    number: int
    due_ms: int
    running: JobId = NO_JOB
    stopped: bool = False


class ScheduleModel:
    """A model of all schedules on a single node (P4)."""

    def __init__(self, engine: Engine, job_model: JobModel, coverage: Counter[str]) -> None:
        self._engine = engine
        self._job_model = job_model
        self._coverage = coverage
        self._schedules: dict[str, ModelSchedule] = {}
        self._cancelled: list[JobId] = []  # upcoming occurrences that were cancelled in this step

    def after_step(self, step: TraceStep) -> None:
        """Update the model with one simulation step, and compare the model's schedules with the engine's schedules.

        Call this method after `JobModel.after_step`.

        Raises:
            InvariantViolation: The engine created a job of a periodic task at the wrong time, or one of its schedules
                differs from the model.
        """
        self._cancelled = []
        planned = [job for _, job in self.next_occurrences()]
        for job in self._job_model.reply_model.occurrence_waits:
            if job not in planned:
                raise InvariantViolation(
                    "P7: a caller is left waiting for a job that is neither queued nor scheduled", job
                )
            self._coverage["occurrence awaited"] += 1
        if step.joins_now or (step.method == "define" and step.has_joined):
            self._on_define(step.now_ms)
        answers = step.answers()
        for caller, call in step.calls:
            self._on_call(caller, call, answers, step)
        for job, done in self._job_model.reply_model.skips:
            self._on_skip(job, done, step)
        for _, entry in step.entries:
            if isinstance(entry, ScheduleAdvanced):
                self._on_advanced(entry, step)
        for ended in self._job_model.state.finished:
            self._on_ended(ended, step.now_ms)
        for schedule in self._schedules.values():
            if schedule.running not in self._job_model.state.jobs:  # The run was withdrawn, because its task is gone.
                schedule.running = NO_JOB
        self._check_waiters(step)
        self._compare(step)

    def next_occurrences(self) -> list[tuple[str, JobId]]:
        """Return the task name and the job id of the next job of each periodic task, as job lists show them."""
        return [(schedule.task, occurrence_id(schedule.task, schedule.number + 1)) for schedule in self._waiting()]

    def _waiting(self) -> Iterator[ModelSchedule]:
        for schedule in self._schedules.values():
            if not schedule.stopped and schedule.running == NO_JOB and self._spec(schedule.task) is not None:
                yield schedule

    def _spec(self, task: str) -> TaskSpec | None:
        """Return the task's definition, or None if the task is undefined or not periodic."""
        spec = self._job_model.specs.get(task)
        return spec if spec is not None and spec.frequency_ms else None

    def _on_define(self, now_ms: int) -> None:
        for spec in self._job_model.specs.values():
            schedule = self._schedules.get(spec.name)
            if not spec.frequency_ms:
                continue
            if schedule is None:
                due_ms = now_ms if spec.run_on_start else _due_after(now_ms, spec.frequency_ms)
                number = now_ms // spec.frequency_ms
                self._schedules[spec.name] = ModelSchedule(
                    spec.name, spec.frequency_ms, spec.fixed_rate, number, due_ms
                )
            elif not schedule.stopped and (schedule.frequency_ms, schedule.fixed_rate) != (
                spec.frequency_ms,
                spec.fixed_rate,
            ):
                if schedule.running == NO_JOB:
                    schedule.due_ms += spec.frequency_ms - schedule.frequency_ms
                if spec.frequency_ms < schedule.frequency_ms:
                    schedule.due_ms = min(schedule.due_ms, _due_after(now_ms, spec.frequency_ms))
                schedule.frequency_ms, schedule.fixed_rate = spec.frequency_ms, spec.fixed_rate
                self._coverage["period changed"] += 1

    def _on_call(
        self, caller: Caller, call: Call | AbandonRequest, answers: dict[Caller, list[Answer]], step: TraceStep
    ) -> None:
        if not isinstance(call, (StopTask, StartTask, Enqueue)):
            return
        spec = self._job_model.specs.get(call.task)
        replies = answers.get(caller)
        answer = replies.pop(0) if replies else None
        schedule = self._schedules.get(call.task)
        stopped = schedule is None or schedule.stopped
        if isinstance(call, Enqueue):
            if spec is None or not spec.frequency_ms or isinstance(answer, Refused):
                if isinstance(answer, Refused) and answer.reason is Refusal.ALREADY_QUEUED and stopped:
                    raise InvariantViolation(
                        "P7: a call to start a stopped periodic task was refused as a duplicate", call.task
                    )
            elif not stopped:
                raise InvariantViolation("P4: a task with an active schedule was scheduled again", call.task)
            else:
                schedule = self._start(spec, call.delay_ms, step.now_ms)
                if answer != Accepted([occurrence_id(call.task, schedule.number + 1)]):
                    raise InvariantViolation(
                        f"P7: starting a schedule got the wrong reply {format_value(answer)}", call.task
                    )
            return
        if spec is None:
            is_valid = isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_TASK
        elif not spec.frequency_ms:
            is_valid = isinstance(answer, Refused) and answer.reason is Refusal.NOT_PERIODIC
        else:
            is_valid = answer == ActionResult(stopped is isinstance(call, StartTask))
        if not is_valid:
            raise InvariantViolation(f"P7: {format_value(call)} got the wrong reply {format_value(answer)}", call.task)
        if answer != ActionResult(True) or spec is None:
            return
        if isinstance(call, StartTask):
            self._start(spec, 0, step.now_ms)
        elif schedule is not None:
            self._stop(schedule)
            self._coverage["task stopped"] += 1
            self._coverage["task stopped while it ran"] += schedule.running != NO_JOB

    def _start(self, spec: TaskSpec, delay_ms: int, now_ms: int) -> ModelSchedule:
        """Start or resume the schedule of a periodic task in the model, and return the schedule."""
        self._coverage["task started"] += 1
        due_ms = _due_after(now_ms, delay_ms or spec.frequency_ms)
        old = self._schedules.get(spec.name)
        # A job of this task that is still running may delay the next job.
        running = old.running if old is not None else NO_JOB
        number = now_ms // spec.frequency_ms
        if old is not None:
            number = old.number if running != NO_JOB else max(number, old.number)
        schedule = ModelSchedule(spec.name, spec.frequency_ms, spec.fixed_rate, number, due_ms, running)
        self._schedules[spec.name] = schedule
        return schedule

    def _on_skip(self, job: JobId, done: bool, step: TraceStep) -> None:
        """Check the reply to a cancel call for a job that does not exist.

        The call must succeed if the id belongs to the next job of a periodic task, and must fail for any other id.
        """
        planned = [schedule for schedule in self._waiting() if occurrence_id(schedule.task, schedule.number + 1) == job]
        if bool(planned) is not done:
            raise InvariantViolation(
                f"P7: a cancel call for an unknown job or a future periodic job wrongly returned {done}", job
            )
        for schedule in planned:
            self._cancelled.append(job)
            schedule.number += 1
            schedule.due_ms = max(schedule.due_ms, step.now_ms) + schedule.frequency_ms
            self._coverage["occurrence cancelled"] += 1

    def _on_advanced(self, entry: ScheduleAdvanced, step: TraceStep) -> None:
        task, now_ms = entry.header.task, step.now_ms
        schedule, spec = self._schedules.get(task), self._spec(task)
        if schedule is None or spec is None:
            raise InvariantViolation(
                "P4: a periodic job was created for a task that is undefined or not periodic", task
            )
        if schedule.stopped:
            raise InvariantViolation("P4: a periodic job was created for a stopped task", task)
        if schedule.running != NO_JOB:
            raise InvariantViolation("P4: a periodic job was created while the previous one was running", task)
        if entry.number <= schedule.number or entry.job != occurrence_id(task, entry.number):
            raise InvariantViolation(
                f"P4: periodic job {entry.number} was created out of order, after job {schedule.number}", task
            )
        if now_ms < schedule.due_ms:
            raise InvariantViolation(f"P4: a periodic job was created {schedule.due_ms - now_ms} ms early", task)
        if self._job_model.reply_model.is_leaving:
            raise InvariantViolation("a periodic job was created while the node was shutting down", task)
        self._coverage["occurrence"] += 1
        self._coverage["occurrence overdue by periods"] += now_ms - schedule.due_ms > 2 * schedule.frequency_ms
        schedule.number = entry.number
        if spec.scope == "any":
            schedule.running = entry.job
        elif schedule.fixed_rate:
            schedule.due_ms = _next_fixed_rate_time(schedule, now_ms)
        else:
            schedule.due_ms = _due_after(now_ms, schedule.frequency_ms)

    def _on_ended(self, job: ModelJob, now_ms: int) -> None:
        schedule = self._schedules.get(job.task)
        if schedule is None:
            return
        if schedule.running == job.job:
            schedule.running = NO_JOB
            if schedule.fixed_rate:
                self._coverage["occurrence overran its period"] += now_ms >= schedule.due_ms + schedule.frequency_ms
                schedule.due_ms = _next_fixed_rate_time(schedule, now_ms)
            else:
                schedule.due_ms = max(schedule.due_ms, _due_after(now_ms, schedule.frequency_ms))
        spec = self._job_model.specs.get(job.task)
        assert job.outcome is not None
        has_failed = job.outcome.status in _FAILURE_STATUSES and job.number > 0 and not job.revived
        if has_failed and spec is not None and not spec.reenqueue_on_error and not schedule.stopped:
            self._stop(schedule)
            self._coverage["task stopped by an error"] += 1

    def _check_waiters(self, step: TraceStep) -> None:
        """Check that cancelling the next job of a periodic task notifies the callers that wait for that job."""
        for job in self._cancelled:
            if self._job_model.state.is_awaited(job):
                raise InvariantViolation("P7: a caller is still waiting for a periodic job that was cancelled", job)
        for job, answer in self._job_model.reply_model.occurrence_answers:
            # The next run of a task that is removed or no longer periodic is not cancelled, because it may return.
            is_gone = step.method == "define" and any(
                self._spec(schedule.task) is None and job == occurrence_id(schedule.task, schedule.number + 1)
                for schedule in self._schedules.values()
            )
            if is_gone and isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_JOB:
                continue
            if job not in self._cancelled or answer != JobResult(job, Outcome(Status.CANCELLED)):
                raise InvariantViolation(
                    f"P7: a call that waits for a future periodic job got the wrong reply {format_value(answer)}", job
                )

    def _stop(self, schedule: ModelSchedule) -> None:
        schedule.stopped = True
        self._cancelled.append(occurrence_id(schedule.task, schedule.number + 1))

    def _compare(self, step: TraceStep) -> None:
        """Check that the engine's schedules equal the model's, and that no schedule is overdue after a timer tick."""
        delayed = self._engine.status.shards.delayed
        schedules = delayed.shard.schedules if delayed is not None else {}
        if schedules.keys() != self._schedules.keys():
            raise InvariantViolation(f"P4: schedules exist for {list(schedules)}, expected {list(self._schedules)}")
        for schedule in self._schedules.values():
            actual = schedules[schedule.task]
            expected = (schedule.number, schedule.running, schedule.stopped)
            period_matches = schedule.stopped or (schedule.frequency_ms, schedule.fixed_rate) == (
                actual.frequency_ms,
                actual.fixed_rate,
            )
            if not period_matches or expected != (actual.number, actual.running, actual.stopped):
                raise InvariantViolation(
                    f"P4: the schedule is {format_value(actual)}, expected {format_value(schedule)}", schedule.task
                )
        overdue_ms = step.now_ms if step.method == "tick" and not self._job_model.reply_model.is_leaving else 0
        for schedule in self._waiting():
            if schedule.due_ms != schedules[schedule.task].due_at_ms:
                raise InvariantViolation(
                    f"P4: a schedule is due at {schedules[schedule.task].due_at_ms}, expected {schedule.due_ms}",
                    schedule.task,
                )
            if schedule.due_ms <= overdue_ms:
                raise InvariantViolation("P4: a periodic task is overdue, but its job was not created", schedule.task)


def _due_after(now_ms: int, duration_ms: int) -> int:
    """Return the time at which a delay of `duration_ms` that starts at `now_ms` is certain to have passed."""
    # Add 1 ms, because `now_ms` has been rounded down.
    return now_ms + duration_ms + 1


def _next_fixed_rate_time(schedule: ModelSchedule, now_ms: int) -> int:
    """Return the first time after `now_ms` that is a whole number of periods after the schedule's due time."""
    due_ms = schedule.due_ms
    while due_ms <= now_ms:
        due_ms += schedule.frequency_ms
    return due_ms
