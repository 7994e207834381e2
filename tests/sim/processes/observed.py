"""The state of one process as seen from the calls into its engine: its tasks, capacity and shutdown progress.

The simulation and the cluster checkers use this state. A single node's `JobModel` tracks similar values separately,
because it needs to update them in the middle of a step.
"""

from collections import Counter

from zhero._model.schema.effects import Emit
from zhero._model.schema.events import MembershipConfirmed, ProcessPaused
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Leave, LeaveResult
from zhero._model.schema.values import TaskSpec

from ..trace import TraceStep


class ObservedState:
    """The observed state of one process. Timestamps are microseconds since the simulation started.

    Attributes:
        specs: The node's task definitions, by name.
        changed_at_us: The last time that the definitions changed, or that the capacity changed to or from zero.
        capacity: The number of jobs that the executor accepts.
        is_leaving: Whether the node was asked to shut down.
        leaving_since_us: The time of the first such request.
        has_left: Whether the node has reported that its shutdown is complete.
        left_at_us: The time of that report.
        abandoned_count: The number of jobs that the node could not hand off.
        missed_deadline: Whether the shutdown timed out. Replicas that the node held may then have been lost.
        reported_at_us: When the engine last received the result of each job. A blocked event loop delays that.
        is_unconfirmed: Whether the node has paused starting jobs until its peers confirm that it is still a member.
    """

    def __init__(self, coverage: Counter[str]) -> None:
        self.specs: dict[str, TaskSpec] = {}
        self.changed_at_us = 0
        self.capacity = 0
        self.is_leaving = False
        self.leaving_since_us = 0
        self.has_left = False
        self.left_at_us = 0
        self.abandoned_count = 0
        self.missed_deadline = False
        self.reported_at_us: dict[JobId, int] = {}
        self.is_unconfirmed = False
        self._leave_deadline_us = 0
        self._coverage = coverage

    def after_step(self, step: TraceStep) -> None:
        """Update the observed state from one call into the engine and its effects."""
        if step.method == "define":
            self.specs = {spec.name: spec for spec in step.argument}
            self.changed_at_us = step.at_us
        elif step.method == "capacity":
            if bool(step.argument) is not bool(self.capacity):
                self.changed_at_us = step.at_us
            self.capacity = step.argument
        elif step.method == "finished":
            self.reported_at_us.update((report.job, step.at_us) for report in step.argument)
        for _, call in step.calls:
            if isinstance(call, Leave):
                self.leaving_since_us = self.leaving_since_us or step.at_us
                # Use a slightly earlier deadline, because the node measures the time on its own clock.
                self.is_leaving, self._leave_deadline_us = True, step.at_us + 980 * call.within_ms - 1000
        for effect in step.effects:
            if isinstance(effect, Emit) and isinstance(effect.event, (ProcessPaused, MembershipConfirmed)):
                self.is_unconfirmed = isinstance(effect.event, ProcessPaused)
        if self.is_leaving and not self.has_left:
            answers = [
                answer for replies in step.answers().values() for answer in replies if isinstance(answer, LeaveResult)
            ]
            if answers:
                self.has_left, self.left_at_us, self.abandoned_count = True, step.at_us, answers[0].lost
                self.missed_deadline = step.at_us >= self._leave_deadline_us
                self._coverage["left"] += 1
