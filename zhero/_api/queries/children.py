"""The state of a job's children. The parent's step record shows only what its last run has seen of them."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from itertools import batched
from typing import get_args

from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.requests import JobList, ListJobs
from zhero._model.views.durable_steps import DurableStepView, StepOutcome
from zhero._model.views.models import JobView, stage_of_info
from zhero._model.views.stages import JobStage
from zhero._runtime.channel import Channel
from zhero._runtime.history.queries import last_endings

CHILDREN_PER_QUERY_COUNT = 1_000
_STAGES = (*get_args(JobStage), "unknown")
_OUTCOME_BY_FINAL_STAGE: dict[str, StepOutcome] = {
    "succeeded": "succeeded",
    "cancelled": "cancelled",
    "failed": "failed",
    "expired": "failed",
    "skipped": "failed",
}


async def with_children(channel: Channel, parent: JobId, view: JobView) -> JobView:
    """Return the view of a job with `children`, and with calls that agree with those counts."""
    calls = child_calls(view.steps)
    if not calls:
        return view
    stages = {job: "succeeded" for job, step in calls.items() if step.outcome == "succeeded"}
    silent = {*view.silent}
    for children in batched([job for job in calls if job not in stages], CHILDREN_PER_QUERY_COUNT, strict=False):
        # zhero 0.5.0 ignores `children`, and finds no workflow with the parent's id, so it lists nothing.
        listed = await channel.request(ListJobs(flow=parent, children=children), JobList)
        silent.update(listed.unreachable)
        stages |= {info.job: stage_of_info(info) for info in listed.jobs}
        if forgotten := [job for job in children if job not in stages]:  # Their results have expired.
            endings, silent_histories = await last_endings(channel.ask, forgotten)
            silent.update(silent_histories)
            stages |= {job: ending.stage for job, ending in endings.items()}
    updated: dict[int, DurableStepView] = {}
    counts = Counter[str]()
    for job, step in calls.items():
        if job in stages:
            updated[step.number] = _with_outcome(step, _OUTCOME_BY_FINAL_STAGE.get(stages[job], "waiting"))
        # If nothing is known of a child any more, the end that the parent has saved still holds.
        counts[stages.get(job) or _OUTCOME_BY_FINAL_STAGE.get(step.outcome, "unknown")] += 1
    has_all_calls = view.steps[-1].number == len(view.steps)  # The history keeps only some of many calls.
    return replace(
        view,
        steps=tuple(updated.get(step.number, step) for step in view.steps),
        children={stage: counts[stage] for stage in _STAGES if stage in counts and has_all_calls},
        silent=tuple(sorted(silent)),
    )


def child_calls(steps: Iterable[DurableStepView]) -> dict[JobId, DurableStepView]:
    """Return the calls that have invoked a child, by the internal id of that child."""
    return {keyed_id(step.name, step.child_id): step for step in steps if step.child_id}


def _with_outcome(step: DurableStepView, outcome: StepOutcome) -> DurableStepView:
    if outcome == step.outcome:
        return step
    # What the parent has saved belongs to an earlier end of the child.
    return replace(step, outcome=outcome, error=None, error_message=None, ended_at=None, size_bytes=0)
