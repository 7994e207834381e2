"""Validation of a new workflow, and the log entries that enqueue it."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from zhero._model.rules.tags import check_carried_tags
from zhero._model.rules.validation import is_valid_step
from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.entries import Put
from zhero._model.schema.idempotency import salt_of, salted
from zhero._model.schema.ids import step_id
from zhero._model.schema.limits import CARRIED_MAX_BYTES, DURATION_MAX_MS, PRIORITY_MAX, STEPS_MAX_COUNT
from zhero._model.schema.payloads import CarriedHeaders, carried_size
from zhero._model.schema.requests import Enqueue, NewStep, Refusal, Refused
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import Header, TaskSpec
from zhero._model.schema.workflows import NEVER_MS, PROVISIONAL, StepInput, StepSpec

from .headers import check_job_options


def validate_flow(call: Enqueue, specs: Mapping[str, TaskSpec], payload_max_bytes: int) -> Refused | None:
    """Validate the steps of a workflow.

    Return a refusal for the first problem found, or None if the steps are valid.
    """
    if (refused := _check_workflow(call)) is not None:
        return refused
    # Such a step is skipped if the workflow succeeds, so neither the workflow nor an ordinary step can wait for it.
    skippable = {item.step.number for item in call.steps if item.step.needs_failure}
    if _result_step(call) in skippable:
        return Refused(Refusal.PARAMS_INVALID, 'a workflow needs at least one step without run_on="failed"')
    for number, new_step in enumerate(call.steps, 1):
        spec = specs.get(new_step.task)
        if spec is None:
            return Refused(Refusal.UNKNOWN_TASK, new_step.task)
        if problem := _check_step(number, new_step, spec, skippable):
            return Refused(Refusal.PARAMS_INVALID, problem)
        if (refused := _check_step_data(call, new_step, spec, payload_max_bytes)) is not None:
            return refused
    return None


def _check_workflow(call: Enqueue) -> Refused | None:
    """Check the properties of the workflow as a whole."""
    if not call.steps or call.task != WORKFLOW_TASK or len(call.jobs) != 1:
        text = f"the task {WORKFLOW_TASK} is reserved for workflows: create a workflow with zhero.Flow"
        return Refused(Refusal.PARAMS_INVALID, text)
    if not 0 <= call.result_step <= len(call.steps):
        text = f"cannot return the result of step {call.result_step}: the workflow has {len(call.steps)} steps"
        return Refused(Refusal.PARAMS_INVALID, text)
    if len(call.steps) > STEPS_MAX_COUNT:
        return Refused(Refusal.TOO_LARGE, f"the workflow has {len(call.steps)} steps; the limit is {STEPS_MAX_COUNT}")
    if not 0 <= (call.result_ttl_ms or 0) <= DURATION_MAX_MS:
        return Refused(Refusal.PARAMS_INVALID, "the result_ttl of the workflow is out of range")
    return None


def _check_step(number: int, new_step: NewStep, spec: TaskSpec, skippable: set[int]) -> str | None:
    """Return what is wrong with the task, the dependencies or the options of a step, or None."""
    task, step = new_step.task, new_step.step
    if spec.is_periodic:
        return f"{task} cannot be a workflow step: it is periodic"
    if spec.scope == "all" or task == WORKFLOW_TASK:
        return f"{task} cannot be a workflow step: it has no single result"
    is_well_formed = step.number == number and not step.is_element and is_valid_step(step)
    if not is_well_formed or abs(new_step.priority or 0) > PRIORITY_MAX:
        return f"step {number} ({task}) has invalid dependencies or options"
    if not (step.is_cleanup or skippable.isdisjoint(step.needs)):
        return f'{task} depends on a step with run_on="failed", so it needs run_on="failed" or "ended" too'
    if problem := check_job_options(new_step, spec):
        return f"step {number} ({task}): {problem}"
    return None


def _check_step_data(call: Enqueue, new_step: NewStep, spec: TaskSpec, payload_max_bytes: int) -> Refused | None:
    """Check the headers and the arguments of a step."""
    if carried_size((*call.carried, *new_step.carried, PROVISIONAL)) > CARRIED_MAX_BYTES and new_step.carried:
        return Refused(Refusal.TOO_LARGE, f"the headers of {new_step.task} exceed {CARRIED_MAX_BYTES} bytes")
    if problem := check_carried_tags(_carried_of(call, new_step)):
        return Refused(Refusal.PARAMS_INVALID, f"the tags of {new_step.task}: {problem}")
    if (option := _ambiguous_option(new_step, spec)) is not None:
        text = (
            f"{option} is both an option of the step and a parameter of the task {new_step.task}: use "
            f"flow.add_step, and pass the task's {option} in the dict of arguments"
        )
        return Refused(Refusal.PARAMS_INVALID, text)
    if len(new_step.params) > payload_max_bytes:
        text = f"the arguments of {new_step.task} are {len(new_step.params)} bytes; the limit is {payload_max_bytes}"
        return Refused(Refusal.TOO_LARGE, text)
    return None


def _carried_of(call: Enqueue, new_step: NewStep) -> CarriedHeaders:
    """Return the headers of a step, which override those of its workflow."""
    return tuple({**dict(call.carried), **dict(new_step.carried)}.items())


def _result_step(call: Enqueue) -> int:
    return call.result_step or len(call.steps)


def _ambiguous_option(new_step: NewStep, spec: TaskSpec) -> str | None:
    """Return the name of an option of the step that the caller may have meant as an argument of the task, or None."""
    if new_step.definition:
        return None  # The caller has the task's function, and has checked its parameters.
    step, definition = new_step.step, parse_definition(spec.definition)
    given = {*definition.called_with(new_step.params).required, *[item.name for item in step.inputs]}
    options = {"retries": step.retries is not None, "run_on": step.is_cleanup}
    return next((name for name in definition.optional if options.get(name) and name not in given), None)


def total_params_bytes(call: Enqueue) -> int:
    """Return the total size of the encoded arguments of the call's jobs and steps, in bytes."""
    return sum([len(params) for _, params in call.jobs]) + sum([len(item.params) for item in call.steps])


def has_at_most_once_job(call: Enqueue, specs: Mapping[str, TaskSpec]) -> bool:
    """Return whether the call's task, or the task of one of its steps, has at-most-once delivery."""
    return any(task in specs and specs[task].once for task in (call.task, *(item.task for item in call.steps)))


def flow_entries(
    call: Enqueue, specs: Mapping[str, TaskSpec], header_of: Callable[[Enqueue], Header], now_ms: int
) -> Iterator[Put]:
    """Yield the log entries that enqueue a workflow as one atomic batch.

    The first entry adds the job that represents the whole workflow. Each further entry adds one step.
    """
    ((flow, params),) = call.jobs
    result_step = _result_step(call)
    needs = tuple([item.step.number for item in call.steps if not item.step.needs_failure])
    root = replace(header_of(call), step=StepSpec(flow, 0, needs, (StepInput("result", (result_step,)),)))
    result_ttl_ms = call.result_ttl_ms
    if result_ttl_ms is None:
        result_ttl_ms = max(root.result_ttl_ms, specs[call.steps[result_step - 1].task].result_ttl_ms)
    # Only the workflow's id identifies a repeated call, so it must be remembered for as long as an at-most-once step's.
    keyed = call.keyed or call.is_resent or has_at_most_once_job(call, specs)
    yield Put(replace(root, result_ttl_ms=result_ttl_ms), [(flow, params)], now_ms, NEVER_MS, keyed, more=True)
    used = {result_step, *[number for item in call.steps for source in item.step.inputs for number in source.steps]}
    for new_step in call.steps:
        step = replace(new_step.step, flow=flow, is_result_used=new_step.step.number in used)
        job = step_id(flow, step.number)
        definition = parse_definition(new_step.definition)
        # Arguments that come from other steps are not in `params` yet, but the job will have them.
        results = tuple([item.name for item in step.inputs if item.name in definition.optional])
        definition = definition._replace(required=definition.required + results)
        header = header_of(
            Enqueue(
                new_step.task,
                [(job, new_step.params)],
                new_step.priority,
                new_step.announce,
                delay_ms=step.delay_ms,
                function=new_step.function,
                carried=_carried_of(call, new_step),
                queue=new_step.queue,
                expires_ms=new_step.expires_ms,
                definition=definition.text if new_step.definition else "",
            )
        )
        if step.needs or step.is_cleanup or step.inputs:
            due_at_ms = NEVER_MS
        else:
            due_at_ms = deadline_after(now_ms, step.delay_ms) if step.delay_ms else 0
        header = replace(header, step=step, limits=() if step.each else header.limits, call_id=root.call_id)
        header = salted(header, salt_of(root))
        keyed = header.once or call.is_resent
        yield Put(header, [(job, new_step.params)], now_ms, due_at_ms, keyed, more=step.number < len(call.steps))
