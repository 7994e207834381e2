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
"""Occurrence numbers from this value up are timestamps, in ms since the epoch. Interval counts stay far below it."""
CRON_FREQUENCY_MS = 1
"""The `frequency_ms` that marks a cron schedule.

No real interval is this short. A member whose version has no cron support keeps such a schedule but never runs it.
"""


def scheduled_at_ms(number: int) -> int:
    """Return the scheduled time of a cron occurrence, in ms since the epoch, or 0 for an interval occurrence."""
    return number if number >= TIMESTAMP_NUMBER_MIN else 0
