"""The clock that measures elapsed time."""

import sys
import time
from collections.abc import Callable
from functools import partial


def _select_steady_clock() -> Callable[[], int]:
    if sys.platform == "linux":
        return partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        return partial(time.clock_gettime_ns, time.CLOCK_MONOTONIC)
    return time.monotonic_ns


since_boot_ns = _select_steady_clock()
"""A function that returns monotonic nanoseconds, including time spent in suspend if the system supports that."""
