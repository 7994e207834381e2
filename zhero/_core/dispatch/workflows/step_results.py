"""The rules for the result of a workflow step: when it is kept, when it is dropped, and when it fails the step."""

from zhero._model.schema.entries import MarkedFailed, StepCompleted
from zhero._model.schema.limits import PAYLOAD_MAX_BYTES
from zhero._model.schema.payloads import ENCODED_NONE
from zhero._model.schema.records import JobRecord
from zhero._model.schema.stored_output import without_output
from zhero._model.schema.values import CANNOT_START, RESULT_UNUSABLE, Failure, Outcome, Status, was_failed_by_primary

from ...shard.shard import Shard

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
