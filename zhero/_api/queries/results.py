"""Answer a request for a result that no primary stores any more."""

from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Outcome
from zhero._runtime.channel import Channel
from zhero._runtime.history.results import final_status, recorded_outcome
from zhero._system.errors import ResultExpired

from .jobs import find_in_history, require_all_histories, successor_of


async def outcome_from_history(channel: Channel, job: JobId, job_id: str) -> Outcome | None:
    """Return the outcome of a finished job from the history, or None if the history knows nothing of the job.

    Raises:
        ResultExpired: The history has the job, but not its unchanged result.
        NotReached: A member that may have the outcome did not reply.
    """
    found = await find_in_history(channel, job)
    if (latest := await successor_of(channel, job, found)) is not None:
        found = await find_in_history(channel, latest)
    outcome, status = await recorded_outcome(channel.ask, found), final_status(found)
    if status != "succeeded":  # Another member may have recorded a later success.
        require_all_histories(found, job_id)
    if outcome is None and found.rows:
        raise result_expired(job_id, status)
    return outcome


def result_expired(job_id: str, status: str = "") -> ResultExpired:
    return ResultExpired(
        f"the result of job {job_id} has expired, and the history does not have it in full: raise the task's "
        "`result_ttl`, or store the result in your database. An erased job has no result either",
        status=status,
    )
