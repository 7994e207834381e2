"""Constants of schedules, and the numbering of their occurrences.

An occurrence is one scheduled run of a periodic task. Occurrences of an interval schedule are numbered consecutively.
The number of a cron occurrence is its scheduled time.
"""

from __future__ import annotations

SCHEDULE_TASK = "runPlan"
"""The built-in task that implements schedules created at runtime.

Each such schedule is one live job whose `key` is the schedule's name. The job runs at the scheduled time and enqueues
its own successor.
"""

TIMESTAMP_NUMBER_MIN = 1 << 40
"""The smallest run number that is a timestamp (in ms since the epoch).

Runs of cron tasks are numbered by their scheduled time. Runs of interval tasks are counted, and stay far below this
value.
"""
CRON_FREQUENCY_MS = 1
"""The special interval (`frequency_ms`) that marks a schedule as a cron schedule.

No real interval is this short. A member that runs a zhero version without cron support stores such a schedule but never
runs it.
"""


def scheduled_at_ms(number: int) -> int:
    """Return the scheduled time of the cron run with this `number`, in ms since the epoch.

    Return 0 if the number belongs to a task with a fixed interval.
    """
    return number if number >= TIMESTAMP_NUMBER_MIN else 0
