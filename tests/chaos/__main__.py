"""Run chaos trials on real processes for a number of rounds.

    python -m tests.chaos [--rounds n] [--seed n] [--profile name]

Each round injects every kind of fault once, kills a node in each role, and kills all nodes at once and restarts them
from their journals. It prints one line per trial. The first violated guarantee ends the run with its history and exit
code 1. The seed selects the faults and their targets but not the timing, so a seed that failed once may pass.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
import traceback
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from tests.support.trials import TrialFailed
from zhero._model.schema.limits import PROFILES

from . import kills
from .blackouts import BlackoutResult, run_blackouts
from .storm import storm

FAULTS_COUNT = 11
"""Number of faults in one storm, which is one of each kind."""
KILLS = 3
BLACKOUTS = 3


async def blackouts(seed: int, profile: str) -> BlackoutResult:
    """Kill all nodes at once, and restart them from their journals.

    Raises:
        TrialFailed: A guarantee was violated.
    """
    result = await run_blackouts(BLACKOUTS, seed, profile)
    if result.violations:
        raise TrialFailed(result.summary())
    return result


def trials(seed: int, profile: str) -> dict[str, Callable[[], Coroutine[Any, Any, Any]]]:
    """Return the trials of one round, as coroutine functions by name."""
    return {
        "storm": partial(storm, FAULTS_COUNT, seed, profile),
        "primaries": partial(kills.kill_primaries, 1, profile=profile),
        "backups": partial(kills.kill_backups, 1, profile=profile),
        "workers": partial(kills.kill_workers, 1, profile=profile),
        "owners": partial(kills.kill_owners, 1, profile=profile),
        "any": partial(kills.kill_any, KILLS, seed, profile=profile),
        "blackouts": partial(blackouts, seed, profile),
    }


def main() -> int:
    """Run the trials and return the exit code."""
    assert __doc__ is not None
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--seed", type=int, default=1, help="seed of the first round; later rounds count up")
    parser.add_argument("--profile", choices=PROFILES, default="fast")
    args = parser.parse_args()
    for seed in range(args.seed, args.seed + args.rounds):
        for name, trial in trials(seed, args.profile).items():
            started_at_s = time.monotonic()
            try:
                result = asyncio.run(trial())
            except Exception as error:
                details = str(error) if isinstance(error, TrialFailed) else "".join(traceback.format_exception(error))
                print(f"{details.rstrip()}\nseed {seed} {name}: FAILED, {type(error).__name__}", flush=True)
                return 1
            summary = f"{result.accepted} accepted, {result.repeated} repeated"
            print(f"seed {seed} {name}: {summary}, {time.monotonic() - started_at_s:.1f} s", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
