"""Values that describe the steps of a workflow and the dependencies between them."""

from __future__ import annotations

from typing import Literal

from zhero._system.lazy_dataclass import dataclass

from .ids import JobId

NEVER_MS = 1 << 47
"""The value of `due_at_ms` for a job that has no due time, because it waits for other steps of its workflow.

A log entry with this value moves the job to the state WAITING.
"""

PROVISIONAL = ("zhero-provisional", "1")
"""The carried header of a cleanup step whose arguments reflect a failure, and whose result an ordinary step needs.

Only other cleanup steps receive the result of such a run. The step runs again when a retry has removed the failure.
"""

InputKind = Literal["result", "partial", "failures"]


def is_never(due_at_ms: int) -> bool:
    """Return whether `due_at_ms` is `NEVER_MS`, possibly after a conversion to the clock of another primary."""
    return due_at_ms >= NEVER_MS // 2


@dataclass(frozen=True, slots=True)
class StepInput:
    """An argument of a workflow step that gets its value when the step starts.

    Attributes:
        name: The name of the parameter.
        steps: The numbers of the steps that produce the value.
        is_list: The value is the list of those steps' results, not a single result.
        kind: "result" for the results of `steps`, with None for a step that has not succeeded. "partial" differs for a
            mapped step that has not succeeded: the value is the list of its elements' results, with None for each
            missing one. "failures" for the list of the workflow's failed jobs.
        needs_value: Whether the parameter does not accept None, so that the step is skipped if its source was.
        needs_items: Likewise for the items of a list of results. A mapped step skips only the job of such an item.
    """

    name: str
    steps: tuple[int, ...]
    is_list: bool = False
    kind: InputKind = "result"
    needs_value: bool = False
    needs_items: bool = False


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
        is_cleanup: Whether the step starts only after the other steps have finished, even if they have failed or the
            workflow was cancelled.
        retries: Overrides the task's `retries` option, unless None.
        delay_ms: How long the step waits after its dependencies have finished.
        needs_failure: Whether this cleanup step is skipped unless another step has failed.
        is_result_used: Whether another step or the workflow's result needs the result of this step. None if zhero 0.2.0
            stored the step.
    """

    flow: JobId
    number: int
    needs: tuple[int, ...] = ()
    inputs: tuple[StepInput, ...] = ()
    each: str = ""
    is_element: bool = False
    is_cleanup: bool = False
    retries: int | None = None
    delay_ms: int = 0
    needs_failure: bool = False
    is_result_used: bool | None = None
