"""The single-node model of periodic tasks (P4).

From the task definitions, the calls and the finished occurrences, the model computes whether and when each task's next
occurrence may start. It checks every `ScheduleAdvanced` entry against that, and compares all schedules with the
engine's after each step.

This verifies that occurrence numbers increase, that fixed-delay occurrences keep their distance and never overlap, that
a pause of many periods causes one occurrence, that a stopped task has none, and that no schedule is lost.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from ...core.engine import Engine
from ...core.schema.effects import Caller
from ...core.schema.entries import ScheduleAdvanced
from ...core.schema.requests import (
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
from ...core.schema.values import NO_JOB, JobId, Outcome, Status, TaskSpec, occurrence_id
from ..story import BrokenPromise, Step, text
from .books import Job
from .ledger import Ledger

_BAD_ENDS = (Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED, Status.LOST)


@dataclass(slots=True)
class Expected:
    """The expected schedule of one task. Timestamps are on the engine's clock.

    Attributes:
        number: The number of the last occurrence.
        due_ms: The earliest time of the next occurrence. While a fixed-rate occurrence runs, the time at which that
            occurrence was due.
        running: The unfinished occurrence that the next one waits for.
    """

    task: str
    frequency_ms: int
    fixed_rate: bool
    number: int
    due_ms: int
    running: JobId = NO_JOB
    stopped: bool = False


class Schedules:
    """A model of all schedules on a single node (P4)."""

    def __init__(self, engine: Engine, ledger: Ledger, seen: Counter[str]) -> None:
        self._engine = engine
        self._ledger = ledger
        self._seen = seen
        self._plans: dict[str, Expected] = {}
        self._cancelled: list[JobId] = []  # upcoming occurrences that were cancelled in this step

    def after(self, step: Step) -> None:
        """Apply a step to the model and compare the schedules. Call this after `JobModel.after_step`.

        Raises:
            InvariantViolation: An occurrence is not allowed, or a schedule differs from the model.
        """
        self._cancelled = []
        planned = [job for _, job in self.next_rounds()]
        for job in self._ledger.answers.round_waits:
            if job not in planned:
                raise BrokenPromise("P7: a caller is left waiting for a job that is not live", job)
            self._seen["occurrence awaited"] += 1
        if step.joins or (step.what == "define" and step.joined):
            self._on_define(step.now_ms)
        answers = step.answers()
        for asker, call in step.calls:
            self._on_call(asker, call, answers, step)
        for job, done in self._ledger.answers.skips:
            self._on_skip(job, done, step)
        for _, entry in step.entries:
            if isinstance(entry, ScheduleAdvanced):
                self._on_advanced(entry, step)
        for ended in self._ledger.books.ended:
            self._on_ended(ended, step.now_ms)
        self._check_told()
        self._compare(step)

    def next_rounds(self) -> list[tuple[str, JobId]]:
        """Return the task name and job id of each upcoming occurrence, as job lists show them."""
        return [(plan.task, occurrence_id(plan.task, plan.number + 1)) for plan in self._waiting()]

    def _waiting(self) -> Iterator[Expected]:
        for plan in self._plans.values():
            if not plan.stopped and plan.running == NO_JOB and self._spec(plan.task) is not None:
                yield plan

    def _spec(self, task: str) -> TaskSpec | None:
        """Return the task's definition, or None if the task is undefined or not periodic."""
        spec = self._ledger.specs.get(task)
        return spec if spec is not None and spec.frequency_ms else None

    def _on_define(self, now_ms: int) -> None:
        for spec in self._ledger.specs.values():
            plan = self._plans.get(spec.name)
            if not spec.frequency_ms:
                continue
            if plan is None:
                due_ms = now_ms if spec.run_on_start else _after(now_ms, spec.frequency_ms)
                number = now_ms // spec.frequency_ms
                self._plans[spec.name] = Expected(spec.name, spec.frequency_ms, spec.fixed_rate, number, due_ms)
            elif not plan.stopped and (plan.frequency_ms, plan.fixed_rate) != (spec.frequency_ms, spec.fixed_rate):
                if plan.running == NO_JOB:
                    plan.due_ms += spec.frequency_ms - plan.frequency_ms
                plan.frequency_ms, plan.fixed_rate = spec.frequency_ms, spec.fixed_rate
                self._seen["period changed"] += 1

    def _on_call(
        self, asker: Caller, call: Call | AbandonRequest, answers: dict[Caller, list[Answer]], step: Step
    ) -> None:
        if not isinstance(call, (StopTask, StartTask, Enqueue)):
            return
        spec = self._ledger.specs.get(call.task)
        got = answers.get(asker)
        answer = got.pop(0) if got else None
        plan = self._plans.get(call.task)
        stopped = plan is None or plan.stopped
        if isinstance(call, Enqueue):
            if spec is None or not spec.frequency_ms or isinstance(answer, Refused):
                if isinstance(answer, Refused) and answer.reason is Refusal.ALREADY_QUEUED and stopped:
                    raise BrokenPromise("P7: a stopped task was refused as already scheduled", call.task)
            elif not stopped:
                raise BrokenPromise("P4: a task with an active schedule was scheduled again", call.task)
            else:
                plan = self._start(spec, call.delay_ms, step.now_ms)
                if answer != Accepted([occurrence_id(call.task, plan.number + 1)]):
                    raise BrokenPromise(f"P7: starting a schedule got the wrong reply {text(answer)}", call.task)
            return
        if spec is None:
            right = isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_TASK
        elif not spec.frequency_ms:
            right = isinstance(answer, Refused) and answer.reason is Refusal.NOT_PERIODIC
        else:
            right = answer == ActionResult(stopped is isinstance(call, StartTask))
        if not right:
            raise BrokenPromise(f"P7: {text(call)} got the wrong reply {text(answer)}", call.task)
        if answer != ActionResult(True) or spec is None:
            return
        if isinstance(call, StartTask):
            self._start(spec, 0, step.now_ms)
        elif plan is not None:
            self._stop(plan)
            self._seen["task stopped"] += 1
            self._seen["task stopped while it ran"] += plan.running != NO_JOB

    def _start(self, spec: TaskSpec, delay_ms: int, now_ms: int) -> Expected:
        """Start or resume a task's schedule. An occurrence that is still running may delay the next one."""
        self._seen["task started"] += 1
        due_ms = _after(now_ms, delay_ms or spec.frequency_ms)
        old = self._plans.get(spec.name)
        running = old.running if old is not None else NO_JOB
        number = now_ms // spec.frequency_ms
        if old is not None:
            number = old.number if running != NO_JOB else max(number, old.number)
        plan = Expected(spec.name, spec.frequency_ms, spec.fixed_rate, number, due_ms, running)
        self._plans[spec.name] = plan
        return plan

    def _on_skip(self, job: JobId, done: bool, step: Step) -> None:
        """Handle a cancel call for an id that is either an upcoming occurrence or unknown."""
        planned = [plan for plan in self._waiting() if occurrence_id(plan.task, plan.number + 1) == job]
        if bool(planned) is not done:
            raise BrokenPromise(f"P7: cancelling an unknown id or upcoming occurrence wrongly returned {done}", job)
        for plan in planned:
            self._cancelled.append(job)
            plan.number += 1
            plan.due_ms = max(plan.due_ms, step.now_ms) + plan.frequency_ms
            self._seen["occurrence cancelled"] += 1

    def _on_advanced(self, entry: ScheduleAdvanced, step: Step) -> None:
        task, now_ms = entry.header.task, step.now_ms
        plan, spec = self._plans.get(task), self._spec(task)
        if plan is None or spec is None:
            raise BrokenPromise("P4: an occurrence was created for an undefined or non-periodic task", task)
        if plan.stopped:
            raise BrokenPromise("P4: an occurrence was created for a stopped task", task)
        if plan.running != NO_JOB:
            raise BrokenPromise("P4: an occurrence was created while the previous one was running", task)
        if entry.number <= plan.number or entry.job != occurrence_id(task, entry.number):
            raise BrokenPromise(f"P4: occurrence {entry.number} was created after {plan.number}", task)
        if now_ms < plan.due_ms:
            raise BrokenPromise(f"P4: an occurrence was created {plan.due_ms - now_ms} ms early", task)
        if self._ledger.answers.leaving:
            raise BrokenPromise("an occurrence was created during shutdown", task)
        self._seen["occurrence"] += 1
        self._seen["occurrence overdue by periods"] += now_ms - plan.due_ms > 2 * plan.frequency_ms
        plan.number = entry.number
        if spec.scope == "any":
            plan.running = entry.job
        elif plan.fixed_rate:
            plan.due_ms = _next_point(plan, now_ms)
        else:
            plan.due_ms = _after(now_ms, plan.frequency_ms)

    def _on_ended(self, job: Job, now_ms: int) -> None:
        plan = self._plans.get(job.task)
        if plan is None:
            return
        if plan.running == job.job:
            plan.running = NO_JOB
            if plan.fixed_rate:
                self._seen["occurrence overran its period"] += now_ms >= plan.due_ms + plan.frequency_ms
                plan.due_ms = _next_point(plan, now_ms)
            else:
                plan.due_ms = max(plan.due_ms, _after(now_ms, plan.frequency_ms))
        spec = self._ledger.specs.get(job.task)
        assert job.outcome is not None
        bad = job.outcome.status in _BAD_ENDS and job.number > 0 and not job.revived
        if bad and spec is not None and not spec.reenqueue_on_error and not plan.stopped:
            self._stop(plan)
            self._seen["task stopped by an error"] += 1

    def _check_told(self) -> None:
        """Check that the waiters of a cancelled upcoming occurrence were notified."""
        for job in self._cancelled:
            if self._ledger.books.is_awaited(job):
                raise BrokenPromise("P7: a caller is left waiting for a cancelled occurrence", job)
        for job, answer in self._ledger.answers.round_answers:
            if job not in self._cancelled or answer != JobResult(job, Outcome(Status.CANCELLED)):
                raise BrokenPromise(f"P7: waiting for an upcoming occurrence got the wrong reply {text(answer)}", job)

    def _stop(self, plan: Expected) -> None:
        plan.stopped = True
        self._cancelled.append(occurrence_id(plan.task, plan.number + 1))

    def _compare(self, step: Step) -> None:
        """Check that the engine's schedules equal the model's, and that none is overdue after a tick."""
        delayed = self._engine.shards.delayed
        plans = delayed.shard.schedules if delayed is not None else {}
        if plans.keys() != self._plans.keys():
            raise BrokenPromise(f"P4: schedules exist for {list(plans)}, expected {list(self._plans)}")
        for plan in self._plans.values():
            got = plans[plan.task]
            asked = (plan.number, plan.running, plan.stopped)
            period = plan.stopped or (plan.frequency_ms, plan.fixed_rate) == (got.frequency_ms, got.fixed_rate)
            if not period or asked != (got.number, got.running, got.stopped):
                raise BrokenPromise(f"P4: the schedule is {text(got)}, expected {text(plan)}", plan.task)
        overdue_ms = step.now_ms if step.what == "tick" and not self._ledger.answers.leaving else 0
        for plan in self._waiting():
            if plan.due_ms != plans[plan.task].due_at_ms:
                raise BrokenPromise(
                    f"P4: the due time is {plans[plan.task].due_at_ms}, expected {plan.due_ms}", plan.task
                )
            if plan.due_ms <= overdue_ms:
                raise BrokenPromise("P4: an overdue occurrence was not created", plan.task)


def _after(now_ms: int, span_ms: int) -> int:
    """Return the first millisecond at which a duration that starts during `now_ms` has certainly passed."""
    return now_ms + span_ms + 1


def _next_point(plan: Expected, now_ms: int) -> int:
    """Return the first time after `now_ms` on the grid of a fixed-rate schedule."""
    due_ms = plan.due_ms
    while due_ms <= now_ms:
        due_ms += plan.frequency_ms
    return due_ms
