"""When nodes publish and read heartbeats.

Waking up is most of the cost of an idle node. All nodes therefore publish at the same wall clock times, which are the
multiples of the heartbeat interval. A moment later, each node wakes up once to read all heartbeats and to do its other
periodic work.

No guarantee depends on the wall clock. A heartbeat that arrives at another time costs one more wake-up, and a clock
that jumps does not lengthen the interval.
"""

import time

READ_DELAY_S = 0.04
"""The time between publishing heartbeats and reading them."""
EARLY_S = max(0.005, 2 * time.get_clock_info("monotonic").resolution)
"""How much too early a timer may fire and still count as punctual.

asyncio fires a timer up to one step of its clock early, and the wall clock can be another step behind.
"""


def seconds_until_publish(interval_s: float) -> float:
    """Return the time until all nodes next publish their heartbeats."""
    return _seconds_until_multiple(time.time(), interval_s)


def seconds_until_read(interval_s: float) -> float:
    """Return the time until an idle node next wakes up, for work that repeats every `interval_s`."""
    return _seconds_until_multiple(time.time() - READ_DELAY_S, interval_s)


def _seconds_until_multiple(now_s: float, interval_s: float) -> float:
    return interval_s - (now_s + EARLY_S) % interval_s + EARLY_S
