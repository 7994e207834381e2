"""Recover the outcome of a finished job from the history, after its `result_ttl` has passed."""

from zhero._model.codec.values import decode
from zhero._model.schema.payloads import ENCODED_NONE
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import EXPIRED, Outcome, Status
from zhero._model.views.redaction import HIDDEN
from zhero._system.errors import ParamsInvalid

from .queries import Found, find_result_step
from .records import Details, Row, unpack_details
from .transport import Ask

# A failed job that the cluster no longer has may have been retried, and the history may have dropped its success.
_FINAL_STATUSES = {
    "succeeded": Status.SUCCEEDED,
    "cancelled": Status.CANCELLED,
    "skipped": Status.SKIPPED,
    "expired": EXPIRED.status,
}


def final_status(found: Found) -> str:
    """Return the status with which a job has certainly ended, or an empty string."""
    ending = found.ending()
    return ending.status if ending is not None and ending.status in _FINAL_STATUSES else ""


async def recorded_outcome(ask: Ask, found: Found) -> Outcome | None:
    """Return the outcome with which a job has finished, or None if the history does not have all of it unchanged."""
    ending = found.ending()
    if ending is None or not final_status(found):
        return None
    details: Details = unpack_details(ending.details)
    if details.scope == "all" and not ending.parent:  # The result of a broadcast has an outcome for each member.
        return None
    if ending.status != "succeeded":
        return Outcome(_FINAL_STATUSES[ending.status], failure=details.failure)
    if ending.task != WORKFLOW_TASK:
        return _success_of(ending)
    step = await find_result_step(ask, found)
    last = None if step is None else step.ending()
    return None if last is None else _success_of(last)


def _success_of(ending: Row) -> Outcome | None:
    details: Details = unpack_details(ending.details)
    if ending.status != "succeeded" or details.is_result_omitted or HIDDEN.encode() in details.result:
        return None
    if details.is_cut and _may_be_cut(details):
        return None
    return Outcome(Status.SUCCEEDED, details.result or ENCODED_NONE, details.failure)


def _may_be_cut(details: Details) -> bool:
    """Return whether the result may be what was shortened in a row. A shortened value is always a string."""
    if not details.result:  # With large sensitive arguments, the oldest rows omit a result without a mark.
        return bool(details.sensitive)
    try:
        value = decode(details.result)
    except ParamsInvalid:
        return True
    return isinstance(value, str) and value.endswith(("...", " bytes)"))
