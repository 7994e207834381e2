"""The header of a *cleanup job*, which a job leaves behind if it is cancelled while it is suspended.

A cleanup job has the task, the arguments and the step record of the cancelled job. Its run replays that record, and
raises the cancellation at the wait, so that the task's `finally` blocks can run their steps.
"""

from typing import NamedTuple

from .payloads import CarriedHeaders
from .values import Header, Outcome, Status

CLEANUP_HEADER = "zhero-cleanup"


class CancelledJob(NamedTuple):
    """The identity of a cancelled job, which the task's code also sees in the cleanup job.

    Attributes:
        number: The number of the scheduled run, or 0.
        attempt: How often the job has started. The fencing tokens of the cleanup job follow those of these runs.
        had_turn: Whether the job had its turn in strict FIFO order, which the cleanup job then inherits.
        job_id: The id that users see.
    """

    idempotency_key: bytes
    number: int
    attempt: int
    had_turn: bool
    job_id: str

    @property
    def text(self) -> str:
        """The value of `CLEANUP_HEADER`."""
        return f"{self.idempotency_key.hex()} {self.number} {self.attempt} {self.had_turn:d} {self.job_id}"


def cancelled_job_of(carried: CarriedHeaders) -> CancelledJob | None:
    """Return the cancelled job that the headers of a cleanup job name, or None for any other job."""
    for name, value in carried:
        if name == CLEANUP_HEADER:
            try:
                key, number, attempt, had_turn, job_id = value.split(" ", 4)
                return CancelledJob(bytes.fromhex(key), int(number), int(attempt), bool(int(had_turn)), job_id)
            except ValueError:
                return None
    return None


def is_cleanup(header: Header) -> bool:
    return cancelled_job_of(header.carried) is not None


def is_routine_cleanup(header: Header, attempt: int, outcome: Outcome) -> bool:
    """Return whether a cleanup job has ended normally at its first attempt. Counters and history leave it out.

    A later attempt follows a failure or an interruption, which would stay the last known state without its ending.
    """
    # A cleanup job succeeds if the task's code catches the cancellation.
    return attempt <= 1 and outcome.status in (Status.SKIPPED, Status.SUCCEEDED) and is_cleanup(header)


def inherits_turn(header: Header) -> bool:
    """Return whether a job is a cleanup job that takes the turn of the cancelled job in strict FIFO order."""
    return (cancelled := cancelled_job_of(header.carried)) is not None and cancelled.had_turn
