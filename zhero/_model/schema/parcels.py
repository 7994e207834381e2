"""*Parcels*: the letters that have left a job, and what must still be done with them.

A parcel is stored as a job of `MESSAGE_TASK` that is never due, in the same atomic batch as the entry that causes it.
`calls/courier.py` carries its action out, as often as necessary, and then removes it.
"""

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from .ids import JobId, format_job_id, parse_job_id
from .mail import Letter
from .payloads import CarriedHeaders
from .stored_as_jobs import MESSAGE_TASK
from .tags import labels_of
from .values import Header

_PARCEL_HEADER = "zhero-parcel"


class ParcelAction(Enum):
    """What must be done with the letters of a parcel. The texts are stored."""

    DELIVER = "deliver"
    """Add them to the mailbox of a job. If that job has ended, go on as for `REPORT`."""
    REPORT = "report"
    """Their job has ended: cancel its children, start its successor, and keep its unread messages as failed jobs."""
    DISCARD = "discard"
    """Like `REPORT`, but the unread messages are only logged, because their job was cancelled or discarded."""
    START = "start"
    CANCEL = "cancel"


class Parcel(NamedTuple):
    """A parcel, as the courier reads it.

    Attributes:
        job: The job that the letters are for, or were for.
        key: The custom id of that job, if it has one and that is known.
        labels: The labels of the job that has left the letters behind.
    """

    action: ParcelAction
    job: JobId
    letters: Sequence[Letter]
    key: str = ""
    is_sensitive: bool = False
    labels: CarriedHeaders = ()

    def header(self, carried: CarriedHeaders = ()) -> Header:
        """Return the header of the job that stores the parcel."""
        address = _PARCEL_HEADER, f"{self.action.value} {format_job_id(self.job)} {self.key}"
        sensitive = ("key", "message") if self.is_sensitive else ()
        carried = (address, *carried, *self.labels)
        return Header(MESSAGE_TASK, announce=False, result_ttl_ms=0, sensitive=sensitive, carried=carried)


_ACTIONS = {action.value: action for action in ParcelAction}


def parcel_in(header: Header, letters: Sequence[Letter]) -> Parcel | None:
    """Return the parcel that a job of `MESSAGE_TASK` stores, or None if the job has the form of zhero 0.5.0."""
    match dict(header.carried).get(_PARCEL_HEADER, "").split(" ", 2):
        case [action, text, key] if action in _ACTIONS and (job := parse_job_id(text)):
            return Parcel(_ACTIONS[action], job, letters, key, bool(header.sensitive), labels_of(header.carried))
        case _:
            return None
