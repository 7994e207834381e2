"""Validation of a new workflow, and the log entries that enqueue it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from ..limits import PRIORITY_MAX, STEPS_MAX_COUNT
from ..schema.definitions import parse_definition
from ..schema.entries import Put
from ..schema.ids import step_id
from ..schema.requests import Enqueue, Refusal, Refused
from ..schema.timestamps import deadline_after
from ..schema.validation import is_valid_step
from ..schema.values import Header, TaskSpec
from ..schema.workflows import FAR_FUTURE_MS, WORKFLOW_TASK, StepInput, StepSpec


def validate_flow(call: Enqueue, specs: Mapping[str, TaskSpec], payload_max_bytes: int) -> Refused | None:
    """Validate the steps of a workflow.

    Return a refusal for the first problem found, or None if the steps are valid.
    """
    if not call.steps or call.task != WORKFLOW_TASK or len(call.jobs) != 1:
        text = f"the task {WORKFLOW_TASK} is reserved for workflows: create a workflow with zhero.Flow"
        return Refused(Refusal.PARAMS_INVALID, text)
    if not 0 <= call.result_step <= len(call.steps):
        text = f"cannot return the result of step {call.result_step}: the workflow has {len(call.steps)} steps"
        return Refused(Refusal.PARAMS_INVALID, text)
    if len(call.steps) > STEPS_MAX_COUNT:
        return Refused(Refusal.TOO_LARGE, f"the workflow has {len(call.steps)} steps; the limit is {STEPS_MAX_COUNT}")
    for number, new_step in enumerate(call.steps, 1):
        spec, step = specs.get(new_step.task), new_step.step
        if spec is None:
            return Refused(Refusal.UNKNOWN_TASK, new_step.task)
        if spec.is_periodic or spec.scope == "all" or new_step.task == WORKFLOW_TASK:
            reason = "is periodic" if spec.is_periodic else "has no single result"
            return Refused(Refusal.PARAMS_INVALID, f"{new_step.task} cannot be a workflow step: it {reason}")
        if (
            step.number != number
            or step.is_element
            or not is_valid_step(step)
            or abs(new_step.priority or 0) > PRIORITY_MAX
        ):
            return Refused(
                Refusal.PARAMS_INVALID, f"step {number} ({new_step.task}) has invalid dependencies or options"
            )
        if len(new_step.params) > payload_max_bytes:
            text = (
                f"the arguments of {new_step.task} are {len(new_step.params)} bytes; the limit is {payload_max_bytes}"
            )
            return Refused(Refusal.TOO_LARGE, text)
    return None


def total_params_bytes(call: Enqueue) -> int:
    """Return the total size of the encoded arguments of the call's jobs and steps, in bytes."""
    return sum([len(params) for _, params in call.jobs]) + sum([len(item.params) for item in call.steps])


def flow_entries(call: Enqueue, header_of: Callable[[Enqueue], Header], now_ms: int) -> Iterator[Put]:
    """Yield the log entries that enqueue a workflow as one atomic batch.

    The first entry adds the job that represents the whole workflow. Each further entry adds one step.
    """
    ((flow, params),) = call.jobs
    last = len(call.steps)
    root = StepSpec(flow, 0, tuple(range(1, last + 1)), (StepInput("result", (call.result_step or last,)),))
    yield Put(
        replace(header_of(call), step=root), [(flow, params)], now_ms, now_ms + FAR_FUTURE_MS, call.keyed, more=True
    )
    for new_step in call.steps:
        step = replace(new_step.step, flow=flow)
        job = step_id(flow, step.number)
        definition = parse_definition(new_step.definition)
        # Arguments that come from other steps are not in `params` yet, but the job will have them.
        results = tuple([item.name for item in step.inputs if item.name in definition.optional])
        definition = definition._replace(required=definition.required + results)
        header = header_of(
            Enqueue(
                *(new_step.task, [(job, new_step.params)], new_step.priority, new_step.announce),
                function=new_step.function,
                carried=call.carried,
                definition=definition.text if new_step.definition else "",
            )
        )
        # A step without dependencies can start at once. Any other step gets a practically infinite delay, which is
        # ended when its dependencies have finished. The job for the whole workflow waits in the same way.
        due_at_ms = (
            now_ms + FAR_FUTURE_MS if step.needs else deadline_after(now_ms, step.delay_ms) if step.delay_ms else 0
        )
        header = replace(header, step=step, limits=() if step.each else header.limits)
        yield Put(header, [(job, new_step.params)], now_ms, due_at_ms, header.once, more=step.number < last)
