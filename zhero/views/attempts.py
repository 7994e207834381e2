"""Public snapshots of the parts of a job: its attempts, and its position in a workflow."""

from __future__ import annotations

from datetime import datetime

from ..core.lazy_dataclass import dataclass
from ..core.schema.workflows import StepSpec


@dataclass(frozen=True, slots=True)
class AttemptView:
    """One finished run of a job.

    Attributes:
        number: The number of the attempt, starting at 1.
        node: The name of the node that ran the attempt.
        started_at: The start time, on the clock of that node.
        ended_at: The end time, on the clock of that node.
        duration_ms: The run time.
        status: The outcome, such as "succeeded", "failed" or "timed_out".
        error: The error type and message, or None.
        traceback: The traceback of that error, or None.
        log: The last lines that the job logged during the attempt.
    """

    number: int
    node: str | None
    started_at: datetime | None
    ended_at: datetime | None
    duration_ms: float | None
    status: str
    error: str | None = None
    traceback: str | None = None
    log: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StepView:
    """The position of a job in a workflow.

    Attributes:
        number: The number of the step. The job that represents the whole workflow has the number 0.
        needs: The numbers of the steps that must finish first.
        each: If the step runs once for each item of a list, the name of the parameter that receives the item.
        is_element: Whether the job processes one item of that list.
        is_cleanup: Whether the step also runs if other steps have failed.
    """

    number: int
    needs: tuple[int, ...] = ()
    each: str = ""
    is_element: bool = False
    is_cleanup: bool = False


def to_step_view(step: StepSpec) -> StepView:
    """Create a `StepView` from the engine's description of a step."""
    return StepView(step.number, step.needs, step.each, step.is_element, step.is_cleanup)
