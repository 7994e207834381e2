"""The schedules of periodic tasks: their constants, and the numbers and times of their runs.

If a task has a fixed interval, its runs are numbered consecutively. If a task has a cron expression, the number of each
run is the run's scheduled time.
"""

from typing import NamedTuple

from .payloads import NO_PARAMS, CarriedHeaders

TIMESTAMP_NUMBER_MIN = 1 << 40
"""The threshold that distinguishes the run numbers of cron tasks from those of tasks with a fixed interval.

A cron run is numbered by its scheduled time in ms since the epoch, which is at least this value. Runs with a fixed
interval are numbered consecutively, so their numbers stay far below this value.
"""
# No real interval is this short. A member whose zhero version has no cron support stores such a schedule, but never
# runs it.
CRON_FREQUENCY_MS = 1
"""The special value of `frequency_ms` that means that a schedule uses a cron expression instead of an interval."""


def check_periodic_enqueue(task: str, params: list[bytes], has_queue_or_expiry: bool) -> str | None:
    """Return what is wrong with an enqueue call that starts the schedule of a periodic task, or None."""
    if len(params) > 1:
        problem = "it can be enqueued only once"
    elif params != [NO_PARAMS]:
        problem = "its runs take no arguments"
    elif has_queue_or_expiry:
        problem = "its runs take their queue and expiry from the task"
    else:
        return None
    return f"task {task} is periodic: {problem}. For a job outside the schedule, use `options(extra=True)`"


def scheduled_at_ms(number: int) -> int:
    """Return the scheduled time of the cron run with this `number`, in ms since the epoch.

    Return 0 if the number belongs to a task with a fixed interval.
    """
    return number if number >= TIMESTAMP_NUMBER_MIN else 0


# --- scheduled runs ---------------------------------------------------------------------------------------------------
# The times that a scheduled run carries in its job's headers.
#
# The header stays with the job through retries and failed jobs.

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
