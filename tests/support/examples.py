"""Settings for the number of examples in property tests.

By default a test runs a quarter of its examples. They are deterministic, so it fails only because of a change. The
release tier runs the full number, and `make properties TIMES=20` twenty times as many. Both draw them at random, and
print how to reproduce a failure.
"""

from __future__ import annotations

import os
from math import ceil

from hypothesis import settings

TIMES = int(os.environ.get("ZHERO_TIMES", "0"))
"""The multiplier for the number of examples. 0 selects deterministic examples; any other value selects random ones."""


def search_settings(examples: int, steps: int | None = None) -> settings:
    """Return hypothesis settings for this full number of examples and, for a state machine, of steps."""
    count = examples * TIMES or ceil(examples / 4)
    base = settings(max_examples=count, derandomize=not TIMES, print_blob=bool(TIMES))
    return base if steps is None else settings(base, stateful_step_count=steps)
