"""How a flow comes in: what is wrong with it, and the entries that put it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from ..limits import PRIORITY_MAX, STEPS_MAX_COUNT
from ..schema.definitions import parse_definition
from ..schema.entries import Put
from ..schema.requests import Enqueue, Refusal, Refused
from ..schema.validation import is_valid_step
from ..schema.values import FLOWS, SOMEDAY_MS, Given, Header, Step, TaskSpec, after, step_id


def why_no_flow(call: Enqueue, specs: Mapping[str, TaskSpec], payload_max_bytes: int) -> Refused | None:
    """What is wrong with the steps of a call; None: nothing."""
    if not call.steps or call.task != FLOWS or len(call.jobs) != 1:
        return Refused(Refusal.PARAMS_INVALID, f"{FLOWS} stands for a flow with its steps: make one with zhero.Flow")
    if not 0 <= call.gives <= len(call.steps):
        return Refused(Refusal.PARAMS_INVALID, f"a flow of {len(call.steps)} steps has no result of step {call.gives}")
    if len(call.steps) > STEPS_MAX_COUNT:
        return Refused(Refusal.TOO_LARGE, f"a flow of {len(call.steps)} steps, limit {STEPS_MAX_COUNT}")
    for number, new in enumerate(call.steps, 1):
        spec, step = specs.get(new.task), new.step
        if spec is None:
            return Refused(Refusal.UNKNOWN_TASK, new.task)
        if spec.is_periodic or spec.scope == "all" or new.task == FLOWS:
            what = "runs by itself" if spec.is_periodic else "has no one result"
            return Refused(Refusal.PARAMS_INVALID, f"{new.task} can't be a step of a flow: it {what}")
        if step.number != number or step.element or not is_valid_step(step) or abs(new.priority or 0) > PRIORITY_MAX:
            return Refused(Refusal.PARAMS_INVALID, f"step {number} ({new.task}) can't be like that")
        if len(new.params) > payload_max_bytes:
            text = f"params of {len(new.params)} bytes for {new.task}, limit {payload_max_bytes}"
            return Refused(Refusal.TOO_LARGE, text)
    return None


def size_of_params(call: Enqueue) -> int:
    """Bytes of all params in it."""
    return sum([len(params) for _, params in call.jobs]) + sum([len(it.params) for it in call.steps])


def puts_of_flow(call: Enqueue, header_of: Callable[[Enqueue], Header], now_ms: int) -> Iterator[Put]:
    """One batch: the flow, which waits for all its steps, and these. What needs no other one may begin."""
    ((flow, params),) = call.jobs
    last = len(call.steps)
    whole = Step(flow, 0, tuple(range(1, last + 1)), (Given("result", (call.gives or last,)),))
    yield Put(
        replace(header_of(call), step=whole), [(flow, params)], now_ms, now_ms + SOMEDAY_MS, call.keyed, more=True
    )
    for new in call.steps:
        step = replace(new.step, flow=flow)
        job = step_id(flow, step.number)
        definition = parse_definition(new.definition)
        results = tuple([it.name for it in step.given if it.name in definition.optional])  # not among its params yet
        definition = definition._replace(required=definition.required + results)
        header = header_of(
            Enqueue(
                *(new.task, [(job, new.params)], new.priority, new.announce),
                function=new.function,
                carried=call.carried,
                definition=definition.text if new.definition else "",
            )
        )
        due_at_ms = now_ms + SOMEDAY_MS if step.needs else after(now_ms, step.delay_ms) if step.delay_ms else 0
        header = replace(header, step=step, limits=() if step.each else header.limits)
        yield Put(header, [(job, new.params)], now_ms, due_at_ms, header.once, more=step.number < last)
