"""The state of one process that can be read directly from its steps: tasks, capacity and shutdown progress.

The simulation and the cluster checkers use this state. A single node's `JobModel` tracks similar values separately,
because it needs to update them in the middle of a step.
"""

from __future__ import annotations

from collections import Counter

from ...core.schema.effects import Emit
from ...core.schema.facts import JournalLate, MembershipConfirmed, ProcessPaused
from ...core.schema.requests import Leave, LeaveResult
from ...core.schema.values import TaskSpec
from ..story import Step


class Notes:
    """The observed state of one process. Timestamps are in true microseconds.

    Attributes:
        specs: The node's task definitions, by name.
        changed_at_us: The last time that the definitions changed, or that the capacity changed to or from zero.
        capacity: The number of jobs that the executor is willing to hold.
        is_leaving: Whether the node was asked to shut down.
        has_left: Whether the node has reported that its shutdown is complete.
        left_at_us: The time of that report.
        abandoned_count: The number of jobs that the node could not hand off.
        missed_deadline: Whether the shutdown ran out of time, so that the node's replicas may exist nowhere else.
        is_unconfirmed: Whether the node starts no jobs because its peers may have declared it dead.
        journal_late_since_us: The time since which the journal lacks accepted jobs, or 0 if it is up to date.
    """

    def __init__(self, seen: Counter[str]) -> None:
        self.specs: dict[str, TaskSpec] = {}
        self.changed_us = 0
        self.capacity = 0
        self.leaving = False
        self.left = False
        self.left_us = 0
        self.abandoned = 0
        self.hurried = False
        self.doubtful = False
        self.late_us = 0
        self._leaves_by_us = 0
        self._seen = seen

    def after(self, step: Step) -> None:
        """Update the state from one step."""
        if step.what == "define":
            self.specs = {spec.name: spec for spec in step.given}
            self.changed_us = step.at_us
        elif step.what == "capacity":
            if bool(step.given) is not bool(self.capacity):
                self.changed_us = step.at_us
            self.capacity = step.given
        for _, call in step.calls:
            if isinstance(call, Leave):
                # Use a slightly earlier deadline, because the node measures the time on its own clock.
                self.leaving, self._leaves_by_us = True, step.at_us + 980 * call.within_ms - 1000
        for effect in step.effects:
            if isinstance(effect, Emit) and isinstance(effect.event, (ProcessPaused, MembershipConfirmed)):
                self.doubtful = isinstance(effect.event, ProcessPaused)
            elif isinstance(effect, Emit) and isinstance(effect.event, JournalLate):
                self._seen["journal caught up" if effect.event.is_over else "journal late"] += 1
                self.late_us = 0 if effect.event.is_over else step.at_us
        if self.leaving and not self.left:
            answers = [answer for told in step.answers().values() for answer in told if isinstance(answer, LeaveResult)]
            if answers:
                self.left, self.left_us, self.abandoned = True, step.at_us, answers[0].lost
                self.hurried = step.at_us >= self._leaves_by_us
                self._seen["left"] += 1
