"""A process that applies one mutation and searches for a seed that detects it.

    python -m tests.mutations.trial MUTATION SCENARIO FIRST LAST

The seeds from FIRST to LAST - 1 are tried. The output is one line of JSON with `seed` (the first failing seed, or
null), `violation` (its message) and `cpu_s`. An empty MUTATION leaves the code unchanged.
"""

from __future__ import annotations

import gc
import json
import sys
import time

from .lines import LINES, OutdatedMutation, install_mutation


def reject_outdated_mutation(error: Exception) -> None:
    """Raise if a failure was caused by an outdated mutation, which crashes every seed and says nothing of checkers."""
    cause = error.__cause__ or error.__context__
    while cause is not None:
        if isinstance(cause, (NameError, TypeError, AttributeError)):
            raise OutdatedMutation(f"mutation no longer fits: {cause!r}") from cause
        cause = cause.__cause__ or cause.__context__


def main(name: str, scenario: str, first: int, last: int) -> None:
    """Apply the mutation, run the seeds and print the result."""
    if name in LINES:
        install_mutation(LINES[name])
    elif name:
        import pytest

        from .methods import METHODS

        METHODS[name](pytest.MonkeyPatch())
    # Import zhero only now, because a line mutation cannot change a module that is already imported.
    from tests.sim.trace import InvariantViolation
    from zhero._system.errors import Bug

    from .scenarios import create

    found: dict[str, object] = {"seed": None, "violation": ""}
    for seed in range(first, last):
        gc.disable()  # a simulation keeps almost every object until it ends
        try:
            create(scenario, seed).run()
        except (InvariantViolation, Bug) as error:
            reject_outdated_mutation(error)
            found = {"seed": seed, "violation": str(error).strip().splitlines()[0]}
            break
        gc.collect()
    print(json.dumps({**found, "cpu_s": time.process_time()}))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
