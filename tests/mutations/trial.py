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

from .lines import LINES, NoLonger, break_it


def refuse_misfit(broken: Exception) -> None:
    """Raise if a failure was caused by an outdated mutation, which crashes every seed and says nothing of checkers."""
    cause = broken.__cause__ or broken.__context__
    while cause is not None:
        if isinstance(cause, (NameError, TypeError, AttributeError)):
            raise NoLonger(f"mutation no longer fits: {cause!r}") from cause
        cause = cause.__cause__ or cause.__context__


def main(what: str, scene: str, first: int, last: int) -> None:
    """Apply the mutation, run the seeds and print the result."""
    if what in LINES:
        break_it(LINES[what])
    elif what:
        import pytest

        from .methods import METHODS

        METHODS[what](pytest.MonkeyPatch())
    # Import zhero only now, because a line mutation cannot change a module that is already imported.
    from zhero.errors import Bug
    from zhero.sim.story import InvariantViolation
    from zhero.sim.world import Simulation

    from .scenes import MORE, SCENES

    found: dict[str, object] = {"seed": None, "violation": ""}
    for seed in range(first, last):
        gc.disable()  # a simulation keeps almost every object until it ends
        try:
            Simulation(seed, scenario=SCENES[scene], features=MORE.get(scene, ())).run()
        except (InvariantViolation, Bug) as broken:
            refuse_misfit(broken)
            found = {"seed": seed, "violation": str(broken).strip().splitlines()[0]}
            break
        gc.collect()
    print(json.dumps({**found, "cpu_s": time.process_time()}))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
