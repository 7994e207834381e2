"""Job outcomes as callers see them: the exception of a failed job, and the per-member results of a broadcast.

When a task raises an exception, the caller's process receives only the exception's text. This module builds a
`JobFailed` exception from that text. The task's traceback is stored in `remote_traceback`, and is also added as an
exception note so that Python prints it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

from zhero._system.errors import JobCancelled, JobCrashed, JobDiscarded, JobExpired, JobFailed, JobLost, JobTimedOut

from ..codec.values import decode
from ..schema.requests import ChildResult
from ..schema.values import JOB_LOST, Outcome, Status, is_expired_retry

R_co = TypeVar("R_co", covariant=True)

_FAILURES: dict[Status, tuple[type[JobFailed], str]] = {
    Status.SUCCEEDED: (JobFailed, "succeeded, but its result is not available"),
    Status.FAILED: (JobFailed, "failed"),
    Status.TIMED_OUT: (JobTimedOut, "ran longer than its timeout"),
    Status.CANCELLED: (JobCancelled, "was cancelled"),
    Status.DISCARDED: (JobDiscarded, "was discarded by its task"),
    Status.CRASHED: (JobCrashed, "crashed"),
    Status.LOST: (
        JobLost,
        "is lost: its node died or stopped, and the job may have been running at that time. The job was not "
        "retried, because it must not start twice (delivery='at_most_once'). Check whether the job took effect before "
        "you retry it",
    ),
    Status.SKIPPED: (JobFailed, "was skipped"),
}


def error_from_outcome(outcome: Outcome, job_id: str, task: str) -> JobFailed:
    """Return the exception for a job that finished without a result."""
    is_expired = outcome.is_expired or is_expired_retry(outcome)
    failure = outcome.failure
    has_lost_child = outcome.status is Status.LOST and failure is not None and failure.kind == "JobCrashed"
    status = Status.CRASHED if has_lost_child else outcome.status
    error_class, description = (JobExpired, "expired") if is_expired else _FAILURES[status]
    if failure is None or (status is Status.LOST and failure == JOB_LOST):
        message = f"{task} {description} (job {job_id})"
        return error_class(message, job_id=job_id, kind=outcome.status.value, status=outcome.status_name)
    text = f"{failure.kind}: {failure.message}" if failure.message else failure.kind
    text = failure.message if is_expired else text
    error = error_class(
        f"{task} {description}: {text}",
        job_id=job_id,
        kind=failure.kind,
        remote_traceback=failure.traceback,
        status=outcome.status_name,
    )
    if failure.traceback:
        error.add_note(f"remote traceback:\n{failure.traceback}")
    return error


def _error_on_member(member: str, outcome: Outcome, job_id: str, task: str) -> JobFailed:
    """Return the exception that describes why a broadcast job, which runs on every member, failed on `member`."""
    # The member died or left. Its part of the broadcast cannot be moved to another member, so that part is lost.
    if outcome.status is Status.LOST:
        return JobLost(
            f"{task} is lost: {member} died or left before it finished the job (job {job_id})",
            job_id=job_id,
            status="lost",
        )
    return error_from_outcome(outcome, job_id, task)


@dataclass(frozen=True, slots=True)
class MemberOutcome(Generic[R_co]):
    """The outcome on one member of a broadcast job (`scope="all"`), which runs on every member.

    Attributes:
        member: The member's name.
        status: The final status, such as "succeeded", "failed" or "timed_out". It is "skipped" if the member has no
            workers or does not define the task.
        value: The task's return value on this member, or None if it did not succeed.
        error: The error on this member, or None if the job succeeded or was skipped.
    """

    member: str
    status: str
    value: R_co | None = None
    error: JobFailed | None = None


class Outcomes(Mapping[str, MemberOutcome[R_co]]):
    """The result of a broadcast job, which runs on every member: a mapping from member name to `MemberOutcome`.

    If several members have the same name, a prefix of each member's id is appended to its name, as in `web-1a2b3c4d`.
    """

    __slots__ = ("_members",)

    def __init__(self, members: Mapping[str, MemberOutcome[R_co]]) -> None:
        self._members = dict(members)

    def __getitem__(self, member: str) -> MemberOutcome[R_co]:
        return self._members[member]

    def __iter__(self) -> Iterator[str]:
        return iter(self._members)

    def __len__(self) -> int:
        return len(self._members)

    def __repr__(self) -> str:
        return f"Outcomes({ {name: member.status for name, member in self._members.items()} })"

    @property
    def ok(self) -> bool:
        """Whether the job ran on at least one member and failed on none."""
        return not self.failed and len(self.skipped) < len(self)

    @property
    def skipped(self) -> list[str]:
        """The names of members that skipped the job, because they have no workers or do not define the task."""
        return [name for name, member in self._members.items() if member.status == Status.SKIPPED.value]

    @property
    def failed(self) -> dict[str, JobFailed]:
        """The error of each member on which the job failed, by member name."""
        return {name: member.error for name, member in self._members.items() if member.error is not None}

    def results(self) -> dict[str, R_co]:
        """Return the result of each member on which the job succeeded, by member name."""
        succeeded = Status.SUCCEEDED.value
        return {
            name: cast("R_co", member.value) for name, member in self._members.items() if member.status == succeeded
        }


def to_outcomes(
    parts: Sequence[ChildResult], job_id: str, task: str, load: Callable[[Any], Any] | None = None
) -> Outcomes[Any]:
    """Combine the members' results of a broadcast job. `load` converts each one to the task's return type."""
    name_counts = Counter(part.member.name for part in parts)
    members: dict[str, MemberOutcome[Any]] = {}
    for part in parts:
        name, outcome = part.member.name, part.outcome
        if name_counts[name] > 1:
            name = f"{name}-{part.member.incarnation.node.hex()[:8]}"
        if outcome.status is Status.SUCCEEDED and outcome.failure is None:
            value = decode(outcome.result)
            members[name] = MemberOutcome(name, outcome.status.value, value if load is None else load(value))
        else:
            status = outcome.status_name
            error = None if status == "skipped" else _error_on_member(name, outcome, job_id, task)
            members[name] = MemberOutcome(name, status, None, error)
    return Outcomes(members)
