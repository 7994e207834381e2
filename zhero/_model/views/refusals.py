"""Conversion of the engine's `Refused` replies to the exceptions that callers receive."""

from collections.abc import Iterable, Sequence

from zhero._system.diagnostics.spelling import did_you_mean
from zhero._system.errors import (
    AlreadyQueued,
    JobNotFound,
    JobOutOfReach,
    NoMajority,
    NotAccepted,
    NotReached,
    NotRunning,
    ParamsInvalid,
    QueueFull,
    TaskInvalid,
    TaskNotFound,
    ZheroError,
)

from ..schema.ids import JobId, format_job_id, parse_job_id
from ..schema.requests import IN_DOUBT, STOPPED_IN_DOUBT, Refusal, Refused

_ERRORS: dict[Refusal, tuple[type[ZheroError], str]] = {
    Refusal.UNKNOWN_TASK: (
        TaskNotFound,
        "no member has a task named {!r}: check that at least one node has loaded this task",
    ),
    Refusal.UNKNOWN_JOB: (
        JobNotFound,
        "job {} is not known: it never existed, or it finished and its result has expired (result_ttl)",
    ),
    Refusal.ALREADY_QUEUED: (
        AlreadyQueued,
        "task {} is periodic, and its next run is already queued. For a job outside the schedule, use "
        "`options(extra=True)`",
    ),
    Refusal.QUEUE_FULL: (QueueFull, "queue is full: {}; nothing was enqueued"),
    Refusal.DISK_FULL: (QueueFull, "{}: free some disk space, or repair the disk; nothing was enqueued"),
    Refusal.TOO_LARGE: (ParamsInvalid, "too large: {}"),
    Refusal.PARAMS_INVALID: (ParamsInvalid, "{}"),
    Refusal.NOT_PERIODIC: (TaskInvalid, "task {} is not periodic, so it has no schedule to stop or start"),
    Refusal.NO_MAJORITY: (
        NoMajority,
        "no majority: {}; nothing was enqueued. Try again when the network partition is over, or use a node on the "
        "majority side",
    ),
    Refusal.UNKNOWN_LIMIT: (ParamsInvalid, "{}"),
    Refusal.OVERRIDE_REFUSED: (ParamsInvalid, "{}"),
    Refusal.LEAVING: (NotRunning, "{}"),
    Refusal.NOT_PRIMARY: (
        NotReached,
        "cannot look up job {} now: a member has not replied, or jobs are moving to another node; try again shortly",
    ),
}


def error_from_refusal(refused: Refused, jobs: Sequence[JobId] = (), tasks: Iterable[str] = ()) -> ZheroError:
    """Return the exception for a request that the engine refused.

    Args:
        refused: The engine's reply. Its `detail` field names the task, job or limit that caused the refusal.
        jobs: The ids of the jobs that the request tried to enqueue.
        tasks: The names from which to suggest one in place of an unknown task.
    """
    if refused.reason is Refusal.NOT_ACCEPTED:
        return _not_accepted_error(refused.detail, jobs)
    if refused.reason is Refusal.NOT_UPGRADED:
        return NotAccepted(refused.detail, may_run=False)
    if refused.reason is Refusal.ALREADY_QUEUED and parse_job_id(refused.detail) is not None:
        existing_id = refused.detail
        return AlreadyQueued(
            f"the new job is a duplicate of unique job {existing_id}, so nothing was enqueued", job_id=existing_id
        )
    if refused.reason is Refusal.NOT_PRIMARY and refused.doubt:
        return JobOutOfReach(
            f"cannot tell whether job {refused.detail} exists: no member has it, but {refused.doubt}. "
            "See `zhero status` and `zhero doctor`"
        )
    if refused.reason is Refusal.UNKNOWN_TASK and refused.detail in (tasks := [*tasks]):
        return TaskNotFound(
            f"the members have a task named {refused.detail!r}, but it is another function: load this one on a node, "
            f"under a name of its own. If it has only moved, declare it with name={refused.detail!r} on the nodes"
        )
    error_class, template = _ERRORS[refused.reason]
    hint = did_you_mean(refused.detail, tasks) if refused.reason is Refusal.UNKNOWN_TASK else ""
    return error_class(template.format(refused.detail) + hint)


def _not_accepted_error(detail: str, jobs: Sequence[JobId]) -> NotAccepted:
    # For a periodic task, the owner of the delayed queue chooses the job's id and reports it in `detail`.
    reported_id = parse_job_id(detail)
    ids = [format_job_id(job) for job in (jobs if reported_id is None or len(jobs) > 1 else [reported_id])]
    single = f"job {ids[0]} was" if ids else "the job was"
    subject = single if len(ids) < 2 else f"{len(ids)} jobs, of which the first is {ids[0]}, were"
    reason = f" ({detail})" if reported_id is None and detail else ""
    if detail == IN_DOUBT.detail:
        message = (
            f"{subject} sent to a node that no longer responds. An at-most-once job is not sent to a second node, "
            "because both could start it. It runs only if the first node received it. If you enqueue the job again "
            "before that node is back, it may run twice, even with the same custom id"
        )
    elif detail == STOPPED_IN_DOUBT.detail:
        message = (
            f"{subject} being stored when the node stopped. Such a job may still run, on another node or after a "
            "restart. If you enqueue the job again, it may run twice, unless you set its id with options(id=...)"
        )
    else:
        message = (
            f"{subject} not replicated to the configured number of backups within accept_timeout{reason}. Such a job "
            "may still run after replication completes. Use the job's id to wait for the result or to cancel the job. "
            "If you enqueue the job again, it may run twice, unless you set its id with options(id=...)"
        )
    return NotAccepted(message, job_id=ids[0] if ids else "", job_ids=tuple(ids))
