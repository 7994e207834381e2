"""Simulated wall clocks and a simplified cron calendar.

A simulated cron expression is a number of milliseconds. It fires at the multiples of that number, except for every
seventh multiple, because real calendars are irregular too.

The wall clocks of the nodes differ by a few hundredths of a second, like clocks that are synchronized over a network.
In contrast, the clocks that the engines use are wrong by up to an hour, and they drift.
"""

from zhero._model.schema.values import TaskSpec

SKEW_MAX_MS = 30
"""The maximum error of a simulated node's wall clock."""
WALL_CLOCK_STEP_MS = 3
"""The smallest change in the offset between the wall clock and the engine's clock that is reported to the engine."""


def period_ms(spec: TaskSpec) -> int:
    """Return the approximate time between two runs of a periodic task."""
    return int(spec.cron.split()[0]) if spec.cron else spec.frequency_ms


def next_cron_time(cron: str, after_ms: int) -> int:
    """Return the first time after `after_ms` at which a simulated cron expression fires."""
    number = after_ms // int(cron.split()[0]) + 1
    return (number + (number % 7 == 0)) * int(cron.split()[0])


def skew_ms(address: str) -> int:
    """Return by how many milliseconds the wall clock of a node is wrong. The value is the same for every seed."""
    return sum(address.encode()) % (2 * SKEW_MAX_MS + 1) - SKEW_MAX_MS
