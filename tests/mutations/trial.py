"""One process, with one thing broken in it, that looks for a seed whose world notices.

    python -m tests.mutations.trial WHAT SCENE FIRST LAST

It prints one line of JSON: `seed` (None: none of FIRST to LAST - 1), `broke` (what that world said), `cpu_s`. An empty
WHAT breaks nothing.
"""

from __future__ import annotations

import gc
import json
import sys
import time

from .lines import LINES, NoLonger, break_it


def refuse_misfit(broken: Exception) -> None:
    """A mutation that no longer fits the code falls over in any world, and shows nothing of the checkers."""
    cause = broken.__cause__ or broken.__context__
    while cause is not None:
        if isinstance(cause, (NameError, TypeError, AttributeError)):
            raise NoLonger(f"mutation no longer fits: {cause!r}") from cause
        cause = cause.__cause__ or cause.__context__


def main(what: str, scene: str, first: int, last: int) -> None:
    """Break it, look, and print what was found."""
    if what in LINES:
        break_it(LINES[what])
    elif what:
        import pytest

        from .methods import METHODS

        METHODS[what](pytest.MonkeyPatch())
    # Not before: whatever has been read already can't be broken any more.
    from zhero.errors import Bug
    from zhero.sim.story import BrokenPromise
    from zhero.sim.world import World

    from .scenes import MORE, SCENES

    found: dict[str, object] = {"seed": None, "broke": ""}
    for seed in range(first, last):
        gc.disable()  # what a world holds grows until its end
        try:
            World(seed, scene=SCENES[scene], more=MORE.get(scene, ())).run()
        except (BrokenPromise, Bug) as broken:
            refuse_misfit(broken)
            found = {"seed": seed, "broke": str(broken).strip().splitlines()[0]}
            break
        gc.collect()
    print(json.dumps({**found, "cpu_s": time.process_time()}))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
