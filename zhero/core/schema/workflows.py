"""Values that describe the steps of a workflow and the dependencies between them."""

from __future__ import annotations

from ..lazy_dataclass import dataclass
from .ids import JobId

WORKFLOW_TASK = "runFlow"
"""The built-in task that represents workflows.

Each workflow is one delayed job of this task. The job finishes when none of the workflow's steps can run any more.
"""

FAR_FUTURE_MS = 1 << 47
"""A practically infinite delay. It keeps a workflow step from running while the step waits for other steps.

A step that has succeeded also gets this delay, so that it stays in the shard with its result.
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
        needs: The steps that must finish before this one starts.
        inputs: The arguments that receive the results of those steps.
        each: For a step that maps over a list, the parameter that receives one element; otherwise empty.
        is_element: This job processes one element of such a list.
        always: The step runs even if a dependency has failed. It then receives None in place of that result.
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
