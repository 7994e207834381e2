"""The state of a job's children. The parent's step record shows only what its last run has seen of them."""

from collections import Counter
from dataclasses import replace
from itertools import batched
from typing import get_args

from ..channel import Channel
from ..core.schema.ids import JobId, keyed_id
from ..core.schema.requests import JobList, ListJobs
from ..views.durable_steps import DurableStepView, StepOutcome
from ..views.models import JobView, stage_of_info
from ..views.stages import JobStage

CHILDREN_PER_LISTING_COUNT = 2_000
_STAGES = (*get_args(JobStage), "unknown")
_OUTCOME_BY_FINAL_STAGE: dict[str, StepOutcome] = {
    "succeeded": "succeeded",
    "cancelled": "cancelled",
    "failed": "failed",
    "expired": "failed",
    "skipped": "failed",
}


async def with_children(channel: Channel, parent: JobId, view: JobView) -> JobView:
    """Return the view of an unfinished or failed job with `children`, and with calls that agree with those counts."""
    calls = {keyed_id(step.name, step.child_id): step for step in view.steps if step.child_id}
    if not calls:
        return view
    # If no member knows a child any more, the end that the parent has saved still holds.
    stages = {job: it.outcome if it.outcome in _OUTCOME_BY_FINAL_STAGE else "unknown" for job, it in calls.items()}
    changeable = [job for job, stage in stages.items() if stage != "succeeded"]
    updated, silent = dict[int, DurableStepView](), {*view.silent}
    for children in batched(changeable, CHILDREN_PER_LISTING_COUNT, strict=False):
        # zhero 0.5.0 ignores `children`, and finds no workflow with the parent's id, so it lists nothing.
        listed = await channel.request(ListJobs(flow=parent, children=children), JobList)
        silent.update(listed.unreachable)
        for info in listed.jobs:
            if (step := calls.get(info.job)) is not None:
                stages[info.job] = stage = stage_of_info(info)
                updated[step.number] = _with_outcome(step, _OUTCOME_BY_FINAL_STAGE.get(stage, "waiting"))
    counts = Counter(stages.values())
    return replace(
        view,
        steps=tuple(updated.get(step.number, step) for step in view.steps),
        children={stage: counts[stage] for stage in _STAGES if stage in counts},
        silent=tuple(sorted(silent)),
    )


def _with_outcome(step: DurableStepView, outcome: StepOutcome) -> DurableStepView:
    if outcome == step.outcome:
        return step
    # What the parent has saved belongs to an earlier end of the child.
    return replace(step, outcome=outcome, error=None, error_message=None, ended_at=None, size_bytes=0)
