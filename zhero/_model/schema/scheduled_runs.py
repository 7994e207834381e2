"""The times that a scheduled run carries in its job's headers.

The header stays with the job through retries and failed jobs.
"""

from typing import NamedTuple

from .payloads import CarriedHeaders

SCHEDULED_RUN_HEADER = "zhero-scheduled-run"
EXTRA_RUN_HEADER = "zhero-extra-run"
"""The header of a job that `run_plan` has enqueued. Its value is the name of the dynamic schedule."""


class ScheduledRun(NamedTuple):
    """The times of one scheduled run, in ms since the epoch.

    Attributes:
        planned_at_ms: The time for which the run was scheduled.
        start_by_ms: The latest time at which the first attempt may start, or 0 if there is no such limit.
        zone: The name of the schedule's time zone.
    """

    planned_at_ms: int
    start_by_ms: int
    zone: str

    @property
    def text(self) -> str:
        """The value of the header."""
        return f"{self.planned_at_ms} {self.start_by_ms} {self.zone}"


def scheduled_run_of(carried: CarriedHeaders) -> ScheduledRun | None:
    """Return the times in a job's headers, or None if the job is not a scheduled run."""
    for name, value in carried:
        if name == SCHEDULED_RUN_HEADER:
            try:
                planned_at, start_by, zone = value.split(" ")
                return ScheduledRun(int(planned_at), int(start_by), zone)
            except ValueError:
                return None
    return None
