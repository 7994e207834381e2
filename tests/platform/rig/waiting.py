"""Wait for conditions, with a time limit."""

import time

PATIENCE_S = 90.0
"""The limit for steps that take a second or two on an idle machine."""


class Aborted(Exception):
    """The scenario cannot continue."""


def holds_within(limit_s, condition):
    """Poll the condition and return its first true value, or its last value when the time is up."""
    deadline = time.monotonic() + limit_s
    while not (value := condition()) and time.monotonic() < deadline:
        time.sleep(0.1)
    return value


def wait_for(description, condition):
    """Return the first true value of the condition, or abort the scenario."""
    value = holds_within(PATIENCE_S, condition)
    if not value:
        raise Aborted(f"waited {PATIENCE_S:.0f} s for {description}")
    return value
