"""The rule for what a parent gets of its child's outcome."""

from dataclasses import replace

from ..schema.limits import CHILD_RESULT_MAX_BYTES, CHILD_TRACEBACK_MAX_LENGTH
from ..schema.stored_output import without_output
from ..schema.values import Failure, Outcome, Status


def outcome_for_parent(outcome: Outcome, max_bytes: int = CHILD_RESULT_MAX_BYTES) -> Outcome:
    """Return the part of a child's outcome that its parent saves."""
    outcome = without_output(outcome)
    if len(outcome.result) > max_bytes:
        text = (
            f"the job has succeeded, but its result has {len(outcome.result)} bytes, and `invoke` can return "
            f"{max_bytes}: store the data elsewhere and return its key"
        )
        return Outcome(Status.FAILED, failure=Failure("ResultTooLarge", text))
    if (failure := outcome.failure) is None:
        return outcome
    return replace(outcome, failure=replace(failure, traceback=failure.traceback[-CHILD_TRACEBACK_MAX_LENGTH:]))
