"""Constants for the schedules of periodic tasks, and the numbering of scheduled runs.

If a task has a fixed interval, its runs are numbered consecutively. If a task has a cron expression, the number of each
run is the run's scheduled time.
"""

from .payloads import NO_PARAMS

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
