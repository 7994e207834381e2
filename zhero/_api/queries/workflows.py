"""The graph of a workflow, combined from the jobs that the cluster still stores and from the history.

The cluster knows the current state of each step, but neither how long a completed step ran nor anything about a
workflow that has ended. The history supplies both.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import field, fields, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, NamedTuple, cast, get_args

from zhero._model.rules.search import stage_of
from zhero._model.schema.ids import JobId, format_job_id, parse_job_id
from zhero._model.schema.requests import JobList, ListJobs
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import JOB_EXPIRED, UNFINISHED_STATES, JobInfo, JobState, Status
from zhero._model.schema.workflows import StepSpec
from zhero._model.views.models import JobView, StepView, to_job_view, to_json_value
from zhero._model.views.reasons import WaitReason
from zhero._runtime.channel import Channel
from zhero._system.errors import JobNotFound
from zhero._system.lazy_dataclass import dataclass

from .jobs import latest_with_id
from .search import FindJob, ReadHistory

SHOWN_ELEMENTS_COUNT = 10
"""The number of jobs of a mapped step that a `WorkflowStep` lists."""
JOBS_PER_ITERATION = 250
"""The number of jobs that are read or converted before other coroutines run."""
_CLOCK_TOLERANCE = timedelta(seconds=5)
_NOT_STARTED = (f"{JOB_EXPIRED}: the job did not start in time", f"{JOB_EXPIRED}: the retry did not start in time")
"""How the error of an expired job begins, unless its task has raised `Skip(expired=True)`."""

StepState = Literal[
    "failed", "running", "retrying", "waiting", "suspended", "scheduled", "cancelled", "skipped", "succeeded"
]
_BY_INTEREST: tuple[StepState, ...] = get_args(StepState)
"""The states in the order in which the jobs of a mapped step are shown."""
_ACTIVE: tuple[StepState, ...] = ("running", "retrying", "waiting", "suspended", "scheduled")


@dataclass(frozen=True, slots=True)
class WorkflowStep:
    """A snapshot of one step of a workflow.

    Attributes:
        number: The position of the step, from 1.
        id: The id of the step's job.
        name: The name of the step's task.
        state: "waiting", "scheduled", "retrying", "suspended", "running", "succeeded", "failed", "cancelled" or
            "skipped". A step that a failed step blocks is "cancelled" from the end of its workflow until a retry.
        needs: The numbers of the steps that must finish first. They are lower than `number`.
        started_at: The start of the last run. For a mapped step, the earliest start of its jobs.
        ended_at: The time at which the step finished.
        duration_ms: The time from `started_at` to `ended_at`, or until now for a running step.
        error: The error of the last run.
        reason: Why the step has not started.
        is_cleanup: Whether the step also runs after other steps have failed.
        counts: For a mapped step, the number of its jobs in each state.
        elements: Up to ten jobs of a mapped step: failed and running ones first, then the slowest.
        is_expired: Whether the step has expired. Its `state` is "failed" if it did not start in time, because that
            fails the workflow, and "skipped" if it raised `Skip(expired=True)`.
    """

    number: int
    id: str
    name: str
    state: StepState
    needs: tuple[int, ...] = ()
    started_at: datetime | None = None
    ended_at: datetime | None = None
    duration_ms: float | None = None
    error: str | None = None
    reason: WaitReason | None = None
    is_cleanup: bool = False
    counts: Mapping[str, int] = field(default_factory=dict[str, int])
    elements: tuple[WorkflowStep, ...] = ()
    is_expired: bool = False

    def to_dict(self) -> dict[str, Any]:
        """Return the step as a JSON-compatible dict."""
        return _to_dict(self, elements=[element.to_dict() for element in self.elements])


@dataclass(frozen=True, slots=True)
class WorkflowView:
    """A snapshot of a workflow and its steps.

    Attributes:
        id: The id of the workflow.
        name: The name that was given to `zhero.Flow`.
        state: "running", "succeeded", "failed" or "cancelled".
        enqueued_at: The time at which the workflow was enqueued.
        ended_at: The time at which the workflow finished.
        steps: The steps, ordered by number.
        is_complete: False if some steps are missing, because they have finished and are not in the history.
        silent: The names of members that did not reply.
        error: The error of a workflow that has not succeeded. It names the step that has failed.
        can_retry: Whether the workflow is in the list of failed jobs, and has a step that `retry` would run again.
        retry_obstacle: Why a workflow in the list of failed jobs cannot be retried. `discard` still applies to it.
    """

    id: str
    name: str
    state: str
    enqueued_at: datetime | None
    ended_at: datetime | None
    steps: tuple[WorkflowStep, ...]
    is_complete: bool = True
    silent: tuple[str, ...] = ()
    error: str | None = None
    can_retry: bool = False
    retry_obstacle: str | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the workflow as a JSON-compatible dict."""
        return _to_dict(self, steps=[step.to_dict() for step in self.steps])


def _to_dict(view: WorkflowStep | WorkflowView, **converted: object) -> dict[str, Any]:
    names = [item.name for item in fields(view)]
    return {name: converted[name] if name in converted else to_json_value(getattr(view, name)) for name in names}


class _Job(NamedTuple):
    step: WorkflowStep
    is_element: bool


async def load_workflow(channel: Channel, history: ReadHistory, find: FindJob, job_id: str) -> WorkflowView:
    """Return the workflow that has the id `job_id`, or that has a step with this id; see `Hub.workflow`."""
    root = await find(job_id)
    if root.name != WORKFLOW_TASK and root.parent is not None:
        root = await find(root.parent)
    if not root.name:
        raise JobNotFound(f"job {job_id!r} has finished and is not in the history, so its steps are not known")
    if root.name != WORKFLOW_TASK:
        raise JobNotFound(f"job {job_id!r} is neither a workflow nor a step of one")

    async def load(flow: JobId) -> WorkflowView:
        # The cluster is asked first, so that a step that leaves it meanwhile is found in the history.
        return await _combine(root, flow, await channel.request(ListJobs(WORKFLOW_TASK, flow=flow), JobList), history)

    generated = parse_job_id(root.id)
    view = None if generated is None else await load(generated)
    # A custom id can look like a generated one.
    return view if view is not None and view.steps else await load(await latest_with_id(channel, root))


async def _combine(root: JobView, flow: JobId, stored: JobList, history: ReadHistory) -> WorkflowView:
    """Return the view of a workflow, given its own job and the jobs of it that the cluster stores."""
    jobs, silent = await _finished_jobs(root, flow, history)
    expected: set[int] = set() if root.step is None else set(root.step.needs)
    for count, info in enumerate(stored.jobs, 1):
        if info.step is not None and info.step.number:
            job_id = format_job_id(info.job)
            jobs[job_id] = _Job(_stored_step(info, info.step, jobs.get(job_id)), info.step.is_element)
        elif info.step is not None:
            expected.update(info.step.needs)
        if not count % JOBS_PER_ITERATION:
            await asyncio.sleep(0)
    steps = await _collapse(list(jobs.values()))
    numbers = {step.number for step in steps}
    is_complete = bool(steps) and len(steps) == steps[-1].number and expected <= numbers
    if not is_complete:
        steps = [replace(step, needs=tuple(filter(numbers.__contains__, step.needs))) for step in steps]
    is_running = root.state in UNFINISHED_STATES
    obstacle = _retry_obstacle(stored) if root.state == "dead" else None
    return WorkflowView(
        id=root.id,
        name=str(root.params.get("flow", "")),
        state="running" if is_running else _final_state(root),
        enqueued_at=root.enqueued_at,
        ended_at=None if is_running else root.ended_at,
        steps=tuple(steps),
        is_complete=is_complete,
        silent=tuple(sorted(silent.union(stored.unreachable))),
        error=None if is_running else root.error,
        can_retry=root.state == "dead" and obstacle is None,
        retry_obstacle=obstacle,
    )


def _retry_obstacle(stored: JobList) -> str | None:
    """Return why a failed workflow with these jobs has no step to retry. The history also lists discarded steps."""
    failed = [info for info in stored.jobs if info.state is JobState.DEAD and info.task != WORKFLOW_TASK]
    lost = [info.job for info in failed if info.outcome is not None and info.outcome.status is Status.LOST]
    if len(lost) < len(failed) or (stored.unreachable and not stored.jobs):
        return None
    if lost:
        ids = ", ".join(map(format_job_id, lost[:SHOWN_ELEMENTS_COUNT]))
        more = f" and {len(lost) - SHOWN_ELEMENTS_COUNT} more" if len(lost) > SHOWN_ELEMENTS_COUNT else ""
        return f"only lost at-most-once steps have failed; check them, and retry them by id: {ids}{more}"
    return "the unfinished steps of this workflow were cancelled or discarded"


async def _finished_jobs(root: JobView, flow: JobId, history: ReadHistory) -> tuple[dict[str, _Job], set[str]]:
    """Return the workflow's jobs in the history by id, and the names of the members that did not reply."""
    jobs: dict[str, _Job] = {}
    silent: set[str] = set()
    parent, cursor = format_job_id(flow), None
    # An earlier workflow can have had the same custom id.
    since = None if root.enqueued_at is None else root.enqueued_at - _CLOCK_TOLERANCE
    while True:
        page = await history(parent=parent, since=since, limit=JOBS_PER_ITERATION, after=cursor)
        silent.update(page.silent)
        for job in page:  # The newest record of a job comes first.
            if job.step is not None and job.step.number and job.parent == parent and job.id not in jobs:
                jobs[job.id] = _Job(_step_of(job, job.step, _final_state(job)), job.step.is_element)
        cursor = page.more
        if cursor is None:
            return jobs, silent


def _final_state(job: JobView) -> StepState:
    if job.status == "expired" and job.step is not None and not (job.error or "").startswith(_NOT_STARTED):
        return "skipped"
    return cast("StepState", job.status) if job.status in ("succeeded", "cancelled", "skipped") else "failed"


def _stored_step(info: JobInfo, spec: StepSpec, finished: _Job | None) -> WorkflowStep:
    stage = cast("StepState | None", stage_of(info.state, info.attempt, info.outcome))
    is_skipped = info.outcome is not None and info.outcome.status is Status.SKIPPED
    state = stage or ("failed" if info.state is not JobState.COMPLETED else "skipped" if is_skipped else "succeeded")
    if finished is not None and finished.step.state == state:
        return finished.step
    job = to_job_view(replace(info, step=None))
    if info.state is JobState.WAITING:  # Such a step shows the error of its workflow.
        job = replace(job, error=None)
    return _step_of(job, spec, state)


def _step_of(job: JobView, spec: StepSpec | StepView, state: StepState) -> WorkflowStep:
    has_run = state == "running" or state not in _ACTIVE
    started_at, ended_at = job.started_at if has_run else None, None if state in _ACTIVE else job.ended_at
    return WorkflowStep(
        number=spec.number,
        id=job.id,
        name=job.name,
        state=state,
        needs=tuple(spec.needs),
        started_at=started_at,
        ended_at=ended_at,
        duration_ms=_duration_ms(state, started_at, ended_at),
        error=None if state == "succeeded" else job.error,
        reason=job.reason,
        is_cleanup=spec.is_cleanup,
        is_expired=job.status == "expired" and state not in _ACTIVE,
    )


def _duration_ms(state: StepState, started_at: datetime | None, ended_at: datetime | None) -> float | None:
    until = datetime.now(UTC) if state == "running" else ended_at
    return None if started_at is None or until is None else max(0.0, (until - started_at) / timedelta(milliseconds=1))


async def _collapse(jobs: Sequence[_Job]) -> list[WorkflowStep]:
    """Return the steps by number, with the jobs of each mapped step summarized in that step."""
    steps: dict[int, WorkflowStep] = {}
    elements: dict[int, list[WorkflowStep]] = {}
    for step, is_element in jobs:
        if is_element:
            elements.setdefault(step.number, []).append(step)
        else:
            steps[step.number] = step
    for number in elements.keys() & steps.keys():
        await asyncio.sleep(0)
        steps[number] = _with_elements(steps[number], elements[number])
    return [steps[number] for number in sorted(steps)]


def _with_elements(step: WorkflowStep, elements: list[WorkflowStep]) -> WorkflowStep:
    counts = Counter[StepState](element.state for element in elements)
    elements.sort(key=lambda element: (_BY_INTEREST.index(element.state), -(element.duration_ms or 0)))
    started_at = min((element.started_at for element in elements if element.started_at is not None), default=None)
    step = _with_state_of_elements(step, elements, counts)
    failed = [element for element in elements if element.state == "failed"]
    ends = [element.ended_at for element in elements if element.ended_at is not None]
    ended_at = None if step.state in _ACTIVE else max(ends, default=None)
    return replace(
        step,
        started_at=started_at,
        ended_at=ended_at,
        duration_ms=_duration_ms(step.state, started_at, ended_at),
        error=step.error or elements[0].error,
        is_expired=step.state == "failed" and bool(failed) and all(element.is_expired for element in failed),
        counts={state: counts[state] for state in _BY_INTEREST if counts[state]},
        elements=tuple(elements[:SHOWN_ELEMENTS_COUNT]),
    )


def _with_state_of_elements(
    step: WorkflowStep, elements: list[WorkflowStep], counts: Counter[StepState]
) -> WorkflowStep:
    """Return a mapped step in the state that describes its jobs best."""
    if step.state == "waiting":  # The mapped step itself never runs. It waits for its jobs.
        state = next((state for state in (*_ACTIVE, "failed") if counts[state]), step.state)
        example = next((element for element in elements if element.state == state), step)
        return replace(step, state=state, reason=example.reason)
    if step.state == "cancelled" and counts["failed"]:
        return replace(step, state="failed")
    return step
