"""Values that describe the steps of a workflow and the dependencies between them."""

from __future__ import annotations

from ..lazy_dataclass import dataclass
from .ids import JobId

WORKFLOW_TASK = "runFlow"
"""The name of the built-in task whose jobs represent whole workflows.

Each workflow has one job of this task. That job finishes when none of the workflow's steps can run any more.
"""

FAR_FUTURE_MS = 1 << 47
"""A practically infinite delay, which keeps a workflow step stored without letting it run.

A step gets this delay while it waits for other steps. A step also gets this delay after it has succeeded, because later
steps need its result.
"""


@dataclass(frozen=True, slots=True)
class StepInput:
    """An argument of a workflow step whose value is the result of other steps.

    Attributes:
        name: The name of the parameter.
        steps: The numbers of the steps that produce the value.
        is_list: The value is the list of those steps' results, not a single result.
    """

    name: str
    steps: tuple[int, ...]
    is_list: bool = False


@dataclass(frozen=True, slots=True)
class StepSpec:
    """The position of a job in a workflow, and its dependencies on other steps.

    Attributes:
        flow: The id of the job that represents the whole workflow. That job is step 0, and receives the workflow's
            result.
        number: The position of the step. A step can depend only on steps with lower numbers.
        needs: The numbers of the steps that must finish before this step starts.
        inputs: The arguments that receive the results of the steps in `needs`.
        each: If the step runs once for each item of a list, the name of the parameter that receives the item; otherwise
            empty.
        is_element: Whether this job processes one item of that list.
        always: Whether the step runs even if a step in `needs` has failed. The result of the failed step is then passed
            as None.
        retries: Overrides the task's `retries` option, unless None.
        delay_ms: How long the step waits after its dependencies have finished.
    """

    flow: JobId
    number: int
    needs: tuple[int, ...] = ()
    inputs: tuple[StepInput, ...] = ()
    each: str = ""
    is_element: bool = False
    always: bool = False
    retries: int | None = None
    delay_ms: int = 0
