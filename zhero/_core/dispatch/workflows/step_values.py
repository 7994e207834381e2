"""The values that pass between the steps of a workflow: their arguments and their results."""

from collections.abc import Iterator, Sequence
from itertools import islice

from zhero._model.rules.codec import ValueCodec
from zhero._model.schema.entries import MarkedFailed, StepCompleted
from zhero._model.schema.ids import JobId, format_job_id, step_id
from zhero._model.schema.limits import PAYLOAD_MAX_BYTES, STEPS_MAX_COUNT
from zhero._model.schema.payloads import ENCODED_NONE
from zhero._model.schema.records import JobRecord, failure_of
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.stored_output import without_output
from zhero._model.schema.values import CANNOT_START, RESULT_UNUSABLE, Failure, Outcome, Status, was_failed_by_primary
from zhero._model.schema.workflows import StepInput, StepSpec

from ...shard.shard import Shard
from .graph import WorkflowGraph, step_of

STEP_FAILED = "StepFailed"
"""The value of `Failure.kind` for a workflow that failed because one of its steps failed."""
FAILURES_MAX_COUNT = 1_000
"""The maximum number of failures that a cleanup step receives. Those beyond half of `max_payload` are omitted too."""
FAILURE_TEXT_MAX_LENGTH = 500
"""The maximum length of the error message in each of these failures."""
_MISSING = "was cancelled or discarded"


class InputTooLarge(Exception):
    """The results that a step needs have a total size of more than `max_payload`."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(size_bytes)
        self.size_bytes = size_bytes


class StepInputs:
    """Builds encoded values from the results of a workflow's steps."""

    def __init__(self, codec: ValueCodec, payload_max_bytes: int) -> None:
        self._codec = codec
        self._max_bytes = payload_max_bytes

    def params(self, graph: WorkflowGraph, job: JobId) -> bytes:
        """Return the complete arguments of a step.

        For a mapped step, the last argument has no value yet: append an encoded element to the returned bytes.

        Raises:
            InputTooLarge: The arguments exceed `max_payload`.
        """
        step, params = step_of(graph.shard, job), graph.shard.jobs.record_of(job).params
        values: list[tuple[str, bytes]] = []
        size = 0
        for step_input in step.inputs:
            if step_input.name != step.each:
                values.append((step_input.name, self._value(graph, step_input)))
                size = self._check_size(size + len(values[-1][1]))
        if step.each:
            values.append((step.each, b""))
        params = self._codec.fill(params, values) if values else params
        self._check_size(len(params))
        return params

    def elements(self, graph: WorkflowGraph, step: StepSpec) -> list[bytes] | None:
        """Return the encoded elements for which a mapped step runs, or None if its input is not a list."""
        step_input = next(item for item in step.inputs if item.name == step.each)
        if step_input.is_list:
            return [_result(graph, step_id(graph.flow, number)) for number in step_input.steps]
        if _is_skipped(graph, step_id(graph.flow, step_input.steps[0])):
            return []
        return self._codec.split(self._value(graph, step_input))

    def lacks_value(self, graph: WorkflowGraph, step: StepSpec) -> bool:
        """Return whether a skipped job leaves a None in an argument of `step` whose annotation does not allow it."""
        return any(
            (item.needs_value and _is_skipped(graph, step_id(graph.flow, item.steps[0])))
            or self.skipped_items(graph, item)
            for item in step.inputs
            if item.name != step.each
        )

    def skipped_items(self, graph: WorkflowGraph, step_input: StepInput) -> list[int]:
        """Return the positions of the skipped jobs in a list of results whose items must not be None."""
        if not step_input.needs_items:
            return []
        jobs = [step_id(graph.flow, number) for number in step_input.steps]
        jobs = jobs if step_input.is_list else self._element_jobs(graph, step_input.steps[0])
        return [position for position, job in enumerate(jobs) if _is_skipped(graph, job)]

    def joined_results(self, graph: WorkflowGraph, jobs: Sequence[JobId]) -> bytes:
        """Return the encoded list of the results of `jobs`, with None for each job that has not succeeded.

        Raises:
            InputTooLarge: The list exceeds `max_payload`.
        """
        results = [_result(graph, job) for job in jobs]
        self._check_size(sum(map(len, results)))
        joined = self._codec.join(results)
        self._check_size(len(joined))
        return joined

    def _check_size(self, size: int) -> int:
        if size > self._max_bytes:
            raise InputTooLarge(size)
        return size

    def _value(self, graph: WorkflowGraph, step_input: StepInput) -> bytes:
        if step_input.kind == "failures":
            return self._failures(graph)
        jobs = [step_id(graph.flow, number) for number in step_input.steps]
        if step_input.is_list:
            return self.joined_results(graph, jobs)
        if step_input.kind == "partial" and jobs[0] not in graph.shard.steps.completed:
            return self.joined_results(graph, self._element_jobs(graph, step_input.steps[0]))
        return _result(graph, jobs[0])

    def _element_jobs(self, graph: WorkflowGraph, number: int) -> list[JobId]:
        """Return the jobs of a mapped step, or no jobs if the step never got its list."""
        if number in graph.mapped:
            return graph.mapped[number].jobs
        step = step_of(graph.shard, graph.jobs[number]) if number in graph.jobs else None
        if step is None or not step.each or graph.blocked.get(number):
            return []
        count = min(len(self.elements(graph, step) or ()), STEPS_MAX_COUNT)
        return [step_id(graph.flow, number, position) for position in range(count)]

    def _failures(self, graph: WorkflowGraph) -> bytes:
        """Return the encoded list of the workflow's failures, in the form of `zhero.StepFailure`."""
        encoded: list[bytes] = []
        remaining = self._max_bytes // 2  # The other half is left for the step's other arguments.
        positions: dict[int, dict[JobId, int]] = {}
        for job, task, number, outcome in islice(_failed_jobs(graph), FAILURES_MAX_COUNT):
            if number and number not in positions:
                positions[number] = {item: index for index, item in enumerate(self._element_jobs(graph, number))}
            failure = failure_of(outcome)
            fields = {
                "job_id": format_job_id(job),
                "task": task,
                "element": positions[number].get(job) if number else None,
                "status": outcome.status_name,
                "kind": failure.kind[:FAILURE_TEXT_MAX_LENGTH],
                "message": failure.message[:FAILURE_TEXT_MAX_LENGTH],
            }
            item = self._codec.encode(fields)
            remaining -= len(item)
            if remaining < 0 and encoded:
                break
            encoded.append(item)
        return self._codec.join(encoded)


def _outcome(graph: WorkflowGraph, job: JobId) -> Outcome | None:
    """Return the outcome of a job that has succeeded or was skipped, and otherwise None."""
    return graph.shard.jobs.record_of(job).outcome if job in graph.shard.steps.completed else None


def _is_skipped(graph: WorkflowGraph, job: JobId) -> bool:
    return (outcome := _outcome(graph, job)) is not None and outcome.status is Status.SKIPPED


def _result(graph: WorkflowGraph, job: JobId) -> bytes:
    """Return the encoded result of a job, or an encoded None if the job has not succeeded."""
    outcome = _outcome(graph, job)
    return ENCODED_NONE if outcome is None else without_output(outcome).result or ENCODED_NONE


def _failed_jobs(graph: WorkflowGraph) -> Iterator[tuple[JobId, str | None, int, Outcome]]:
    """Yield the id, the task, the number of the mapped step or 0, and the outcome of each job that has failed.

    A cancelled workflow yields its root job first.
    """
    shard = graph.shard
    if graph.has_ended:
        yield (
            graph.flow,
            WORKFLOW_TASK,
            0,
            Outcome(Status.CANCELLED, b"", Failure("JobCancelled", "the workflow was cancelled")),
        )
    for job in graph.dead:
        record, step = shard.dead[job], step_of(shard, job)
        yield job, record.header.task, step.number if step.is_element else 0, record.outcome or Outcome(Status.FAILED)
    if graph.has_ended:
        return
    missing = Outcome(Status.CANCELLED, b"", Failure("JobCancelled", f"the step {_MISSING}"))
    for number in sorted(graph.blocked[0].difference(graph.jobs)):
        yield step_id(graph.flow, number), shard.steps.sizes[graph.flow].removed_tasks.get(number), 0, missing
    for number, mapped in graph.mapped.items():
        task, unqueued = shard.jobs.record_of(graph.jobs[number]).header.task, dict(mapped.unqueued)
        for job in mapped.jobs:
            if job not in shard and job not in unqueued:
                yield job, task, number, missing


def describe_failure(graph: WorkflowGraph) -> Failure:
    """Build the `Failure` of a failed workflow. Its message names the first failed step and that step's error."""
    if not graph.dead:
        missing = min(graph.blocked[0].difference(graph.jobs), default=None)
        missing = min(graph.mapped, default=None) if missing is None else missing
        if missing is None:
            return Failure(STEP_FAILED, f"a step {_MISSING}")
        task = graph.shard.steps.sizes[graph.flow].removed_tasks.get(missing)
        name = f"step {missing}" if task is None else f"step {missing} ({task})"
        return Failure(STEP_FAILED, f"{'a job of ' if missing in graph.mapped else ''}{name} {_MISSING}")
    first = graph.shard.dead[next(iter(graph.dead))]
    failure = None if first.outcome is None else failure_of(first.outcome)
    reason = "unknown error" if failure is None else f"{failure.kind}: {failure.message}"
    text = f"{first.header.task} ({format_job_id(first.job)}) failed: {reason}"
    return Failure(STEP_FAILED, text, "" if failure is None else failure.traceback)


# --- step results -----------------------------------------------------------------------------------------------------
# The rules for the result of a workflow step: when it is kept, when it is dropped, and when it fails the step.

RESULT_NOT_KEPT = "ResultNotKept"
"""The value of `Failure.kind` for a job that has succeeded, but whose result its workflow has not stored."""
SMALL_RESULT_BYTES = 1_000
"""The size up to which the result of a step is always kept. The record of the step takes about as much memory."""
OVERDRAFT_PERCENT = 25
"""How far the results of steps may exceed `max_bytes`, so that workflows can finish on a node whose queue is full."""


def entry_for_success(shard: Shard, record: JobRecord, outcome: Outcome, now_ms: int) -> StepCompleted | MarkedFailed:
    """Return the log entry for a workflow step whose task has returned, or has raised `Skip`.

    If the return value is too large or cannot be encoded, `outcome` has a failure in place of the result.
    """
    job, step = record.job, record.header.step
    assert step is not None
    if outcome.status is Status.SKIPPED:
        return StepCompleted(job, Outcome(Status.SKIPPED, ENCODED_NONE, outcome.failure), now_ms)
    if outcome.failure is not None and step.is_result_used:
        return MarkedFailed(job, unusable(outcome.failure), now_ms)
    plain = without_output(outcome)
    if plain is not outcome and not _has_space(shard, record, outcome):  # A step must not fail because of its output.
        outcome = plain
    if len(plain.result) <= SMALL_RESULT_BYTES:
        return StepCompleted(job, outcome, now_ms)
    if step.is_result_used is False:
        return StepCompleted(job, not_kept("no step of the workflow uses this result"), now_ms)
    # No value of `max_payload` allows such a list, so not even a retry with other settings needs more of its elements.
    if step.is_element and shard.steps.sizes[step.flow].element_bytes.get(step.number, 0) > PAYLOAD_MAX_BYTES:
        return StepCompleted(job, not_kept("the results of the mapped step exceed max_payload"), now_ms)
    if not _has_space(shard, record, outcome):
        max_bytes = shard.limits.jobs_max_bytes
        text = f"no space for a result of {len(outcome.result)} bytes; the limit is {max_bytes} (max_bytes)"
        return MarkedFailed(job, unusable(Failure("QueueFull", text)), now_ms)
    return StepCompleted(job, outcome, now_ms)


def _has_space(shard: Shard, record: JobRecord, outcome: Outcome) -> bool:
    max_bytes = shard.limits.jobs_max_bytes
    return shard.kept_bytes - record.size + len(outcome.result) <= max_bytes + max_bytes * OVERDRAFT_PERCENT // 100


def unusable(cause: Failure) -> Outcome:
    """Return the outcome of a step that fails because its result cannot be passed on."""
    return Outcome(Status.FAILED, b"", Failure(RESULT_UNUSABLE, f"{cause.kind}: {cause.message}"))


def not_kept(reason: str) -> Outcome:
    """Return the outcome of a job that has succeeded without storing its result."""
    return Outcome(Status.SUCCEEDED, ENCODED_NONE, Failure(RESULT_NOT_KEPT, reason))


def is_not_kept(outcome: Outcome) -> bool:
    """Return whether a job has succeeded, and its workflow has chosen not to store the result."""
    failure = outcome.failure
    return outcome.status is Status.SUCCEEDED and failure is not None and failure.kind == RESULT_NOT_KEPT


def could_not_start(failure: Failure | None) -> bool:
    """Return whether `failure` means that a workflow step could not be started."""
    return failure is not None and failure.kind == CANNOT_START and was_failed_by_primary(failure)
