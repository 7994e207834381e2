"""Checks that no job expires early, and that no job starts for the first time after its deadline (guarantee P3).

The deadline travels to a worker as a duration. The time that the assignment spends in the network, or in the inbox of
a stalled worker, therefore does not count. The time that the job waits in the executor counts.
"""

from collections import Counter
from collections.abc import Iterable

from zhero._model.schema.effects import Start
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import JOB_EXPIRED, Run, TaskSpec

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..scenario import Scenario
from ..trace import InvariantViolation, TraceStep
from .fault_history import FaultHistory
from .job_history import JobHistory, ObservedEnqueue

_ROUNDING_US = 3_000
_MOVE_US = 1_000_000
"""How much later a deadline may be after a move: a new primary mistakes network delay for a clock offset."""


class ExpiryChecker:
    """A checker that verifies the option `expires`."""

    def __init__(
        self, specs: Iterable[TaskSpec], fault_history: FaultHistory, scenario: Scenario, coverage: Counter[str]
    ) -> None:
        self._expires_ms = {spec.name: spec.expires_ms for spec in specs}
        self._fault_history = fault_history
        self._drift_ppm = scenario.drift_ppm
        self._coverage = coverage
        self._submitted_us: dict[tuple[JobId, SimNode], int] = {}

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record when the executor receives the jobs that can expire."""
        for effect in step.effects:
            for run in effect.runs if isinstance(effect, Start) else ():
                self._submitted_us[run.job, node] = step.at_us

    def on_job_finished(self, history: JobHistory) -> None:
        """Check that a job that has expired has a deadline, and that the deadline has passed.

        Raises:
            InvariantViolation: The job has expired too early.
        """
        finish = history.finishes[-1]
        if finish.event.failure is None or finish.event.failure.kind != JOB_EXPIRED:
            return
        deadlines_us = [
            enqueue.at_us + span_us for enqueue in history.enqueues if (span_us := self._span_us(history, enqueue))
        ]
        if not deadlines_us:
            raise InvariantViolation("P3: a job without a deadline has expired", history.job)
        early_us = min(deadlines_us) - finish.at_us
        if early_us > self._drift_us(history, finish.at_us):
            raise InvariantViolation(f"P3: a job expired {early_us // 1000} ms early", history.job)
        self._coverage["retry expired" if history.runs else "job expired"] += 1

    def on_run_start(self, history: JobHistory, run: Run, node: SimNode, at_us: int) -> None:
        """Check that the first attempt of a job starts by its deadline.

        Raises:
            InvariantViolation: The job should have expired.
        """
        # A workflow step is due only when the steps before it have finished.
        if run.attempt > 1 or history.flow or len(history.enqueues) != 1 or not history.accepted_us:
            return
        span_us = self._span_us(history, history.enqueues[0])
        if not span_us or history.scope == "all":
            return
        waited_us = at_us - self._submitted_us[run.job, node]
        # A stalled worker can start its attempt after the job has been assigned again.
        assigned_us = history.assigned_to_us.get(node.incarnation.node, history.assigned_us)
        late_us = assigned_us + waited_us - history.accepted_us - span_us
        self._coverage["job started by its deadline"] += late_us <= 0
        if late_us <= self._drift_us(history, at_us) + history.moved_count * _MOVE_US:
            return
        exemption = self._fault_history.find_any_fault(history.enqueues[0].at_us) if history.moved_count else ""
        if not exemption:
            raise InvariantViolation(f"P3: a job started {late_us // 1000} ms after its deadline", run.job)
        count_exemption(self._coverage, "P3: a job started after its deadline", exemption)

    def _span_us(self, history: JobHistory, enqueue: ObservedEnqueue) -> int:
        """Return the time from an enqueue call to the deadline of its job, or 0 if the job does not expire."""
        expires_ms = enqueue.call.expires_ms or self._expires_ms[history.task]
        return 1000 * (enqueue.call.delay_ms + expires_ms) if expires_ms else 0

    def _drift_us(self, history: JobHistory, at_us: int) -> int:
        """Return the largest error that the drift of the clocks can have caused by `at_us`."""
        # Each new primary converts timestamps to its own clock, using an offset that may be out of date.
        elapsed_us = at_us - history.enqueues[0].at_us + 2 * history.moved_count * at_us
        return _ROUNDING_US + 2 * self._drift_ppm * elapsed_us // 1_000_000
