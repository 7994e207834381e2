"""Settings for the number of examples in property tests.

By default the examples are deterministic, so a test fails only because of a change. `make properties TIMES=20` runs
twenty times as many examples, drawn at random, and prints how to reproduce a failure.
"""

from __future__ import annotations

import os

from hypothesis import settings

TIMES = int(os.environ.get("ZHERO_TIMES", "0"))
"""The multiplier for the number of examples. 0 selects deterministic examples; any other value selects random ones."""


def search_settings(examples: int, steps: int | None = None) -> settings:
    """Return hypothesis settings with this number of examples and, for a state machine, of steps."""
    base = settings(max_examples=examples * max(1, TIMES), derandomize=not TIMES, print_blob=bool(TIMES))
    return base if steps is None else settings(base, stateful_step_count=steps)
